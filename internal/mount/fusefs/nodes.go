package fusefs

import (
	"maps"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/names"
)

// A node is the kernel's inode for one of our files. Most files have at most one. But Linux assumes that names change
// only through it, and goes wrong if a lookup returns a node that it still holds under a name which another host has
// since changed:
//
//   - vfs_rename looks up its source and then its target. If another host makes the same rename in between, it finds
//     one node under both names, takes them for hard links, and reports success without a request.
//   - A directory can have only one dentry. d_splice_alias tries to move the old one, and fails with ESTALE if a lock
//     is taken, as it always is during a rename between directories.
//
// Hence the invariant: a lookup returns a node only if all other names under which the kernel may hold that node are
// still valid. Otherwise the file gets another node. The kernel does not know that the two belong together, so it may
// cache no attributes or entries of either until it has dropped one. See docs/decisions/0067-nodes-follow-names.md.
//
// This file decides which node a name gets, without I/O. entries.go carries that out.

// maxBindings is how many hard links of a node are tracked. Each costs a lookup after a change of the file. The least
// recently used one is forgotten, which is not the source of a rename that has just begun.
const maxBindings = 8

// binding says that the kernel may hold a node under a name. Its name and node never change; inodeTable.mu guards
// the other fields.
type binding struct {
	name    names.Dentry
	node    uint64         // which is in the table for as long as the binding is
	validAt uint64         // with hard links, the last version of the file that is known to have had the name
	usedAt  kcache.Request // when a response last had it
	dropped chan struct{}  // nil unless the kernel has been asked to drop the name; closed once it has
}

// inodeTable holds the nodes that the kernel references. It always references the root.
type inodeTable struct {
	*mountRoot
	conn *kcache.Conn

	mu     sync.RWMutex
	byIno  map[posix.Ino][]*inode    // oldest first; the slices are replaced and never modified
	byName map[names.Dentry]*binding // the last response for each name
}

func newInodeTable(conn *kcache.Conn) *inodeTable {
	return &inodeTable{
		mountRoot: &mountRoot{}, conn: conn, byIno: map[posix.Ino][]*inode{}, byName: map[names.Dentry]*binding{},
	}
}

// find never returns nil. For a node that the kernel does not reference, it returns a placeholder that is not in
// the table. That is marked as forgotten, so that its attributes get no timeout: no recall would find them.
func (t *inodeTable) find(node uint64) *inode {
	n := findNode(t.listNodes(t.ino(node)), node)
	if n == nil {
		n = &inode{Inode: t.conn.NewInode(node), id: node}
		n.Forget()
	}
	return n
}

// findLocked returns nil for a node that is not in the table.
func (t *inodeTable) findLocked(node uint64) *inode { return findNode(t.byIno[t.ino(node)], node) }

func findNode(nodes []*inode, id uint64) *inode {
	for _, n := range nodes {
		if n.id == id {
			return n
		}
	}
	return nil
}

// listNodes returns the nodes of a file. The result is read-only.
func (t *inodeTable) listNodes(ino posix.Ino) []*inode {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.byIno[ino]
}

// findNewestID returns the ID of a file's newest node, or the one that its first node will get.
func (t *inodeTable) findNewestID(ino posix.Ino) uint64 {
	if nodes := t.listNodes(ino); len(nodes) > 0 {
		return nodes[len(nodes)-1].id
	}
	return t.nodeID(ino)
}

func (t *inodeTable) list() []*inode {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Concat(slices.Collect(maps.Values(t.byIno))...)
}

// reference increments the lookup count of a node that the kernel gets without a name.
func (t *inodeTable) reference(node uint64) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.referenceLocked(node)
}

func (t *inodeTable) referenceLocked(node uint64) *inode {
	ino := t.ino(node)
	n := findNode(t.byIno[ino], node)
	if n == nil {
		n = &inode{Inode: t.conn.NewInode(node), id: node}
		t.setNodesLocked(ino, append(slices.Clip(t.byIno[ino]), n))
	}
	n.lookups++
	return n
}

func (t *inodeTable) setNodesLocked(ino posix.Ino, nodes []*inode) {
	for _, n := range nodes {
		n.hasSiblings.Store(len(nodes) > 1)
	}
	t.byIno[ino] = nodes
	if len(nodes) == 0 {
		delete(t.byIno, ino)
	}
}

