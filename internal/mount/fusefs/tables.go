package fusefs

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/volume"
)

// inode is a node that the kernel references; see nodes.go.
type inode struct {
	*kcache.Inode
	id          uint64
	hasSiblings atomic.Bool                // its file has other nodes
	changing    atomic.Int32               // see suspendLoans
	opening     atomic.Int32               // opens that are being served
	isWriteOnly atomic.Bool                // its latest open had O_WRONLY; see chooseBlockSize
	move        atomic.Pointer[dentryMove] // see moves.go
	linkTarget  atomic.Pointer[string]     // of a symlink, if a lookup has brought it

	// These are guarded by inodeTable.mu.
	lookups    uint64 // FUSE lookup count
	kind       posix.Mode
	bindings   []*binding     // least recently used first
	formerName names.Dentry   // the last name that this mount has renamed or removed
	renamed    kcache.Request // when it did so

	mu           sync.Mutex   // guards the fields below
	topDir       string       // top-level directory for usage accounting; "" for the root
	capsRemoved  bool         // the file's capabilities have been removed since the last setattr
	failedHandle uint64       // the last file handle on which a write has failed since the last truncation
	appends      *appendQueue // nil until the first append
	splitter     uint32       // the thread of the last append, if more parts may follow

	inWriteback atomic.Bool // see FS.listUnconfirmed

	formerParents []uint64 // directories in which the kernel may still have its dentry; see addFormerParentLocked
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
	out.SetAttrTimeout(n.Lend(r, &e.Attr, nodeLease{lease: &e.Lease, node: n}, minTimeout))
	n.fillAttr(&out.Attr, &e.Attr)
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
