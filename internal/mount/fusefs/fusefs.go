// Package fusefs exposes a BenchFS volume through FUSE. It is started by "benchfs mount" and
// translates kernel requests into calls on a [volume.Volume], which implements the file system
// semantics. FUSE node IDs are inode numbers, except for the root of a subdirectory mount. The caller's
// credentials are passed through.
//
// A write(2) reaches the disk through these packages:
//
//	internal/mount/fusefs  FS.Write looks up the open file's handle
//	internal/volume        buffers the data, splits it into chunks and sends each to its chain's head
//	node/chunkserver       receives the RPC on that node
//	node/replication       Target.Mutate applies it on every replica
//	chunkstore/extent      Store.WriteAt writes the sectors and the journal record
//
// Request handlers are in files.go, append.go, appendorder.go, writeback.go, twins.go and ranges.go
// (file I/O), namespace.go and stale.go (names and attributes), cred.go (permissions),
// dirs.go and locks.go. leases.go and dentries.go keep the kernel's metadata coherent, and
// pagecache.go, shrink.go, setsize.go, kernelsize.go and confirmsize.go its pages and file sizes.
// kernel.go decides what the kernel may cache, and interrupts.go handles signals. Mounting is in mount.go,
// subdir.go, fusermount.go and advice.go, and upgrading a live mount in handover.go, handoverstate.go and pause.go.
package fusefs