// forget decrements a lookup count. If that removes the node, it calls dropped with the table still locked, so
// that no lookup can add the node again in between.
func (t *inodeTable) forget(node, lookups uint64, dropped func(node uint64)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	ino := t.ino(node)
	n := findNode(t.byIno[ino], node)
	if n == nil {
		return
	}
	n.lookups -= min(n.lookups, lookups)
	if n.lookups > 0 {
		return
	}

	for len(n.bindings) > 0 {
		t.unbindLocked(n.bindings[0])
	}
	t.setNodesLocked(ino, slices.DeleteFunc(slices.Clone(t.byIno[ino]), func(other *inode) bool { return other == n }))
	n.Forget()
	dropped(node)
}

// isValid reports whether the name of b is known to lead to a file that has just been found under another name, or the
// same one, with attributes a. The two may reach one directory through different nodes.
func (t *inodeTable) isValid(b *binding, found names.Dentry, a *posix.Attr) bool {
	isSameName := b.name.Name == found.Name && t.ino(b.name.Dir) == t.ino(found.Dir)
	return isSameName || hasHardLinks(a) && b.validAt == a.Version
}

func isSpecial(m posix.Mode) bool { return !m.IsRegular() && !m.IsDir() && !m.IsSymlink() }

func hasHardLinks(a *posix.Attr) bool { return a.Nlink > 1 && !a.Mode.IsDir() }

// listUnconfirmedNames returns the bindings of a file that are not known to be valid.
func (t *inodeTable) listUnconfirmedNames(found names.Dentry, a *posix.Attr) (unconfirmed []*binding) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, n := range t.byIno[a.Ino] {
		for _, b := range n.bindings {
			if !t.isValid(b, found, a) {
				unconfirmed = append(unconfirmed, b)
			}
		}
	}
	return unconfirmed
}

// confirm records that a lookup of the name of b has found its file, with attributes a.
func (t *inodeTable) confirm(b *binding, a *posix.Attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b.validAt = a.Version
}

// bind returns the node for a file that request r has found under a name, and increments its lookup count. If node is
// not 0, it uses that one. overtaken means that this mount has since removed the name.
func (t *inodeTable) bind(r kcache.Request, name names.Dentry, a *posix.Attr, node uint64) (_ *inode, overtaken bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Our own rename may have overtaken the revalidation of its source. The kernel has moved that dentry by now, and
	// would discard it if the response had another node.
	for _, n := range t.byIno[a.Ino] {
		if n.formerName == name && r.BeganBefore(n.renamed) {
			return t.referenceLocked(n.id), true
		}
	}

	if node == 0 {
		node = t.chooseNodeLocked(name, a)
	}
	n := t.referenceLocked(node)
	n.kind = a.Mode.Type()
	if name.Name == "" { // O_TMPFILE
		return n, false
	}

	// The version of a file with one link may be the mount's own prediction, which is not comparable with the leader's.
	b := t.bindLocked(n, name)
	if hasHardLinks(a) {
		b.validAt = a.Version
	}
	return n, false
}

// chooseNodeLocked returns the ID of a node that keeps the invariant, which may be a new one.
func (t *inodeTable) chooseNodeLocked(name names.Dentry, a *posix.Attr) uint64 {
	nodes := t.byIno[a.Ino]
	conflicts := func(b *binding) bool {
		if a.Mode.IsDir() {
			return b.name != name // the dentry must not have to move, not even between two nodes of its parent
		}
		return !t.isValid(b, name, a)
	}

	// All processes must end up on one node. That is the one with open files, or else the one that the last lookup has
	// returned, since an open may be on its way. We do not see who uses a special file, so there it is the oldest.
	var best *inode
	last := t.byName[name]
	for _, n := range nodes {
		switch {
		case slices.ContainsFunc(n.bindings, conflicts):
		case len(nodes) == 1, isSpecial(a.Mode), n.isInUse():
			return n.id
		case best == nil, last != nil && last.node == n.id:
			best = n
		}
	}
	if best != nil {
		return best.id
	}

	id := t.nodeID(a.Ino)
	for i := 1; findNode(nodes, id) != nil && i < maxNodesPerFile; i++ {
		id = uint64(a.Ino) | uint64(i)<<inoBits
	}
	return id
}

