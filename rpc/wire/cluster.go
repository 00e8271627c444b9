package wire

import (
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// Cluster membership and administration methods.
var (
	ClusterMap    = Method[ClusterMapRequest, ClusterMapReply]{ID: 0x0401, Name: "cluster.map", Idempotent: true}
	Hello         = Method[Empty, HelloReply]{ID: 0x0402, Name: "cluster.hello", Idempotent: true}
	Join          = Method[JoinRequest, JoinReply]{ID: 0x0403, Name: "cluster.join", Idempotent: true}
	Heartbeat     = Method[HeartbeatRequest, HeartbeatReply]{ID: 0x0404, Name: "cluster.heartbeat", Idempotent: true}
	ClusterStatus = Method[Empty, ClusterStatusReply]{ID: 0x0405, Name: "cluster.status", Idempotent: true}
	Synced        = Method[command.Synced, Empty]{ID: 0x0407, Name: "cluster.synced", Idempotent: true}
	Administer    = Method[AdministerRequest, Empty]{ID: 0x0408, Name: "cluster.administer", Idempotent: true}
	Ping          = Method[PingRequest, Empty]{ID: 0x0406, Name: "cluster.ping", Idempotent: true}
	DropCaches    = Method[Empty, Empty]{ID: 0x0409, Name: "cluster.drop_caches", Idempotent: true} // file data only
	PingPeer      = Method[PingPeerRequest, PingPeerReply]{ID: 0x040a, Name: "cluster.ping_peer", Idempotent: true}

	RaftStatus = Method[RaftStatusRequest, RaftStatusReply]{ID: 0x040e, Name: "cluster.raft_status", Idempotent: true}
)

// ClusterMapRequest fetches the cluster map from any member. The member waits briefly for an epoch
// greater than After.
type ClusterMapRequest struct {
	After placement.Epoch
	// If Incremental is set, the caller accepts deltas from map Base of the given cluster.
	Incremental bool
	Base        placement.Epoch
	ClusterID   string
}

// Code implements [codec.Message].
func (m *ClusterMapRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.After)
	c.Bool(&m.Incremental)
	codec.Uint(c, &m.Base)
	c.String(&m.ClusterID)
}

// ClusterMapReply holds the member's latest cluster map.
type ClusterMapReply struct {
	ClusterID string
	Map       placement.Map    // empty if Incremental
	Default   placement.Layout // layout of files without an explicit one
	Leader    string           // address of the metadata leader; empty if there is none

	Incremental bool
	Deltas      []placement.Delta // from the request's Base

	ReserveSpace  bool // writers must call [ReserveSpace]
	CachesLookups bool // the sender's metadata cache has a capacity and a TTL
}

// Code implements [codec.Message].
func (m *ClusterMapReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	m.Map.Code(c)
	m.Default.Code(c)
	c.String(&m.Leader)
	c.Bool(&m.Incremental)
	codec.Messages(c, &m.Deltas)
	c.Bits(&m.ReserveSpace, &m.CachesLookups)
}

// HelloReply identifies a node. ClusterID is empty until the node has joined a cluster.
type HelloReply struct {
	Node      placement.Node
	ClusterID string
	Leader    string           // address of the metadata leader, when known
	Peers     []placement.Node // the node and its configured peers; empty until all have responded
	Problem   string           // reason the node is unavailable or degraded
	Version   string           // software version
	TLS       bool             // this connection is encrypted
}

// Code implements [codec.Message].
func (m *HelloReply) Code(c *codec.Coder) {
	m.Node.Code(c)
	c.String(&m.ClusterID)
	c.String(&m.Leader)
	codec.Messages(c, &m.Peers)
	c.String(&m.Problem)
	c.String(&m.Version)
	c.Bool(&m.TLS)
}

