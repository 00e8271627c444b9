package files

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"strings"
	"sync/atomic"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/mirror"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// transferCmd implements put, get and cp.
type transferCmd struct {
	*app.App
	recursive, archive, preserve, force, noClobber bool
	jobs                                           int
}

func (v *transferCmd) addFlags(cmd *cobra.Command) *cobra.Command {
	f := cmd.Flags()
	f.BoolVarP(&v.recursive, "recursive", "r", false, "copy directories recursively, without following symbolic links")
	app.AddShorthand(cmd, "recursive", "R")
	f.BoolVarP(&v.archive, "archive", "a", false, "same as -r -p")
	f.BoolVarP(&v.preserve, "preserve", "p", false, "also preserve ownership (requires root)")
	f.BoolVarP(&v.force, "force", "f", false, "remove and recreate unwritable destination files")
	f.BoolVarP(&v.noClobber, "no-clobber", "n", false, "do not overwrite existing files")
	f.IntVar(&v.jobs, "jobs", 16, "number of parallel transfers")
	return cmd
}

func putCommand(a *app.App) *cobra.Command {
	v := &transferCmd{App: a}
	return v.addFlags(&cobra.Command{
		Use:   "put LOCAL... PATH",
		Short: "Upload local files to the cluster",
		Long: `Copy local files to PATH, or into it if it is a directory. If LOCAL is -, read
standard input.

Modes, modification times and holes are preserved, as are symbolic links with
-r. Existing files are replaced atomically where possible. The data is durable
when put returns.`,
		Example: `  benchfs put -r dataset /data
  tar c . | benchfs put - /backup.tar`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			if args[0] == "-" && len(args) == 2 {
				return v.copyFromStdin(ctx, args[1])
			}
			return v.run(ctx, "put", filetree.Local{}, a.Files, args)
		}),
	})
}

func getCommand(a *app.App) *cobra.Command {
	v := &transferCmd{App: a}
	return v.addFlags(&cobra.Command{
		Use:   "get PATH... [LOCAL]",
		Short: "Download files from the cluster",
		Long: `Copy files from the cluster to LOCAL, or into it if it is a directory. With a
single argument, copy into the current directory. If LOCAL is -, write to
standard output.

Modes, modification times and holes are preserved, as are symbolic links with
-r. Existing files are replaced atomically where possible.`,
		Example: `  benchfs get -r /data/results .
  benchfs get /backup.tar - | tar t`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			if len(args) == 1 {
				args = append(args, ".")
			}
			if dst := args[len(args)-1]; dst == "-" || dst == "/dev/stdout" { // never replace a redirected stdout
				return cat(ctx, a, args[:len(args)-1])
			}
			return v.run(ctx, "get", a.Files, filetree.Local{}, args)
		}),
	})
}

func cpCommand(a *app.App) *cobra.Command {
	v := &transferCmd{App: a}
	return v.addFlags(&cobra.Command{
		Use:   "cp SOURCE... DEST",
		Short: "Copy files within the cluster",
		Example: `  benchfs cp /a /b
  benchfs cp -r /data /data.old`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			return v.run(ctx, "cp", a.Files, a.Files, args)
		}),
	})
}

// run copies the sources in args to the destination, which is the last element.
func (v *transferCmd) run(ctx context.Context, verb string, from, to filetree.FS, args []string) error {
	if v.jobs < 1 {
		return app.Usagef("--jobs must be at least 1, got %d", v.jobs)
	}
	sources := args[:len(args)-1]
	dst := args[len(args)-1]
	into, err := checkDestination(to, dst, len(sources) > 1)
	if err != nil {
		return err
	}

	bar, stop := startCopyProgress(ctx, v.App, verb)
	defer stop()
	opts := mirror.CopyOptions{
		From: from, To: to, SameFS: from == to, Jobs: v.jobs, Fail: v.Report,
		Recursive: v.recursive || v.archive, Owners: v.preserve || v.archive, Force: v.force, NoClobber: v.noClobber,
	}
	opts.Report = bar.update

	// As in cp(1), a source that fails sets the exit status, and the others are still copied. Only an interruption
	// ends the loop.
	for src, name := range destPaths(v.App, to, sources, dst, into) {
		p, err := mirror.Copy(ctx, src, name, opts)
		if ctx.Err() != nil {
			return ctx.Err()
		} else if err != nil {
			v.Report(err)
		}
		bar.earlier += p.Bytes
	}

	// One sync for all files makes what has reached the cluster durable, even if some sources have failed.
	return to.Sync()
}

