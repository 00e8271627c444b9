package state

import (
	"bytes"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// TestAdoptCluster loads a dump into a cluster with different nodes and target IDs.
func TestAdoptCluster(t *testing.T) {
	old := sampleState(t)
	newClient(t, old).must(&command.Create{At: root("twice"), Write: true, Layout: placement.Layout{Replicas: 2}})
	if old.Inodes() < 4 || len(old.Sessions()) == 0 {
		t.Fatal("sample state is too small")
	}
	want, _ := old.Lookup(root("file"), false, &posix.Cred{}, 0)
	next, err := Read(bytes.NewReader(encode(t, old.Freeze())))
	if err != nil {
		t.Fatal(err)
	}
	current := newMachine()
	a, b := current.join(t, "a", "1"), current.join(t, "b", "2")
	holders := &Holders{
		make([][]placement.TargetID, 2*placement.MinGroups), make([][]placement.TargetID, placement.MinGroups),
	}
	holders[0][7] = []placement.TargetID{b}
	holders[1][9] = []placement.TargetID{b, a}
	next.AdoptCluster(current.State, holders)
	if problem := checkInvariants(next); problem != "" {
		t.Error(problem)
	}
	got, e := next.Lookup(root("file"), false, &posix.Cred{}, 0)
	if e != 0 || got.Attr.Ino != want.Attr.Ino || !got.Attr.Writing || len(next.Sessions()) != 0 {
		t.Errorf("Lookup = %+v, %v; before the dump: %+v", got.Attr, e, want.Attr)
	}
	m := next.Map()
	if c := m.Pools[0][7]; !slices.Equal(c.Serving, holders[0][7]) || c.Epoch != m.Epoch ||
		len(m.Pools[0]) != len(holders[0]) {
		t.Errorf("chain 7 is %+v", c)
	}
	if c := m.Pools[1][9]; !slices.Equal(c.Serving, holders[1][9][:1]) || !slices.Equal(c.Syncing, holders[1][9][1:]) {
		t.Errorf("chain 9 of the 2-replica pool is %+v", c)
	}
	if len(m.Nodes) != 2 || m.Epoch <= old.Map().Epoch+1000 {
		t.Errorf("map %d with the nodes %+v", m.Epoch, m.Nodes)
	}
	loaded := &machine{State: next, index: 1000}
	if r := loaded.do(command.Header{}, &command.Mkdir{At: root("new")}); r.Errno != 0 ||
		r.Attr.Ino < old.data().nextIno+1000 {
		t.Errorf("new directory has inode %d, %v: the number may collide with existing chunks", r.Attr.Ino, r.Errno)
	}
	if id := loaded.join(t, "c", "3"); id != 3 {
		t.Errorf("the next target is %d", id)
	}
}

// TestInodeNumbersRunOut checks that no number reaches into the bits of the namespace group.
func TestInodeNumbersRunOut(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	reserved := c.must(&command.ReserveInos{}).FirstIno
	m.data().nextIno = inoLimit - 2
	if r := c.do(&command.ReserveInos{}); r.Errno != syscall.ENOSPC {
		t.Errorf("reserving a range with two numbers left: %v, want ENOSPC", r.Errno)
	}
	many := &command.CreateMany{Dir: posix.RootIno, Files: []command.NewFile{{Name: "a"}, {Name: "b"}, {Name: "c"}}}
	if r := c.must(many); r.Applied != 2 || r.Attr.Ino != 1<<48-1 {
		t.Errorf("created %d files, the last with inode %#x; want 2 and the highest of 48 bits", r.Applied, r.Attr.Ino)
	}
	for range 2 {
		for _, cmd := range []command.Command{
			&command.Create{At: root("x"), Write: true},
			&command.Create{At: root("x"), Mode: syscall.S_IFIFO},
			&command.Create{At: root("."), Tmpfile: true, Write: true},
			&command.CreateMany{Dir: posix.RootIno, Files: many.Files[2:]},
			&command.Mkdir{At: root("x")},
			&command.Symlink{At: root("x"), Target: "a"},
			&command.Rename{Old: root("a"), New: root("x"), Flags: command.RenameWhiteout},
			&command.ReserveInos{},
		} {
			if r := c.do(cmd); r.Errno != syscall.ENOSPC || len(m.Modifications()) > 0 {
				t.Errorf("%s %+v: %v, with the changes %v; want ENOSPC and none",
					cmd.Kind(), cmd, r.Errno, m.Modifications())
			}
		}
		m.FenceLostHistory() // skips past the limit
		m.State = must(Read(bytes.NewReader(encode(t, m.Freeze()))))
	}
	c.must(&command.Create{At: root("a"), Write: true})
	c.must(&command.Link{Old: root("a"), New: root("x")})
	c.must(&command.Batch{Ops: []command.Op{newCreateOp(posix.RootIno, "reserved", reserved)}})
	if problem := checkInvariants(m.State); problem != "" {
		t.Error(problem)
	}
}
