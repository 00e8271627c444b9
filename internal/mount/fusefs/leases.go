package fusefs

import (
	"context"
	"math"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// Init implements fuse.RawFileSystem.
func (f *FS) Init(s *fuse.Server) { f.server = s }

// enableLeases lets the kernel cache dentries and attributes.
func (f *FS) enableLeases() {
	if f.cfg.Cache == Direct {
		f.cfg.Volume.EnableExactAttrs()
	}
	f.cfg.Volume.EnableLeases(f.invalidate)
}

// Forget implements fuse.RawFileSystem.
func (f *FS) Forget(ino, lookups uint64) {
	f.editInode(posix.Ino(ino), func(n *kernelInode) {
		if n.lookups -= min(n.lookups, lookups); n.lookups == 0 && !f.isRoot(ino) {
			delete(f.inodes, posix.Ino(ino))
			f.cfg.Activity.Forget(ino)
		}
	})
}

func (f *FS) isReferenced(ino posix.Ino) bool { return f.inode(ino).lookups > 0 }

// OnUnmount implements fuse.RawFileSystem.
func (f *FS) OnUnmount() {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.inodes) // the kernel sends no FORGET on unmount
	_ = f.device.Close()
}

// lendAttr returns how long the kernel may cache the attributes that thread tid receives: for the lease or
// minTimeout, whichever is longer. It must precede fillAttr.
//
// An invalidation makes the kernel discard the responses in flight, and the waiting calls then use
// the previous attributes. Changed ones therefore get no timeout, so that they need no invalidation.
func (f *FS) lendAttr(tid uint32, a *posix.Attr, l *volume.Lease, minTimeout time.Duration) (ttl time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.inodes[a.Ino]
	if n == nil { // after an unmount
		return 0
	}
	old := &n.attr
	// The kernel creates an inode from its first response, except for the root, which starts with mode 0.
	replaces := old.Ino != 0 || a.Ino == f.root
	newAccess := replaces && (old.Mode != a.Mode || old.UID != a.UID || old.GID != a.GID)
	newData := replaces && a.Mode.IsRegular() && (old.Size != a.Size || old.Ctime != a.Ctime)
	// Only a second request from one thread proves that the kernel has processed a response.
	n.accessPending, n.accessTID = newAccess || n.accessPending && n.accessTID != tid, tid
	if !n.accessPending && !newData {
		// The lease is checked under the lock: a recall that comes too late to void it sees lentUntil.
		ttl = max(l.AttrTTL(), minTimeout)
	}
	if ttl > 0 {
		slack := expirySlack
		if ttl == pathWalkTimeout && a.Mode.IsDir() {
			slack = pathWalkSlack
		}
		n.lentUntil = max(n.lentUntil+1, time.Since(f.started)+ttl+slack)
	}
	return ttl
}

// pathWalkSlack replaces expirySlack for a directory without a lease, which can change unnoticed. It ends
// before the leader leases a changed inode, so recalling that lease does not discard the new attributes.
const pathWalkSlack = 50 * time.Millisecond

// aclLoan is the lentUntil of an inode whose ACL the kernel has read. It caches that without a timeout.
const aclLoan = math.MaxInt64 / 2

// dropStaleACL must precede fillAttr in a dentry response. Without a lease, the ACL may have changed
// unnoticed, and the kernel keeps its copy if it finds the inode under a new name.
func (f *FS) dropStaleACL(a *posix.Attr) {
	if n := f.inode(a.Ino); n.lentUntil >= aclLoan && n.attr.Ctime != a.Ctime && (n.attr.HasXattrs || a.HasXattrs) {
		f.cancelAttrs(a.Ino)
	}
}

// invalidate handles a lease recall. It returns once the kernel no longer caches the attributes of
// ino nor, if name is set, that dentry in the directory ino.
//
// The kernel discards attribute responses that were requested before an invalidation, but only for
// inodes it already has. If the first response for the inode is still in flight, the notification
// is retried.
//
// Invalidating a dentry needs the directory's lock. A local mutation may hold that lock while
// itself waiting for this recall; in that case invalidate waits for the dentry to expire.
func (f *FS) invalidate(ino posix.Ino, name string) {
	if until := f.inode(ino).lentUntil; time.Since(f.started) < until {
		for f.server.InodeNotify(f.nodeID(ino), -1, 0) == fuse.ENOENT && f.isReferenced(ino) {
			time.Sleep(time.Millisecond)
		}
		f.editInode(ino, func(n *kernelInode) {
			if n.lentUntil == until {
				n.lentUntil = 0
			}
		})
	}
	if expiry := f.dentries.expiry(ino, name); name != "" && time.Until(expiry) > 0 {
		ctx, cancel := context.WithDeadline(context.Background(), expiry)
		defer cancel()
		if awaitNotify(ctx, func() { f.server.EntryNotify(f.nodeID(ino), name) }) != nil {
			f.dentries.markContended(ino)
		}
	}
}

// awaitNotify sends a notification that may block in the kernel. If ctx ends first, it returns the cause.
func awaitNotify(ctx context.Context, notify func()) error {
	done := make(chan struct{})
	go func() { // ends on unmount at the latest
		defer close(done)
		notify()
	}()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
