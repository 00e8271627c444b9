package main

import (
	"context"
	"fmt"
	"io/fs"
	"path"
	"strings"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type find struct {
	*app
	name, iname, kind, size, newer string
	maxDepth, minDepth             int
	empty, zero                    bool

	list  array
	tests []func(name string, info fs.FileInfo) (bool, error)
}

func findCommand(a *app) *cobra.Command {
	v := &find{app: a}
	cmd := &cobra.Command{
		Use:   "find [PATH...]",
		Short: "Find files by name, type, size or time",
		Long:  `find prints the files below each PATH that pass all tests. Its flags may be written with one dash.`,
		Example: `  benchfs find /data -name '*.csv' -size +10M
  benchfs find / -type f -newer 2026-01-31
  benchfs find /tmp -empty -print0 | xargs -0 benchfs rm -r`,
		RunE: a.onFiles(v.run),
	}
	a.jsonFlag(cmd)
	f := cmd.Flags()
	f.StringVar(&v.name, "name", "", "names that match a pattern with * ? []")
	f.StringVar(&v.iname, "iname", "", "like -name, whatever the case")
	f.StringVar(&v.kind, "type", "", "types: f file, d directory, l link, p fifo, s socket, b c devices; several as f,l")
	f.StringVar(&v.size, "size", "", "files of exactly this size, or larger (+1M), or smaller (-1M)")
	f.StringVar(&v.newer, "newer", "", "files changed after this file of the cluster, or after this time")
	f.IntVar(&v.maxDepth, "maxdepth", -1, "at most so many levels below PATH")
	f.IntVar(&v.minDepth, "mindepth", 0, "at least so many levels below PATH")
	f.BoolVar(&v.empty, "empty", false, "empty files and directories")
	f.BoolVar(&v.zero, "print0", false, "end names with a zero byte instead of a new line")
	return cmd
}

func (v *find) run(_ context.Context, args []string) error {
	if len(args) == 0 {
		args = []string{"/"}
	}
	v.list.w = v.out
	if err := v.compile(); err != nil {
		return err
	}
	for _, root := range args {
		err := filesync.Walk(v.files, root, func(name string, info fs.FileInfo, err error) error {
			if err != nil {
				v.report(err)
				return nil
			}
			return v.visit(name, info, depth(root, name))
		})
		if err != nil {
			return err
		}
	}
	if v.json {
		return v.list.end()
	}
	return nil
}

// depth returns how many levels name lies below root.
func depth(root, name string) int {
	if name == root {
		return 0
	}
	return strings.Count(strings.TrimPrefix(name, strings.TrimRight(root, "/")), "/")
}

func (v *find) visit(name string, info fs.FileInfo, depth int) error {
	if depth >= v.minDepth {
		for _, test := range v.tests {
			ok, err := test(name, info)
			if err != nil {
				v.report(err)
			}
			if !ok {
				return v.descend(info, depth)
			}
		}
		if err := v.print(name, info); err != nil {
			return err
		}
	}
	return v.descend(info, depth)
}

func (v *find) descend(info fs.FileInfo, depth int) error {
	if info.IsDir() && depth == v.maxDepth {
		return fs.SkipDir
	}
	return nil
}

func (v *find) print(name string, info fs.FileInfo) error {
	if v.json {
		e, err := v.entry(name, info)
		if err != nil {
			v.report(err)
		}
		return v.list.add(e)
	}
	end := "\n"
	if v.zero {
		end = "\x00"
	}
	_, err := fmt.Fprint(v.out, v.printable(name), end)
	return err
}

// compile turns the flags into tests.
func (v *find) compile() error {
	for _, p := range []*string{&v.name, &v.iname} {
		*p = strings.ReplaceAll(*p, "[!", "[^") // as the shell writes "none of"
		if _, err := path.Match(*p, ""); err != nil {
			return usagef("%q is not a pattern", *p)
		}
	}
	if v.name != "" {
		v.test(func(name string, _ fs.FileInfo) (bool, error) { return path.Match(v.name, path.Base(name)) })
	}
	if v.iname != "" {
		pattern := strings.ToLower(v.iname)
		v.test(func(name string, _ fs.FileInfo) (bool, error) {
			return path.Match(pattern, strings.ToLower(path.Base(name)))
		})
	}
	if v.empty {
		v.test(v.isEmpty)
	}
	if err := v.compileType(); err != nil {
		return err
	}
	if err := v.compileSize(); err != nil {
		return err
	}
	return v.compileNewer()
}

func (v *find) test(f func(string, fs.FileInfo) (bool, error)) { v.tests = append(v.tests, f) }

func (v *find) isEmpty(name string, info fs.FileInfo) (bool, error) {
	if info.IsDir() {
		entries, err := v.files.ReadDir(name)
		return err == nil && len(entries) == 0, err
	}
	return info.Mode().IsRegular() && info.Size() == 0, nil
}

func (v *find) compileType() error {
	if v.kind == "" {
		return nil
	}
	wanted := map[byte]bool{}
	for k := range strings.SplitSeq(v.kind, ",") {
		if len(k) != 1 || !strings.Contains("fdlpsbc", k) {
			return usagef("-type: %q is none of f, d, l, p, s, b, c", k)
		}
		wanted[k[0]] = true
	}
	v.test(func(_ string, info fs.FileInfo) (bool, error) {
		k := modeString(filesync.Attr(info).Mode)[0]
		if k == '-' {
			k = 'f'
		}
		return wanted[k], nil
	})
	return nil
}

func (v *find) compileSize() error {
	if v.size == "" {
		return nil
	}
	n, err := parseSize(strings.TrimLeft(v.size, "+-"))
	if err != nil {
		return err
	}
	v.test(func(_ string, info fs.FileInfo) (bool, error) {
		switch v.size[0] {
		case '+':
			return info.Size() > n, nil
		case '-':
			return info.Size() < n, nil
		}
		return info.Size() == n, nil
	})
	return nil
}

func (v *find) compileNewer() error {
	if v.newer == "" {
		return nil
	}
	after, err := parseTime(v.newer)
	if err != nil {
		info, err := v.files.Stat(v.newer)
		if err != nil {
			return err
		}
		after = info.ModTime()
	}
	v.test(func(_ string, info fs.FileInfo) (bool, error) { return info.ModTime().After(after), nil })
	return nil
}