import (
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config configures an [FS].
type Config struct {
	Volume *volume.Volume
	Subdir string // the directory to mount; empty for the root
	Cache  Cache
	// EntryTimeout and AttrTimeout are how long the kernel may cache dentries and attributes
	// without a lease. Other clients' changes may be invisible for that long.
	EntryTimeout, AttrTimeout time.Duration
	Squash                    Squash
	WriteThrough              bool // store each write and metadata change on the nodes before it returns
	Log                       *zap.Logger
	Profile                   *ioprofile.Recorder // nil unless requests are recorded
	Activity                  *activity.Tracker   // nil except in a job
	Control                   string              // address at which this process accepts upgrade requests, if any
}

// Cache selects whether file data goes through the kernel's page cache.
type Cache string

// Cache modes.
const (
	Auto   Cache = "auto"   // cache read-only opens until the file changes; others bypass the cache
	Direct Cache = "direct" // no caching: every read sees every write
	Kernel Cache = "kernel" // cache all read-only opens, with close-to-open consistency
)

// Squash selects which users are mapped to the anonymous UID and GID 65534, as in NFS.
type Squash string

// Squash modes.
const (
	SquashNone Squash = ""
	SquashRoot Squash = "root"
	SquashAll  Squash = "all"
)

// anonymousID is the UID and GID of squashed requests.
const anonymousID = auth.Nobody

// FS serves the kernel's requests. It implements fuse.RawFileSystem.
type FS struct {
	fuse.RawFileSystem   // returns ENOSYS for unimplemented operations
	cfg                  Config
	server               *fuse.Server
	kernel               kernel
	started              time.Time            // origin of kernelInode.lentUntil
	root                 posix.Ino            // of the mounted directory
	device               *os.File             // a duplicate of the server's /dev/fuse descriptor
	dev                  uint64               // st_dev of the mount
	noDirAtime           bool                 // mounted with nodiratime
	syncMetadata         bool                 // mutations wait for their commit
	metaStats, dataStats *zones.CacheCounters // cache statistics; data is counted at open
	rootAttr             lastKnown[posix.Attr]
	statFS               lastKnown[*wire.StatFSReply]

	dentries   dentryTracker
	retries    staleRetries
	twins      twinTable
	interrupts interruptWatcher
	frozen     sync.RWMutex // locked during a hand-over, when recalls must not change the kernel's sizes

	mu         sync.Mutex                 // guards the fields below, and each kernelInode
	lastHandle uint64                     // last FUSE file handle assigned
	files      map[uint64]*volume.Handle  // open files by FUSE file handle
	dirs       map[uint64]*dirStream      // open directories, likewise
	inodes     map[posix.Ino]*kernelInode // those that the kernel references
}

// kernelInode tracks an inode that the kernel references.
type kernelInode struct {
	lookups     uint64 // FUSE lookup count; decremented by Forget
	dataVersion uint64 // one more than the DataVersion of what may be in the page cache, or 0
	lockVersion uint64 // inode version at which a lock last evicted the cached pages
	attrVersion uint64 // version of the attributes last sent to the kernel
	topDir      string // top-level directory for usage accounting; "" for the root

	attr posix.Attr // as last sent to the kernel
	// lentUntil is when the kernel will have stopped using attributes without asking, counted from
	// FS.started. It changes with each response that has a timeout.
	lentUntil     time.Duration
	accessPending bool   // the kernel may not have applied the mode and owner in attr yet
	accessTID     uint32 // the last thread that received them
	// ownerUncertain is set once another client has changed the owner or group. The kernel may
	// discard responses, so it could still be approving operations for the previous owner.
	ownerUncertain bool
	capsRemoved    bool // the last mutation removed the file's capabilities

	warned        []string // see warnOnce
	sawAppendFlag bool     // see restoreAppendFlag
	usesPageCache bool     // an open file may have cached pages
	opens         int      // open files
	truncOpens    int      // those with O_TRUNC
	minSize       int64    // lower bound of the size that the kernel has cached, in bytes
	pages         pageState
	appends       *appendQueue // nil until the first append
	failedHandle  uint64       // the last one on which a write failed since the last truncation
}

// inode returns a copy of the state of ino, which is zero unless the kernel references it.
func (f *FS) inode(ino posix.Ino) (found kernelInode) {
	f.editInode(ino, func(n *kernelInode) { found = *n })
	return found
}

// editInode calls edit under f.mu if the kernel references ino. It always references the root.
func (f *FS) editInode(ino posix.Ino, edit func(*kernelInode)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := f.inodes[ino]; n != nil {
		edit(n)
	}
}

// addInodeLocked returns the state of ino, which it adds if necessary.
func (f *FS) addInodeLocked(ino posix.Ino) *kernelInode {
	if f.inodes[ino] == nil {
		f.inodes[ino] = &kernelInode{}
	}
	return f.inodes[ino]
}

// New returns a file system ready for [FS.Mount].
func New(cfg Config) *FS {
	f := &FS{
		RawFileSystem: fuse.NewDefaultRawFileSystem(), cfg: cfg, started: time.Now(), dentries: newDentryTracker(),
		files: map[uint64]*volume.Handle{}, dirs: map[uint64]*dirStream{}, inodes: map[posix.Ino]*kernelInode{},
	}
	f.kernel = newKernel(math.MaxUint64, maxRequestBytes, pageSize) // until INIT
	f.twins.files = map[posix.Ino]*fileTwins{}
	f.metaStats = cfg.Volume.RegisterCache("mount metadata", f.dentries.size)
	unknown := func() (limit, used int64) { return zones.UnknownSize, zones.UnknownSize }
	f.dataStats = cfg.Volume.RegisterCache("mount data", unknown)
	return f
}

// String returns the name that go-fuse uses in its messages.
func (f *FS) String() string { return "benchfs" }

// yield reschedules the calling handler now and then. The goroutines that read /dev/fuse never do so
// otherwise. Go's runtime then takes each for a CPU hog, and its monitor thread wakes every 20 µs to take
// their Ps away, which costs more than serving cached requests.
func yield() {
	if rand.IntN(4) == 0 {
		runtime.Gosched()
	}
}

// requestContext returns a context that is canceled if the kernel interrupts the request by closing
// cancel, and the calling thread is dying.
func (f *FS) requestContext(cancel <-chan struct{}, tid uint32) (context.Context, context.CancelFunc) {
	return f.interrupts.watch(context.Background(), cancel, tid, interruptGrace)
}

// callerContext is like requestContext with the given grace period, and also accounts the request
// to the caller's UID and the inode's top-level directory.
func (f *FS) callerContext(cancel <-chan struct{}, h *fuse.InHeader, grace time.Duration) (context.Context, func()) {
	uid := h.Uid
	if f.isSquashed(h) {
		uid = anonymousID
	}
	ctx := volume.WithAccount(context.Background(), uid, f.inode(posix.Ino(h.NodeId)).topDir)
	return f.interrupts.watch(ctx, cancel, h.Pid, grace)
}

// toStatus converts an error to a FUSE status. It logs EIO and ESTALE, which may need an operator's
// attention.
func (f *FS) toStatus(op string, ino uint64, err error) fuse.Status {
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
		f.cfg.Log.Warn("file system request failed; returning the error to the kernel", zap.String("method", op),
			zap.Uint64("ino", ino), zap.Error(err))
	}
	return fuse.Status(errno)
}

