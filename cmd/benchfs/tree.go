package main

import (
	"context"
	"fmt"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type treeVerb struct {
	*app
	depth        int
	dirs, leaves int
}

func treeCommand(a *app) *cobra.Command {
	v := &treeVerb{app: a}
	cmd := &cobra.Command{
		Use:   "tree [PATH...]",
		Short: "Draw directories with all that is below them",
		Example: `  benchfs tree /data
  benchfs tree --depth 2 /`,
		RunE: a.onFiles(v.run),
	}
	a.jsonFlag(cmd)
	cmd.Flags().IntVarP(&v.depth, "depth", "L", 0, "show only so many levels")
	return cmd
}

func (v *treeVerb) run(_ context.Context, args []string) error {
	if len(args) == 0 {
		args = []string{"/"}
	}
	var roots []*branch
	for _, name := range args {
		info, err := v.files.Lstat(name)
		if err != nil {
			v.report(err)
			continue
		}
		if v.json {
			b, err := v.branch(name, info, 1)
			if err != nil {
				return err
			}
			roots = append(roots, b)
			continue
		}
		if _, err = fmt.Fprintln(v.out, v.printable(name)); err != nil {
			return err
		}
		if info.IsDir() {
			err = v.draw(name, "", 1)
		}
		if err != nil {
			return err
		}
	}
	if v.json {
		return printJSON(v.out, roots)
	}
	_, err := fmt.Fprintf(v.out, "\n%s, %s\n", count(v.dirs, "directory", "directories"), count(v.leaves, "file", "files"))
	return err
}

func count(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

// entries reads a directory unless it lies too deep.
func (v *treeVerb) entries(name string, level int) []fs.DirEntry {
	if v.depth > 0 && level > v.depth {
		return nil
	}
	entries, err := v.files.ReadDir(name)
	if err != nil {
		v.report(err)
	}
	return entries
}

// draw prints the entries of a directory; indent are the lines of the directories above.
func (v *treeVerb) draw(dir, indent string, level int) error {
	entries := v.entries(dir, level)
	for i, e := range entries {
		stem, below := "├── ", "│   "
		if i == len(entries)-1 {
			stem, below = "└── ", "    "
		}
		name := v.printable(e.Name())
		if e.Type()&fs.ModeSymlink != 0 {
			target, err := v.files.Readlink(filesync.Join(dir, e.Name()))
			if err != nil {
				v.report(err)
			}
			name += " -> " + v.printable(target)
		}
		if _, err := fmt.Fprintln(v.out, indent+stem+name); err != nil {
			return err
		}
		if !e.IsDir() {
			v.leaves++
			continue
		}
		v.dirs++
		if err := v.draw(filesync.Join(dir, e.Name()), indent+below, level+1); err != nil {
			return err
		}
	}
	return nil
}

// branch is a directory with its entries.
type branch struct {
	entry
	Entries []*branch `json:"entries,omitempty"`
}

func (v *treeVerb) branch(name string, info fs.FileInfo, level int) (*branch, error) {
	e, err := v.entry(name, info)
	b := &branch{entry: e}
	if err != nil || !info.IsDir() {
		return b, err
	}
	for _, e := range v.entries(name, level) {
		info, err := e.Info()
		if err != nil {
			v.report(err)
			continue
		}
		below, err := v.branch(filesync.Join(name, e.Name()), info, level+1)
		if err != nil {
			v.report(err)
		}
		b.Entries = append(b.Entries, below)
	}
	return b, nil
}
