package state

import (
	"bytes"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// TestAdopt loads a dump into a cluster whose nodes have joined in another order.
func TestAdopt(t *testing.T) {
	old := sample(t)
	newClient(t, old).must(&command.Create{At: root("twice"), Write: true, Layout: placement.Layout{Replicas: 2}})
	if old.Inodes() < 4 || len(old.Sessions()) == 0 {
		t.Fatal("the sample has too little in it")
	}
	want, _ := old.Lookup(root("file"), false, &posix.Cred{}, 0)
	next, err := Read(bytes.NewReader(encode(t, old.Freeze())))
	if err != nil {
		t.Fatal(err)
	}
	now := newMachine()
	a, b := now.join(t, "a", "1"), now.join(t, "b", "2")
	held := &Holders{}
	held[0][7] = []placement.TargetID{b}
	held[1][9] = []placement.TargetID{b, a}
	next.Adopt(now.State, held)
	if fault := verify(next); fault != "" {
		t.Error(fault)
	}
	got, e := next.Lookup(root("file"), false, &posix.Cred{}, 0)
	if e != 0 || got.Attr.Ino != want.Attr.Ino || !got.Attr.Writing || len(next.Sessions()) != 0 {
		t.Errorf("the file is %+v, %v; it was %+v", got.Attr, e, want.Attr)
	}
	m := next.Map()
	if c := m.Pools[0][7]; !slices.Equal(c.Serving, held[0][7]) || c.Epoch != m.Epoch {
		t.Errorf("chain 7 is %+v", c)
	}
	if c := m.Pools[1][9]; !slices.Equal(c.Serving, held[1][9][:1]) || !slices.Equal(c.Syncing, held[1][9][1:]) {
		t.Errorf("chain 9 of two copies is %+v", c)
	}
	if len(m.Nodes) != 2 || m.Epoch <= old.Map().Epoch+1000 {
		t.Errorf("map %d with the nodes %+v", m.Epoch, m.Nodes)
	}
	loaded := &machine{State: next, index: 1000}
	if r := loaded.do(command.Header{}, &command.Mkdir{At: root("new")}); r.Errno != 0 || r.Attr.Ino < old.nextIno+1000 {
		t.Errorf("a new directory is inode %d, %v: a chunk may have that number", r.Attr.Ino, r.Errno)
	}
	if id := loaded.join(t, "c", "3"); id != 3 {
		t.Errorf("the next target is %d", id)
	}
}
