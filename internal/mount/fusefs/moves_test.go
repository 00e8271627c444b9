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
