package wire

import (
	"fmt"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/metadata/command"
)

// Methods about the cluster itself.
var (
	ClusterMap    = Method[ClusterMapRequest, ClusterMapReply]{ID: 0x0401, Name: "cluster.map", Idempotent: true}
	Hello         = Method[Empty, HelloReply]{ID: 0x0402, Name: "cluster.hello", Idempotent: true}
	Join          = Method[JoinRequest, JoinReply]{ID: 0x0403, Name: "cluster.join", Idempotent: true}
	Heartbeat     = Method[HeartbeatRequest, HeartbeatReply]{ID: 0x0404, Name: "cluster.heartbeat", Idempotent: true}
	ClusterStatus = Method[Empty, ClusterStatusReply]{ID: 0x0405, Name: "cluster.status", Idempotent: true}
	Synced        = Method[command.Synced, Empty]{ID: 0x0407, Name: "cluster.synced", Idempotent: true}
	Administer    = Method[AdministerRequest, Empty]{ID: 0x0408, Name: "cluster.administer", Idempotent: true}
	Ping          = Method[PingRequest, Empty]{ID: 0x0406, Name: "cluster.ping", Idempotent: true}
	DropCaches    = Method[Empty, Empty]{ID: 0x0409, Name: "cluster.drop_caches", Idempotent: true} // of file data, for measuring
	Remains       = Method[RemainsRequest, RemainsReply]{ID: 0x040e, Name: "cluster.remains", Idempotent: true}
	PingPeer      = Method[PingPeerRequest, PingPeerReply]{ID: 0x040a, Name: "cluster.ping_peer", Idempotent: true}
)

// ClusterMapRequest asks any member for its cluster map, and waits a moment for one newer than After.
type ClusterMapRequest struct{ After placement.Epoch }

// Code implements [codec.Message].
func (m *ClusterMapRequest) Code(c *codec.Coder) { codec.Uint(c, &m.After) }

// ClusterMapReply is the newest map the member knows.
type ClusterMapReply struct {
	ClusterID string
	Map       placement.Map
	Default   placement.Layout // of files for which nobody chose one
	Leader    string           // address of the metadata leader, "" while there is none
}

// Code implements [codec.Message].
func (m *ClusterMapReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	m.Map.Code(c)
	m.Default.Code(c)
	c.String(&m.Leader)
}

// HelloReply says who answers at an address; ClusterID is empty while the node belongs to no cluster yet.
type HelloReply struct {
	Node      placement.Node
	ClusterID string
	Leader    string           // address of the metadata leader, when known
	Peers     []placement.Node // whom its configuration names, and itself; none until all of them have answered it
	Trouble   string           // why it does not serve, or not as it should
	Version   string           // of its program
	TLS       bool             // its connections are encrypted
}

// Code implements [codec.Message].
func (m *HelloReply) Code(c *codec.Coder) {
	m.Node.Code(c)
	c.String(&m.ClusterID)
	c.String(&m.Leader)
	codec.Messages(c, &m.Peers)
	c.String(&m.Trouble)
	c.String(&m.Version)
	c.Bool(&m.TLS)
}

// JoinRequest asks the metadata leader to make a node a member.
type JoinRequest struct {
	Node   placement.Node
	Dirs   []placement.Directory
	Forgot bool // it was a member, and its metadata is gone
}

// Code implements [codec.Message].
func (m *JoinRequest) Code(c *codec.Coder) {
	m.Node.Code(c)
	codec.Messages(c, &m.Dirs)
	c.Bool(&m.Forgot)
}

// JoinReply tells the node which cluster it belongs to now.
type JoinReply struct {
	ClusterID string
	Epoch     placement.Epoch // of a map that has the node and its targets
	Term      uint64          // in which the node was made a member, or a later one
}

// Code implements [codec.Message].
func (m *JoinReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Term)
}

// TargetUsage is one target's state as its node sees it.
type TargetUsage struct {
	Target      placement.TargetID
	Bytes, Used int64
	Chunks      int64
	Fault       string // why the directory is out of use; "" when it is not

	SyncDone, SyncTotal int64 // bytes compared or copied for targets that are catching up
	SyncLeft            int64 // seconds until that is done
}

// Code implements [codec.Message].
func (m *TargetUsage) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Used)
	codec.Int(c, &m.Chunks)
	c.String(&m.Fault)
	codec.Int(c, &m.SyncDone)
	codec.Int(c, &m.SyncTotal)
	codec.Int(c, &m.SyncLeft)
}

// HeartbeatRequest tells the metadata leader that a node lives.
type HeartbeatRequest struct {
	Node    placement.NodeID
	Targets []TargetUsage
}

// Code implements [codec.Message].
func (m *HeartbeatRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Node))
	codec.Messages(c, &m.Targets)
}

// HeartbeatReply tells the node the newest epoch.
type HeartbeatReply struct{ Epoch placement.Epoch }

// Code implements [codec.Message].
func (m *HeartbeatReply) Code(c *codec.Coder) { codec.Uint(c, &m.Epoch) }

