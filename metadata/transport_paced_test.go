package metadata

import (
	"errors"
	"fmt"
	"io"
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
	dropsAppends atomic.Bool            // only heartbeats get through
	hungFollower atomic.Value           // raft.ServerID that responds only to heartbeats
	cutsSnapshot atomic.Pointer[func()] // is called once, before a snapshot is sent
}

func (t *countingTransport) InstallSnapshot(
	id raft.ServerID, addr raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse,
	data io.Reader,
) error {
	if cut := t.cutsSnapshot.Swap(nil); cut != nil {
		(*cut)()
	}
	return t.InmemTransport.InstallSnapshot(id, addr, req, resp, data)
}

func (t *countingTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if t.hungFollower.Load() == id && !isHeartbeat(req) {
		// Like a real request, this one times out, or succeeds as soon as the disk has recovered.
		for end := time.Now().Add(4 * bubbleHeartbeat); t.hungFollower.Load() == id; time.Sleep(bubbleHeartbeat / 10) {
			if time.Now().After(end) {
				return errPartitioned
			}
		}
	}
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
	// Each outage is that of the last node.
	for name, begin := range map[string]func(t *testing.T, nodes []bubbleNode){
		"partition": func(_ *testing.T, nodes []bubbleNode) { nodes[2].disconnect(nodes) },
		"hung disk": func(_ *testing.T, nodes []bubbleNode) {
			nodes[0].network.hungFollower.Store(raft.ServerID("node2"))
		},
		"snapshot": func(t *testing.T, nodes []bubbleNode) {
			nodes[2].disconnect(nodes)
			compactLog(t, nodes[0])

			// The follower is back just long enough for the leader to begin a snapshot.
			nodes[0].network.cutsSnapshot.Store(new(func() { nodes[2].disconnect(nodes) }))
			nodes[2].connect(nodes)
			time.Sleep(bubbleHeartbeat)
			if nodes[0].network.cutsSnapshot.Load() != nil {
				t.Fatal("no snapshot was sent")
			}
		},
		"failed transfer": func(t *testing.T, nodes []bubbleNode) {
			// The transfer goes to the last node, since the other one lags.
			nodes[1].disconnect(nodes)
			if _, err := nodes[0].Apply(t.Context(), create("first")); err != nil {
				t.Fatal(err)
			}
			nodes[2].disconnect(nodes)
			if nodes[0].Raft.TransferLeadership(t.Context()) == nil {
				t.Fatal("the transfer has succeeded")
			}
			nodes[1].connect(nodes[:1])
			time.Sleep(2 * bubbleHeartbeat)
		},
	} {
		t.Run(name, func(t *testing.T) {
			// The lengths are spread over Raft's longest pause, so that no test of it passes by luck.
			for _, seconds := range []time.Duration{1, 5, 30, 33, 36, 39, 100} {
				synctest.Test(t, func(t *testing.T) { expectCatchUp(t, begin, seconds*time.Second) })
			}
		})
	}
}

func TestFollowerCatchesUpRightAfterLongOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		expectCatchUp(t, func(_ *testing.T, nodes []bubbleNode) { nodes[2].disconnect(nodes) }, 10*time.Minute)
	})
}

func expectCatchUp(t *testing.T, beginOutage func(*testing.T, []bubbleNode), outage time.Duration) {
	nodes := startBubbleCluster(t)
	leader := nodes[0]
	follower := nodes[2]
	beginOutage(t, nodes)
	if _, err := leader.Apply(t.Context(), create("file")); err != nil {
		t.Fatal(err)
	}
	time.Sleep(outage)

	follower.connect(nodes)
	leader.network.hungFollower.Store(raft.ServerID(""))
	time.Sleep(bubbleHeartbeat)
	if got, want := follower.Position(), leader.Position(); got != want {
		t.Errorf("after an outage of %v, the follower is at %v, and the leader at %v", outage, got, want)
	}
}

// compactLog makes the leader drop entries that a disconnected follower lacks.
func compactLog(t *testing.T, leader bubbleNode) {
	for i := range 3 {
		if _, err := leader.Apply(t.Context(), create(fmt.Sprint("compacted", i))); err != nil {
			t.Fatal(err)
		}
	}
	r := leader.Raft.raft
	config := r.ReloadableConfig()
	config.TrailingLogs = 0
	if err := errors.Join(r.ReloadConfig(config), r.Snapshot().Error()); err != nil {
		t.Fatal(err)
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

// Raft's own choice would be the first follower, whose log is as long as the other's.
func TestTransferAvoidsUnreachableFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startBubbleCluster(t)
		nodes[1].disconnect(nodes)
		time.Sleep(bubbleHeartbeat)
		if err := nodes[0].Raft.TransferLeadership(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// While no entry reaches any follower, no transfer can succeed.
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

// Both transfers begin before the append to the hung follower has timed out. The first fills Raft's queue for that
// follower, and the second waits behind it.
func TestTransfersToHungFollowerDoNotBlockCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startBubbleCluster(t)
		leader := nodes[0]
		nodes[1].disconnect(nodes)
		time.Sleep(bubbleHeartbeat)
		leader.network.hungFollower.Store(raft.ServerID("node2"))
		go func() { _, _ = leader.Apply(t.Context(), create("pending")) }()
		for range 2 {
			time.Sleep(bubbleHeartbeat / 2)
			if leader.Raft.TransferLeadership(t.Context()) == nil {
				t.Fatal("a transfer has succeeded")
			}
		}

		nodes[1].connect(nodes)
		time.Sleep(time.Minute)
		if _, err := leader.Apply(t.Context(), create("file")); err != nil {
			t.Error(err)
		}
	})
}

// rejectingTransport fails all appends after an entry, and rejects all other requests.
type rejectingTransport struct{ Transport }

func (rejectingTransport) AppendEntries(
	_ raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest, _ *raft.AppendEntriesResponse,
) error {
	if req.PrevLogEntry == 0 {
		return nil
	}
	return errPartitioned
}

func TestRejectedHeartbeatResumesReplication(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := &pacedTransport{
			Transport: rejectingTransport{},
			mayHold:   func(uint64, raft.ServerID) (<-chan struct{}, bool) { return nil, true },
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
