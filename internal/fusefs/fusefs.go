// Package fusefs shows a BenchFS volume to the kernel. It converts and has no rules of its own: a node of the kernel's is an
// inode of the volume's, with the same number, and whoever asks is passed on.
package fusefs

import (
	"context"
	"errors"
	"io"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config says how a volume is shown.
type Config struct {
	Volume *volume.Volume
	Cache  Cache
	// EntryTimeout and AttrTimeout are how long the kernel may answer from what it was told; another client's change may stay unseen
	// that long.
	EntryTimeout, AttrTimeout time.Duration
	Squash                    Squash
	Log                       *zap.Logger
}

// Cache says whether file data goes through the kernel's page cache.
type Cache string

// The values of Cache.
const (
	Auto   Cache = "auto"   // what is written or opened with O_DIRECT goes past the cache, what is read stays in it while it is unchanged
	Direct Cache = "direct" // nothing is cached: every read sees every write
	Kernel Cache = "kernel" // everything is cached from open to close
)

// Squash says whose requests are made as nobody's (user and group 65534).
type Squash string

// The values of Squash.
const (
	SquashNone Squash = ""
	SquashRoot Squash = "root"
	SquashAll  Squash = "all"
)

// nobody is the user and group of squashed requests.
const nobody = 65534

// FS serves the kernel's requests. It implements fuse.RawFileSystem.
type FS struct {
	fuse.RawFileSystem // answers ENOSYS to what is not here
	cfg                Config
	server             *fuse.Server
	noDirAtime         bool               // listing a directory leaves its atime as it is
	synced             bool               // new names are with the cluster before a program has them
	known, data        *zones.CacheCounts // of names and attributes, and of the kernel's cache of file data when files are opened
	root               latest[posix.Attr]
	space              latest[*wire.StatFSReply]

	familiar familiar
	names    names
	lockers  lockers
	signals  signals

	mu    sync.Mutex
	next  uint64
	files map[uint64]*volume.Handle // open files by the number the kernel has for them
	dirs  map[uint64]*dir
	nodes map[posix.Ino]node
}

// node is an inode that the kernel knows.
type node struct {
	lookups uint64 // answers that named it, less those that the kernel has forgotten
	version uint64 // of the data that may be in the kernel's cache
	told    uint64 // version of the attributes that the kernel was told
	top     string // the directory of the root below which it lies, "" for the root itself
}

// New returns a file system to mount.
func New(cfg Config) *FS {
	f := &FS{
		RawFileSystem: fuse.NewDefaultRawFileSystem(), cfg: cfg,
		files: map[uint64]*volume.Handle{}, dirs: map[uint64]*dir{}, names: newNames(), nodes: map[posix.Ino]node{},
	}
	f.known = cfg.Volume.AddCache("mount names", f.names.size)
	f.data = cfg.Volume.AddCache("mount data", func() (most, used int64) { return 0, 0 }) // the kernel does not tell
	return f
}

// String names the file system in the library's messages.
func (f *FS) String() string { return "benchfs" }

// during returns a context for a request. It ends some time after the kernel closed cancel because of a signal.
func (f *FS) during(cancel <-chan struct{}) (context.Context, context.CancelFunc) {
	return f.signals.watch(context.Background(), cancel, patience)
}

// about is during for a request about an inode, which is charged to whoever makes it.
func (f *FS) about(cancel <-chan struct{}, h *fuse.InHeader, patience time.Duration) (context.Context, context.CancelFunc) {
	return f.signals.watch(f.charge(context.Background(), h), cancel, patience)
}

func (f *FS) charge(ctx context.Context, h *fuse.InHeader) context.Context {
	f.mu.Lock()
	top := f.nodes[posix.Ino(h.NodeId)].top
	f.mu.Unlock()
	if f.squashes(h) {
		return volume.Charge(ctx, nobody, top)
	}
	return volume.Charge(ctx, h.Uid, top)
}

// status turns an error into the kernel's answer, and notes the ones that an operator may have to know.
func (f *FS) status(op string, ino uint64, err error) fuse.Status {
	var errno syscall.Errno
	switch {
	case err == nil:
		return fuse.OK
	case errors.Is(err, context.Canceled):
		return fuse.EINTR
	case !errors.As(err, &errno):
		errno = syscall.EIO
	}
	if errno == syscall.EIO || errno == syscall.ESTALE {
		f.cfg.Log.Warn("request not served", zap.String("method", op), zap.Uint64("ino", ino), zap.Error(err))
	}
	return fuse.Status(errno)
}

func (f *FS) setAttr(out *fuse.Attr, a *posix.Attr) {
	out.Ino, out.Size, out.Blocks = uint64(a.Ino), uint64(a.Size), uint64(a.Blocks)
	out.Atime, out.Atimensec = split(a.Atime)
	out.Mtime, out.Mtimensec = split(a.Mtime)
	out.Ctime, out.Ctimensec = split(a.Ctime)
	out.Mode, out.Nlink, out.Rdev = uint32(a.Mode), a.Nlink, a.Rdev
	out.Uid, out.Gid = a.UID, a.GID
	out.Blksize = blockSize
}

// blockSize is what programs are advised to read and write at a time.
const blockSize = 1 << 20

func split(t posix.Time) (sec uint64, nsec uint32) {
	s, n := int64(t)/1e9, int64(t)%1e9
	if n < 0 {
		s, n = s-1, n+1e9
	}
	return uint64(s), uint32(n)
}

// setEntry tells the kernel of an inode that has a name. The kernel may answer by itself as long as the leases last, and by the user's
// wish for longer.
func (f *FS) setEntry(out *fuse.EntryOut, dir uint64, name string, a *posix.Attr, l volume.Lease) {
	f.mu.Lock()
	n := f.nodes[a.Ino]
	n.lookups++ // before the lease is looked at: see invalidate
	n.told = a.Version
	n.top = f.nodes[posix.Ino(dir)].top
	if dir == fuse.FUSE_ROOT_ID && a.Mode.IsDir() {
		n.top = name
	}
	f.nodes[a.Ino] = n
	f.mu.Unlock()
	out.NodeId = uint64(a.Ino)
	out.SetEntryTimeout(f.names.keep(posix.Ino(dir), name, &l, f.cfg.EntryTimeout))
	out.SetAttrTimeout(max(l.Attr(), f.cfg.attrTimeout(a)))
	f.setAttr(&out.Attr, a)
}

// walkTime lets the kernel check a directory's permissions while it walks through it with the attributes that came with its name, and
// not ask for them a second time. The kernel rounds it up to its clock's tick, some milliseconds.
const walkTime = time.Millisecond

// attrTimeout returns how long the kernel may keep attributes. Those of a file that is being written are asked for each time.
func (c *Config) attrTimeout(a *posix.Attr) time.Duration {
	switch {
	case a.Writing:
		return 0
	case a.Mode.IsDir():
		return max(c.AttrTimeout, walkTime)
	}
	return c.AttrTimeout
}

func at(node uint64, name string) command.At { return command.At{Dir: posix.Ino(node), Path: name} }

// clean returns nil for the end of a file, which read(2) tells by returning fewer bytes.
func clean(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
