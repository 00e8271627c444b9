package fusefs

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

// Options are about the mount itself.
type Options struct {
	Source     string  // as /proc/mounts and df show it
	PlainType  bool    // the type is fuse, not fuse.benchfs; for root only
	Flags      uintptr // of mount(2): MS_RDONLY, MS_NOSUID and so on
	AllowOther bool
	Debug      bool // every request is logged
}

// subtype is what follows "fuse." in the type of a mount.
const subtype = "benchfs"

// requestBytes is the most that one read or write carries; the kernel allows no more.
const requestBytes = 1 << 20

// Mount is a file system that the kernel shows. It is served until someone unmounts it.
type Mount struct {
	server *fuse.Server
	dir    string
}

// Mount shows f at dir and serves it. The process that does so must not use dir itself: it would wait for itself.
func (f *FS) Mount(ctx context.Context, dir string, o Options) (*Mount, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if err := f.look(ctx); err != nil {
		return nil, err
	}
	f.noDirAtime = o.Flags&unix.MS_NODIRATIME != 0
	f.synced = o.Flags&(unix.MS_SYNCHRONOUS|unix.MS_DIRSYNC) != 0
	opts := &fuse.MountOptions{
		Debug:         o.Debug,
		MaxWrite:      requestBytes,
		MaxReadAhead:  requestBytes,
		MaxBackground: 64,
		DisableSplice: true, // a pipe holds less than one request
		EnableAcl:     true,
		EnableLocks:   true,
		ExtraCapabilities: fuse.CAP_ASYNC_DIO | fuse.CAP_PARALLEL_DIROPS | fuse.CAP_READDIRPLUS_AUTO | fuse.CAP_DIRECT_IO_ALLOW_MMAP |
			fuse.CAP_DONT_MASK | fuse.CAP_ATOMIC_O_TRUNC | fuse.CAP_HANDLE_KILLPRIV_V2,
		Logger: zap.NewStdLog(f.cfg.Log),
	}
	mount := mountAsRoot
	if os.Geteuid() != 0 {
		mount = mountByHelper
	}
	fd, err := mount(dir, o)
	if err != nil {
		return nil, err
	}
	s, err := fuse.NewServer(f, fmt.Sprint("/dev/fd/", fd), opts) // so the library takes what is mounted
	if err != nil {
		_ = Unmount(dir, true) // it may not have come that far
		return nil, err
	}
	if err := readAhead(dir); err != nil {
		f.cfg.Log.Debug("sequential reads stay slow", zap.Error(err))
	}
	go s.Serve()
	return &Mount{s, dir}, nil
}

// readAhead has the kernel fetch 4 MiB ahead of a sequential reader. By itself it fetches 128 KiB, and reads half as fast. Only root can.
func readAhead(dir string) error {
	var root unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, dir, unix.AT_STATX_DONT_SYNC, 0, &root); err != nil { // which asks nobody
		return os.NewSyscallError("statx", err)
	}
	name := fmt.Sprintf("/sys/class/bdi/%d:%d/read_ahead_kb", root.Dev_major, root.Dev_minor)
	return os.WriteFile(name, []byte("4096"), 0)
}

// mountAsRoot mounts on dir and returns the descriptor to serve it by.
func mountAsRoot(dir string, o Options) (int, error) {
	var root unix.Stat_t
	if err := unix.Stat(dir, &root); err != nil {
		return -1, err
	}
	fd, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, &os.PathError{Op: "open", Path: "/dev/fuse", Err: err}
	}
	data := fmt.Sprintf("fd=%d,rootmode=%o,user_id=0,group_id=0,max_read=%d,default_permissions", fd, root.Mode&unix.S_IFMT, requestBytes)
	if o.AllowOther {
		data += ",allow_other"
	}
	kind := "fuse"
	if !o.PlainType {
		kind += "." + subtype
	}
	if err := unix.Mount(o.Source, dir, kind, o.Flags, data); err != nil {
		_ = unix.Close(fd)
		return -1, os.NewSyscallError("mount", err)
	}
	return fd, nil
}

// Remount gives the mount on dir other flags of mount(2), whoever serves it.
func Remount(dir string, flags uintptr) error {
	return os.NewSyscallError("remount", unix.Mount("", dir, "", flags|unix.MS_REMOUNT, ""))
}

// Wait returns when the file system has been unmounted and its last request answered.
func (m *Mount) Wait() { m.server.Wait() }

// Unmount removes the mount. While files are open it fails with EBUSY, or with detach makes the mount vanish at once and lets
// open files stay until they are closed.
func (m *Mount) Unmount(detach bool) error { return Unmount(m.dir, detach) }
