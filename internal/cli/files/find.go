package files

import (
	"cmp"
	"context"
	"io/fs"
	"path"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

type findCmd struct {
	*app.App
	name, iname, kind, size, newer string
	maxDepth, minDepth             int
	empty, print0                  bool

	sign  int       // of size
	bytes int64     // of size
	after time.Time // of newer
}

func findCommand(a *app.App) *cobra.Command {
	v := &findCmd{App: a}
	cmd := &cobra.Command{
		Use:   "find [PATH...]",
		Short: "Find files by name, type, size or time",
		Long: `Print the files under each PATH that match all given conditions. As in find(1),
flags may be written with a single dash.`,
		Example: `  benchfs find /data -name '*.csv' -size +10M
  benchfs find / -type f -newer 2026-01-31
  benchfs find /tmp -empty -print0 | xargs -0 benchfs rm -r`,
		RunE: a.WithFS(v.run),
	}
	a.AddJSONFlag(cmd)

	// pflag would read -name as four one-letter flags, so NormalizeFindFlags adds the second dash beforehand. The
	// conditions are parsed only when the command runs, since -newer may need the cluster.
	f := cmd.Flags()
	f.StringVar(&v.name, "name", "", "match base names against the glob `PATTERN`")
	f.StringVar(&v.iname, "iname", "", "like -name `PATTERN`, but case-insensitive")
	f.StringVar(&v.kind, "type", "",
		"match comma-separated `TYPES`: f file, d directory, l symlink, p FIFO, s socket, b or c device")
	f.StringVar(&v.size, "size", "", "match exactly `SIZE` bytes, more (+1M) or fewer (-1M)")
	f.StringVar(&v.newer, "newer", "", "match files modified after `REF`, a timestamp or a cluster path")
	f.IntVar(&v.maxDepth, "maxdepth", -1, "descend at most `N` levels below PATH")
	f.IntVar(&v.minDepth, "mindepth", 0, "ignore entries fewer than `N` levels below PATH")
	f.BoolVar(&v.empty, "empty", false, "match empty files and directories")
	f.BoolVar(&v.print0, "print0", false, "terminate paths with NUL instead of a newline")
	return cmd
}

func (v *findCmd) run(_ context.Context, args []string) error {
	if err := v.compilePredicates(); err != nil {
		return err
	}
	for _, root := range orRoot(args) {
		v.Report(filetree.Walk(v.Files, root, func(name string, info fs.FileInfo, err error) error {
			if err != nil {
				v.Report(err)
				return nil
			}
			return v.visit(name, info, pathDepth(root, name))
		}))
	}
	v.EndList()
	return nil
}

// pathDepth returns the depth of name relative to root.
func pathDepth(root, name string) int {
	if name == root {
		return 0
	}
	return strings.Count(strings.TrimPrefix(name, strings.TrimRight(root, "/")), "/")
}

func (v *findCmd) visit(name string, info fs.FileInfo, depth int) error {
	if depth >= v.minDepth && v.matches(name, info) {
		v.print(name, info)
	}
	if info.IsDir() && depth == v.maxDepth {
		return fs.SkipDir
	}
	return nil
}

func (v *findCmd) print(name string, info fs.FileInfo) {
	switch {
	case v.JSON:
		v.AddToList(newFileEntry(v.App, name, info))
	case v.print0:
		v.Printf("%s\x00", v.Printable(name))
	default:
		v.Printf("%s\n", v.Printable(name))
	}
}

// compilePredicates validates and parses the conditions.
func (v *findCmd) compilePredicates() (err error) {
	// Everything is checked before the walk, so that a typo is one usage error and not a long search without
	// matches.
	for _, p := range []*string{&v.name, &v.iname} {
		*p = strings.ReplaceAll(*p, "[!", "[^") // translate shell negation for path.Match
		if _, err := path.Match(*p, ""); err != nil {
			return app.Usagef("invalid pattern %q", *p)
		}
	}
	for k := range strings.SplitSeq(v.kind, ",") {
		// Without -type, the split yields one empty element, which is no error. The length is checked because
		// Contains would also accept "" or "fd".
		if v.kind != "" && (len(k) != 1 || !strings.Contains("fdlpsbc", k)) {
			return app.Usagef("-type: %q is not one of f, d, l, p, s, b, c", k)
		}
	}

	// Types are matched against the first letter of modeString, which is a dash for a regular file.
	v.kind = strings.ReplaceAll(v.kind, "f", "-")

	// Without -size, "0" only satisfies the parser, and is not used as a condition.
	v.sign, v.bytes, err = parseSignedSize(cmp.Or(v.size, "0"))
	if err != nil || v.newer == "" {
		return err
	}

	// What is not a timestamp is taken for the path of a reference file.
	v.after, err = parseTime(v.newer)
	if err != nil {
		info, err := v.Files.Stat(v.newer)
		if err != nil {
			return err
		}
		v.after = info.ModTime()
	}
	return nil
}

// parseSignedSize parses a size. sign is 1 for the prefix +, -1 for the prefix -, and otherwise 0.
func parseSignedSize(s string) (sign int, bytes int64, err error) {
	bytes, err = app.ParseSize(strings.TrimLeft(s, "+-"))
	if err != nil {
		return 0, 0, err
	}
	return map[byte]int{'+': 1, '-': -1}[s[0]], bytes, nil
}

func (v *findCmd) matches(name string, info fs.FileInfo) bool {
	base := path.Base(name)
	return matchGlob(v.name, base) && matchGlob(strings.ToLower(v.iname), strings.ToLower(base)) &&
		(v.kind == "" || strings.Contains(v.kind, modeString(filetree.Attr(info).Mode)[:1])) &&
		(v.size == "" || cmp.Compare(info.Size(), v.bytes) == v.sign) &&
		(v.newer == "" || info.ModTime().After(v.after)) &&
		(!v.empty || v.isEmpty(name, info))
}

func matchGlob(pattern, name string) bool {
	ok, _ := path.Match(pattern, name) // already validated
	return ok || pattern == ""
}

func (v *findCmd) isEmpty(name string, info fs.FileInfo) bool {
	if info.IsDir() {
		entries, err := v.Files.ReadDir(name)
		v.Report(err)
		return err == nil && len(entries) == 0
	}
	return info.Mode().IsRegular() && info.Size() == 0
}

// NormalizeFindFlags rewrites find's single-dash flags, as in "find / -name x", to long flags.
func NormalizeFindFlags(root *cobra.Command, args []string) []string {
	cmd, _, err := root.Find(args)
	if err != nil || cmd.Name() != "find" {
		return args
	}
	long := make([]string, 0, len(args))
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			return append(long, args[i:]...)
		}
		f := cmd.Flags().Lookup(strings.TrimLeft(arg, "-"))
		if f == nil || !strings.HasPrefix(arg, "-") {
			long = append(long, arg)
			continue
		}
		long = append(long, "--"+f.Name)
		if f.NoOptDefVal == "" && i+1 < len(args) {
			i++
			long = append(long, args[i]) // a value may look like a flag
		}
	}
	return long
}
