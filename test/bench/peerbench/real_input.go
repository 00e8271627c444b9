package main

import (
	_ "embed"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"

	"github.com/benchfs/benchfs/test/support/hosts"
)

//go:embed real.py
var pythonSource string

// realInput is the files on the local disk that the real rows of a seed start from.
type realInput struct {
	tree    fileSet // text
	modules fileSet // a Python package
	project fileSet // a C program
}

func drawRealInput(seed uint64, s scale) realInput {
	d := drawer{Rand: rand.New(rand.NewChaCha8(hash(seed, "input")))}
	draw := func(dir string, files int) fileSet {
		return fileSet{
			Dir: dir, Seed: d.Uint64(), Names: pick(d, numberedNames, hashedNames, randomNames), Dirs: deepDirs,
			Files: s.of(files), Leaves: s.of(files / d.between(8, 64)),
			MinBytes: 256, MaxBytes: d.between(8*kib, 64*kib),
		}
	}
	return realInput{draw("tree", 2000), draw("modules", 800), draw("project", 100)}
}

func describeTree(f fileSet) string {
	return fmt.Sprintf("%s names, up to %s, %d leaf directories", f.Names, formatBytes(f.MaxBytes), f.Leaves)
}

func (b *benchmark) inputDir(seed uint64) string { return fmt.Sprint(b.dir, "/input", seed) }

// stem returns a file's path without an extension.
func (f fileSet) stem(file int) string { return strings.TrimSuffix(f.path(file), ".bin") }

// formatComments returns the bulk of a source file. It compresses about as well as code does, but costs a compiler
// little of the CPUs that the file system needs too.
func (f fileSet) formatComments(file int, marker string) string {
	random := rand.New(rand.NewPCG(f.Seed, uint64(file)))
	var text strings.Builder
	for size := f.size(file); text.Len() < size; {
		fmt.Fprintf(&text, "%s the next value of the table is %x\n", marker, random.Uint64())
	}
	return text.String()
}

const makefile = `CFLAGS = -MMD -I.
OBJECTS := $(patsubst %.c,%.o,$(wildcard */*/*/*.c))
main: main.o all.a
all.a: $(OBJECTS)
	$(AR) rcs $@ $^
-include $(OBJECTS:.o=.d)
`

func (in realInput) create(dir string) (err error) {
	write := func(name, text string) {
		if err == nil {
			err = hosts.WriteFile(filepath.Join(dir, name), text)
		}
	}
	write("real.py", pythonSource)
	for file := range in.tree.Files {
		write(in.tree.path(file), in.tree.formatComments(file, "#"))
	}
	for file := range in.modules.Files {
		stem := in.modules.stem(file)
		write(stem+".py", fmt.Sprintf("'''\n%s'''\nPATH = %q\n", in.modules.formatComments(file, ""), stem))
	}

	// The program prints the number of its source files. Each includes the headers of some others.
	const includes = 8
	include := func(file int) string {
		return fmt.Sprintf("#include \"%s.h\"\n", strings.TrimPrefix(in.project.stem(file), "project/"))
	}
	var headers, calls strings.Builder
	for file := range in.project.Files {
		source := in.project.formatComments(file, "//")
		for i := range includes {
			source += include((file + i) % in.project.Files)
		}
		write(in.project.stem(file)+".c", fmt.Sprintf("%sint f%d(void) { return 1; }\n", source, file))
		write(in.project.stem(file)+".h", fmt.Sprintf("int f%d(void);\n", file))
		headers.WriteString(include(file))
		fmt.Fprintf(&calls, " + f%d()", file)
	}
	const mainSource = "#include <stdio.h>\n%sint main(void) { printf(\"%%d\", 0%s); }\n"
	write("project/main.c", fmt.Sprintf(mainSource, &headers, &calls))
	write("project/Makefile", makefile)

	// With an old time, the checks can tell whether a program has preserved it.
	_, tarErr := shell{dir: dir}.run(`find tree -exec touch -d 2020-01-01 {} +; tar cf tree.tar -C tree .`)
	return errors.Join(err, tarErr)
}
