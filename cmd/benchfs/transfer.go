package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

// transfer is what put, get and cp have in common.
type transfer struct {
	*app
	recursive, archive, owner, force, keep bool
	jobs                                   int
}

func (v *transfer) flags(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolVarP(&v.recursive, "recursive", "r", false, "copy directories, and symbolic links as links")
	letterToo(cmd, "recursive", "R")
	cmd.Flags().BoolVarP(&v.archive, "archive", "a", false, "the same as -r -p")
	cmd.Flags().BoolVarP(&v.owner, "preserve", "p", false, "keep owners too, as root")
	cmd.Flags().BoolVarP(&v.force, "force", "f", false, "remove files that cannot be written to, and make them anew")
	cmd.Flags().BoolVarP(&v.keep, "no-clobber", "n", false, "replace no file")
	cmd.Flags().IntVar(&v.jobs, "jobs", 16, "files, or parts of large files, that travel at the same time")
	return cmd
}

func putCommand(a *app) *cobra.Command {
	v := &transfer{app: a}
	return v.flags(&cobra.Command{
		Use:   "put FILE... PATH",
		Short: "Copy files from this machine into the cluster",
		Long: `put copies files from this machine into the cluster, with their modes, times, links and holes. Into PATH when that is
a directory, to the name PATH otherwise. - is standard input. A file that exists is replaced when the new one is whole. What put
has copied when it ends survives a loss of power.`,
		Example: `  benchfs put -r dataset /data
  tar c . | benchfs put - /backup.tar`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.onFiles(func(ctx context.Context, args []string) error {
			if args[0] == "-" && len(args) == 2 {
				return v.fromStdin(ctx, args[1])
			}
			return v.run(ctx, "put", filesync.Local{}, a.files, args)
		}),
	})
}

func getCommand(a *app) *cobra.Command {
	v := &transfer{app: a}
	return v.flags(&cobra.Command{
		Use:   "get PATH... [FILE]",
		Short: "Copy files from the cluster to this machine",
		Long: `get copies files from the cluster to this machine, with their modes, times, links and holes. Into FILE when that is a
directory, to the name FILE otherwise; with one PATH alone, into the working directory. - is standard output.
A file that exists is replaced when the new one is whole.`,
		Example: `  benchfs get -r /data/results .
  benchfs get /backup.tar - | tar t`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.onFiles(func(ctx context.Context, args []string) error {
			if len(args) == 1 {
				args = append(args, ".")
			}
			if dst := args[len(args)-1]; dst == "-" || dst == "/dev/stdout" { // which may be a file that others write to too
				return a.cat(ctx, args[:len(args)-1])
			}
			return v.run(ctx, "get", a.files, filesync.Local{}, args)
		}),
	})
}

func cpCommand(a *app) *cobra.Command {
	v := &transfer{app: a}
	return v.flags(&cobra.Command{
		Use:   "cp PATH... PATH",
		Short: "Copy files within the cluster",
		Example: `  benchfs cp /a /b
  benchfs cp -r /data /data.old`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.onFiles(func(ctx context.Context, args []string) error {
			return v.run(ctx, "cp", a.files, a.files, args)
		}),
	})
}

// run copies all but the last of args to the last.
func (v *transfer) run(ctx context.Context, verb string, from, to filesync.FS, args []string) error {
	if v.jobs < 1 {
		return usagef("--jobs: %d is less than 1", v.jobs)
	}
	sources, dst := args[:len(args)-1], args[len(args)-1]
	into, err := destination(to, dst, len(sources) > 1)
	if err != nil {
		return err
	}
	c := filesync.Copier{
		From: from, To: to, SameFS: from == to, Recursive: v.recursive || v.archive, PreserveOwners: v.owner || v.archive, Force: v.force, NoClobber: v.keep,
		Pool: filesync.NewPool(v.jobs), Report: v.report,
	}
	size := func(ctx context.Context) int64 { return filesync.Size(ctx, from, sources) }
	defer v.progress(ctx, verb, &c.Bytes, size)()
	for src, name := range v.names(to, sources, dst, into) {
		c.Copy(ctx, src, name)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return to.Sync()
}

// names yields each source with the name that it is to get in fsys. It reports those that would replace an earlier one.
func (a *app) names(fsys filesync.FS, sources []string, dst string, into bool) iter.Seq2[string, string] {
	return func(yield func(src, name string) bool) {
		given := map[string]string{}
		for _, src := range sources {
			name := dst
			if into {
				name = filesync.DestPath(dst, src)
			}
			if first, ok := given[name]; ok && first != src {
				if there, err := fsys.Lstat(name); !errors.Is(err, fs.ErrNotExist) && (err != nil || !there.IsDir()) {
					a.report(fmt.Errorf("%s and %s would both become %s: the second is left out", filesync.Quote(first), filesync.Quote(src), filesync.Quote(name)))
					continue
				}
			}
			if given[name] = src; !yield(src, name) {
				return
			}
		}
	}
}

// destination reports whether files go into dst, a directory, or get its name.
func destination(fsys filesync.FS, dst string, many bool) (into bool, err error) {
	info, err := fsys.Stat(dst)
	switch {
	case err == nil && info.IsDir():
		return true, nil
	case many && err != nil:
		return false, err
	case many || err == nil && strings.HasSuffix(dst, "/"):
		return false, fmt.Errorf("%s is not a directory", filesync.Quote(dst))
	}
	return false, nil
}

// fromStdin writes a stream of unknown length to a file.
func (v *transfer) fromStdin(ctx context.Context, name string) error {
	if v.keep {
		if _, err := v.files.Lstat(name); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	f, err := v.files.Create(name, 0o666&^v.umask)
	if err != nil {
		return err
	}
	var done counter
	stop := v.progress(ctx, "put", &done.Int64, func(context.Context) int64 { return 0 })
	_, err = io.Copy(f, io.TeeReader(v.input(ctx), &done))
	stop()
	if err != nil {
		return filesync.Abort(f, name, err)
	}
	if err = f.Commit(0, time.Time{}); err != nil {
		return err
	}
	return v.files.Sync()
}

// input returns standard input as a stream that fails when ctx ends, though nobody may ever write to it again.
func (a *app) input(ctx context.Context) io.Reader {
	r, w := io.Pipe()
	context.AfterFunc(ctx, func() { _ = w.CloseWithError(ctx.Err()) })
	go func() {
		_, err := io.Copy(w, a.in)
		_ = w.CloseWithError(err)
	}()
	return r
}

// counter counts what is written to it.
type counter struct{ atomic.Int64 }

func (c *counter) Write(p []byte) (int, error) {
	c.Add(int64(len(p)))
	return len(p), nil
}