// bindLocked makes name the most recently used one of n.
func (t *inodeTable) bindLocked(n *inode, name names.Dentry) *binding {
	var b *binding
	if i := slices.IndexFunc(n.bindings, func(b *binding) bool { return b.name == name }); i >= 0 {
		b = n.bindings[i]
		n.bindings = slices.Delete(n.bindings, i, i+1)
	}

	// A notification that is under way may reach the kernel before this response does. Its completion must then not
	// remove the name, so the name gets a new binding.
	if b == nil || b.dropped != nil {
		b = &binding{name: name, node: n.id}
	}
	if len(n.bindings) == maxBindings {
		t.unbindLocked(n.bindings[0])
	}
	n.bindings = append(n.bindings, b)
	t.byName[name] = b
	b.usedAt = t.conn.Begin(0)
	return b
}

func (t *inodeTable) unbindLocked(b *binding) {
	n := t.findLocked(b.node)
	n.bindings = slices.DeleteFunc(n.bindings, func(other *binding) bool { return other == b })
	if t.byName[b.name] == b {
		delete(t.byName, b.name)
	}
}

// findByName returns the node that the kernel has last been given for a name, or nil.
func (t *inodeTable) findByName(name names.Dentry) *inode {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if b := t.byName[name]; b != nil {
		return t.findLocked(b.node)
	}
	return nil
}

// findUnobserved returns the binding of a name if programs can use its node without opening it through us, as they do
// with working directories, FIFOs and sockets. Otherwise it returns nil.
func (t *inodeTable) findUnobserved(name names.Dentry) *binding {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if b := t.byName[name]; b != nil {
		if kind := t.findLocked(b.node).kind; kind.IsDir() || isSpecial(kind) {
			return b
		}
	}
	return nil
}

// findLastName returns the most recently used name of a node, or "".
func (t *inodeTable) findLastName(node uint64) string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if n := t.findLocked(node); n != nil && len(n.bindings) > 0 {
		return n.bindings[len(n.bindings)-1].name.Name
	}
	return ""
}

// recordAbsent notes that the kernel has been told that a name does not exist. The binding stays with its node, since
// a rename may have looked it up just before.
func (t *inodeTable) recordAbsent(r kcache.Request, name names.Dentry) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Our own create may have overtaken the lookup r.
	if b := t.byName[name]; b != nil && !r.BeganBefore(b.usedAt) {
		delete(t.byName, name)
	}
}

// move notes that our own request moves the dentry of n, which may be nil. If to is the zero value, it removes the
// dentry. The kernel holds the directory's lock, so no rename can be using the old name.
func (t *inodeTable) move(n *inode, from, to names.Dentry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n == nil || n.lookups == 0 {
		return
	}
	if i := slices.IndexFunc(n.bindings, func(b *binding) bool { return b.name == from }); i >= 0 {
		t.unbindLocked(n.bindings[i])
	}
	n.move.Store(nil)
	n.formerParents = nil
	n.formerName = from
	n.renamed = t.conn.Begin(0)

	// The kernel marks a removed directory's node as dead. The empty name keeps lookups from choosing it again.
	if to.Name != "" || n.kind.IsDir() {
		t.bindLocked(n, to)
	}
}

// beginDrop reports whether the caller must make the kernel drop b, and then call endDrop. It returns the name to
// invalidate, which is empty if the kernel has already replaced the dentry with one that may be valid and in use.
func (t *inodeTable) beginDrop(b *binding) (name string, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if b.dropped != nil || b.name.Name == "" {
		return "", false
	}
	b.dropped = make(chan struct{})
	if t.byName[b.name] == b {
		name = b.name.Name
	}
	return name, true
}

func (t *inodeTable) endDrop(b *binding) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// A directory that is in use keeps its dentry, although no path leads to it any more.
	if n := t.findLocked(b.node); n != nil && !n.kind.IsDir() {
		t.unbindLocked(b)
	}
	close(b.dropped)
}

// listDrops returns a channel for each name of n that the kernel has been asked to drop.
func (t *inodeTable) listDrops(n *inode) (drops []chan struct{}) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, b := range n.bindings {
		if b.dropped != nil {
			drops = append(drops, b.dropped)
		}
	}
	return drops
}