// JoinRequest adds a node to the cluster. It is sent to the metadata leader twice: first to learn
// whether the node is to hold a metadata replica and to start its replication, and then, with CaughtUp, to
// put its targets in service.
type JoinRequest struct {
	Node         placement.Node
	Dirs         []placement.Directory
	MetadataLost bool // the node has no Raft state; if it is a member, it has lost it
	NeedsReplica bool // the node needs a replica for a while, even if the cluster has enough
	CaughtUp     bool // the node has applied the log up to the Index of the first response
}

// Code implements [codec.Message].
func (m *JoinRequest) Code(c *codec.Coder) {
	m.Node.Code(c)
	codec.Messages(c, &m.Dirs)
	c.Bits(&m.MetadataLost, &m.NeedsReplica, &m.CaughtUp)
}

// JoinReply identifies the cluster that the node has joined.
type JoinReply struct {
	ClusterID string
	Epoch     placement.Epoch // with CaughtUp, epoch of a map that includes the node and its targets
	Term      uint64          // Raft term in which the node was added, or a later one
	Index     uint64          // last log entry that the leader had applied
	Version   uint64          // of the leader's state
	Replica   bool            // the node holds a metadata replica; otherwise it is storage-only
	Forks     []Fork          // the forced quorums in the cluster's history
}

// Code implements [codec.Message].
func (m *JoinReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Term)
	codec.Uint(c, &m.Index)
	codec.Uint(c, &m.Version)
	c.Bool(&m.Replica)
	codec.Messages(c, &m.Forks)
}

// TargetUsage is a target's usage and health as reported by its node.
type TargetUsage struct {
	Target      placement.TargetID
	Bytes, Used int64 // Bytes is Used plus the free space
	Chunks      int64
	Device      uint64 // identifies the file system among those of the host; 0 if unknown
	Fault       string // reason the target has failed; empty if healthy
	Flushed     uint64 // the writes reported up to this metadata version are on disk

	Allocated int64 // bytes that the target occupies on its file system
	Spare     int64 // free bytes of that file system, which all targets on it divide evenly

	SyncDone, SyncTotal int64 // resync progress, in bytes copied
	SyncLeft            int64 // estimated remaining resync time in seconds
}

// Code implements [codec.Message].
func (m *TargetUsage) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Used)
	codec.Int(c, &m.Chunks)
	c.String(&m.Fault)
	codec.Uint(c, &m.Flushed)
	codec.Int(c, &m.SyncDone)
	codec.Int(c, &m.SyncTotal)
	codec.Int(c, &m.SyncLeft)
	codec.Uint(c, &m.Device)
	codec.Int(c, &m.Allocated)
	codec.Int(c, &m.Spare)
}

// HeartbeatRequest reports a node's liveness and target usage to the metadata leader.
type HeartbeatRequest struct {
	Node        placement.NodeID
	Targets     []TargetUsage
	Epoch       placement.Epoch    // of the node's cluster map
	Unreachable []placement.NodeID // peers that the node has tried and failed to contact
	Relayed     []RelayedClient    // at most one for each destination
	Shared      Settings           // those that must be the same on all nodes
	Warnings    []string           // settings that are not in effect
	Store       StoreReport
	// Stalled, if set, is why the node cannot serve. It then asks for no lease, and reports nothing else.
	Stalled string
}

// Code implements [codec.Message].
func (m *HeartbeatRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Node))
	codec.Messages(c, &m.Targets)
	codec.Uint(c, &m.Epoch)
	codec.Slice(c, &m.Unreachable, func(c *codec.Coder, id *placement.NodeID) { c.String((*string)(id)) })
	codec.Messages(c, &m.Relayed)
	m.Shared.Code(c)
	codec.Slice(c, &m.Warnings, (*codec.Coder).String)
	m.Store.Code(c)
	c.String(&m.Stalled)
}

// RelayedClient is a client whose connections a node forwards to another node.
type RelayedClient struct {
	Host string
	To   placement.NodeID
}

