package fusefs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/fusedev"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
)

// These imitate kernels that tests cannot boot.
var (
	failOldFlags   = failpoint.New("mount.init.old-flags")   // only the INIT flags of Linux 4.18
	failLargePages = failpoint.New("mount.init.large-pages") // 16 pages per request, as with pages of 64 KiB
)

// maxRequestBytes is the size of a read or write that the mount asks for. It is the kernel's limit of 256 pages of
// 4 KiB (FUSE_MAX_MAX_PAGES).
const maxRequestBytes = 1 << 20

// capabilities are the INIT flags that the mount needs beyond the defaults of go-fuse.
const capabilities = fuse.CAP_ASYNC_DIO | // the parts of a direct read or write are sent concurrently
	fuse.CAP_PARALLEL_DIROPS | // and so are lookups in one directory
	fuse.CAP_READDIRPLUS_AUTO | // a listing brings attributes only if the caller uses them
	fuse.CAP_DIRECT_IO_ALLOW_MMAP | // uncached descriptors can be mapped
	fuse.CAP_DONT_MASK | // we apply the umask, since a default ACL overrides it
	fuse.CAP_ATOMIC_O_TRUNC | // an open truncates by itself, without a second request
	fuse.CAP_HANDLE_KILLPRIV_V2 | // we clear setuid bits, since the kernel's copy of the mode may be stale
	fuse.CAP_EXPORT_SUPPORT // file handles stay valid after the kernel has evicted their inode

// chooseLimits returns the INIT flags that the mount declines, and the largest write that it accepts.
func chooseLimits() (declined uint64, maxWrite int64) {
	if failOldFlags.Pass() != nil {
		declined = ^uint64(fuse.CAP_MAX_PAGES - 1) // CAP_MAX_PAGES and all later flags
	}
	if failLargePages.Pass() != nil {
		return declined, 16 * kcache.PageSize
	}
	return declined, maxRequestBytes
}

// Options are the kernel-level mount options.
type Options struct {
	Source     string  // device name shown by /proc/mounts and df
	PlainType  bool    // use type fuse instead of fuse.benchfs; requires root
	Flags      uintptr // mount(2) flags, such as MS_RDONLY and MS_NOSUID
	AllowOther bool
	Debug      bool // log every request
}

// listCommon returns the options that both mount(2) and fusermount take. With default_permissions, the
// kernel checks permissions itself and sends no ACCESS request.
func (o Options) listCommon() []string {
	options := []string{"default_permissions", fmt.Sprint("max_read=", maxRequestBytes)}
	if o.AllowOther {
		return append(options, "allow_other")
	}
	return options
}

// subtype is the suffix of the mount type "fuse.benchfs".
const subtype = "benchfs"

// Mount is a mounted file system. It is served until it is unmounted.
type Mount struct {
	server *fusedev.Server
}

// Mount mounts f on dir and serves it in the background. The calling process must not access dir,
// or it may deadlock.
func (f *FS) Mount(ctx context.Context, dir string, o Options) (*Mount, error) {
	// All that needs the cluster comes first. Between the mount and the start of the server, any access to dir
	// hangs.
	if err := f.findRoot(ctx); err != nil {
		return nil, err
	}
	f.configure(&o)

	// df must succeed during an outage, even if it has not run before, so no mount starts without a reply to fall
	// back on.
	if err := f.primeStatFS(ctx); err != nil {
		return nil, err
	}

	// Unlike /tmp, /var/tmp is seldom in memory.
	f.conn.OpenSpillFile(cmp.Or(f.cfg.SpillDir, os.Getenv("TMPDIR"), "/var/tmp"))

	fd, err := mountDevice(dir, o)
	if err != nil {
		f.conn.CloseSpillFile()
		return nil, addAdvice(err)
	}
	server, err := f.newServer(os.NewFile(uintptr(fd), "/dev/fuse"), o)
	if err != nil {
		// Nothing serves the mount, so leaving it would make dir unusable.
		_ = Unmount(dir, true) // best effort
		f.conn.CloseSpillFile()
		return nil, err
	}

	// Readahead affects only speed, and a user without root cannot raise it, so this is not worth a warning.
	if err := raiseReadahead(dir); err != nil {
		f.cfg.Log.Debug("cannot raise kernel readahead; sequential reads will be slower", zap.Error(err))
	}

	// Recalls notify the kernel, so leases are enabled only now that the device is set. cache=direct promises an
	// exact stat, so with it the attributes of directories must not lag either.
	f.cfg.Volume.EnableLeases(f.invalidate, f.cfg.Cache == kcache.Direct)
	server.Start()
	return &Mount{server: server}, nil
}

