package admin

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/mirror"
)

// DumpCommand returns 'benchfs dump'.
func DumpCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "dump FILE",
		Short: "Back up the file system metadata",
		Long: `Write a consistent snapshot of all metadata (directory tree, attributes and
layouts) to FILE, or to standard output if FILE is -. The cluster stays online.

The dump does not contain file data. 'benchfs load' reattaches the chunks that
remain on the nodes' disks.`,
		Example: `  benchfs dump /backup/metadata.benchfs
  benchfs dump - | ssh backup-host 'cat >metadata.benchfs'`,
		Args: cobra.ExactArgs(1),
		RunE: a.WithFS(func(ctx context.Context, args []string) error { return dump(ctx, a, args[0]) }),
	}
}

func dump(ctx context.Context, a *app.App, name string) error {
	if name == "-" {
		return admin.New(a.Cluster).Dump(ctx, a.Out)
	}
	var done app.ByteCounter
	stopProgress := a.StartProgress(ctx, "dump", &done.Int64, new(atomic.Int64))
	defer stopProgress()

	// The dump names every user's files, so only its owner may read it.
	err := mirror.WriteFile(ctx, filetree.Local{}, name, 0o600, func(f filetree.File) error {
		if err := admin.New(a.Cluster).Dump(ctx, io.MultiWriter(f, &done)); err != nil {
			return err
		}
		return ignoreUnsyncable(f.Sync()) // must be durable before it replaces an older dump
	})
	if err != nil {
		return err
	}
	return ignoreUnsyncable(vfs.OS.SyncDir(filepath.Dir(name)))
}

// ignoreUnsyncable drops the errors from syncing a pipe or a write-only directory.
func ignoreUnsyncable(err error) error {
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, fs.ErrPermission) {
		return nil
	}
	return err
}

// LoadCommand returns 'benchfs load'.
func LoadCommand(a *app.App) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "load FILE",
		Short: "Restore metadata from a dump",
		Long: `Restore a 'benchfs dump' into an empty cluster. If FILE is -, read standard
input.

Inode numbers are preserved, so files are reattached to the chunks that remain
on the nodes' disks. Start all nodes that hold data first, and run 'benchfs
fsck' afterwards.`,
		Example: "  benchfs load /backup/metadata.benchfs",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return load(cmd.Context(), a, args[0], force) },
	}
	cmd.Flags().BoolVar(&force, "force", false,
		"discard existing files and accept missing targets; the data of both is lost")
	return cmd
}

func load(ctx context.Context, a *app.App, name string, force bool) error {
	// The input is opened first, so that a wrong name fails without waiting for the cluster. Its size serves only the
	// progress bar, and may stay unknown.
	var in io.Reader
	size := int64(0)
	if name == "-" {
		// This starts to read at once, and so must not run for a named file, which could be /dev/stdin.
		in = a.StdinReader(ctx)
	} else {
		f, err := filetree.OpenStream(ctx, name, os.O_RDONLY)
		if err != nil {
			return err
		}
		defer f.Close()
		if info, err := f.Stat(); err == nil {
			size = info.Size()
		}
		in = f
	}
	c, err := a.DialLeader(ctx)
	if err != nil {
		return err
	}

	var done app.ByteCounter
	var total atomic.Int64
	total.Store(size)
	stopProgress := a.StartProgress(ctx, "load", &done.Int64, &total)
	defer stopProgress()

	// A dump can be large, so it is streamed. The cluster itself refuses to replace existing files without force.
	err = admin.New(c).Load(ctx, io.TeeReader(in, &done), force)
	if errors.Is(err, syscall.ENOTEMPTY) {
		return app.WithHint(err, "Load into an empty cluster, or use --force to discard all existing files.")
	}
	return err
}
