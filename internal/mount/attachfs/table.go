package attachfs

import (
	"maps"
	"path"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// nodeBit is set in the node IDs within attached trees, and in no inode number of the cluster.
const nodeBit = 1 << 62

func isNode(id uint64) bool { return id&nodeBit != 0 }

// Node is an entry of an attached tree that the kernel references.
type Node struct {
	wire.SourceEntry
	Root     posix.Ino // the directory on which the tree is attached
	UID, GID uint32    // of that
	Path     string    // within the tree
	Parent   uint64
	Lookups  uint64 // guarded by table.mu
}

func (n *Node) newChild(id uint64, e *wire.SourceEntry) *Node {
	return &Node{SourceEntry: *e, Root: n.Root, UID: n.UID, GID: n.GID, Path: path.Join(n.Path, e.Name), Parent: id}
}

// hash returns the preferred node ID. It is the inode number, and so must be the same on all hosts.
func (n *Node) hash() uint64 {
	return (xxhash.Sum64String(n.Path)+3*xxhash.Sum64String(n.Version)+uint64(n.Root)<<32)%nodeBit | nodeBit
}

// table holds the nodes by ID. The top of a tree keeps the ID of its directory in the cluster.
type table struct {
	used  atomic.Bool // spares mounts without attached trees the lock
	mu    sync.RWMutex
	nodes map[uint64]*Node
}

// find returns nil if id is not in an attached tree.
func (t *table) find(id uint64) *Node {
	if !t.used.Load() {
		return nil
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.nodes[id]
}

// set removes the node if n is nil.
func (t *table) set(id uint64, n *Node) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodes[id] = n
	if n == nil {
		delete(t.nodes, id)
	}
	t.used.Store(true)
}

// reference counts a lookup of n, and returns its ID.
func (t *table) reference(n *Node) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id := n.hash(); ; id = (id+1)%nodeBit | nodeBit {
		old := t.nodes[id]
		if old == nil {
			old = n
			t.nodes[id] = n
		}
		if old.Root == n.Root && old.Path == n.Path && old.SourceEntry == n.SourceEntry {
			old.Lookups++
			return id
		}
	}
}

func (t *table) forget(id, lookups uint64, dropped func(id uint64)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n := t.nodes[id]; n != nil {
		n.Lookups -= min(n.Lookups, lookups)
		if n.Lookups == 0 {
			delete(t.nodes, id)
			dropped(id)
		}
	}
}

func (t *table) list() map[uint64]*Node {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.nodes)
}
