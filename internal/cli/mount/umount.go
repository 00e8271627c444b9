package mount

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
)

// UmountCommand returns 'benchfs umount'.
func UmountCommand(a *app.App) *cobra.Command {
	lazy := false
	cmd := &cobra.Command{
		Use:     "umount MOUNTPOINT...",
		Aliases: []string{"unmount"},
		Short:   "Unmount the file system",
		Long: `Wait until the mount has committed all changes, and unmount it. The exit status
is 1 if changes were lost, or could not be committed within the mount's timeout.

The file system is unmounted even then, and even if the cluster is unreachable
or the mount process has exited; the latter prints a warning. With --lazy,
nothing is waited for or reported.`,
		Example: `  benchfs umount /mnt`,
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			// One failure does not stop the other unmounts. Removing the mount of a dead process is the normal way to
			// clean up, so it succeeds, but warns that changes may have been lost.
			for _, dir := range args {
				if err := umount(cmd.Context(), dir, lazy); errors.Is(err, fusefs.ErrDisconnected) {
					fmt.Fprintf(a.Errs, "benchfs: warning: unmounted %s, but %v\n", dir, fusefs.ErrDisconnected)
				} else if err != nil {
					a.Report(err)
				}
			}
			return nil
		},
	}
	cmd.Flags().BoolVarP(&lazy, "lazy", "l", false, "detach a busy mount now and clean up when its last file is closed")
	return cmd
}

func notMountedError(dir string) error { return fmt.Errorf("nothing is mounted on %s", dir) }

func umount(ctx context.Context, dir string, lazy bool) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}

	// umount(2) does not wait for the mount's buffered changes, and afterwards nothing could report their loss. So
	// drain first. Only the exit of this process interrupts that system call, hence the goroutine.
	var drainErr error
	if !lazy {
		drained := make(chan error, 1)
		go func() { drained <- fusefs.Drain(dir) }()
		select {
		case drainErr = <-drained:
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	// Unmount even if the drain has failed, or the mount of an unreachable cluster could never be removed.
	err = fusefs.Unmount(dir, lazy)
	switch {
	case errors.Is(err, unix.EBUSY):
		return app.WithHint(fmt.Errorf("%s is in use", dir),
			"Close all files on the mount, or use --lazy to detach it anyway.")
	case errors.Is(err, unix.EINVAL):
		return notMountedError(dir)
	case err != nil:
		return fmt.Errorf("unmount %s: %w", dir, err)
	case drainErr != nil:
		return app.WithHint(fmt.Errorf("unmounted %s, but: %w", dir, drainErr), "See the mount's log for details.")
	}
	return nil
}
