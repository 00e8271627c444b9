package files

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// fsUsage is the output of df. Sizes are usable bytes: raw bytes divided by the replication factor.
type fsUsage struct {
	Size     int64 `json:"size"`
	Used     int64 `json:"used"`
	Free     int64 `json:"free"`
	Files    int64 `json:"files"`
	Replicas int   `json:"replicas"`
	Released int64 `json:"released,omitempty"`
}

func dfCommand(a *app.App) *cobra.Command {
	unit := ""
	cmd := &cobra.Command{
		Use:   "df [PATH...]",
		Short: "Show file system capacity and usage",
		Long: `Show total, used and available space, in KiB by default. Sizes are raw capacity
divided by the default replication factor. Given a single PATH that a directory
quota governs, show that quota instead.

In a job with a drain, the available space includes the used space that the drain
frees on demand. "Released" is the size of the files whose data is not on the nodes.`,
		Example: `  benchfs df -h
  benchfs df -h /projects/climate`,
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			// All paths are on one file system, but as in df(1), a missing one is an error.
			for _, name := range args {
				if _, err := a.Files.Stat(name); err != nil {
					return err
				}
			}
			s, err := a.Cluster.WithContext(ctx).Statfs()
			if err != nil {
				return err
			}

			// The cluster counts raw space, but users want to know how much file data fits.
			replicas := int64(max(s.Replicas, 1))
			u := fsUsage{
				Size: s.Bytes / replicas, Used: (s.Bytes - s.Free) / replicas, Free: (s.Free + s.Releasable) / replicas,
				Files: s.Inodes, Replicas: s.Replicas, Released: s.Released,
			}

			// There is only one row, so a quota can be shown only for a single path. It may limit bytes, files or
			// both.
			if len(args) == 1 {
				q, err := a.Cluster.WithContext(ctx).Quota(args[0])
				if err != nil {
					return err
				}
				if q.Bytes > 0 {
					u.Size = q.Bytes
					u.Used = q.UsedBytes
					u.Free = q.FreeBytes
				}
				if q.Files > 0 {
					u.Files = q.UsedFiles
				}
			}
			if a.JSON {
				return app.PrintJSON(a.Out, u)
			}
			return printUsage(a, u, unit)
		}),
	}
	a.AddJSONFlag(cmd)
	app.AddUnitFlags(cmd, &unit)
	return cmd
}

// printUsage prints u in the style of df(1).
func printUsage(a *app.App, u fsUsage, unit string) error {
	percent := "-"
	if u.Size > 0 {
		percent = fmt.Sprintf("%d%%", (u.Used*100+u.Size-1)/u.Size)
	}
	title := cmp.Or(map[string]string{app.UnitHuman: "Size", app.UnitMiB: "1M-blocks"}[unit], "1K-blocks")
	header := []string{"Filesystem", title, "Used", "Available", "Use%", "Files", "Replicas"}
	row := []string{
		"benchfs", app.FormatSize(u.Size, unit), app.FormatSize(u.Used, unit), app.FormatSize(u.Free, unit), percent,
		strconv.FormatInt(u.Files, 10), strconv.Itoa(u.Replicas),
	}
	if u.Released > 0 {
		header = append(header, "Released")
		row = append(row, app.FormatSize(u.Released, unit))
	}
	t := app.Table{Align: "-rrrrrrr"}
	t.Add(header...)
	t.Add(row...)
	return t.Print(a.Out)
}

type duCmd struct {
	*app.App
	summary, files, apparent, bytes, total bool
	unit                                   string
	depth                                  int

	seen map[posix.Ino]bool // hard-linked files already counted
}

func duCommand(a *app.App) *cobra.Command {
	v := &duCmd{App: a}
	cmd := &cobra.Command{
		Use:   "du [PATH...]",
		Short: "Show disk usage of files and directories",
		Long: `Show the disk usage of each PATH, recursively for directories. Sizes are in KiB
by default, and in bytes with --json.`,
		Example: `  benchfs du -hs /data /home
  benchfs du -h -d 1 /`,
		RunE: a.WithFS(v.run),
	}
	a.AddJSONFlag(cmd)
	app.AddUnitFlags(cmd, &v.unit)
	f := cmd.Flags()
	f.BoolVarP(&v.summary, "summarize", "s", false, "show only a total for each PATH")
	f.BoolVarP(&v.files, "all", "a", false, "show files as well as directories")
	f.BoolVar(&v.apparent, "apparent-size", false, "show file sizes instead of allocated space")
	f.BoolVarP(&v.bytes, "bytes", "b", false, "show apparent sizes in bytes")
	f.BoolVarP(&v.total, "total", "c", false, "print a grand total")
	f.IntVarP(&v.depth, "max-depth", "d", -1, "show entries at most `N` levels below each PATH")
	return cmd
}

func (v *duCmd) run(_ context.Context, args []string) error {
	v.seen = map[posix.Ino]bool{}
	if v.bytes {
		v.apparent = true
		v.unit = cmp.Or(v.unit, app.UnitBytes)
	}
	if v.summary {
		v.depth = 0
	}
	sum := int64(0)
	for _, f := range statAll(v.App, orRoot(args), v.Files.Lstat) {
		sum += v.walkUsage(f.path, f.info, 0)
	}
	if v.total && !v.JSON {
		v.print("total", sum)
	}
	v.EndList()
	return nil
}

// walkUsage returns the usage of a tree in bytes and prints the entries selected by the flags.
func (v *duCmd) walkUsage(name string, info fs.FileInfo, level int) int64 {
	a := filetree.Attr(info)
	if a.Nlink > 1 && !a.Mode.IsDir() {
		if v.seen[a.Ino] {
			return 0
		}
		v.seen[a.Ino] = true
	}
	total := a.Blocks * 512
	if v.apparent {
		total = a.Size
	}
	if a.Mode.IsDir() {
		for _, f := range readDir(v.App, name) {
			total += v.walkUsage(f.path, f.info, level+1)
		}
	}
	if level == 0 || (v.files || a.Mode.IsDir()) && (v.depth < 0 || level <= v.depth) {
		v.print(name, total)
	}
	return total
}

func (v *duCmd) print(name string, total int64) {
	if v.JSON {
		v.AddToList(struct {
			Path      string `json:"path"`
			Bytes     int64  `json:"bytes"`
			PathBytes []byte `json:"path_base64,omitempty"`
		}{name, total, app.RawBytes(name)})
		return
	}
	v.Printf("%s\t%s\n", app.FormatSize(total, v.unit), v.Printable(name))
}
