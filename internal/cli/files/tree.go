package files

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
)

type treeCmd struct {
	*app.App
	depth        int
	dirs, leaves int // printed so far
}

func treeCommand(a *app.App) *cobra.Command {
	v := &treeCmd{App: a}
	cmd := &cobra.Command{
		Use:   "tree [PATH...]",
		Short: "List directory contents as a tree",
		Example: `  benchfs tree /data
  benchfs tree --depth 2 /`,
		RunE: a.WithFS(v.run),
	}
	a.AddJSONFlag(cmd)
	cmd.Flags().IntVarP(&v.depth, "depth", "L", 0, "descend at most `N` levels")
	return cmd
}

func (v *treeCmd) run(_ context.Context, args []string) error {
	roots := statAll(v.App, orRoot(args), v.Files.Lstat)
	if v.JSON {
		return app.PrintJSON(v.Out, v.buildNodes(roots, 1))
	}
	for _, root := range roots {
		v.Printf("%s\n", v.Printable(root.name))
		v.printTree(root, "", 1)
	}
	v.Printf("\n%s, %s\n", app.Pluralize(v.dirs, "directory", "directories"), app.Pluralize(v.leaves, "file", "files"))
	return nil
}

// readEntries lists f if it is a directory within the depth limit.
func (v *treeCmd) readEntries(f listedFile, level int) []listedFile {
	if !f.info.IsDir() || v.depth > 0 && level > v.depth {
		return nil
	}
	return readDir(v.App, f.path)
}

// printTree prints the contents of dir recursively, prefixing each line with indent.
func (v *treeCmd) printTree(dir listedFile, indent string, level int) {
	entries := v.readEntries(dir, level)
	for i, f := range entries {
		stem := "├── "
		childIndent := "│   "
		if i == len(entries)-1 {
			stem = "└── "
			childIndent = "    "
		}
		v.Printf("%s\n", indent+stem+formatName(v.App, f))
		if !f.info.IsDir() {
			v.leaves++
			continue
		}
		v.dirs++
		v.printTree(f, indent+childIndent, level+1)
	}
}

// treeNode is a file or directory in the output of tree --json.
type treeNode struct {
	fileEntry
	Entries []*treeNode `json:"entries,omitempty"`
}

func (v *treeCmd) buildNodes(files []listedFile, level int) (nodes []*treeNode) {
	for _, f := range files {
		children := v.buildNodes(v.readEntries(f, level), level+1)
		nodes = append(nodes, &treeNode{newFileEntry(v.App, f.path, f.info), children})
	}
	return nodes
}
