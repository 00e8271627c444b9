// Package mount implements 'benchfs mount' and 'benchfs umount'.
package mount

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

type mountCmd struct {
	*app.App
	Options
	fake, upgrade bool
	takeOver      string // see [mountproc.TakeOverFlag]
}

// Command returns 'benchfs mount'.
func Command(a *app.App) *cobra.Command {
	v := &mountCmd{App: a, Options: defaultMountOptions()}
	cmd := &cobra.Command{
		Use:   "mount MOUNTPOINT",
		Short: "Mount the file system with FUSE",
		Long: `Mount the file system at MOUNTPOINT. The command returns once the mount is
ready. A background process serves it until 'benchfs umount', umount(8) or
SIGTERM. Users other than root need fusermount and access to /dev/fuse.

mount(8) and /etc/fstab need /sbin/mount.fuse.benchfs, a link to this program
that the deb and rpm packages install:

  mount -t fuse.benchfs SERVER[,SERVER] MOUNTPOINT -o OPTION,...

With --upgrade, this program takes over an existing mount and keeps its options.
Applications pause briefly, and keep their open files and locks. If it fails,
the previous process continues to serve the mount.`,
		Example: `  benchfs mount /mnt
  benchfs mount /mnt --server 10.0.0.1,10.0.0.2 -o ro,cache=kernel
  benchfs mount /mnt --foreground --hard
  benchfs mount /mnt --upgrade`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if v.upgrade && cmd.Flags().NFlag() > 1 {
				return app.Usagef("--upgrade keeps the options of the mount, and takes no others")
			}
			return v.run(cmd.Context(), args[0])
		},
	}
	cmd.Flags().SortFlags = false
	v.addFlags(cmd.Flags())
	cmd.Flags().BoolVar(&v.Foreground, "foreground", false, "run in the foreground")
	cmd.Flags().BoolVar(&v.upgrade, "upgrade", false,
		"replace the process that serves MOUNTPOINT by this program, without unmounting")
	cmd.Flags().BoolVar(&v.fake, "fake", false, "validate the options and mount point without mounting")
	cmd.Flags().BoolVar(&v.Supervised, "supervised", false,
		"report readiness on descriptor 3, ignore signals and exit at the end of standard input")
	_ = cmd.Flags().MarkHidden("supervised") // for 'benchfs run'
	cmd.Flags().StringVar(&v.ControlDir, "control-dir", "", "where a supervised mount answers its agent")
	_ = cmd.Flags().MarkHidden("control-dir")
	cmd.Flags().StringVar(&v.takeOver, mountproc.TakeOverFlag, "", "take this mount over from the parent process")
	_ = cmd.Flags().MarkHidden(mountproc.TakeOverFlag)
	return cmd
}

func (v *mountCmd) run(ctx context.Context, dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	v.Volume.Servers = v.Servers
	v.Volume.Tracer = v.Tracer
	v.Args = TranslateMountHelperArgs(os.Args[0], os.Args[1:])
	v.FormatError = app.FormatError
	switch {
	case v.takeOver != "":
		return v.TakeOver(ctx, v.takeOver)
	case v.upgrade:
		pid, err := mountproc.RequestUpgrade(ctx, dir)
		if err != nil {
			return err
		}
		v.Printf("%s is now served by benchfs %s, process %d\n", dir, version.String(), pid)
		return nil
	case v.fake:
		return mountproc.CheckMountPoint(dir)
	case v.FUSE.Flags&unix.MS_REMOUNT != 0:
		err := fusefs.Remount(dir, v.FUSE.Flags)
		if errors.Is(err, unix.EINVAL) {
			err = notMountedError(dir)
		}
		return err
	}
	return v.Run(ctx, dir)
}

// TranslateMountHelperArgs converts mount(8) helper arguments to a "benchfs mount" command line:
//
//	mount.fuse.benchfs SOURCE DIR [-fnsv] [-o OPTIONS] [-t TYPE] [-N NAMESPACE]
//
// It returns args unchanged if the program was invoked under another name.
func TranslateMountHelperArgs(name string, args []string) []string {
	if !strings.HasPrefix(filepath.Base(name), "mount.") {
		return args
	}
	line := []string{"mount"}
	var operands []string
	for i := 0; i < len(args); i++ {
		switch arg := args[i]; {
		case arg == "-o" && i+1 < len(args):
			i++
			line = append(line, "-o", args[i])
		case arg == "-t" || arg == "-N":
			i++
		case strings.HasPrefix(arg, "-") && !strings.HasPrefix(arg, "--"):
			if strings.Contains(arg, "f") {
				line = append(line, "--fake")
			}
			if strings.Contains(arg, "s") {
				line = slices.Insert(line, 1, "--sloppy") // must precede -o
			}
		default:
			operands = append(operands, arg)
		}
	}
	if len(operands) > 0 {
		line = append(line, "--server", operands[0])
		operands = operands[1:]
	}
	return append(append(line, "--"), operands...)
}
