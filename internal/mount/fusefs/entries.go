package fusefs

import (
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// nodeLease is a lease as far as it applies to a node. A change through one node of a file does not update what the
// kernel has cached for another, and our own commands cause no recall. So a second node voids the lease.
type nodeLease struct {
	lease     *volume.Lease
	dir, node *inode // dir is nil if the response has no name
}

// AttrTTL implements kcache.Lease.
func (l nodeLease) AttrTTL() time.Duration {
	if !l.node.mayLend() {
		return 0
	}
	return l.lease.AttrTTL()
}

// DentryTTL implements kcache.Lease.
func (l nodeLease) DentryTTL() time.Duration {
	if l.dir.hasSiblings.Load() || !l.node.mayLend() {
		return 0
	}
	return l.lease.DentryTTL()
}

// createLease is the lease of a file that an open has just created. The kernel checks the mode before open returns. A
// file that is being written normally gets no timeout, which would cost a getattr for each create. But nothing has been
// written yet, so the attributes can last for that moment, provided that another host's change would recall them.
type createLease struct{ *volume.Lease }

// AttrTTL implements kcache.Lease. The kernel rounds the result up to a jiffy.
func (l createLease) AttrTTL() time.Duration { return min(l.RecallTTL(), time.Millisecond) }

func (n *inode) mayLend() bool { return !n.hasSiblings.Load() && n.changing.Load() == 0 }

// suspendLoans voids the leases of nodes, which may be nil, while our own request changes their names or attributes.
// Other hosts can see the change before the kernel has our response.
func suspendLoans(nodes ...*inode) (resume func()) {
	add := func(delta int32) {
		for _, n := range nodes {
			if n != nil {
				n.changing.Add(delta)
			}
		}
	}
	add(1)
	return func() { add(-1) }
}

// fillEntry fills in a dentry response and increments the node's lookup count. node is the ID to use, or 0 to choose
// one. Package kcache chooses the timeouts, from the entry's lease and the configured ones.
func (f *FS) fillEntry(out *fuse.EntryOut, r kcache.Request, name names.Dentry, e *volume.Entry, node uint64) *inode {
	a := &e.Attr

	// The reference comes first. A recall that arrives after the lease is checked below must find the node in the
	// table, and a concurrent FORGET must not drop the name that we record.
	n, overtaken := f.inodes.bind(r, name, a, node)
	out.NodeId = n.id
	if overtaken {
		n.fillEntryAttr(out, r, &volume.Entry{Attr: *a}, 0)
		return n
	}
	f.cfg.Names.Record(name, n.id, a.Mode.IsDir())
	if n.hasSiblings.Load() {
		f.dropFormerNames(name, a)
		f.expireSiblings(n)
	}

	// Usage is accounted by top-level directory. Requests carry no path, so each inode inherits that from its
	// parent.
	dir := f.inodes.find(name.Dir)
	top := dir.getTopDir()
	if a.Mode.IsDir() {
		f.attached.Observe(n.id, a)
		if f.ino(name.Dir) == posix.RootIno {
			top = name.Name
		}
	}
	n.setTopDir(top)
	if e.Link != "" {
		n.linkTarget.Store(new(e.Link))
	}

	// The time that the entry has spent in a node's cache counts toward the staleness that the user has accepted.
	lease := nodeLease{&e.Lease, dir, n}
	minTimeout := max(f.cfg.EntryTimeout-e.Age, 0)
	out.SetEntryTimeout(f.dentries.Lend(r, name.Dir, name.Name, a.Mode.IsDir(), lease, minTimeout))
	n.fillEntryAttr(out, r, e, max(f.cfg.attrTimeout(a)-e.Age, 0))
	return n
}

// confirmLinks looks up the other names under which the kernel knows a file with hard links, if the file has changed
// since they were last seen. Without that, each of them would look like the source of another host's rename.
func (f *FS) confirmLinks(cancel <-chan struct{}, h *fuse.InHeader, found names.Dentry, a *posix.Attr) {
	for _, b := range f.inodes.listUnconfirmedNames(found, a) {
		at := f.at(b.name.Dir, b.name.Name)
		e, ok := f.cfg.Volume.CachedEntry(at)
		if !ok {
			ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
			req := &wire.LookupRequest{At: at, Cred: *f.cfg.Volume.OnBehalfOf(f.callers.cred(h))}
			e, _ = f.cfg.Volume.FetchEntry(ctx, req) // a name that stays unconfirmed only costs another node
			done()
		}
		if e.Attr.Ino == a.Ino {
			f.inodes.confirm(b, &e.Attr)
		}
	}
}

// dropFormerNames makes the kernel drop the names that a file has lost, and with them any node that is not in use. It
// does not wait, because the caller may hold the lock of their directory.
func (f *FS) dropFormerNames(found names.Dentry, a *posix.Attr) {
	for _, b := range f.inodes.listUnconfirmedNames(found, a) {
		f.dropName(b)
	}
}

func (f *FS) dropName(b *binding) {
	if name, ok := f.inodes.beginDrop(b); ok {
		f.dentries.Drop(b.name.Dir, name, func() { f.inodes.endDrop(b) })
	}
}

// expireSiblings ends what has been lent for the other nodes of a file, before programs can change it through n.
func (f *FS) expireSiblings(n *inode) {
	for _, other := range f.inodes.listNodes(f.ino(n.id)) {
		if other != n {
			other.Invalidate()
			f.dentries.AwaitExpiry(other.id)
		}
	}
}

// isInUse reports whether a regular file is open through n, or is being opened.
func (n *inode) isInUse() bool { return n.opening.Load() > 0 || n.IsOpen() }

// findOpenNode returns a node of a file that is in use, other than except, or nil.
func (f *FS) findOpenNode(ino posix.Ino, except *inode) *inode {
	for _, n := range f.inodes.listNodes(ino) {
		if n != except && n.isInUse() {
			return n
		}
	}
	return nil
}

// redirect returns ESTALE, which makes the kernel walk the path again, once a lookup can return the node to. The
// request must hold no directory's lock.
func (f *FS) redirect(cancel <-chan struct{}, h *fuse.InHeader, to *inode) fuse.Status {
	ctx, done := f.callers.context(cancel, h, interruptGrace)
	defer done()
	for _, dropped := range f.inodes.listDrops(to) {
		select {
		case <-dropped:
		case <-ctx.Done():
			return fuse.EINTR
		}
	}
	f.retries.record(h, syscall.ESTALE)
	return fuse.Status(syscall.ESTALE)
}
