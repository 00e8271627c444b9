package state

import (
	"bytes"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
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
	holders := &Holders{make([][]placement.TargetID, 2*placement.MinGroups), make([][]placement.TargetID, placement.MinGroups)}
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
	if c := m.Pools[0][7]; !slices.Equal(c.Serving, holders[0][7]) || c.Epoch != m.Epoch || len(m.Pools[0]) != len(holders[0]) {
		t.Errorf("chain 7 is %+v", c)
	}
	if c := m.Pools[1][9]; !slices.Equal(c.Serving, holders[1][9][:1]) || !slices.Equal(c.Syncing, holders[1][9][1:]) {
		t.Errorf("chain 9 of the 2-replica pool is %+v", c)
	}
	if len(m.Nodes) != 2 || m.Epoch <= old.Map().Epoch+1000 {
		t.Errorf("map %d with the nodes %+v", m.Epoch, m.Nodes)
	}
	loaded := &machine{State: next, index: 1000}
	if r := loaded.do(command.Header{}, &command.Mkdir{At: root("new")}); r.Errno != 0 || r.Attr.Ino < old.nextIno+1000 {
		t.Errorf("new directory has inode %d, %v: the number may collide with existing chunks", r.Attr.Ino, r.Errno)
	}
	if id := loaded.join(t, "c", "3"); id != 3 {
		t.Errorf("the next target is %d", id)
	}
}