// configure reconciles the configuration, the mount options and the client's credentials.
func (f *FS) configure(o *Options) {
	id := f.cfg.Volume.Identity()

	// The servers would refuse each change anyway. With the flag, the kernel does so at once, before anything is
	// buffered.
	if id != nil && id.ReadOnly {
		o.Flags |= unix.MS_RDONLY
	}

	// The servers squash root for this credential. The mount must do so too, or it would serve root from caches
	// that other users have filled, without the servers seeing the request.
	if id != nil && id.RootSquash {
		// A configured mode is kept, since each of them squashes at least root.
		f.cfg.Squash = cmp.Or(f.cfg.Squash, SquashRoot)
	}
	f.callers.squash = f.cfg.Squash
	f.noDirAtime = o.Flags&unix.MS_NODIRATIME != 0
	if o.Flags&unix.MS_STRICTATIME != 0 {
		f.cfg.Volume.EnableStrictAtime()
		f.cfg.Cache = kcache.Direct // the kernel does not report reads from its page cache
	}
	f.cfg.WriteThrough = f.cfg.WriteThrough || o.Flags&unix.MS_SYNCHRONOUS != 0
	if !f.cfg.WriteThrough {
		f.cfg.Volume.EnableWriteBack()
	}

	// A queued mutation is checked here and acknowledged before the leader sees it. That is not possible if the leader
	// applies rules that the kernel's permission check knows nothing of.
	leaderMustCheck := f.cfg.Squash != SquashNone || id.IsRestricted()
	f.syncMetadata = f.cfg.WriteThrough || o.Flags&unix.MS_DIRSYNC != 0 || leaderMustCheck
}

// newServer takes ownership of file, the mount's /dev/fuse.
func (f *FS) newServer(file *os.File, o Options) (*fusedev.Server, error) {
	device, err := fusedev.NewDevice(file)
	if err != nil {
		return nil, err
	}

	declined, maxWrite := chooseLimits()
	opts := &fuse.MountOptions{
		Debug:                o.Debug,
		MaxWrite:             int(maxWrite),
		MaxReadAhead:         maxRequestBytes,
		EnableAcl:            true,
		EnableLocks:          true,
		ExtraCapabilities:    capabilities,
		DisabledCapabilities: declined,
		Logger:               zap.NewStdLog(f.cfg.Log),
	}
	f.callers.interrupts.device = device

	// Requests pass through a job's activity tracker, then the layer for attached trees, and only then reach f. The
	// tracker is outermost, so that it records the result which the application gets.
	var served fuse.RawFileSystem = f.attached
	if f.cfg.Activity != nil {
		served = f.cfg.Activity.Wrap(served)
	}
	limits := fusedev.ChooseLimits(resources.CPUs(), resources.Memory(), maxRequestBytes)
	s, err := fusedev.NewServer(device, served, opts, limits)
	if err != nil {
		device.Close()
		return nil, err
	}
	s.FindSize = func(node uint64) int64 { return f.inodes.find(node).Size() }
	f.cfg.Volume.SetStoreFlusher(func(ctx context.Context, ino posix.Ino) error { return f.flushStores(ctx, ino, nil) })
	f.cfg.Volume.SetLockBarrier(func(ctx context.Context, ino posix.Ino, mayAwaitIO bool) error {
		await := s.AwaitQueuedReleases
		if mayAwaitIO {
			await = s.AwaitBackground
		}

		// A pending RELEASE keeps its node in the kernel, and therefore in the table.
		for _, n := range f.inodes.listNodes(ino) {
			if err := await(ctx, n.id); err != nil {
				return err
			}
		}
		return nil
	})

	// The caching policy depends on what both ends support, which is known only after INIT. These fields need no
	// lock, since no further request is read until the caller starts the server.
	f.conn.Notifier = device
	f.conn.AwaitBackground = s.AwaitBackground
	f.conn.Kernel = kcache.NewKernel(s.KernelFlags()&^declined, maxWrite, kcache.PageSize)
	return s, nil
}

// raiseReadahead sets the mount's readahead to 4 MiB, which doubles sequential read throughput over
// the default of 128 KiB. It requires root.
func raiseReadahead(dir string) error {
	device, err := ReadDevice(dir)
	if err != nil {
		return err
	}
	name := fmt.Sprintf("/sys/class/bdi/%d:%d/read_ahead_kb", unix.Major(device), unix.Minor(device))
	return os.WriteFile(name, []byte("4096"), 0)
}

// Probe reports whether this process can mount, by mounting and unmounting a temporary directory. Like
// [FS.Mount], it may return a [SiteError].
func Probe() error {
	dir, err := os.MkdirTemp("", "benchfs-probe-")
	if err != nil {
		return err
	}
	defer os.Remove(dir)
	fd, err := mountDevice(dir, Options{Source: subtype})
	if err != nil {
		return addAdvice(err)
	}
	// Without its device, the mount fails all requests instead of waiting for a server.
	return errors.Join(unix.Close(fd), Unmount(dir, true))
}

// mountDevice mounts on dir and returns the /dev/fuse descriptor.
func mountDevice(dir string, o Options) (int, error) {
	if !mountsDirectly() {
		return mountUnprivileged(dir, o)
	}
	var root unix.Stat_t
	if err := unix.Stat(dir, &root); err != nil {
		return -1, err
	}
	fd, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, &os.PathError{Op: "open", Path: "/dev/fuse", Err: err}
	}
	common := strings.Join(o.listCommon(), ",")
	data := fmt.Sprintf("fd=%d,rootmode=%o,user_id=%d,group_id=%d,%s",
		fd, root.Mode&unix.S_IFMT, os.Geteuid(), os.Getegid(), common)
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

// Remount changes the mount(2) flags of the mount on dir, which another process may be serving.
func Remount(dir string, flags uintptr) error {
	return os.NewSyscallError("remount", unix.Mount("", dir, "", flags|unix.MS_REMOUNT, ""))
}

// Wait blocks until the file system is unmounted and its last request has completed.
func (m *Mount) Wait() { m.server.Wait() }
