package fusefs

import (
	"slices"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/names"
)

// A new node is always safe for a directory that another host has moved. But processes that use the old node would keep
// its former path and parent, and have their own locks and watches. So a node that has outlived the invalidation of its
// name, and thus is in use, gets the new name if the kernel can move its dentry.
//
// Within one parent, it always can. Between parents, the kernel's __d_unalias fails with ESTALE if it would have to
// wait for the mount's rename lock or the former parent's lock. The kernel does not tell us, but it retries the system
// call once, and that attempt gets a new node. The exception is a call that tries to create the directory's new name.
// It is not retried, and fails with ESTALE instead of EEXIST.

// dentryMove is an attempt to make the kernel move a directory's dentry to another parent.
type dentryMove struct {
	to        names.Dentry
	lookup    kcache.Request   // the latest that has returned the node under that name
	earlier   []kcache.Request // other lookups that did so shortly before; the slice is never modified
	confirmed bool             // the thread of lookup has gone on to use the node
}

// join returns the move after a further lookup, whose thread makes an attempt of its own.
func (m *dentryMove) join(lookup kcache.Request) *dentryMove {
	earlier := append(slices.Clone(m.earlier), m.lookup)
	earlier = slices.DeleteFunc(earlier, func(r kcache.Request) bool { return !lookup.IsSoonAfter(r) })
	return &dentryMove{to: m.to, lookup: lookup, earlier: earlier}
}

// hasFailed reports whether a lookup r of the new name may be the kernel's retry.
func (m *dentryMove) hasFailed(r kcache.Request, isRetrying bool) bool {
	// A confirmation can be false: a retry also uses the node if its path starts in that directory. We recognize such a
	// retry because the same thread looks up the name again, which would still be cached after a successful move.
	// One thread's false confirmation would mislead us about all attempts, so the threads of earlier ones count too.
	// While names are not cached, a thread also repeats a lookup after a success, and the directory gets a needless
	// node.
	return isRetrying && !m.confirmed || r.Repeats(m.lookup) || slices.ContainsFunc(m.earlier, r.Repeats)
}

// followMove gives the existing node of the directory ino the name under which the lookup r has found it, if that is
// safe. It must precede bind, which would create a new node. It reports whether the thread may be in a retry, or may
// need one.
func (t *inodeTable) followMove(r kcache.Request, found names.Dentry, ino posix.Ino, isRetrying bool) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	nodes := t.byIno[ino]
	if len(nodes) == 0 || len(nodes[0].bindings) != 1 {
		return false
	}
	n := nodes[0]
	old := n.bindings[0]
	rename := func(to names.Dentry) {
		t.unbindLocked(old)
		t.bindLocked(n, to)
	}
	move := n.move.Load()
	isMoving := move != nil && move.to == found && old.name == found
	isSettled := move == nil || move.confirmed

	switch {
	case isMoving && move.hasFailed(r, isRetrying):
		// We no longer know where the dentry is, so no lookup may return this node again.
		n.move.Store(nil)
		rename(names.Dentry{})
		return true
	case isMoving && !isSettled:
		// The attempt of another thread is still open, and this one may fail as well.
		n.move.Store(move.join(t.conn.Begin(r.Thread())))
		return true
	case len(nodes) > 1, old.name == found, old.dropped == nil, !periodic.IsClosed(old.dropped):
		// Programs may be using a newer node, or nothing has moved, or a rename may still hold the former name.
		return false
	case old.name.Dir == found.Dir && isSettled:
		n.move.Store(nil)
		rename(found)
		return false
	case isRetrying, t.mayContainLocked(n, found.Dir):
		return false
	default:
		t.addFormerParentLocked(n, old.name.Dir)
		rename(found)
		n.move.Store(&dentryMove{to: found, lookup: t.conn.Begin(r.Thread())})
		return true
	}
}

// addFormerParentLocked notes that the kernel is about to try to move the dentry of n out of dir.
//
// We may never learn that the attempt has failed: if another host renames the directory again, the retry does not find
// it. So the dentry may be in dir for as long as the kernel references dir, or until this mount renames n itself.
func (t *inodeTable) addFormerParentLocked(n *inode, dir uint64) {
	n.formerParents = slices.DeleteFunc(n.formerParents, func(id uint64) bool {
		return id == dir || t.findLocked(id) == nil
	})
	n.formerParents = append(n.formerParents, dir)
}

// mayContainLocked reports whether the kernel may have dir below n, in which case a move there would fail with ELOOP.
// It follows all the parents that each dentry may have.
func (t *inodeTable) mayContainLocked(n *inode, dir uint64) bool {
	visited := map[uint64]bool{fuse.FUSE_ROOT_ID: true} // outdated names can form a cycle
	for pending := []uint64{dir}; len(pending) > 0; pending = pending[1:] {
		id := pending[0]
		if visited[id] {
			continue
		}
		visited[id] = true

		// Without exactly one name in a known directory, an ancestor could be anywhere.
		ancestor := t.findLocked(id)
		if ancestor == nil || ancestor == n || len(ancestor.bindings) != 1 {
			return true
		}
		pending = append(pending, ancestor.bindings[0].name.Dir)

		// The kernel keeps the parent of each dentry, so a directory that it has dropped is not one.
		for _, parent := range ancestor.formerParents {
			if t.findLocked(parent) != nil {
				pending = append(pending, parent)
			}
		}
	}
	return false
}

// confirmMove notes that a thread uses n, and reports whether that completes its attempt to move the dentry.
func (n *inode) confirmMove(tid uint32) bool {
	move := n.move.Load()
	if move == nil || move.confirmed || move.lookup.Thread() != tid {
		return false
	}
	confirmed := *move
	confirmed.confirmed = true
	return n.move.CompareAndSwap(move, &confirmed)
}
