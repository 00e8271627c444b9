package main

import (
	"os"
	"regexp"
	"strings"
)

// configEntry matches a table header, or a comment and the keys that it describes. A key without a
// fixed default is commented out.
var configEntry = regexp.MustCompile(`(?m)^(\[.*\])$|^((?:#.*\n)+?)((?:(?:# )?\w+ = .*\n)+)`)

// writeConfig writes benchfs.toml(5) from the example configuration.
func (m manual) writeConfig(example string) error {
	text, err := os.ReadFile(example)
	if err != nil {
		return err
	}

	// The example is matched as text, because a TOML decoder would drop the comments, which are the documentation.
	// Its first paragraph describes the whole file.
	intro, tables, _ := strings.Cut(string(text), "\n\n")
	p := m.newPage("benchfs.toml", 5, "configuration of a BenchFS node")
	p.addMacro(".SH SYNOPSIS")
	p.addText("/etc/benchfs/benchfs.toml")
	p.addMacro(".SH DESCRIPTION")
	p.addProse(uncomment(intro))
	p.addMacro(".SH KEYS")

	for _, match := range configEntry.FindAllStringSubmatch(tables, -1) {
		table := match[1]
		comment := match[2]
		keys := match[3]
		if table != "" {
			p.addMacro(".SS " + table)
			continue
		}

		// Several keys can share one comment. A key that is commented out has no fixed default, so its value is
		// marked, lest the reader take it for one.
		macro := ".TP"
		for key := range strings.SplitSeq(strings.TrimSpace(keys), "\n") {
			term := formatBold(uncomment(key))
			if strings.HasPrefix(key, "#") {
				term += " (example)"
			}
			p.addMacro(macro + "\n" + term)
			macro = ".TQ" // a further term of the same item
		}
		p.addProse(uncomment(comment))
	}
	return p.save("benchfsd(8)", "benchfs(1)")
}

func uncomment(lines string) string {
	return strings.TrimSpace(strings.ReplaceAll("\n"+lines, "\n# ", "\n"))
}
