package main

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
	"github.com/benchfs/benchfs/internal/posix"
)

// usage is how full the file system is. Sizes are bytes of files, of which each takes its copies.
type usage struct {
	Size     int64 `json:"size"`
	Used     int64 `json:"used"`
	Free     int64 `json:"free"`
	Files    int64 `json:"files"`
	Replicas int   `json:"replicas"`
}

func dfCommand(a *app) *cobra.Command {
	unit := ""
	cmd := &cobra.Command{
		Use:   "df [PATH...]",
		Short: "Show how full the file system is",
		Long: `df shows how much of the file system is in use and free, in KiB. The sizes are those of files, each of which takes its copies. All
paths lie in the one file system, and df only sees whether they exist.`,
		Example: `  benchfs df -h`,
		RunE: a.onFiles(func(ctx context.Context, args []string) error {
			for _, name := range args {
				if _, err := a.files.Stat(name); err != nil {
					return err
				}
			}
			s, err := a.cluster.WithContext(ctx).Statfs()
			if err != nil {
				return err
			}
			copies := int64(max(s.Replicas, 1))
			u := usage{s.Bytes / copies, (s.Bytes - s.Free) / copies, s.Free / copies, s.Inodes, s.Replicas}
			if a.json {
				return printJSON(a.out, u)
			}
			return a.showUsage(u, unit)
		}),
	}
	a.jsonFlag(cmd)
	unitFlags(cmd, &unit)
	return cmd
}

// showUsage has the columns of df(1) as far as there is something to say.
func (a *app) showUsage(u usage, unit string) error {
	percent := "-"
	if u.Size > 0 {
		percent = fmt.Sprintf("%d%%", (u.Used*100+u.Size-1)/u.Size)
	}
	title := cmp.Or(map[string]string{readable: "Size", inMiB: "1M-blocks"}[unit], "1K-blocks")
	t := table{right: "-rrrrrr"}
	t.add("Filesystem", title, "Used", "Available", "Use%", "Files", "Copies")
	t.add("benchfs", size(u.Size, unit), size(u.Used, unit), size(u.Free, unit), percent,
		strconv.FormatInt(u.Files, 10), strconv.Itoa(u.Replicas))
	return t.print(a.out)
}

type du struct {
	*app
	summary, files, apparent, bytes, total bool
	unit                                   string
	depth                                  int

	list array
	seen map[posix.Ino]bool // files with several names, which count once
}

func duCommand(a *app) *cobra.Command {
	v := &du{app: a}
	cmd := &cobra.Command{
		Use:   "du [PATH...]",
		Short: "Show how much space directories take with all below them",
		Long:  `du shows how much space directories take with all below them, in KiB; --json has bytes.`,
		Example: `  benchfs du -hs /data /home
  benchfs du -h -d 1 /`,
		RunE: a.onFiles(v.run),
	}
	a.jsonFlag(cmd)
	unitFlags(cmd, &v.unit)
	f := cmd.Flags()
	f.BoolVarP(&v.summary, "summarize", "s", false, "only a total for each PATH")
	f.BoolVarP(&v.files, "all", "a", false, "files too")
	f.BoolVar(&v.apparent, "apparent-size", false, "the lengths of files, not the space they take")
	f.BoolVarP(&v.bytes, "bytes", "b", false, "the lengths of files, in bytes")
	f.BoolVarP(&v.total, "total", "c", false, "the sum of all at the end")
	f.IntVarP(&v.depth, "max-depth", "d", -1, "only directories so many levels below each PATH")
	return cmd
}

func (v *du) run(_ context.Context, args []string) error {
	if len(args) == 0 {
		args = []string{"/"}
	}
	v.list.w = v.out
	v.seen = map[posix.Ino]bool{}
	if v.bytes {
		v.apparent, v.unit = true, cmp.Or(v.unit, inBytes)
	}
	if v.summary {
		v.depth = 0
	}
	sum := int64(0)
	for _, name := range args {
		info, err := v.app.files.Lstat(name)
		if err != nil {
			v.report(err)
			continue
		}
		n, err := v.sum(name, info, 0)
		if err != nil {
			return err
		}
		sum += n
	}
	switch {
	case v.json:
		return v.list.end()
	case v.total:
		return v.print("total", sum)
	}
	return nil
}

// sum returns the bytes of a file, or of a directory with all below it, and prints what is to be printed.
func (v *du) sum(name string, info fs.FileInfo, level int) (int64, error) {
	a := filesync.Attr(info)
	if a.Nlink > 1 && !a.Mode.IsDir() {
		if v.seen[a.Ino] {
			return 0, nil
		}
		v.seen[a.Ino] = true
	}
	total := a.Blocks * 512
	if v.apparent {
		total = a.Size
	}
	if a.Mode.IsDir() {
		entries, err := v.app.files.ReadDir(name)
		if err != nil {
			v.report(err)
		}
		for _, e := range entries {
			info, err := e.Info()
			if err != nil {
				v.report(err)
				continue
			}
			n, err := v.sum(filesync.Join(name, e.Name()), info, level+1)
			if err != nil {
				return 0, err
			}
			total += n
		}
	}
	if level == 0 || (v.files || a.Mode.IsDir()) && (v.depth < 0 || level <= v.depth) {
		return total, v.print(name, total)
	}
	return total, nil
}

func (v *du) print(name string, total int64) error {
	if v.json {
		return v.list.add(struct {
			Path      string `json:"path"`
			Bytes     int64  `json:"bytes"`
			PathBytes []byte `json:"path_base64,omitempty"`
		}{name, total, rawBytes(name)})
	}
	_, err := fmt.Fprintf(v.out, "%s\t%s\n", size(total, v.unit), v.printable(name))
	return err
}
