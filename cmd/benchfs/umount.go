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
		Short:   "Undo 'benchfs mount'",
		Long:    `umount removes mounts. It asks neither the cluster nor the process that serves the mount, and so works when they are gone.`,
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
	cmd.Flags().BoolVarP(&lazy, "lazy", "l", false, "also while files are open; they stay until they are closed")
	return cmd
}

func notMounted(dir string) error { return fmt.Errorf("nothing is mounted on %s", dir) }

func umount(dir string, lazy bool) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	err = fusefs.Unmount(dir, lazy)
	switch {
	case errors.Is(err, unix.EBUSY):
		return hinted{fmt.Errorf("%s is in use", dir), "--lazy removes it all the same."}
	case errors.Is(err, unix.EINVAL):
		return notMounted(dir)
	case err != nil:
		return fmt.Errorf("unmount %s: %w", dir, err)
	}
	return nil
}
