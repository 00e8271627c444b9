package fusefs

import (
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/names"
)

// movedDir is a directory that is in use, and that another host has moved to another parent.
type movedDir struct {
	table   *inodeTable
	attr    posix.Attr
	oldNode *inode
	newName names.Dentry
}

func newMovedDir() *movedDir {
	table := newInodeTable(kcache.NewConn(zap.NewNop()))
	table.root = posix.RootIno
	r := table.conn.Begin(0)
	parentAttr := &posix.Attr{Ino: 10, Mode: syscall.S_IFDIR}
	parent, _ := table.bind(r, names.Dentry{Dir: rootID, Name: "parent"}, parentAttr, 0)

	d := &movedDir{
		table:   table,
		attr:    posix.Attr{Ino: 11, Mode: syscall.S_IFDIR},
		newName: names.Dentry{Dir: parent.id, Name: "new"},
	}
	d.oldNode, _ = table.bind(r, names.Dentry{Dir: rootID, Name: "old"}, &d.attr, 0)

	// The recall drops the former name, which the node outlives.
	former := d.oldNode.bindings[0]
	table.beginDrop(former)
	table.endDrop(former)
	return d
}

// lookUp looks up the new name for a thread, and reports whether the thread gets the old node.
func (d *movedDir) lookUp(thread uint32, isRetrying bool) bool {
	r := d.table.conn.Begin(thread)
	d.table.followMove(r, d.newName, d.attr.Ino, isRetrying)
	n, _ := d.table.bind(r, d.newName, &d.attr, 0)
	return n == d.oldNode
}

// The kernel retries a call only once, so the retry must not get a node that the kernel may again fail to move.
func TestRetryGetsNewNodeDespiteAnotherThreadsConfirmation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const first, second = 1, 2
		d := newMovedDir()
		if !d.lookUp(first, false) || !d.lookUp(second, false) {
			t.Fatal("a first attempt got a new node")
		}

		// Both attempts fail. The second thread's retry starts in the directory, which looks like a success.
		if !d.oldNode.confirmMove(second) {
			t.Fatal("the use of the node did not confirm the move")
		}
		if d.lookUp(first, true) {
			t.Error("the retry got the old node")
		}
	})
}

func TestConfirmedMoveKeepsItsNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const first, second, third = 1, 2, 3
		d := newMovedDir()
		d.lookUp(first, false)
		d.lookUp(second, false)
		d.oldNode.confirmMove(second)
		if !d.lookUp(third, false) {
			t.Error("another thread got a new node")
		}

		// Nothing has told the mount that the first thread's call has succeeded.
		time.Sleep(time.Second)
		if !d.lookUp(first, true) {
			t.Error("a lookup after the dentry's timeout got a new node")
		}
	})
}

// Another host has turned outer/inner into inner/outer, and both are in use here. The kernel may have failed to move
// inner, without a retry that would tell us. It would then refuse to move outer below inner with ELOOP.
func TestDirectoryIsNotMovedBelowItsFormerChild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := newInodeTable(kcache.NewConn(zap.NewNop()))
		table.root = posix.RootIno
		lookUp := func(dir uint64, name string, ino posix.Ino) *inode {
			r := table.conn.Begin(uint32(ino))
			found := names.Dentry{Dir: dir, Name: name}
			table.followMove(r, found, ino, false)
			n, _ := table.bind(r, found, &posix.Attr{Ino: ino, Mode: syscall.S_IFDIR}, 0)
			return n
		}
		const outerIno, innerIno, otherIno = 10, 11, 12
		outer := lookUp(rootID, "outer", outerIno)
		inner := lookUp(outer.id, "inner", innerIno)
		other := lookUp(rootID, "other", otherIno)
		for _, n := range []*inode{outer, inner, other} {
			table.beginDrop(n.bindings[0])
			table.endDrop(n.bindings[0])
		}

		if lookUp(rootID, "inner", innerIno) != inner {
			t.Fatal("the first directory got a new node")
		}
		if lookUp(inner.id, "outer", outerIno) == outer {
			t.Error("the former parent has kept its node")
		}
		if lookUp(inner.id, "other", otherIno) != other {
			t.Error("an unrelated directory got a new node")
		}
	})
}
