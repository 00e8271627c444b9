// Package fusefs exposes a BenchFS volume through FUSE. It is started by "benchfs mount" and
// translates kernel requests into calls on a [volume.Volume], which implements the file system
// semantics. nodes.go and entries.go explain how files get their FUSE node IDs. The caller's
// credentials are passed through.
//
// A write(2) reaches the disk through these packages:
//
//	internal/mount/fusefs  FS.Write looks up the open file's handle
//	internal/volume        buffers the data, splits it into chunks and sends each to its chain's head
//	node/chunkserver       receives the RPC on that node
//	node/replication       Target.Write applies it on every replica
//	chunkstore/extent      Store.WriteAt writes the sectors and the journal record
//
// Package [kcache] decides what the kernel may cache, and keeps it coherent. Here, the handlers are in files.go,
// write.go, appendorder.go and ranges.go (file I/O), namespace.go and stale.go (names and attributes), dirs.go,
// xattr.go and locks.go. tables.go holds the inodes and open files, and cred.go and interrupts.go deal with the
// callers' credentials and signals. Mounting is in mount.go, subdir.go, fusermount.go and advice.go.
// Package fusedev reads the requests.
//
// Locks are taken in this order: dirStream.mu or a turn in an appendQueue; the resize lock of package kcache; those
// of package volume; inodeTable.mu; inode.mu; kcache.Inode.mu. The last three, handleTable.mu and
// interruptWatcher.mu are never held during I/O.
package fusefs

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/attachfs"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config configures an [FS].
type Config struct {
	Volume *volume.Volume
	Subdir string // the directory to mount; empty for the root
	Cache  kcache.Mode
	// EntryTimeout and AttrTimeout are how long the kernel may cache dentries and attributes
	// without a lease. Other clients' changes may be invisible for that long.
	EntryTimeout, AttrTimeout time.Duration
	Squash                    Squash
	WriteThrough              bool   // store each write and metadata change on the nodes before it returns
	SpillDir                  string // for copies of mapped pages; "" means $TMPDIR or /var/tmp
	Log                       *zap.Logger
	Profile                   *ioprofile.Recorder // nil unless requests are recorded
	Activity                  *activity.Tracker   // nil except in a job
	Names                     *names.Table        // shared with Profile and Activity; nil means a new one
}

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
	noDirAtime           bool                 // mounted with nodiratime
	syncMetadata         bool                 // mutations wait for their commit
	metaStats, dataStats *zones.CacheCounters // cache statistics; data is counted at open
	rootAttr             lastKnown[posix.Attr]
	statFS               lastKnown[*wire.StatFSReply]
	mappingsEnded        atomic.Bool // see EndMappings
	writebackAborted     atomic.Bool // see finishWriteback

	*mountRoot
	conn     *kcache.Conn
	dentries *kcache.Dentries
	inodes   *inodeTable
	handles  *handleTable
	callers  *callers
	retries  staleRetries
	attached *attachfs.FS // serves attached trees, and passes all other requests on to this FS
}

// New returns a file system ready for [FS.Mount].
func New(cfg Config) *FS {
	if cfg.Names == nil {
		cfg.Names = names.NewTable()
	}
	conn := kcache.NewConn(cfg.Log)
	inodes := newInodeTable(conn)
	f := &FS{
		RawFileSystem: fuse.NewDefaultRawFileSystem(), cfg: cfg, conn: conn, dentries: conn.NewDentries(),
		mountRoot: inodes.mountRoot, inodes: inodes, callers: &callers{inodes: inodes},
		handles: &handleTable{files: map[uint64]*openFile{}, dirs: map[uint64]*dirStream{}},
	}
	f.retries.inodes = inodes
	f.attached = attachfs.New(f, attachfs.Config{
		Volume: cfg.Volume, Profile: cfg.Profile, Names: cfg.Names,
		Cred: f.callers.cred, FillAttr: fillAttr, ToStatus: f.toStatus,
		Context: func(cancel <-chan struct{}, h *fuse.InHeader) (context.Context, func()) {
			return f.callers.context(cancel, h, interruptGrace)
		},
	})
	cfg.Volume.Losses.SetNamer(f.nameInode)
	f.metaStats = cfg.Volume.Usage.Caches.Register("mount metadata", f.dentries.Size)
	unknown := func() (limit, used int64) { return zones.UnknownSize, zones.UnknownSize }
	f.dataStats = cfg.Volume.Usage.Caches.Register("mount data", unknown)
	return f
}

// Forget implements fuse.RawFileSystem.
func (f *FS) Forget(node, lookups uint64) {
	if node != fuse.FUSE_ROOT_ID {
		f.inodes.forget(node, lookups, f.cfg.Names.Forget)
	}
}

// OnUnmount implements fuse.RawFileSystem.
func (f *FS) OnUnmount() {
	f.recordDroppedWritebacks()
	for _, n := range f.inodes.list() { // the kernel sends no FORGET on unmount
		n.Forget()
	}
	f.conn.CloseSpillFile()
}