// Code implements [codec.Message].
func (m *RelayedClient) Code(c *codec.Coder) {
	c.String(&m.Host)
	c.String((*string)(&m.To))
}

// HeartbeatReply holds the latest cluster map epoch and the leader's view of the node.
type HeartbeatReply struct {
	Epoch     placement.Epoch
	Lease     bool     // the node lease is renewed
	Problem   string   // reason the node is degraded or out of service
	Conflicts []string // shared settings that differ from another node's
	Sharers   []uint32 // for each target in the request, the number of targets on its file system
	// FlushVersion can be reported as [TargetUsage].Flushed after a flush. It is 0 if no flush is needed.
	FlushVersion uint64
	Recruit      bool // the node is to ask for a metadata replica
}

// Code implements [codec.Message].
func (m *HeartbeatReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Epoch)
	c.Bool(&m.Lease)
	c.String(&m.Problem)
	codec.Slice(c, &m.Conflicts, (*codec.Coder).String)
	codec.Slice(c, &m.Sharers, codec.Uint[uint32])
	codec.Uint(c, &m.FlushVersion)
	c.Bool(&m.Recruit)
}

// TargetStatus is the leader's view of a target.
type TargetStatus struct {
	TargetUsage
	State placement.TargetState
	placement.Directory
	NearFull bool
}

// Code implements [codec.Message].
func (m *TargetStatus) Code(c *codec.Coder) {
	m.TargetUsage.Code(c)
	codec.Uint(c, &m.State)
	m.Directory.Code(c)
	c.Bool(&m.NearFull)
	if m.State > placement.Out {
		c.Fail("invalid target state %d", m.State)
	}
}

// NodeStatus is the leader's view of a member.
type NodeStatus struct {
	Node     placement.Node
	State    string // up, down
	Role     string // leader, voter, follower, storage; empty if there is no leader
	Problem  string // reason the node is unavailable or degraded
	Targets  []TargetStatus
	Warnings []string // settings that are not in effect
	Outage   Outage
	Store    StoreStatus
}

// Code implements [codec.Message].
func (m *NodeStatus) Code(c *codec.Coder) {
	m.Node.Code(c)
	c.String(&m.State)
	c.String(&m.Role)
	c.String(&m.Problem)
	codec.Messages(c, &m.Targets)
	codec.Slice(c, &m.Warnings, (*codec.Coder).String)
	m.Outage.Code(c)
	m.Store.Code(c)
}

// ClusterStatusReply describes the whole cluster.
type ClusterStatusReply struct {
	ClusterID  string
	Durability string // persistent, ephemeral
	Leader     placement.NodeID
	Epoch      placement.Epoch
	Nodes      []NodeStatus
	Chains     placement.Health

	FeatureVersion version.Feature

	DefaultReplicas uint8                        // of new files in the root directory; 0 without a leader
	StorageNodes    int                          // nodes that have a target which is neither decommissioning nor out
	Files           [placement.MaxReplicas]int64 // files with data, by replication factor
}

// Code implements [codec.Message].
func (m *ClusterStatusReply) Code(c *codec.Coder) {
	c.String(&m.ClusterID)
	c.String(&m.Durability)
	c.String((*string)(&m.Leader))
	codec.Uint(c, &m.Epoch)
	codec.Messages(c, &m.Nodes)
	codec.Uint(c, &m.FeatureVersion)
	codec.Int(c, &m.Chains.Misplaced)
	codec.Int(c, &m.Chains.Degraded)
	codec.Int(c, &m.Chains.Unavailable)
	codec.Int(c, &m.Chains.Syncing)
	codec.Int(c, &m.Chains.Stuck)
	codec.Uint(c, &m.DefaultReplicas)
	codec.Int(c, &m.StorageNodes)
	for i := range m.Files {
		codec.Int(c, &m.Files[i])
	}
}

// PingRequest measures the round trip to a node. The server discards the body.
type PingRequest struct{}

