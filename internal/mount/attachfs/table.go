package attachfs

import (
	"path"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/rpc/wire"
)

// nodeBit is set in the node IDs within attached trees, and in no inode number of the cluster.
const nodeBit = 1 << 62

func isNode(id uint64) bool { return id&nodeBit != 0 }

// treeNode is an entry of an attached tree that the kernel references.
type treeNode struct {
	wire.SourceEntry
	root     posix.Ino // the directory on which the tree is attached
	uid, gid uint32    // the owner of root, who is shown as the owner of the whole tree
	path     string    // within the tree
	parent   uint64
	lookups  uint64 // guarded by table.mu

	opens  atomic.Int32
	window atomic.Pointer[readahead.Window] // nil unless the file is large and open
}

func (n *treeNode) newChild(id uint64, e *wire.SourceEntry) *treeNode {
	return &treeNode{SourceEntry: *e, root: n.root, uid: n.uid, gid: n.gid, path: path.Join(n.path, e.Name), parent: id}
}

// hash returns the preferred node ID. It is the inode number, and so must be the same on all hosts. The version is
// included so that a changed file does not get the old one's cached pages.
func (n *treeNode) hash() uint64 { return hashEntry(n.root, path.Dir(n.path), &n.SourceEntry) }

// hashEntry is [treeNode.hash] for an entry of dir, so that a listing need not allocate a node and a path for each.
func hashEntry(root posix.Ino, dir string, e *wire.SourceEntry) uint64 {
	// The factors differ, or a/b and b/a would collide.
	sum := xxhash.Sum64String(dir) + 3*xxhash.Sum64String(e.Name) + 5*xxhash.Sum64String(e.Version)
	return (sum+uint64(root)<<32)%nodeBit | nodeBit
}

// table holds the nodes by ID. The top of a tree keeps the ID of its directory in the cluster.
type table struct {
	used  atomic.Bool // spares mounts without attached trees the lock
	mu    sync.RWMutex
	nodes map[uint64]*treeNode
}

// find returns nil if id is not in an attached tree.
func (t *table) find(id uint64) *treeNode {
	if !t.used.Load() {
		return nil
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.nodes[id]
}

// set removes the node if n is nil.
func (t *table) set(id uint64, n *treeNode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodes[id] = n
	if n == nil {
		delete(t.nodes, id)
	}
	t.used.Store(true)
}

// reference counts a lookup of n, and returns its ID.
func (t *table) reference(n *treeNode) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Two files with one ID would share their cached pages, so a collision takes the next free one.
	for id := n.hash(); ; id = (id+1)%nodeBit | nodeBit {
		old := t.nodes[id]
		if old == nil {
			old = n
			t.nodes[id] = n
		}
		if old.root == n.root && old.path == n.path && old.SourceEntry == n.SourceEntry {
			old.lookups++
			return id
		}
	}
}

func (t *table) forget(id, lookups uint64, dropped func(id uint64)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n := t.nodes[id]; n != nil {
		n.lookups -= min(n.lookups, lookups)
		if n.lookups == 0 {
			delete(t.nodes, id)
			dropped(id)
		}
	}
}