// TargetStatus is a target as the leader sees it.
type TargetStatus struct {
	TargetUsage
	State placement.TargetState
	placement.Directory
}

// Code implements [codec.Message].
func (m *TargetStatus) Code(c *codec.Coder) {
	m.TargetUsage.Code(c)
	codec.Uint(c, &m.State)
	m.Directory.Code(c)
	if m.State > placement.Out {
		c.Fail("target state %d", m.State)
	}
}

// NodeStatus is one member as the leader sees it.
type NodeStatus struct {
	Node    placement.Node
	State   string // up, down
	Role    string // leader, voter, follower; "" when nobody leads
	Trouble string // why it does not serve, or not as it should, when nobody leads
	Targets []TargetStatus
}

// Code implements [codec.Message].
func (m *NodeStatus) Code(c *codec.Coder) {
	m.Node.Code(c)
	c.String(&m.State)
	c.String(&m.Role)
	c.String(&m.Trouble)
	codec.Messages(c, &m.Targets)
}

// ClusterStatusReply describes the whole cluster.
type ClusterStatusReply struct {
	ClusterID  string
	Durability string // replicated, ephemeral
	Leader     placement.NodeID
	Epoch      placement.Epoch
	Nodes      []NodeStatus
	Chains     placement.Health
}

// Code implements [codec.Message].
func (m *ClusterStatusReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	c.String(&m.Durability)
	c.String((*string)(&m.Leader))
	codec.Uint(c, &m.Epoch)
	codec.Messages(c, &m.Nodes)
	codec.Int(c, &m.Chains.Moving)
	codec.Int(c, &m.Chains.Short)
	codec.Int(c, &m.Chains.Lost)
	codec.Int(c, &m.Chains.Copying)
	codec.Int(c, &m.Chains.Stuck)
}

// PingRequest measures the way to a node; its body is thrown away.
type PingRequest struct{}

// Code implements [codec.Message].
func (*PingRequest) Code(*codec.Coder) {}

// PingPeerRequest has a node send pings to another one.
type PingPeerRequest struct {
	Node  placement.NodeID
	Count int // of pings; at most MaxPings
	Depth int // pings on their way at the same time
	Bytes int // of data with each
}

// MaxPings bounds a PingPeerRequest, and MaxPingBytes the data of one of its pings.
const (
	MaxPings     = 100_000
	MaxPingBytes = 4 << 20
)

// Code implements [codec.Message].
func (m *PingPeerRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Node))
	codec.Int(c, &m.Count)
	codec.Int(c, &m.Depth)
	codec.Int(c, &m.Bytes)
	if err := m.Validate(); err != nil {
		c.Fail("%v", err)
	}
}

// Validate returns an error when m asks for too little or too much.
func (m *PingPeerRequest) Validate() error {
	if m.Count < 1 || m.Count > MaxPings || m.Depth < 1 || m.Depth > 1024 || m.Bytes < 0 || m.Bytes > MaxPingBytes {
		return fmt.Errorf("%d pings of %d bytes, %d at a time: there may be 1 to %d of up to %d bytes, 1 to 1024 at a time", m.Count, m.Bytes, m.Depth, MaxPings, MaxPingBytes)
	}
	return nil
}

// PingPeerReply tells how long the pings took, in nanoseconds.
type PingPeerReply struct {
	Elapsed int64   // for all of them
	Times   []int64 // for each
}

// Code implements [codec.Message].
func (m *PingPeerReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Elapsed)
	codec.Slice(c, &m.Times, codec.Int[int64])
}

// Action is what an operator does with a node.
type Action uint8

// The actions.
const (
	Drain     Action = iota // move everything away from it
	Undrain                 // use it again
	Remove                  // forget it; refused while it holds the last copy of anything, unless Force is set
	Rebalance               // spread the data over all nodes anew; needs no Node
)

// AdministerRequest asks the metadata leader for an Action.
type AdministerRequest struct {
	Action Action
	Node   placement.NodeID
	Dir    string // only this directory of it, unless ""
	Force  bool
}

// Code implements [codec.Message].
func (m *AdministerRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Action)
	c.String((*string)(&m.Node))
	c.String(&m.Dir)
	c.Bool(&m.Force)
	if m.Action > Rebalance {
		c.Fail("action %d", m.Action)
	}
}

// RemainsRequest asks a node what it has of the metadata, when nobody leads the cluster any more.
type RemainsRequest struct {
	Outlive bool // the cluster is to go on with that, without the other members
}

// Code implements [codec.Message].
func (m *RemainsRequest) Code(c *codec.Coder) { c.Bool(&m.Outlive) }

// RemainsReply tells up to where a node has the log. Without metadata all is zero.
type RemainsReply struct {
	Term, Index uint64
	Newest      int64              // when the last entry was made, in nanoseconds since 1970; 0 when that is not known
	Voters      []placement.NodeID // as the node knows them
}

// Code implements [codec.Message].
func (m *RemainsReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Term)
	codec.Uint(c, &m.Index)
	codec.Int(c, &m.Newest)
	codec.Slice(c, &m.Voters, func(c *codec.Coder, id *placement.NodeID) { c.String((*string)(id)) })
}