// invalidate handles a lease recall of the attributes of ino and, if name is set, of that dentry in it. It must not
// block, and so returns any work that may as finish, which the caller runs in a goroutine. name can also be
// [wire.OwnRemovals] or [session.WholeDirectory].
func (f *FS) invalidate(ino posix.Ino, name string) (finish func()) {
	nodes := f.inodes.listNodes(ino)
	if name == wire.OwnRemovals {
		return func() {
			for _, n := range nodes {
				f.dentries.AwaitRemoval(n.id)
			}
		}
	}

	// These names have not changed, and invalidating them would disturb the processes that use them.
	if name == session.WholeDirectory {
		return func() {
			for _, n := range nodes {
				n.Invalidate()
				f.dentries.AwaitFinalExpiry(n.id)
			}
		}
	}

	// A node can get its new name only once the old one has been dropped, even if that dentry has long expired.
	for _, n := range nodes {
		if b := f.inodes.findUnobserved(names.Dentry{Dir: n.id, Name: name}); b != nil {
			f.dropName(b)
		}
	}

	// Most recalls can be completed without waiting for the kernel, and then need no goroutine.
	mustWait := func(n *inode) bool { return !n.TryInvalidate() || name != "" && f.dentries.IsCached(n.id, name) }
	if !slices.ContainsFunc(nodes, mustWait) {
		return nil
	}
	return func() {
		for _, n := range nodes {
			n.Invalidate()
			if name != "" {
				f.dentries.Invalidate(n.id, name)
			}
		}
	}
}

// toStatus converts an error to a FUSE status. It logs EIO and ESTALE, which may need an operator's
// attention.
func (f *FS) toStatus(op string, node uint64, err error) fuse.Status {
	var errno syscall.Errno
	switch {
	case err == nil:
		return fuse.OK
	case errors.Is(err, context.Canceled):
		return fuse.EINTR
	case errors.Is(err, wire.ImportFailed):
		f.attached.RecordError(op + " of attached data failed: " + err.Error())
		errno = syscall.EIO
	case !errors.As(err, &errno):
		errno = syscall.EIO
	}
	if errno == syscall.EIO || errno == syscall.ESTALE {
		f.cfg.Log.Warn("file system request failed; returning the error to the kernel", zap.String("method", op),
			zap.Uint64("ino", uint64(f.ino(node))), zap.Error(err))
	}

	// The kernel now repeats its path walk once, and must not get the same deleted inode from a node's cache.
	if errno == syscall.ESTALE {
		f.cfg.Volume.Cluster.Caches.Invalidate()
	}

	// The error is recorded before the program gets it, so that it is known even if the job then ends at once.
	if cause, ok := errors.AsType[*volume.SourceError](err); ok {
		f.attached.RecordError(op + " failed: " + cause.Error())
	}
	return fuse.Status(errno)
}

// ListSourceErrors is [attachfs.FS.ListErrors].
func (f *FS) ListSourceErrors() []string { return f.attached.ListErrors() }

func fillAttr(out *fuse.Attr, a *posix.Attr) {
	out.Ino = uint64(a.Ino)
	out.Size = uint64(a.Size)
	out.Blocks = uint64(a.Blocks)
	out.Atime, out.Atimensec = splitTime(a.Atime)
	out.Mtime, out.Mtimensec = splitTime(a.Mtime)
	out.Ctime, out.Ctimensec = splitTime(a.Ctime)
	out.Mode = uint32(a.Mode)
	out.Nlink = a.Nlink
	out.Rdev = a.Rdev
	out.Uid = a.UID
	out.Gid = a.GID
	out.Blksize = chooseBlockSize(a, false)

	// The number of subdirectories in an attached tree is not known, which a link count of 1 tells find(1). Rdev
	// only holds our mark of the attachment.
	if a.IsAttachedReadOnly() || a.Released && a.Mode.IsDir() {
		out.Nlink = 1
	}
	if a.IsAttached() {
		out.Rdev = 0
	}
}

// A program that seeks reads a whole block for each record, and a larger record takes Python two calls.
const (
	// With 64 KiB, real.records_seek takes a seventh longer. With 16 KiB, it is no faster, and records of 21 KiB take
	// almost twice as long.
	readBlockBytes = 32 << 10

	// A file with a writer bypasses the page cache and its readahead, so a scan sends a request for each block.
	uncachedBlockBytes = 64 << 10
)

// dirBlockBytes is the smallest buffer that glibc's opendir uses. It takes a larger one if st_blksize says so, and
// recent kernels allocate as much again for each getdents. At 1 MiB, those allocations were half of the CPU time of rm
// -r.
const dirBlockBytes = 32 << 10

// chooseBlockSize returns st_blksize, from which Python and other runtimes derive the size of a file's buffer. They
// call fstat right after the open, so isWriteOnly describes the file's latest open on this mount.
func chooseBlockSize(a *posix.Attr, isWriteOnly bool) uint32 {
	switch {
	case a.Mode.IsDir():
		return dirBlockBytes
	case a.Size == 0 && isWriteOnly:
		// Each write is a request. A program that can also read would fill such a buffer after each seek.
		return maxRequestBytes
	case a.Size == 0, a.Writing: // an empty file is of use only once it has a writer
		return uncachedBlockBytes
	}
	return readBlockBytes
}

// fillAttr is like the function of that name, for a file that may be open.
func (n *inode) fillAttr(out *fuse.Attr, a *posix.Attr) {
	fillAttr(out, a)
	out.Blksize = chooseBlockSize(a, n.isWriteOnly.Load())
}

func splitTime(t posix.Time) (sec uint64, nsec uint32) {
	at := time.Unix(0, int64(t))
	return uint64(at.Unix()), uint32(at.Nanosecond())
}

// attrTimeout returns how long the kernel may cache attributes without a lease. Those of a file that is open for
// writing are not cached, because each write changes them.
func (c *Config) attrTimeout(a *posix.Attr) time.Duration {
	if a.Writing {
		return 0
	}
	return c.AttrTimeout
}
