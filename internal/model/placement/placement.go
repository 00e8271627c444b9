package placement

import (
	"cmp"
	"slices"
	"sort"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// NodeID identifies a daemon. It is the node_id of its configuration.
type NodeID string

// TargetID identifies one storage directory of one node. The metadata service assigns IDs and never
// reuses them.
type TargetID uint32

// Epoch is the version of the cluster map. Every chunk mutation carries it as a fence.
type Epoch uint64

// MaxReplicas is the maximum replication factor. Each factor has a pool of chains in every map, whether it is used
// or not.
const MaxReplicas = 3

// MaxChunkBytes is the maximum chunk size.
const MaxChunkBytes = 128 << 20

// Node is a member of the cluster.
type Node struct {
	ID       NodeID
	Addr     string // advertised RPC address
	HTTPAddr string // metrics and health
	Boot     uint64 // changes with each start of the daemon; see MachineBoot
	Instance uint64 // random ID of the data directory; changes if it is wiped
	Host     HostID
	NoStore  bool // the node must not be chosen as a metrics store
	PinStore bool // the node needs a metrics store of its own

	Features version.Features // that its build supports
}

// MachineBoot identifies the current boot of the node's machine. If it changes, unflushed writes
// have been lost.
func (n Node) MachineBoot() uint32 { return uint32(n.Boot >> 32) }

// Code implements [codec.Message].
func (n *Node) Code(c *codec.Coder) {
	c.String((*string)(&n.ID))
	c.String(&n.Addr)
	c.String(&n.HTTPAddr)
	codec.Uint(c, &n.Boot)
	codec.Uint(c, &n.Instance)
	codec.Uint(c, &n.Host)
	c.Bool(&n.NoStore)
	c.Bool(&n.PinStore)
	codec.Uint(c, &n.Features.Min)
	codec.Uint(c, &n.Features.Max)
}

// TargetState is the availability of a target.
type TargetState uint8

// States of a target.
const (
	Up              TargetState = iota // in service
	Down                               // unreachable but expected to return; not re-replicated
	Decommissioning                    // in service while its data is moved elsewhere
	Out                                // out of service; its data is re-replicated elsewhere
)

// String returns the state's name.
func (s TargetState) String() string { return [...]string{"up", "down", "decommissioning", "out"}[s&3] }

// Online reports whether a target in this state accepts requests.
func (s TargetState) Online() bool { return s == Up || s == Decommissioning }

// Directory describes a target's storage directory, as reported by its node.
type Directory struct {
	Instance uint64 // random ID; changes if the directory is wiped
	Path     string // as configured on the node
	Domain   string // failure domain above the node, such as a rack; may be empty
	Weight   uint32 // relative share of the data; 0 means 1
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

// Target is one storage directory of the cluster. Of its Directory, only Bytes is encoded with the
// map; the other fields are available only in the metadata state.
type Target struct {
	ID    TargetID
	Node  NodeID
	State TargetState
	// WasDecommissioning records that an offline target was decommissioning, so that it resumes when it returns.
	WasDecommissioning bool
	// NearFull keeps new local-first files off the target.
	NearFull bool
	// Crowded is set while the target is fuller than the others, and makes new striped files start elsewhere.
	Crowded bool
	// DownSince is the Unix time at which an offline target was marked down or out.
	DownSince uint32
	// TimesOut counts how often the target was marked out, and so has missed garbage collection.
	TimesOut uint32
	Directory
}

func (t *Target) share() float64 { return float64(max(t.Weight, 1)) }

// SetState changes the target's state and maintains WasDecommissioning and TimesOut.
func (t *Target) SetState(s TargetState) {
	if s == Out && t.State != Out {
		t.TimesOut++
	}
	t.WasDecommissioning = !s.Online() && t.OnlineState() == Decommissioning
	t.State = s
}

// OnlineState returns the state that the target has when it is online: Up or Decommissioning.
func (t *Target) OnlineState() TargetState {
	if t.WasDecommissioning || t.State == Decommissioning {
		return Decommissioning
	}
	return Up
}

// Code implements [codec.Message].
func (t *Target) Code(c *codec.Coder) {
	codec.Uint(c, &t.ID)
	c.String((*string)(&t.Node))

	// Every client fetches the map, so it is kept small: the flags share a byte with the state, which needs two bits,
	// and DownSince is present only if it is set.
	const (
		decommissioned = 4 << iota
		nearFull
		stamped
		crowded
	)
	state := t.State
	if t.WasDecommissioning {
		state |= decommissioned
	}
	if t.NearFull {
		state |= nearFull
	}
	if t.Crowded {
		state |= crowded
	}
	if t.DownSince != 0 {
		state |= stamped
	}
	codec.Uint(c, &state)

	// The same code encodes and decodes. Encoding must not write to t, because a published map has concurrent
	// readers.
	if c.Decoding() {
		t.State = state &^ (decommissioned | nearFull | stamped | crowded)
		t.WasDecommissioning = state&decommissioned != 0
		t.NearFull = state&nearFull != 0
		t.Crowded = state&crowded != 0
	}
	codec.Int(c, &t.Bytes)
	codec.Uint(c, &t.TimesOut)

	// A flagged time of 0 would be a second encoding of the same target. Unknown flags remain in State, and fail
	// there.
	if state&stamped != 0 {
		codec.Uint(c, &t.DownSince)
		if t.DownSince == 0 {
			c.Fail("target %d is down since time 0", t.ID)
		}
	}
	if t.State > Out {
		c.Fail("invalid target state %d", t.State)
	}
}

// Chain is the ordered list of targets that replicate a placement group. Writes enter at the head.
type Chain struct {
	Epoch   Epoch      // last change of the chain; requests with an older epoch are rejected
	Serving []TargetID // hold every acknowledged write
	Syncing []TargetID // receive new writes while they resync older data, or until they have left
	Offline []TargetID // down while others serve; must resync when they return
	Goal    []TargetID // desired members once rebalancing is complete
	// LossEpoch is the last epoch at which unsynced data may have been lost, because every up-to-date
	// replica had lost power or was removed. The metadata records the affected ranges.
	LossEpoch Epoch
}

// Code implements [codec.Message].
func (g *Chain) Code(c *codec.Coder) {
	// Nearly all chains are settled and have lost nothing, and there can be 100,000 of them. Such a chain is
	// encoded as its serving members alone. The lowest bit of the epoch marks the long form of the others.
	long := !g.isSettled() || g.LossEpoch != 0
	epoch := g.Epoch << 1
	if long {
		epoch++
	}
	codec.Uint(c, &epoch)
	if c.Decoding() {
		*g = Chain{Epoch: epoch >> 1}
		long = epoch&1 == 1
	}
	codec.Slice(c, &g.Serving, codec.Uint[TargetID])
	if !long {
		if c.Decoding() {
			g.Goal = g.Serving
		}
		return
	}
	codec.Slice(c, &g.Syncing, codec.Uint[TargetID])
	codec.Slice(c, &g.Offline, codec.Uint[TargetID])
	codec.Slice(c, &g.Goal, codec.Uint[TargetID])
	codec.Uint(c, &g.LossEpoch)
}

// Writers returns a new list of the members that receive writes, head first.
func (g *Chain) Writers() []TargetID { return slices.Concat(g.Serving, g.Syncing) }

// IsLeaving reports whether target id is a syncing member that the goal does not include. Such a member needs no
// resync. It is dropped once it is known to have a map in which it does not serve.
func (g *Chain) IsLeaving(id TargetID) bool {
	return len(g.Goal) > 0 && slices.Contains(g.Syncing, id) && !slices.Contains(g.Goal, id)
}

// isResyncing reports whether a member is being brought up to date.
func (g *Chain) isResyncing() bool {
	return slices.ContainsFunc(g.Syncing, func(id TargetID) bool { return !g.IsLeaving(id) })
}

// isSettled reports whether exactly the members of the goal serve.
func (g *Chain) isSettled() bool {
	return len(g.Syncing) == 0 && len(g.Offline) == 0 && slices.Equal(g.Serving, g.Goal)
}

// hasMember reports whether a serving, syncing or offline member matches.
func (g *Chain) hasMember(match func(TargetID) bool) bool {
	return slices.ContainsFunc(g.Serving, match) || slices.ContainsFunc(g.Syncing, match) ||
		slices.ContainsFunc(g.Offline, match)
}

// SameMembers reports whether g and o have the same members in the same roles and order.
func (g Chain) SameMembers(o Chain) bool {
	return slices.Equal(g.Serving, o.Serving) && slices.Equal(g.Syncing, o.Syncing) &&
		slices.Equal(g.Offline, o.Offline)
}

// Map is one version of the cluster map. It is immutable once published.
type Map struct {
	Epoch   Epoch
	Nodes   []Node   // sorted by ID
	Targets []Target // sorted by ID
	// Pools[r-1] holds one chain per group for replication factor r. It is nil until a target
	// exists, and its length then satisfies [IsValidCount]. Maps share the pools that do not differ.
	Pools  [MaxReplicas][]Chain
	Stores Stores
	// FeatureVersion is active in the cluster. It is 0 until the first node has joined.
	FeatureVersion version.Feature
	// LayoutEpoch is the epoch of the last restore or forced quorum, either of which can bring deleted files back.
	// Targets cache what they know about files only for as long as it stays the same.
	LayoutEpoch Epoch
	// PlanEpoch is the epoch that installed the last [Plan].
	PlanEpoch Epoch
	// Unavailable marks the pools in which a chain has no online replica; see [Map.Seal].
	Unavailable [MaxReplicas]bool
}

// Code implements [codec.Message].
func (m *Map) Code(c *codec.Coder) {
	codec.Uint(c, &m.Epoch)
	codec.Messages(c, &m.Nodes)
	codec.Messages(c, &m.Targets)
	for i := range m.Pools {
		codec.Messages(c, &m.Pools[i])
		if len(m.Pools[i]) > 0 && !IsValidCount(len(m.Pools[i])) {
			c.Fail("pool of %d chains", len(m.Pools[i]))
		}
	}
	m.Stores.Code(c)
	codec.Uint(c, &m.FeatureVersion)
	codec.Uint(c, &m.LayoutEpoch)
	codec.Uint(c, &m.PlanEpoch)
	c.Bits(&m.Unavailable[0], &m.Unavailable[1], &m.Unavailable[2])
}

// NodeIndex returns the position of a node in m.Nodes, or its insertion point and false.
func (m *Map) NodeIndex(id NodeID) (int, bool) {
	return sort.Find(len(m.Nodes), func(i int) int { return cmp.Compare(id, m.Nodes[i].ID) })
}

// TargetIndex returns the position of a target in m.Targets, or false.
func (m *Map) TargetIndex(id TargetID) (int, bool) {
	// IDs are assigned in sequence from 1, so the ID gives the position unless earlier ones were removed or
	// skipped.
	if i := int(id) - 1; 0 <= i && i < len(m.Targets) && m.Targets[i].ID == id {
		return i, true
	}
	return sort.Find(len(m.Targets), func(i int) int { return cmp.Compare(id, m.Targets[i].ID) })
}

// Node returns the node with the given id.
func (m *Map) Node(id NodeID) (Node, bool) {
	if i, ok := m.NodeIndex(id); ok {
		return m.Nodes[i], true
	}
	return Node{}, false
}

// Target returns the target with the given id.
func (m *Map) Target(id TargetID) (Target, bool) {
	if i, ok := m.TargetIndex(id); ok {
		return m.Targets[i], true
	}
	return Target{}, false
}

// findState returns the state of a target, or Out if it does not exist.
func (m *Map) findState(id TargetID) TargetState {
	if i, ok := m.TargetIndex(id); ok {
		return m.Targets[i].State
	}
	return Out
}

// IsNearFull reports whether a target of the node is nearly full.
func (m *Map) IsNearFull(id NodeID) bool {
	return slices.ContainsFunc(m.Targets, func(t Target) bool { return t.NearFull && t.Node == id })
}

// Addr returns the RPC address of the node that holds target id, or "".
func (m *Map) Addr(id TargetID) string {
	t, _ := m.Target(id)
	n, _ := m.Node(t.Node)
	return n.Addr
}

// Locate returns the chain that stores chunk index of file ino. ok is false if the replication
// factor is invalid or the cluster has no targets yet.
func (m *Map) Locate(l Layout, ino posix.Ino, index uint64) (chain Chain, ok bool) {
	if l.Replicas < 1 || l.Replicas > MaxReplicas {
		return Chain{}, false
	}
	pool := m.Pools[l.Replicas-1]
	if len(pool) == 0 {
		return Chain{}, false
	}
	return pool[l.Slot(ino, index).Group(len(pool))], true
}
