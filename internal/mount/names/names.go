// Package names maps a mount's node IDs to paths, which FUSE requests do not carry.
package names

import (
	"cmp"
	"fmt"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// Dentry is a name in the directory with node ID Dir.
type Dentry struct {
	Dir  uint64
	Name string
}

// Node is a file or directory. It keeps its last name after it has left the table.
type Node struct {
	ID    uint64
	IsDir bool

	// Guarded by Table.mu.
	dentry Dentry
	parent *Node // nil for the root, and if the name is unknown
}

// Table holds the latest name of each node that the kernel references. It is safe for concurrent use. A nil table
// ignores changes.
type Table struct {
	mu     sync.Mutex
	byID   map[uint64]*Node
	byName map[Dentry]*Node // a rename or unlink does not say which node it affects
}

// NewTable returns a table that has only the root.
func NewTable() *Table {
	root := &Node{ID: fuse.FUSE_ROOT_ID, IsDir: true}
	return &Table{byID: map[uint64]*Node{root.ID: root}, byName: map[Dentry]*Node{}}
}

func (t *Table) update(f func()) {
	if t != nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		f()
	}
}

// Record notes that the kernel has been given a node. The name is empty for O_TMPFILE.
func (t *Table) Record(d Dentry, id uint64, isDir bool) {
	if d.Name == "." || d.Name == ".." {
		return
	}
	t.update(func() {
		if t.byID[id] == nil {
			t.byID[id] = &Node{ID: id, IsDir: isDir}
		}
		t.link(t.byID[id], d)
	})
}

// Forget notes that the kernel no longer references a node.
func (t *Table) Forget(id uint64) {
	t.update(func() {
		t.unlink(t.byID[id])
		delete(t.byID, id)
	})
}

// Remove notes an unlink.
func (t *Table) Remove(d Dentry) { t.update(func() { delete(t.byName, d) }) }

// Rename notes a rename, or with exchange a RENAME_EXCHANGE.
func (t *Table) Rename(from, to Dentry, exchange bool) {
	t.update(func() {
		moved := t.byName[from]
		replaced := t.byName[to]
		delete(t.byName, to)
		t.link(moved, to)
		if exchange {
			t.link(replaced, from)
		}
	})
}

func (t *Table) link(n *Node, d Dentry) {
	t.unlink(n)
	if n != nil {
		n.dentry = d
		n.parent = t.find(d.Dir)
		if d.Name != "" {
			t.byName[d] = n
		}
	}
}

func (t *Table) unlink(n *Node) {
	if n != nil && t.byName[n.dentry] == n {
		delete(t.byName, n.dentry)
	}
}

func (t *Table) find(id uint64) *Node {
	if n := t.byID[id]; n != nil {
		return n
	}
	return &Node{ID: id}
}

// Find returns a node, and its directory if that is known.
func (t *Table) Find(id uint64) (n, parent *Node) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n = t.find(id)
	return n, n.parent
}

const tmpfileName = "(O_TMPFILE)"

// FormatPath returns a node's last known path from the mount point as last. current is the end of that path, after
// any name that is known to have been removed or replaced. It begins with a slash only if it is the whole path, and
// is empty if the node itself has lost its name.
func (t *Table) FormatPath(n *Node) (last, current string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The walk goes from the node up to the root, so the buffer is filled from its end. That avoids an allocation
	// for each component while the lock, which every lookup needs, is held.
	var buf [syscall.PathMax + len(tmpfileName)]byte
	start := len(buf)
	known := 0     // length of the suffix that is still valid
	linked := true // all names so far still lead to their nodes
	prefix := ""
	for ; n.ID != fuse.FUSE_ROOT_ID; n = n.parent {
		// The kernel may have forgotten this node and looked it up again. The table then has a newer one, with the
		// current name.
		n = cmp.Or(t.byID[n.ID], n)
		if n.parent == nil {
			prefix = fmt.Sprintf("(inode %d)", n.ID)
			break
		}

		// We do not see other clients' renames, so outdated parents can form a cycle. The limit on the length ends
		// it.
		if len(buf)-start+len(n.dentry.Name) >= syscall.PathMax {
			prefix = "..."
			break
		}

		// A node with a parent but no name was created with O_TMPFILE. The check above has not counted its
		// placeholder, which is why buf has that much extra room.
		name := cmp.Or(n.dentry.Name, tmpfileName)
		start -= 1 + len(name)
		buf[start] = '/'
		copy(buf[start+1:], name)

		// Once a name has been removed or given to another node, neither it nor those above it lead to our file.
		linked = linked && t.byName[n.dentry] == n
		if linked {
			known = len(buf) - start - 1
		}
	}

	last = cmp.Or(prefix+string(buf[start:]), "/")
	if linked && prefix == "" {
		return last, last
	}
	return last, last[len(last)-known:]
}