// Code implements [codec.Message].
func (*PingRequest) Code(*codec.Coder) {}

// PingPeerRequest makes the receiver ping another node.
type PingPeerRequest struct {
	Node  placement.NodeID
	Count int // number of pings; at most MaxPings
	Depth int // number of pings in flight
	Bytes int // payload size; at most MaxPingBytes
}

// Upper bounds for the Count and Bytes of a [PingPeerRequest].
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

// Validate returns an error if Count, Depth or Bytes is out of range.
func (m *PingPeerRequest) Validate() error {
	if m.Count < 1 || m.Count > MaxPings || m.Depth < 1 || m.Depth > 1024 || m.Bytes < 0 || m.Bytes > MaxPingBytes {
		return fmt.Errorf("invalid ping count %d, size %d or depth %d: want count 1 to %d, size 0 to %d bytes, "+
			"depth 1 to 1024", m.Count, m.Bytes, m.Depth, MaxPings, MaxPingBytes)
	}
	return nil
}

// PingPeerReply holds ping timings in nanoseconds.
type PingPeerReply struct {
	Elapsed int64   // total duration
	Times   []int64 // round-trip time of each ping
}

// Code implements [codec.Message].
func (m *PingPeerReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Elapsed)
	codec.Slice(c, &m.Times, codec.Int[int64])
}

// Action is an administrative operation on a node or target.
type Action uint8

// Administrative actions.
const (
	Decommission Action = iota // migrate all data off the node
	Recommission               // return a decommissioned node to service
	Remove                     // remove the node; requires Force if it holds a last replica
	Rebalance                  // redistribute data across all nodes; Node is ignored
)

// AdministerRequest submits an [Action] to the metadata leader.
type AdministerRequest struct {
	Action Action
	Node   placement.NodeID
	Dir    string // if set, restricts the action to the target with this path
	Force  bool
	// MinGroups makes Rebalance split each pool into at least this many placement groups, which cannot be
	// undone. Pools split by themselves as the cluster grows; fault injection campaigns force it.
	MinGroups uint32
}

// Code implements [codec.Message].
func (m *AdministerRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Action)
	c.String((*string)(&m.Node))
	c.String(&m.Dir)
	c.Bool(&m.Force)
	codec.Uint(c, &m.MinGroups)
	if m.Action > Rebalance {
		c.Fail("invalid action %d", m.Action)
	}
}

// RaftStatusRequest queries a node's local Raft state. It is used to recover from a loss of quorum.
type RaftStatusRequest struct {
	ForceQuorum bool // form a new quorum from this node's log, without the other members
}

// Code implements [codec.Message].
func (m *RaftStatusRequest) Code(c *codec.Coder) { c.Bool(&m.ForceQuorum) }

// RaftStatusReply describes the end of a node's Raft log. It is zero if the node has no metadata.
type RaftStatusReply struct {
	Term, Index   uint64
	LastEntryTime int64              // Unix nanoseconds; 0 if unknown
	Voters        []placement.NodeID // voters in the node's Raft configuration
}

// Code implements [codec.Message].
func (m *RaftStatusReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Term)
	codec.Uint(c, &m.Index)
	codec.Int(c, &m.LastEntryTime)
	codec.Slice(c, &m.Voters, func(c *codec.Coder, id *placement.NodeID) { c.String((*string)(id)) })
}

// RequireFeature returns nil if feature f is active in the cluster with the map m, and otherwise the status with which
// to refuse a request that needs f: EOPNOTSUPP if some node is too old, or a transient one if no node has joined yet.
func RequireFeature(m *placement.Map, f version.Feature) error {
	err := m.RequireFeature(f)
	if err == nil {
		return nil
	}

	// A new cluster has a leader a moment before that leader's own join activates the first feature version.
	if m.FeatureVersion == 0 {
		return Busy("the cluster is starting")
	}
	return Failf(syscall.EOPNOTSUPP, "%v", err)
}