// copyProgress feeds a progress bar from consecutive transfers.
type copyProgress struct {
	done, total atomic.Int64 // bytes
	earlier     int64        // bytes of the transfers that have ended
}

func startCopyProgress(ctx context.Context, a *app.App, label string) (bar *copyProgress, stop func()) {
	bar = new(copyProgress)
	return bar, a.StartProgress(ctx, label, &bar.done, &bar.total)
}

func (b *copyProgress) update(p transfer.Progress) {
	b.total.Store(b.earlier + p.TotalBytes)
	b.done.Store(b.earlier + p.Bytes)
}

// destPaths yields each source with its destination path. It reports and skips sources that would
// overwrite an earlier one.
func destPaths(a *app.App, fsys filetree.FS, sources []string, dst string, into bool) iter.Seq2[string, string] {
	return func(yield func(src, name string) bool) {
		given := map[string]string{}
		for _, src := range sources {
			name := dst
			if into {
				name = filetree.DestPath(dst, src)
			}

			// Two directories of the same name are merged, but a second file would silently replace the first, and
			// after mv that one would be gone.
			if first, ok := given[name]; ok && first != src {
				if info, err := fsys.Lstat(name); !errors.Is(err, fs.ErrNotExist) && (err != nil || !info.IsDir()) {
					const format = "%s and %s have the same destination %s; skipping the second"
					a.Report(fmt.Errorf(format, filetree.Quote(first), filetree.Quote(src), filetree.Quote(name)))
					continue
				}
			}
			given[name] = src
			if !yield(src, name) {
				return
			}
		}
	}
}

// checkDestination reports whether dst is a directory. With multiple sources it must be one.
func checkDestination(fsys filetree.FS, dst string, many bool) (into bool, err error) {
	info, err := fsys.Stat(dst)
	switch {
	case err == nil && info.IsDir():
		return true, nil
	case many && err != nil:
		return false, err
	case many || err == nil && strings.HasSuffix(dst, "/"):
		return false, fmt.Errorf("%s is not a directory", filetree.Quote(dst))
	}
	return false, nil
}

// copyFromStdin streams standard input to the named file.
func (v *transferCmd) copyFromStdin(ctx context.Context, name string) error {
	// With -n, an existing name is skipped, and err is then nil. Lstat counts a dangling symlink as existing too.
	// The check is not atomic: a file that appears after it is overwritten.
	if v.noClobber {
		if _, err := v.Files.Lstat(name); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}

	// A stream has no mode to copy. As with a shell's redirection, an existing file keeps its permissions, which
	// must be carried over because WriteFile may put a new one there. If Stat fails, the name is taken for new.
	mode := 0o666 &^ v.Umask
	if old, err := v.Files.Stat(name); err == nil {
		mode = old.Mode().Perm()
	}

	// The length of a stream is unknown, so the total stays 0.
	var done app.ByteCounter
	stopProgress := v.StartProgress(ctx, "put", &done.Int64, new(atomic.Int64))
	defer stopProgress()

	// WriteFile normally replaces an existing file by a rename, so input that fails or is interrupted leaves it
	// intact. An error without a path gets the destination's, so that the message says which file was not written.
	err := mirror.WriteFile(ctx, v.Files, name, mode, func(f filetree.File) error {
		_, err := io.Copy(f, io.TeeReader(v.StdinReader(ctx), &done))
		if err != nil && !errors.As(err, new(*fs.PathError)) {
			return &fs.PathError{Op: "write", Path: name, Err: err}
		}
		return err
	})
	if err != nil {
		return err
	}

	// As for any other source, success must mean that the data is durable.
	return v.Files.Sync()
}
