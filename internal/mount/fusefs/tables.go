package fusefs

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
)

// inode is an inode that the kernel references.
type inode struct {
	*kcache.Inode
	mu sync.Mutex

	lookups      uint64       // FUSE lookup count; guarded by inodeTable.mu instead of inode.mu
	topDir       string       // top-level directory for usage accounting; "" for the root
	capsRemoved  bool         // the file's capabilities have been removed since the last setattr
	failedHandle uint64       // the last file handle on which a write has failed since the last truncation
	appends      *appendQueue // nil until the first append
	splitter     uint32       // the thread of the last append, if more parts may follow

	inWriteback atomic.Bool // see FS.listUnconfirmed
}

func (n *inode) getTopDir() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.topDir
}

func (n *inode) setTopDir(name string) { swap(n, &n.topDir, name) }

// swap sets a field of n and returns its previous value.
func swap[T any](n *inode, field *T, value T) (old T) {
	n.mu.Lock()
	defer n.mu.Unlock()
	old, *field = *field, value
	return old
}

// fillEntryAttr fills in the attributes of a dentry response. If the file has cached readers, it reports the
// previous size and leaves the new one to the next getattr. The other attributes cannot wait for that, since
// link(2) trusts the cached link count.
func (n *inode) fillEntryAttr(out *fuse.EntryOut, r kcache.Request, e *volume.Entry, minTimeout time.Duration) {
	n.DropStaleACL(&e.Attr)
	out.SetAttrTimeout(n.Lend(r, &e.Attr, &e.Lease, minTimeout))
	fillAttr(&out.Attr, &e.Attr)
	replaceSize(out, n.OfferSize(r, e.Attr.Size))
}

// pinEntryAttr must follow fillEntryAttr for a create or link, whose response the kernel always applies.
func (n *inode) pinEntryAttr(ctx context.Context, out *fuse.EntryOut, r kcache.Request) {
	replaceSize(out, n.PinSize(ctx, r, int64(out.Size)))
}

// replaceSize sets the size of a response. If that is not the file's true size, it takes away the timeout, so that
// the kernel asks again.
func replaceSize(out *fuse.EntryOut, size int64) {
	if out.Size != uint64(size) {
		out.Size = uint64(size)
		out.SetAttrTimeout(0)
	}
}

// inodeTable holds the inodes that the kernel references. It always references the root.
type inodeTable struct {
	*mountRoot
	conn  *kcache.Conn
	mu    sync.RWMutex
	byIno map[posix.Ino]*inode
}

// find never returns nil. For an inode that the kernel does not reference, it returns a placeholder that is not in
// the table. That is marked as forgotten, so that its attributes get no timeout: no recall would find them.
func (t *inodeTable) find(node uint64) *inode {
	t.mu.RLock()
	n := t.byIno[t.ino(node)]
	t.mu.RUnlock()
	if n == nil {
		n = &inode{Inode: t.conn.NewInode(node)}
		n.Forget()
	}
	return n
}

// reference increments the lookup count of ino.
func (t *inodeTable) reference(ino posix.Ino) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.byIno[ino]
	if n == nil {
		n = &inode{Inode: t.conn.NewInode(t.nodeID(ino))}
		t.byIno[ino] = n
	}
	n.lookups++
	return n
}

// forget decrements a lookup count. If that removes the inode, it calls dropped with the table still locked, so
// that no lookup can add the inode again in between.
func (t *inodeTable) forget(ino, lookups uint64, dropped func(ino uint64)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n := t.byIno[posix.Ino(ino)]; n != nil {
		n.lookups -= min(n.lookups, lookups)
		if n.lookups == 0 {
			delete(t.byIno, posix.Ino(ino))
			n.Forget()
			dropped(ino)
		}
	}
}

func (t *inodeTable) list() map[posix.Ino]*inode {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.byIno)
}

// openFile is an open regular file.
type openFile struct {
	*volume.Handle
	inode *inode
}

// handleTable holds the open files and directories by FUSE file handle.
type handleTable struct {
	mu    sync.RWMutex
	last  uint64 // the last file handle that was assigned
	files map[uint64]*openFile
	dirs  map[uint64]*dirStream
}

// addHandle assigns a file handle to an entry of t.files or t.dirs.
func addHandle[T any](t *handleTable, to map[uint64]T, open T) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.last++
	to[t.last] = open
	return t.last
}

func removeHandle[T any](t *handleTable, from map[uint64]T, fh uint64) T {
	t.mu.Lock()
	defer t.mu.Unlock()
	open := from[fh]
	delete(from, fh)
	return open
}

func (t *handleTable) file(fh uint64) *openFile {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.files[fh]
}

func (t *handleTable) dir(fh uint64) *dirStream {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.dirs[fh]
}
