package main

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/filesync"
	"github.com/benchfs/benchfs/internal/vfs"
)

func dumpCommand(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "dump FILE",
		Short: "Write all metadata to a file, as a backup",
		Long: `dump writes names, attributes and layouts of all files to FILE, or to standard output when it is -, as they are at one
moment, while everyone goes on working. Contents are not in it: they stay on the nodes' disks, where 'benchfs load' finds them
again.`,
		Example: `  benchfs dump /backup/names.benchfs
  benchfs dump - | ssh elsewhere 'cat >names.benchfs'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return a.dump(cmd.Context(), args[0]) },
	}
}

func (a *app) dump(ctx context.Context, name string) error {
	c, err := a.led(ctx)
	if err != nil {
		return err
	}
	if name == "-" {
		return admin.New(c).Dump(ctx, a.out)
	}
	f, err := filesync.Local{}.Create(name, 0o600)
	if err != nil {
		return err
	}
	var done counter
	stop := a.progress(ctx, "dump", &done.Int64, func(context.Context) int64 { return 0 })
	err = admin.New(c).Dump(ctx, io.MultiWriter(f, &done))
	stop()
	if err == nil {
		err = flushError(f.Sync()) // before it takes the place of the last one
	}
	if err != nil {
		f.Discard()
		return err
	}
	if err := f.Commit(0o600, time.Now()); err != nil {
		return err
	}
	return flushError(vfs.OS.SyncDir(filepath.Dir(name)))
}

// flushError returns nil for what cannot be flushed, such as a pipe, or a directory that may only be written to.
func flushError(err error) error {
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, fs.ErrPermission) {
		return nil
	}
	return err
}

func loadCommand(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "load FILE",
		Short: "Bring back the metadata that 'benchfs dump' has written",
		Long: `load makes what 'benchfs dump' has written to FILE, or what standard input has when it is -, the metadata of a cluster that
has no files yet. Inodes keep their numbers, so that contents which are still on the nodes' disks are found again: start every
node that has some first, and run 'benchfs fsck' afterwards.`,
		Example: "  benchfs load /backup/names.benchfs",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.load(cmd.Context(), args[0], force) },
	}
	cmd.Flags().BoolVar(&force, "force", false, "replace the files that the cluster has, and do without directories that it lacks: the contents of both are lost")
	return cmd
}

func (a *app) load(ctx context.Context, name string, force bool) error {
	in, size := a.input(ctx), int64(0)
	if name != "-" {
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		defer f.Close()
		if info, err := f.Stat(); err == nil {
			size = info.Size()
		}
		in = f
	}
	c, err := a.led(ctx)
	if err != nil {
		return err
	}
	var done counter
	defer a.progress(ctx, "load", &done.Int64, func(context.Context) int64 { return size })()
	err = admin.New(c).Load(ctx, io.TeeReader(in, &done), force)
	if errors.Is(err, syscall.ENOTEMPTY) {
		return hinted{err, "Load into a new cluster, or replace all its files with --force."}
	}
	return err
}
