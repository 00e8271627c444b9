// Package placement says where each chunk of each file lives. The cluster map is an immutable value with an epoch, owned
// by the replicated metadata; [Map.Locate] is a pure function of it, so that every client finds every chunk without asking.
package placement

import (
	"slices"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// NodeID names a daemon, as its configuration's node_id does.
type NodeID string

// TargetID names one storage directory of one node. It is given by the metadata and never used again.
type TargetID uint32

// Epoch is the version of the cluster map. Every change of a chunk carries it as a fence.
type Epoch uint64

// Groups is the number of placement groups in a pool.
const Groups = 256

// MaxReplicas is the largest number of copies a layout may ask for.
const MaxReplicas = 3

// MaxChunkBytes is the largest chunk a layout may ask for.
const MaxChunkBytes = 128 << 20

// Layout says how a file is cut and spread. It is fixed in the inode when the file is made.
type Layout struct {
	ChunkBytes uint32 // bytes per chunk
	Replicas   uint8  // 1 to MaxReplicas
}

// Code implements [codec.Message].
func (l *Layout) Code(c *codec.Coder) {
	codec.Uint(c, &l.ChunkBytes)
	codec.Uint(c, &l.Replicas)
}

// Valid reports whether l is complete and within its limits.
func (l Layout) Valid() bool {
	return l.ChunkBytes > 0 && l.ChunkBytes <= MaxChunkBytes && l.Replicas > 0 && l.Replicas <= MaxReplicas
}

// Node is a member of the cluster.
type Node struct {
	ID       NodeID
	Addr     string // RPC address other members and clients reach it at
	HTTPAddr string // metrics and health
	Boot     uint64 // drawn when the daemon started, so that a restart is noticed; see Machine
	Instance uint64 // drawn when the data directory was made, so that an emptied one is noticed
	NoStore  bool   // it keeps no metrics
}

// Machine tells two starts of the daemon's machine apart: after another one, what was not flushed is gone.
func (n Node) Machine() uint32 { return uint32(n.Boot >> 32) }

// Code implements [codec.Message].
func (n *Node) Code(c *codec.Coder) {
	c.String((*string)(&n.ID))
	c.String(&n.Addr)
	c.String(&n.HTTPAddr)
	codec.Uint(c, &n.Boot)
	codec.Uint(c, &n.Instance)
	c.Bool(&n.NoStore)
}

// GroupSet is a set of placement groups.
type GroupSet [Groups / 64]uint64

// Add puts a group into the set.
func (s *GroupSet) Add(g int) { s[g/64] |= 1 << (g % 64) }

// Has reports whether a group is in the set.
func (s *GroupSet) Has(g int) bool { return s[g/64]&(1<<(g%64)) != 0 }

// Unserved returns the groups that a target does not serve for files with so many copies.
func (m *Map) Unserved(id TargetID, replicas uint8) (s GroupSet) {
	for g := range m.Pools[replicas-1] {
		if !slices.Contains(m.Pools[replicas-1][g].Serving, id) {
			s.Add(g)
		}
	}
	return s
}

// TargetState says what a target is good for.
type TargetState uint8

// States of a target.
const (
	Up       TargetState = iota // serves
	Down                        // does not answer; its copies are still counted on
	Draining                    // serves, and is being emptied
	Out                         // gone; its copies are made anew elsewhere
)

// String returns the state's name.
func (s TargetState) String() string { return [...]string{"up", "down", "draining", "out"}[s&3] }

// Answers reports whether a target in this state can be asked.
func (s TargetState) Answers() bool { return s == Up || s == Draining }

// Directory is what a node says of one of its storage directories.
type Directory struct {
	Instance uint64 // drawn when the directory was made, so that an emptied one is noticed
	Path     string // as the node's configuration has it
	Domain   string // what fails together with it besides its node, such as a rack; "" for nothing
	Weight   uint32 // its share of the data, compared with the others'; 0 counts as 1
	Bytes    int64  // capacity
}

// Code implements [codec.Message].
func (d *Directory) Code(c *codec.Coder) {
	codec.Uint(c, &d.Instance)
	c.String(&d.Path)
	c.String(&d.Domain)
	codec.Uint(c, &d.Weight)
	codec.Int(c, &d.Bytes)
}

// Target is one storage directory of the cluster. Of what its node says, only the capacity travels with the map: the rest is for the
// cluster's own decisions.
type Target struct {
	ID    TargetID
	Node  NodeID
	State TargetState
	// Drained says that it was Draining when it last answered.
	Drained bool
	Directory
}

// Become changes the target's state.
func (t *Target) Become(s TargetState) {
	t.State, t.Drained = s, !s.Answers() && t.Back() == Draining
}

// Back returns the state that the target has when it answers.
func (t *Target) Back() TargetState {
	if t.Drained || t.State == Draining {
		return Draining
	}
	return Up
}

// Code implements [codec.Message].
func (t *Target) Code(c *codec.Coder) {
	codec.Uint(c, &t.ID)
	c.String((*string)(&t.Node))
	const drained = 4
	state := t.State
	if t.Drained {
		state |= drained
	}
	if codec.Uint(c, &state); c.Decoding() {
		t.State, t.Drained = state&^drained, state&drained != 0
	}
	codec.Int(c, &t.Bytes)
	if t.State > Out {
		c.Fail("target state %d", t.State)
	}
}

// Chain is the ordered targets of a placement group. Writes enter at the head; the tail acknowledges them.
type Chain struct {
	Epoch   Epoch      // of the map in which the chain last changed; requests made under an older map are refused
	Serving []TargetID // hold every acknowledged write
	Syncing []TargetID // receive new writes and are catching up on old ones
	Away    []TargetID // members that are down while others serve: they will sync when they are back
	Goal    []TargetID // who is to serve in the end
	// Lost is the newest file that may have lost chunks of this group, because the last target that had them was given up.
	// What such a file lacks here is damage, not a hole.
	Lost posix.Ino
}

// Code implements [codec.Message].
func (g *Chain) Code(c *codec.Coder) {
	codec.Uint(c, &g.Epoch)
	codec.Slice(c, &g.Serving, codec.Uint[TargetID])
	codec.Slice(c, &g.Syncing, codec.Uint[TargetID])
	codec.Slice(c, &g.Away, codec.Uint[TargetID])
	codec.Slice(c, &g.Goal, codec.Uint[TargetID])
	codec.Uint(c, &g.Lost)
}

// Same reports whether g and o have the same members with the same duties.
func (g Chain) Same(o Chain) bool {
	return slices.Equal(g.Serving, o.Serving) && slices.Equal(g.Syncing, o.Syncing) && slices.Equal(g.Away, o.Away)
}

// Map is one version of the cluster map. It is never changed after it was published.
type Map struct {
	Epoch   Epoch
	Nodes   []Node               // by ID
	Targets []Target             // by ID
	Pools   [MaxReplicas][]Chain // Pools[r-1] has the Groups chains of files with r replicas; nil while no target exists
}

// Code implements [codec.Message].
func (m *Map) Code(c *codec.Coder) {
	codec.Uint(c, &m.Epoch)
	codec.Messages(c, &m.Nodes)
	codec.Messages(c, &m.Targets)
	for i := range m.Pools {
		codec.Messages(c, &m.Pools[i])
	}
}

// Node returns the node with the given id.
func (m *Map) Node(id NodeID) (Node, bool) {
	for _, n := range m.Nodes {
		if n.ID == id {
			return n, true
		}
	}
	return Node{}, false
}

// Target returns the target with the given id.
func (m *Map) Target(id TargetID) (Target, bool) {
	for _, t := range m.Targets {
		if t.ID == id {
			return t, true
		}
	}
	return Target{}, false
}

// Addr returns the RPC address of the node that holds target id, or "".
func (m *Map) Addr(id TargetID) string {
	t, _ := m.Target(id)
	n, _ := m.Node(t.Node)
	return n.Addr
}

// Group returns the placement group of chunk index of file ino. The chunks of one file go round the groups one by one from
// a start that depends on the inode, so that neighbours lie on different targets. This function is part of the on-disk
// format: it is pinned by golden vectors and never changes.
func Group(ino posix.Ino, index uint64) int {
	h := uint64(ino) * 0x9e3779b97f4a7c15 // Fibonacci hashing: 2^64 divided by the golden ratio
	return int((h>>56 + index) % Groups)
}

// Locate returns the chain of chunk index of file ino. ok is false while the cluster has no target for the layout.
func (m *Map) Locate(l Layout, ino posix.Ino, index uint64) (chain Chain, ok bool) {
	if l.Replicas < 1 || l.Replicas > MaxReplicas {
		return Chain{}, false
	}
	pool := m.Pools[l.Replicas-1]
	if len(pool) != Groups {
		return Chain{}, false
	}
	return pool[Group(ino, index)], true
}
