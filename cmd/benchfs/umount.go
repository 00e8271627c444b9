package main

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/fusefs"
)

func umountCommand(a *app) *cobra.Command {
	lazy := false
	cmd := &cobra.Command{
		Use:     "umount MOUNTPOINT...",
		Aliases: []string{"unmount"},
		Short:   "Unmount the file system",
		Long: `Unmount the file system. This works even if the cluster is unreachable or the
mount process has exited.`,
		Example: `  benchfs umount /mnt`,
		Args:    cobra.MinimumNArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			for _, dir := range args {
				if err := umount(dir, lazy); err != nil {
					a.report(err)
				}
			}
			return nil
		},
	}
	cmd.Flags().BoolVarP(&lazy, "lazy", "l", false, "detach a busy mount now and clean up when its last file is closed")
	return cmd
}

func notMountedError(dir string) error { return fmt.Errorf("nothing is mounted on %s", dir) }

func umount(dir string, lazy bool) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	err = fusefs.Unmount(dir, lazy)
	switch {
	case errors.Is(err, unix.EBUSY):
		return hintedError{fmt.Errorf("%s is in use", dir), "Close all files on the mount, or use --lazy to detach it anyway."}
	case errors.Is(err, unix.EINVAL):
		return notMountedError(dir)
	case err != nil:
		return fmt.Errorf("unmount %s: %w", dir, err)
	}
	return nil
}
