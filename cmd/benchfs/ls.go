package main

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type ls struct {
	*app
	long, all, recursive, self, reverse bool
	unit, sort                          string // "" means KiB, and by name

	list   array
	blocks bool // something was printed, and a blank line has to follow it
}

func lsCommand(a *app) *cobra.Command {
	v := &ls{app: a}
	cmd := &cobra.Command{
		Use:   "ls [PATH...]",
		Short: "List files and the entries of directories",
		Example: `  benchfs ls -l /data
  benchfs ls -R --json / | jq '.[].path'`,
		RunE: a.onFiles(v.run),
	}
	a.jsonFlag(cmd)
	unitFlags(cmd, &v.unit)
	f := cmd.Flags()
	f.BoolVarP(&v.long, "long", "l", false, "show mode, owner, size and time")
	f.BoolVarP(&v.all, "all", "a", false, "show names that begin with a dot, but not . and ..")
	letterToo(cmd, "all", "A")
	f.BoolP("one", "1", false, "one name on each line, as always")
	f.BoolVarP(&v.recursive, "recursive", "R", false, "list directories below too")
	f.BoolVarP(&v.self, "directory", "d", false, "show directories themselves, not their entries")
	lastOf(cmd, &v.sort, "sort-by-time", "t", "the newest first")
	lastOf(cmd, &v.sort, "sort-by-size", "S", "the largest first")
	f.BoolVarP(&v.reverse, "reverse", "r", false, "the other way round")
	return cmd
}

func (v *ls) run(_ context.Context, args []string) error {
	if len(args) == 0 {
		args = []string{"/"}
	}
	v.list.w = v.out
	var dirs, files []named
	for _, name := range args {
		info, err := v.stat(name)
		switch {
		case err != nil:
			v.report(err)
		case info.IsDir() && !v.self:
			dirs = append(dirs, named{name, name, info})
		default:
			files = append(files, named{name, name, info})
		}
	}
	if err := v.print(files); err != nil {
		return err
	}
	v.order(dirs)
	for _, d := range dirs {
		if err := v.dir(d.path, len(args) > 1 || v.recursive); err != nil {
			return err
		}
	}
	if v.json {
		return v.list.end()
	}
	return nil
}

// stat follows a link that is named on the command line, unless the link itself is to be described.
func (v *ls) stat(name string) (fs.FileInfo, error) {
	if v.long || v.self {
		return v.files.Lstat(name)
	}
	info, err := v.files.Stat(name)
	if err != nil {
		return v.files.Lstat(name)
	}
	return info, nil
}

// named is a file with the name to show and the whole path.
type named struct {
	name, path string
	info       fs.FileInfo
}

// order sorts files as the user wants them.
func (v *ls) order(files []named) {
	slices.SortFunc(files, func(a, b named) int {
		by := 0
		switch v.sort {
		case "sort-by-time":
			by = b.info.ModTime().Compare(a.info.ModTime())
		case "sort-by-size":
			by = cmp.Compare(b.info.Size(), a.info.Size())
		}
		if by = cmp.Or(by, cmp.Compare(a.name, b.name)); v.reverse {
			return -by
		}
		return by
	})
}

func (v *ls) dir(name string, title bool) error {
	entries, err := v.files.ReadDir(name)
	if err != nil {
		v.report(err)
	}
	var files []named
	for _, e := range entries {
		if !v.all && strings.HasPrefix(e.Name(), ".") {
			continue
		}
		info, err := e.Info()
		if err != nil {
			v.report(err)
			continue
		}
		files = append(files, named{e.Name(), filesync.Join(name, e.Name()), info})
	}
	if title && !v.json {
		if v.blocks {
			fmt.Fprintln(v.out)
		}
		fmt.Fprintln(v.out, v.printable(name)+":")
		v.blocks = true
	}
	if v.long && !v.json {
		space := int64(0)
		for _, f := range files {
			space += filesync.Attr(f.info).Blocks * 512
		}
		fmt.Fprintln(v.out, "total", size(space, v.unit))
	}
	if err := v.print(files); err != nil || !v.recursive {
		return err
	}
	for _, f := range files {
		if f.info.IsDir() {
			if err := v.dir(f.path, true); err != nil {
				return err
			}
		}
	}
	return nil
}

func (v *ls) print(files []named) error {
	v.order(files)
	v.blocks = v.blocks || len(files) > 0
	t := table{right: "-r--r"}
	for _, f := range files {
		switch {
		case v.json:
			e, err := v.entry(f.path, f.info)
			if err != nil {
				v.report(err)
			}
			if err = v.list.add(e); err != nil {
				return err
			}
		case v.long:
			t.add(v.row(f)...)
		default:
			if _, err := fmt.Fprintln(v.out, v.printable(f.name)); err != nil {
				return err
			}
		}
	}
	return t.print(v.out)
}

func (v *ls) row(f named) []string {
	a := filesync.Attr(f.info)
	name := v.printable(f.name)
	if a.Mode.IsSymlink() {
		target, err := v.files.Readlink(f.path)
		if err != nil {
			v.report(err)
		}
		name += " -> " + v.printable(target)
	}
	unit := inBytes
	if v.unit == readable {
		unit = readable
	}
	return []string{
		modeString(a.Mode), strconv.FormatUint(uint64(a.Nlink), 10), userName(a.UID), groupName(a.GID),
		size(a.Size, unit), a.Mtime.Time().Format("2006-01-02 15:04"), name,
	}
}
