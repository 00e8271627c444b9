// Package mount implements 'benchfs mount' and 'benchfs umount'.
package mount

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

type mountCmd struct {
	*app.App
	Options
	fake bool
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

  mount -t fuse.benchfs SERVER[,SERVER] MOUNTPOINT -o OPTION,...`,
		Example: `  benchfs mount /mnt
  benchfs mount /mnt --server 10.0.0.1,10.0.0.2 -o ro,cache=kernel
  benchfs mount /mnt --foreground --hard`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return v.run(cmd.Context(), args[0])
		},
	}

	// The help lists the options in their own order, which keeps related ones together.
	cmd.Flags().SortFlags = false
	v.addFlags(cmd.Flags())
	cmd.Flags().BoolVar(&v.Foreground, "foreground", false, "run in the foreground")
	cmd.Flags().BoolVar(&v.fake, "fake", false, "validate the options and mount point without mounting")

	// The remaining flags are how a job's agent starts its mount. They rely on inherited descriptors, and so are
	// hidden from users.
	cmd.Flags().BoolVar(&v.Supervised, "supervised", false,
		"report readiness on descriptor 3, ignore signals and exit at the end of standard input")
	_ = cmd.Flags().MarkHidden("supervised")
	cmd.Flags().StringVar(&v.ControlDir, "control-dir", "", "where a supervised mount answers its agent")
	_ = cmd.Flags().MarkHidden("control-dir")
	return cmd
}

func (v *mountCmd) run(ctx context.Context, dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	v.Volume.Servers = v.Servers
	v.Volume.Tracer = v.Tracer
	v.FormatError = app.FormatError
	switch {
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
			i++ // the value is not used, and must not be taken for an operand
		case strings.HasPrefix(arg, "-") && !strings.HasPrefix(arg, "--"):
			// Letters can be combined, as in -sf. -n and -v mean nothing here. Options are applied as they are
			// parsed, so --sloppy must precede every -o.
			if strings.Contains(arg, "f") {
				line = append(line, "--fake")
			}
			if strings.Contains(arg, "s") {
				line = slices.Insert(line, 1, "--sloppy")
			}
		default:
			operands = append(operands, arg)
		}
	}

	// The source in /etc/fstab is the list of servers. "--" keeps the mount point from being read as a flag.
	if len(operands) > 0 {
		line = append(line, "--server", operands[0])
		operands = operands[1:]
	}
	return append(append(line, "--"), operands...)
}
