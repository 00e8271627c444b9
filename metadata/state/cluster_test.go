package state

import (
	"bytes"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func (m *machine) join(t *testing.T, node, addr string) placement.TargetID {
	t.Helper()
	r := m.do(command.Header{}, &command.JoinNode{Node: placement.Node{ID: placement.NodeID(node), Addr: addr}, Bytes: 100})
	if r.Errno != 0 {
		t.Fatalf("join %s: %v", node, r.Errno)
	}
	return r.Target
}

func (m *machine) set(s placement.TargetState, ids ...placement.TargetID) syscall.Errno {
	return m.do(command.Header{}, &command.SetTargets{Targets: ids, State: s}).Errno
}

// write has a client write files of one, two and three copies, so that the chains of all have data to lose.
func (m *machine) write(t *testing.T) {
	t.Helper()
	c := newClient(t, m)
	for r := uint8(1); r <= placement.MaxReplicas; r++ {
		c.must(&command.Create{At: root(string('0' + r)), Write: true, Layout: placement.Layout{Replicas: r}})
	}
}

// groupsOf counts the groups of a pool in whose chains target id serves, syncs, or is away.
func groupsOf(m *machine, pool int, id placement.TargetID) (serving, syncing, away int) {
	for _, c := range m.Map().Pools[pool] {
		for _, x := range []struct {
			in    []placement.TargetID
			count *int
		}{{c.Serving, &serving}, {c.Syncing, &syncing}, {c.Away, &away}} {
			if slices.Contains(x.in, id) {
				*x.count++
			}
		}
	}
	return serving, syncing, away
}

func TestJoinNode(t *testing.T) {
	m := newMachine()
	before := m.Map()
	a, b := m.join(t, "b", "1"), m.join(t, "a", "2")
	if a != 1 || b != 2 || m.join(t, "b", "1") != a {
		t.Errorf("targets %d and %d", a, b)
	}
	if e := m.Map().Epoch; e != 2 {
		t.Errorf("epoch %d after two joins that changed something", e)
	}
	m.join(t, "b", "3")
	if now := m.Map(); now.Epoch != 3 || now.Addr(a) != "3" || now.Nodes[0].ID != "a" || now.Pools[0][0].Epoch != 2 {
		t.Errorf("after a change of address: %+v, chain of epoch %d", now.Nodes, now.Pools[0][0].Epoch)
	}
	if before.Epoch != 0 || len(before.Nodes) != 0 {
		t.Error("a published map has changed")
	}
	if r := m.do(command.Header{}, &command.JoinNode{}); r.Errno != syscall.EINVAL {
		t.Errorf("join without an id: %v", r.Errno)
	}
}

// TestJoinLeavesDataAlone is about a node that comes when files have data already: nothing may move away from under it.
func TestJoinLeavesDataAlone(t *testing.T) {
	m := newMachine()
	m.join(t, "a", "")
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	b := m.join(t, "b", "")
	if n, _, _ := groupsOf(m, 0, b); n != 0 {
		t.Errorf("%d groups have moved while a file was being written", n)
	}
	if n, _, _ := groupsOf(m, 1, b); n != placement.Groups {
		t.Errorf("no file has two copies, and the new target is in %d groups for them", n)
	}
	c.report(command.Written{Ino: f.Ino, End: 1, Close: true, Version: f.Version})
	c.must(&command.Unlink{At: root("f")})
	m.join(t, "c", "")
	m.do(command.Header{}, &command.Collected{Inos: []posix.Ino{f.Ino}})
	d := m.join(t, "d", "")
	if n, _, _ := groupsOf(m, 0, d); n != placement.Groups/4 {
		t.Errorf("target of an empty cluster serves %d groups", n)
	}
}

func TestTargetStates(t *testing.T) {
	m := newMachine()
	a, b := m.join(t, "a", ""), m.join(t, "b", "")
	m.write(t)
	single, _, _ := groupsOf(m, 0, a)
	if e := m.set(placement.Down, a) + m.set(placement.Down, b); e != 0 {
		t.Fatal(e)
	}
	if n, _, away := groupsOf(m, 0, a); n != single || away != 0 {
		t.Errorf("single copies: %d groups of %d, %d away", n, single, away)
	}
	if n, _, away := groupsOf(m, 1, a); n != 0 || away != placement.Groups {
		t.Errorf("two copies, the first target down: serves %d, away from %d", n, away)
	}
	if n, _, away := groupsOf(m, 1, b); n != placement.Groups || away != 0 {
		t.Errorf("two copies, the last target down: serves %d, away from %d", n, away)
	}
	m.join(t, "a", "") // it is back
	if n, syncing, away := groupsOf(m, 1, a); n != 0 || syncing != placement.Groups || away != 0 {
		t.Errorf("back: serves %d, syncs %d, away from %d", n, syncing, away)
	}
	epoch := m.Map().Epoch
	if e := m.set(placement.Up, a); e != 0 || m.Map().Epoch != epoch {
		t.Errorf("nothing new: %v, epoch %d after %d", e, m.Map().Epoch, epoch)
	}
	if e := m.set(placement.Out, a); e != 0 {
		t.Fatal(e)
	}
	if n, syncing, _ := groupsOf(m, 1, a); n+syncing != 0 {
		t.Errorf("out: serves %d, syncs %d", n, syncing)
	}
	if e := m.set(placement.Up, 99); e != syscall.ENOENT {
		t.Errorf("unknown target: %v", e)
	}
}

// Copies are made anew where there is data, however many chains without any have to change too.
func TestUnusedPoolsTakeNoTurns(t *testing.T) {
	m := newMachine()
	a, b, c := m.join(t, "a", ""), m.join(t, "b", ""), m.join(t, "c", "")
	for _, state := range []placement.TargetState{placement.Down, placement.Up} {
		if e := m.set(state, b, c); e != 0 {
			t.Fatal(e)
		}
		if state == placement.Down { // a file is made that has one copy at first
			newClient(t, m).must(&command.Create{At: root("f"), Write: true, Layout: placement.Layout{Replicas: 2}})
		}
	}
	if n, _, _ := groupsOf(m, 1, a); n != placement.Groups {
		t.Errorf("%d groups are served by the target that has their data", n)
	}
	_, first, _ := groupsOf(m, 1, b)
	_, second, _ := groupsOf(m, 1, c)
	if first+second == 0 {
		t.Error("nobody catches up")
	}
}

// TestDirectories is about a node with two directories, of which one vanishes and comes back, or is replaced.
func TestDirectories(t *testing.T) {
	m := newMachine()
	join := func(boot uint64, instances ...uint64) {
		j := &command.Join{Node: placement.Node{ID: "a", Boot: boot}}
		for _, i := range instances {
			j.Dirs = append(j.Dirs, placement.Directory{Instance: i, Domain: "rack"})
		}
		if r := m.do(command.Header{}, j); r.Errno != 0 {
			t.Fatal(r.Errno)
		}
	}
	states := func(want ...placement.TargetState) {
		t.Helper()
		var got []placement.TargetState
		for _, x := range m.Map().Targets {
			got = append(got, x.State)
		}
		if !slices.Equal(got, want) {
			t.Errorf("targets are %v, want %v", got, want)
		}
	}
	join(1, 10, 20)
	m.write(t)
	states(placement.Up, placement.Up)
	if n, _, _ := groupsOf(m, 1, 1); n != placement.Groups {
		t.Errorf("two copies on the only node: its first directory serves %d groups", n)
	}
	join(2, 20)
	states(placement.Down, placement.Up)
	if n, _, away := groupsOf(m, 1, 1); n != 0 || away != placement.Groups {
		t.Errorf("vanished: serves %d, away from %d", n, away)
	}
	if n, _, _ := groupsOf(m, 0, 1); n != placement.Groups/2 {
		t.Errorf("%d single copies are still expected back, want %d", n, placement.Groups/2)
	}
	join(3, 10, 20)
	states(placement.Up, placement.Up)
	join(4, 30, 20)
	states(placement.Down, placement.Up, placement.Up)
	drop := &command.DropTargets{Targets: []placement.TargetID{1}}
	if r := m.do(command.Header{}, drop); r.Errno != syscall.EBUSY {
		t.Errorf("dropped with the only copies: %v", r.Errno)
	}
	m.do(command.Header{}, &command.SetTargets{Targets: drop.Targets, State: placement.Out, Force: true})
	if r := m.do(command.Header{}, drop); r.Errno != 0 || len(m.Map().Targets) != 2 {
		t.Errorf("dropped when given up: %v, %d targets", r.Errno, len(m.Map().Targets))
	}
	back, err := Read(bytes.NewReader(encode(t, m.Freeze())))
	if err != nil || !slices.Equal(back.Map().Targets, m.Map().Targets) {
		t.Errorf("from a snapshot: %v, %v", back.Map().Targets, err)
	}
}

// Of targets that fall silent together, whichever is back first serves.
func TestDownTogether(t *testing.T) {
	for first := range 2 {
		m := newMachine()
		both := []placement.TargetID{m.join(t, "a", ""), m.join(t, "b", "")}
		m.write(t)
		m.set(placement.Down, both...)
		m.set(placement.Up, both[first])
		serves, _, _ := groupsOf(m, 1, both[first])
		if _, _, away := groupsOf(m, 1, both[1-first]); serves != placement.Groups || away != placement.Groups {
			t.Errorf("target %d is back and serves %d groups, the other is away from %d", both[first], serves, away)
		}
	}
}
