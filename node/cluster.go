package node

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/version"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// mapWait is how long a request for a newer cluster map is held before it is answered with the same one.
const mapWait = 2 * time.Second

// handleCluster answers the methods about membership and the cluster map.
func (n *Node) handleCluster(s *rpc.Server) {
	rpc.Handle(s, wire.Hello, n.sayHello, rpc.Inline)
	rpc.Handle(s, wire.Join, n.admit)
	rpc.Handle(s, wire.Heartbeat, n.hearHeartbeat, rpc.Inline)
	rpc.Handle(s, wire.Synced, n.synced)
	rpc.Handle(s, wire.Administer, n.administer)
	rpc.Handle(s, wire.Remains, n.remains)
	rpc.Handle(s, wire.ClusterMap, n.clusterMap, rpc.Waits)
	rpc.Handle(s, wire.ClusterStatus, n.clusterStatus)
	rpc.HandleBulk(s, wire.Dump, n.dumpPart)
	rpc.HandleBulk(s, wire.Load, n.loadPart)
	rpc.Handle(s, wire.Fsck, n.askFsck)
	n.handleMeasuring(s)
}

// mustLead returns the status that sends a caller to the metadata leader, or nil when this node is it.
func (n *Node) mustLead() error {
	if n.meta.IsLeader() {
		return nil
	}
	_, addr := n.meta.Leader()
	return wire.NotLeader(addr)
}

func (n *Node) sayHello(context.Context, *wire.Empty) (*wire.HelloReply, error) {
	_, leader := n.meta.Leader()
	_, trouble := n.condition()
	r := &wire.HelloReply{Node: n.self, ClusterID: n.meta.ClusterID(), Leader: leader, Trouble: trouble, Version: version.String(), TLS: n.trust != nil}
	if named := n.named.Load(); named != nil {
		r.Peers = *named
	}
	return r, nil
}

// admit makes a node a member, or notes that a member is back and where.
func (n *Node) admit(ctx context.Context, r *wire.JoinRequest) (*wire.JoinReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	m := n.meta.Map()
	if _, begun := m.Node(n.self.ID); !begun && r.Node.ID != n.self.ID {
		return nil, wire.Busy("node %s is founding the cluster", n.self.ID)
	}
	known, ok := m.Node(r.Node.ID)
	if ok && known.Instance != r.Node.Instance {
		return nil, &wire.Status{Class: wire.Errno, Errno: syscall.EEXIST, Text: "node " + string(r.Node.ID) +
			" is a member already, and its data is not in this data directory: mount the right one, choose another node_id, or if its disk is lost, " +
			"run 'benchfs cluster remove " + string(r.Node.ID) + "' and start it again"}
	}
	if err := n.meta.AddMember(ctx, r.Node, r.Forgot); err != nil {
		return nil, err
	}
	again := known.Boot == r.Node.Boot
	n.hear(r.Node.ID, func(h *health) {
		if !again {
			*h = health{restarted: known.Boot} // what the daemon before had told of its directories no longer holds
		}
		h.last = time.Now()
	})
	c := &command.Join{Node: r.Node, Dirs: r.Dirs}
	if ok && !again {
		var err error
		if c.Gone, err = n.gone(m, r.Node.ID); err != nil {
			return nil, err
		}
	}
	if err := n.propose(ctx, c); err != nil {
		return nil, err
	}
	return &wire.JoinReply{ClusterID: n.meta.ClusterID(), Epoch: n.meta.Map().Epoch, Term: n.meta.Term()}, nil
}

// gone returns the targets whose daemons have ended, so that a node that starts again does not wait for them. A new leader does
// not know that at once; it asks the node to come again.
func (n *Node) gone(m *placement.Map, asker placement.NodeID) ([]placement.TargetID, error) {
	var ids []placement.TargetID
	for _, t := range m.Targets {
		if t.Node == asker || t.State == placement.Out {
			continue
		}
		node, _ := m.Node(t.Node)
		switch h, recent := n.alive(t.Node); {
		case !recent, h.restarted == node.Boot, h.heard && !h.serves(t.ID):
			ids = append(ids, t.ID)
		case !h.heard:
			return nil, wire.Busy("waiting to hear of node %s", t.Node)
		}
	}
	return ids, nil
}

func (n *Node) synced(ctx context.Context, r *command.Synced) (*wire.Empty, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	return &wire.Empty{}, n.propose(ctx, r)
}

func (n *Node) clusterMap(ctx context.Context, r *wire.ClusterMapRequest) (*wire.ClusterMapReply, error) {
	m := n.meta.Map()
	if r.After != 0 && m.Epoch <= r.After {
		wait, cancel := context.WithTimeout(ctx, mapWait)
		defer cancel()
		if newer, err := n.meta.WaitMap(wait, r.After); err == nil {
			m = newer
		}
	}
	_, leader := n.meta.Leader()
	return &wire.ClusterMapReply{ClusterID: n.meta.ClusterID(), Map: *m, Default: n.layout(), Leader: leader}, nil
}

func (n *Node) clusterStatus(context.Context, *wire.Empty) (*wire.ClusterStatusReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	m := n.meta.Map()
	reply := &wire.ClusterStatusReply{ClusterID: n.meta.ClusterID(), Durability: n.meta.Durability(), Leader: n.self.ID, Epoch: m.Epoch, Chains: m.Health()}
	voters := map[placement.NodeID]bool{}
	for _, member := range n.meta.Members() {
		voters[member.Node.ID] = member.Voter
	}
	for _, node := range m.Nodes {
		h, up := n.alive(node.ID)
		s := wire.NodeStatus{Node: node, State: "down", Role: "follower"}
		for _, t := range m.Targets {
			if t.Node == node.ID {
				s.Targets = append(s.Targets, wire.TargetStatus{TargetUsage: h.usage(t.ID), State: t.State, Directory: t.Directory})
			}
		}
		if up {
			s.State = "up"
		}
		switch {
		case node.ID == n.self.ID:
			s.Role = "leader"
		case voters[node.ID]:
			s.Role = "voter"
		}
		reply.Nodes = append(reply.Nodes, s)
	}
	return reply, nil
}
