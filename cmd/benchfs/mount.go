package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/fusefs"
	"github.com/benchfs/benchfs/internal/volume"
)

type mount struct {
	*app
	mountOptions
	foreground, fake bool
}

func mountCommand(a *app) *cobra.Command {
	v := &mount{app: a, mountOptions: defaultMountOptions()}
	cmd := &cobra.Command{
		Use:   "mount MOUNTPOINT",
		Short: "Let every program use the cluster's files",
		Long: `mount shows the cluster's file system in a directory of this machine. It returns when the file system can be used, and
serves it in the background until 'benchfs umount', umount(8) or SIGTERM.

With a link to this program as /sbin/mount.fuse.benchfs, 'mount -t fuse.benchfs SERVER[,SERVER] DIR -o OPTION,...' does the
same, and so does a line in /etc/fstab.`,
		Example: `  benchfs mount /mnt
  benchfs mount /mnt --server 10.0.0.1,10.0.0.2 -o ro,cache=kernel
  benchfs mount /mnt --foreground --hard`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0]) },
	}
	cmd.Flags().SortFlags = false
	v.addFlags(cmd.Flags())
	cmd.Flags().BoolVar(&v.foreground, "foreground", false, "serve in this process")
	cmd.Flags().BoolVar(&v.fake, "fake", false, "only check the options and the mountpoint")
	return cmd
}

func (v *mount) run(ctx context.Context, dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	switch {
	case v.fake:
		return usable(dir)
	case v.place.Flags&unix.MS_REMOUNT != 0:
		err := fusefs.Remount(dir, v.place.Flags)
		if errors.Is(err, unix.EINVAL) {
			err = notMounted(dir)
		}
		return err
	}
	report := reporter()
	if report == nil && !v.foreground {
		return background(ctx)
	}
	if err = v.serve(ctx, dir, report); err != nil && report != nil {
		_, _ = report.WriteString(explain(err)) // for the process that waits
	}
	return err
}

// usable returns why nothing can be mounted on dir. It names the faults that mount(2) leaves to guess.
func usable(dir string) error {
	info, err := os.Stat(dir)
	switch {
	case errors.Is(err, syscall.ENOTCONN):
		return fmt.Errorf("%s is a mount whose process has ended: 'benchfs umount %s' removes it", dir, dir)
	case err != nil:
		return err
	case !info.IsDir():
		return &os.PathError{Op: "mount on", Path: dir, Err: syscall.ENOTDIR}
	}
	fuse, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("%w: load the kernel's module fuse, or let this container use the device", err)
	}
	return fuse.Close()
}

// threads is how many threads may run Go code at once. One that waits for the kernel's next request counts as running until the
// runtime notices, and with one for each core of a small machine answers would have to wait for that.
const threads = 16

const (
	dialTime = 10 * time.Second // for the cluster to answer when a mount begins
	stopTime = 5 * time.Second  // for programs to be done with what they have asked for when it ends
)

// serve mounts on dir and returns when the mount is gone. It tells report when it is up.
func (v *mount) serve(ctx context.Context, dir string, report *os.File) error {
	log, err := v.logger(report == nil)
	if err != nil {
		return err
	}
	if err := usable(dir); err != nil {
		return err
	}
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(max(threads, runtime.NumCPU()))
	}
	vol, err := v.dialVolume(ctx, log)
	if err != nil {
		return err
	}
	closeVolume := sync.OnceValue(vol.Close)
	v.show.Volume, v.show.Log = vol, log.Named("fuse")
	v.place.Source = cmp.Or(v.place.Source, strings.Join(v.servers, ","), os.Getenv("BENCHFS_SERVER"), "benchfs")
	m, err := fusefs.New(v.show).Mount(ctx, dir, v.place)
	if err != nil {
		return errors.Join(fmt.Errorf("mount on %s: %w", dir, err), closeVolume())
	}
	log.Info("mounted", zap.String("dir", dir))
	if report != nil {
		_, _ = report.WriteString(mounted)
		_ = report.Close()
		_ = os.Chdir("/") // nobody's directory is kept busy
	}
	ended := make(chan struct{})
	go func() { m.Wait(); close(ended) }()
	select {
	case <-ended:
	case <-ctx.Done():
		leave(m, ended, closeVolume, log)
	}
	log.Info("unmounted", zap.String("dir", dir))
	return closeVolume()
}

// dialVolume connects to the cluster. A mount that waits for ever afterwards does not do so here.
func (v *mount) dialVolume(ctx context.Context, log *zap.Logger) (*volume.Volume, error) {
	dial, cancel := context.WithTimeout(ctx, dialTime)
	defer cancel()
	vol, err := volume.Dial(dial, volume.Config{
		Job:     v.job,
		Tracer:  v.tracer,
		Servers: v.servers, Timeout: v.timeout, Auth: v.trust, Log: log,
		NoAtime: v.place.Flags&(unix.MS_NOATIME|unix.MS_RDONLY) != 0,
	})
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return nil, fmt.Errorf("%w within %s", client.ErrUnavailable, dialTime)
	}
	return vol, err
}

// leave unmounts on request. A program that still has files open can no longer use them afterwards, and none that waits for a
// cluster that is gone can hold it up.
func leave(m *fusefs.Mount, ended <-chan struct{}, closeVolume func() error, log *zap.Logger) {
	giveUp := time.AfterFunc(stopTime, func() { _ = closeVolume() }) // requests fail from then on
	defer giveUp.Stop()
	err := m.Unmount(false)
	if errors.Is(err, unix.EBUSY) {
		log.Warn("unmounted while files are open")
		err = m.Unmount(true)
	}
	if err != nil {
		log.Warn("not unmounted", zap.Error(err))
	}
	select {
	case <-ended:
	case <-time.After(stopTime):
	}
}

// What a process that serves in the background and the one that waits for it agree on: a variable that says that there is
// someone waiting at the other end of descriptor 3, and what is written there when the mount is up. Anything else written is why
// it is not.
const (
	reportVar = "BENCHFS_MOUNT_REPORT"
	mounted   = "mounted"
)

// reporter returns where this process reports, or nil when nobody waits for it.
func reporter() *os.File {
	if os.Getenv(reportVar) == "" {
		return nil
	}
	_ = os.Unsetenv(reportVar)
	syscall.CloseOnExec(3)
	return os.NewFile(3, "report")
}

// background repeats this command line in a process of its own and returns when the mount is up.
func background(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	ours, theirs, err := os.Pipe()
	if err != nil {
		return err
	}
	defer ours.Close()
	cmd := exec.Command(self)
	cmd.Args = os.Args
	cmd.Env = append(os.Environ(), reportVar+"=1")
	cmd.ExtraFiles = []*os.File{theirs}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // it outlives this process and its terminal
	err = cmd.Start()
	_ = theirs.Close()
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = cmd.Process.Signal(syscall.SIGTERM) })()
	switch report, err := io.ReadAll(ours); {
	case err != nil:
		return err
	case string(report) == mounted:
		return cmd.Process.Release()
	case len(report) > 0:
		return errors.New(string(report))
	}
	return fmt.Errorf("the process that was to serve the mount has ended: %w", cmd.Wait())
}