func (f *FS) fillAttr(out *fuse.Attr, a *posix.Attr) {
	f.recordAttr(a, false)
	out.Ino, out.Size, out.Blocks = uint64(a.Ino), uint64(a.Size), uint64(a.Blocks)
	out.Atime, out.Atimensec = splitTime(a.Atime)
	out.Mtime, out.Mtimensec = splitTime(a.Mtime)
	out.Ctime, out.Ctimensec = splitTime(a.Ctime)
	out.Mode, out.Nlink, out.Rdev = uint32(a.Mode), a.Nlink, a.Rdev
	out.Uid, out.Gid = a.UID, a.GID
	out.Blksize = blockSize
}

// blockSize is the preferred I/O size reported in st_blksize.
const blockSize = 1 << 20

func splitTime(t posix.Time) (sec uint64, nsec uint32) {
	at := time.Unix(0, int64(t))
	return uint64(at.Unix()), uint32(at.Nanosecond())
}

// fillEntry fills in a dentry response and increments the inode's lookup count. The kernel may
// cache it for the lease or the configured timeout, whichever is longer.
func (f *FS) fillEntry(out *fuse.EntryOut, h *fuse.InHeader, name string, a *posix.Attr, l volume.Lease) {
	dir := posix.Ino(h.NodeId)
	f.cfg.Profile.RecordName(f.nodeID(dir), name, uint64(a.Ino), a.Mode.IsDir())
	top := f.inode(dir).topDir
	if dir == posix.RootIno && a.Mode.IsDir() {
		top = name
	}
	f.mu.Lock()
	n := f.addInodeLocked(a.Ino)
	n.lookups++ // must precede the lease check; see invalidate
	n.attrVersion, n.topDir = a.Version, top
	f.mu.Unlock()
	f.cfg.Activity.RecordName(f.nodeID(dir), name, uint64(a.Ino)) // now that no Forget can undo it
	out.NodeId = uint64(a.Ino)
	out.SetEntryTimeout(f.dentries.track(dir, name, &l, f.cfg.EntryTimeout))
	out.SetAttrTimeout(f.lendAttr(h.Pid, a, &l, f.cfg.attrTimeout(a)))
	f.fillEntryAttr(out, h.Pid, a)
}

// fillEntryAttr fills in the attributes of a dentry response. If they resize a cached file, it may
// leave that to the next getattr. The others are needed now: link(2) trusts the cached link count.
func (f *FS) fillEntryAttr(out *fuse.EntryOut, tid uint32, a *posix.Attr) {
	f.dropStaleACL(a)
	if f.fillAttr(&out.Attr, a); f.admitAttr(&out.Attr, tid) {
		return
	}
	if p := f.inode(a.Ino).pages; p.size == p.maxSize {
		out.Size = uint64(p.size)
		if out.SetAttrTimeout(0); f.admitAttr(&out.Attr, tid) {
			return
		}
	}
	f.cancelAttrs(a.Ino)
}

// pathWalkTimeout keeps a directory's attributes valid from its lookup to the permission check in
// the same path walk, saving a GETATTR. The kernel rounds it up to a jiffy.
const pathWalkTimeout = time.Millisecond

// attrTimeout returns how long the kernel may cache attributes without a lease. Those of files open
// for writing are not cached.
func (c *Config) attrTimeout(a *posix.Attr) time.Duration {
	switch {
	case a.Writing:
		return 0
	case a.Mode.IsDir():
		return max(c.AttrTimeout, pathWalkTimeout)
	}
	return c.AttrTimeout
}

func at(node uint64, name string) command.At { return command.At{Dir: posix.Ino(node), Path: name} }

// ignoreEOF maps io.EOF to nil; read(2) signals the end of a file with a short count.
func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
