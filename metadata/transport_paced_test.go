package metadata

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// bubbleHeartbeat is Config.Heartbeat in a cluster of bubbleNodes.
const bubbleHeartbeat = time.Second

// bubbleNode is a node with an in-memory network. It runs in a synctest bubble, where an outage takes no real time.
type bubbleNode struct {
	*Service
	network *countingTransport
}

// countingTransport counts the calls of AppendEntries that fail.
type countingTransport struct {
	*raft.InmemTransport
	failures     atomic.Int64
	dropsAppends atomic.Bool // only heartbeats get through
}

func (t *countingTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if t.dropsAppends.Load() && !isHeartbeat(req) {
		return errPartitioned
	}
	err := t.InmemTransport.AppendEntries(id, addr, req, resp)
	if err != nil {
		t.failures.Add(1)
	}
	return err
}

// startBubbleCluster returns three voters, of which the first is the leader.
func startBubbleCluster(t *testing.T) (nodes []bubbleNode) {
	// A leader that closes may try to hand over to a node that has closed. The bubble must outlast that request.
	t.Cleanup(func() { time.Sleep(time.Minute) })
	for i := range 3 {
		name := fmt.Sprint("node", i)
		_, network := raft.NewInmemTransport(raft.ServerAddress(name))
		n := bubbleNode{network: &countingTransport{InmemTransport: network}}
		var err error
		n.Service, err = Open(t.Context(), Config{
			Dir: "metadata", FS: memfs.New(), Node: placement.Node{ID: placement.NodeID(name), Addr: name},
			Transport: n.network, Heartbeat: bubbleHeartbeat, Log: zap.NewNop(),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = n.Close() })
		n.connect(nodes)
		nodes = append(nodes, n)
	}

	leader := nodes[0]
	if err := leader.Raft.Bootstrap(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes[1:] {
		if _, err := leader.Membership.AddMember(t.Context(), &wire.JoinRequest{Node: n.cfg.Node}); err != nil {
			t.Fatal(err)
		}
		if err := n.Raft.Admit(leader.ClusterID(), leader.Raft.Term(), 0); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(time.Minute)
	if voters := leader.Raft.voters(); len(voters) != 3 {
		t.Fatalf("the voters are %v", voters)
	}
	return nodes
}

func (n bubbleNode) address() raft.ServerAddress {
	return memberAddress(raft.ServerID(n.cfg.Node.ID), raft.ServerAddress(n.cfg.Node.Addr))
}

func (n bubbleNode) connect(peers []bubbleNode) {
	for _, peer := range peers {
		n.network.Connect(peer.address(), peer.network.InmemTransport)
		peer.network.Connect(n.address(), n.network.InmemTransport)
	}
}

func (n bubbleNode) disconnect(peers []bubbleNode) {
	n.network.DisconnectAll()
	for _, peer := range peers {
		peer.network.Disconnect(n.address())
	}
}

func TestFollowerCatchesUpRightAfterOutage(t *testing.T) {
	// The lengths are spread over Raft's longest pause, so that no test of it passes by luck.
	for _, seconds := range []time.Duration{1, 5, 30, 33, 36, 39, 600} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startBubbleCluster(t)
			leader := nodes[0]
			follower := nodes[2]
			follower.disconnect(nodes)
			if _, err := leader.Apply(t.Context(), create("file")); err != nil {
				t.Fatal(err)
			}
			time.Sleep(seconds * time.Second)

			follower.connect(nodes)
			time.Sleep(bubbleHeartbeat)
			if got, want := follower.Position(), leader.Position(); got != want {
				t.Errorf("after an outage of %d s, the follower is at %v, and the leader at %v", seconds, got, want)
			}
		})
	}
}

// The heartbeats of a former leader would keep the followers that return from electing a new one.
func TestReplicationToUnreachableFollowerEnds(t *testing.T) {
	for name, end := range map[string]func(t *testing.T, nodes []bubbleNode){
		"leader steps down": func(_ *testing.T, nodes []bubbleNode) {
			nodes[1].disconnect(nodes)
		},
		"follower is removed": func(t *testing.T, nodes []bubbleNode) {
			if err := nodes[0].Raft.raft.RemoveServer("node2", 0, 0).Error(); err != nil {
				t.Fatal(err)
			}
		},
		"leader shuts down": func(t *testing.T, nodes []bubbleNode) {
			// Close would transfer the leadership first.
			start := time.Now()
			nodes[0].stop()
			<-nodes[0].closed
			if elapsed := time.Since(start); elapsed > 0 {
				t.Errorf("the shutdown has taken %v", elapsed)
			}
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startBubbleCluster(t)
			nodes[2].disconnect(nodes)
			time.Sleep(time.Minute)
			end(t, nodes)

			time.Sleep(3 * bubbleHeartbeat)
			failures := &nodes[0].network.failures
			failures.Store(0)
			time.Sleep(time.Minute)
			if n := failures.Load(); n > 0 {
				t.Errorf("%s: %d more requests were sent to unreachable nodes", name, n)
			}
		})
	}
}

// While no entry reaches any follower, Raft chooses the first one for each transfer, although that one is down.
func TestFailedTransfersDoNotBlockCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startBubbleCluster(t)
		leader := nodes[0]
		nodes[1].disconnect(nodes)
		leader.network.dropsAppends.Store(true)
		go func() { _, _ = leader.Apply(t.Context(), create("pending")) }()
		for range 3 {
			time.Sleep(30 * time.Second)
			if leader.Raft.TransferLeadership(t.Context()) == nil {
				t.Fatal("a transfer has succeeded")
			}
		}

		leader.network.dropsAppends.Store(false)
		time.Sleep(time.Minute)
		if _, err := leader.Apply(t.Context(), create("file")); err != nil {
			t.Error(err)
		}
	})
}

// rejectingTransport fails all appends, and rejects all heartbeats.
type rejectingTransport struct{ Transport }

func (rejectingTransport) AppendEntries(
	_ raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest, _ *raft.AppendEntriesResponse,
) error {
	if isHeartbeat(req) {
		return nil
	}
	return errPartitioned
}

func TestRejectedHeartbeatResumesReplication(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := &pacedTransport{
			Transport: rejectingTransport{}, responses: map[raft.ServerID]uint64{},
			mayHold: func(uint64, raft.ServerID) (<-chan struct{}, bool) { return nil, true },
		}
		var hasReturned atomic.Bool
		go func() {
			_ = transport.AppendEntries("a", "", &raft.AppendEntriesRequest{PrevLogEntry: 1}, nil)
			hasReturned.Store(true)
		}()

		for _, id := range []raft.ServerID{"b", "a"} {
			synctest.Wait()
			_ = transport.AppendEntries(id, "", &raft.AppendEntriesRequest{}, &raft.AppendEntriesResponse{})
			synctest.Wait()
			if got := hasReturned.Load(); got != (id == "a") {
				t.Errorf("after the response of %s, the append to a has returned: %v", id, got)
			}
		}
	})
}
