package cluster

import (
	"context"
	"errors"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/rpc/wire"
)

const testDownAfter, testOutAfter, testCapacity = 3 * time.Second, 20 * time.Second, 100 << 20

// testLeader is the controller of the nodes a, b and c, each with one target. Only a has the metadata.
type testLeader struct {
	*Controller
	t           *testing.T
	usedPercent map[placement.NodeID]int64
}

// withLeader runs test in virtual time.
func withLeader(t *testing.T, test func(*testing.T, *testLeader)) {
	synctest.Test(t, func(t *testing.T) {
		_, network := raft.NewInmemTransport("a")
		self := placement.Node{ID: "a", Addr: "a"}
		meta, err := metadata.Open(t.Context(),
			metadata.Config{FS: memfs.New(), Dir: "m", Node: self, Transport: network})
		check(t, err)
		defer meta.Close()
		check(t, meta.Raft.Bootstrap(t.Context()))
		settings := config.Cluster{DownAfter: config.Duration(testDownAfter), OutAfter: config.Duration(testOutAfter)}
		l := &testLeader{NewController(ControllerConfig{
			Self: "a", Meta: meta, Log: zap.NewNop(), Layout: meta.DefaultLayout,
			Settings: func() config.Cluster { return settings }, StoreReplicas: func() int { return 0 },
		}), t, map[placement.NodeID]int64{}}
		check(t, l.join("a", 1), l.join("b", 2), l.join("c", 3))
		ctx, cancel := context.WithCancel(t.Context())
		var jobs sync.WaitGroup
		defer jobs.Wait()
		defer cancel()
		jobs.Go(func() { _ = l.Run(ctx) })
		test(t, l)
	})
}

func (l *testLeader) join(id placement.NodeID, instance uint64) error {
	_, err := l.handleJoin(l.t.Context(), &wire.JoinRequest{
		Node: placement.Node{
			ID: id, Addr: string(id), Instance: instance, Boot: 1, Features: version.Supported(),
			Host: placement.HostOf("boot", string(id)),
		},
		Dirs:     []placement.Directory{{Path: "/t", Instance: instance, Bytes: testCapacity}},
		CaughtUp: true, MetadataLost: true,
	})
	return err
}

// run lets time pass while the nodes in alive send heartbeats, and returns the target of b.
func (l *testLeader) run(d time.Duration, alive string) placement.Target {
	for range d / timing.HeartbeatInterval {
		m := l.cfg.Meta.Map()
		for _, t := range m.Targets {
			if strings.Contains(alive, string(t.Node)) {
				u := wire.TargetUsage{Target: t.ID, Bytes: testCapacity, Used: l.usedPercent[t.Node] << 20}
				r := &wire.HeartbeatRequest{Node: t.Node, Epoch: m.Epoch, Targets: []wire.TargetUsage{u}}
				_, err := l.handleHeartbeat(l.t.Context(), r)
				check(l.t, err)
			}
		}
		synctest.Sleep(timing.HeartbeatInterval)
	}
	return l.cfg.Meta.Map().Targets[1]
}

func TestTargetStatesFollowHeartbeats(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		for i, step := range []struct {
			d     time.Duration
			alive string
			want  placement.TargetState
		}{
			{time.Second, "abc", placement.Up},
			{testDownAfter - time.Second, "ac", placement.Up},
			{testOutAfter / 2, "ac", placement.Down},
			{2 * time.Second, "abc", placement.Up},
			{testOutAfter, "ac", placement.Down}, // the first outage does not count
			{testDownAfter + time.Second, "ac", placement.Out},
			{2 * time.Second, "abc", placement.Up},
		} {
			got := l.run(step.d, step.alive).State
			status, err := l.handleStatus(t.Context(), nil)
			check(t, err)
			if node := status.Nodes[1].State; got != step.want || (node == "up") != got.Online() {
				t.Fatalf("step %d: target is %v and node is %s, want %v", i, got, node, step.want)
			}
		}
	})
}

// A file that is open for writing may have data anywhere, and so keeps its pool on a target that fails.
func TestEmptiedPoolLeavesDownTarget(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		meta := l.cfg.Meta
		session, err := meta.Apply(t.Context(), &command.Entry{Cmd: &command.SessionOpen{}})
		check(t, err)
		apply := func(seq uint64, cmd command.Command) command.Result {
			r, err := meta.Apply(t.Context(), &command.Entry{Session: session.Session, Seq: seq, Cmd: cmd})
			if err != nil || r.Errno != 0 {
				t.Fatalf("%s: %v, %v", cmd.Kind(), err, r.Errno)
			}
			return r
		}
		one := placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}
		file := apply(1, &command.Create{At: command.At{Dir: posix.RootIno, Path: "f"}, Write: true, Layout: one})

		l.run(2*testDownAfter, "ac")
		if got := meta.Map().WritableLayout(one).Replicas; got != 2 {
			t.Fatalf("while the file is open, new files get %d replicas, want 2", got)
		}
		apply(2, &command.ReportWrites{Files: []command.WriteReport{{Ino: file.Attr.Ino, Closes: 1}}})
		l.run(time.Second, "ac")
		settled := meta.Map()
		if got := settled.WritableLayout(one).Replicas; got != 1 {
			t.Errorf("once no file has data, new files get %d replicas, want 1", got)
		}
		l.run(time.Second, "ac")
		if meta.Map() != settled {
			t.Error("the map keeps changing")
		}
	})
}

func TestResyncReportsShareMaps(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		before := l.cfg.Meta.Map().Epoch
		var calls sync.WaitGroup
		for range 100 {
			calls.Go(func() {
				if _, err := l.handleSynced(t.Context(), &command.Synced{}); err != nil {
					t.Error(err)
				}
			})
			time.Sleep(5 * time.Microsecond)
		}
		calls.Wait()
		if maps := l.cfg.Meta.Map().Epoch - before; maps > 2 {
			t.Errorf("100 reports within a millisecond have made %d maps", maps)
		}
	})
}

func TestFullTarget(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		for _, step := range []struct {
			percent  int64
			nearFull bool
		}{{84, false}, {85, true}, {80, true}, {79, false}, {100, true}} {
			l.usedPercent["b"] = step.percent
			if got := l.run(time.Second, "abc"); got.NearFull != step.nearFull || got.State != placement.Up {
				t.Errorf("at %d%%: %v, nearly full = %v", step.percent, got.State, got.NearFull)
			}
		}
		if got := l.run(decommissionFullAfter, "abc").State; got != placement.Decommissioning {
			t.Errorf("a target that stays full is %v, want it decommissioned", got)
		}
	})
}

func TestCrowdedTarget(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		l.usedPercent["a"], l.usedPercent["c"] = 30, 30
		for _, step := range []struct {
			percent int64 // the mean rises by a third of the excess
			crowded bool
		}{{35, false}, {37, true}, {32, true}, {31, false}} {
			l.usedPercent["b"] = step.percent
			if got := l.run(time.Second, "abc"); got.Crowded != step.crowded || got.NearFull {
				t.Errorf("at %d%%: crowded = %v, nearly full = %v", step.percent, got.Crowded, got.NearFull)
			}
		}
	})
}

func TestAdminister(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		l.run(2*testDownAfter, "ab")
		if err := l.join("c", 9); !errors.Is(err, syscall.EEXIST) {
			t.Errorf("join with another data directory: %v, want EEXIST", err)
		}
		for _, step := range []struct {
			r    wire.AdministerRequest
			want error
		}{
			{wire.AdministerRequest{Action: wire.Decommission, Node: "x"}, syscall.ENOENT},
			{wire.AdministerRequest{Action: wire.Decommission, Node: "b", Dir: "/x"}, syscall.ENOENT},
			{wire.AdministerRequest{Action: wire.Recommission, Node: "c"}, syscall.EIO},
			{wire.AdministerRequest{Action: wire.Remove, Node: "c"}, nil},
			{wire.AdministerRequest{Action: wire.Decommission, Node: "b"}, nil},
			{wire.AdministerRequest{Action: wire.Decommission, Node: "a", Force: true}, syscall.ENOSPC},
			{wire.AdministerRequest{Action: wire.Remove, Node: "b"}, nil},
			{wire.AdministerRequest{Action: wire.Remove, Node: "a", Force: true}, syscall.EINVAL},
		} {
			if _, err := l.administer(t.Context(), &step.r); !errors.Is(err, step.want) {
				t.Fatalf("%+v: %v, want %v", step.r, err, step.want)
			}
		}
		check(t, l.join("c", 9)) // the name is free again
	})
}

// A live node leaves its chains only after its last lease has ended, and returns to service if nobody waits for that.
func TestRemovalOutwaitsLease(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		remove := &wire.AdministerRequest{Action: wire.Remove, Node: "b"}
		renewLease := func() bool {
			reply, err := l.handleHeartbeat(t.Context(), &wire.HeartbeatRequest{
				Node: "b", Epoch: l.cfg.Meta.Map().Epoch, Targets: []wire.TargetUsage{{Target: 2, Bytes: testCapacity}},
			})
			check(t, err)
			return reply.Lease
		}
		l.run(time.Second, "abc")
		if _, err := l.administer(t.Context(), remove); err == nil || renewLease() {
			t.Fatalf("the node was removed at once, or still gets a lease: %v", err)
		}
		if got := l.run(holdDown+2*testDownAfter, "abc").State; got != placement.Up || !renewLease() {
			t.Fatalf("after an abandoned removal, the target is %v, want it up and with a lease", got)
		}

		leaseEnd := time.Now().Add(timing.NodeLease)
		for range 20 {
			if _, err := l.administer(t.Context(), remove); err == nil {
				break
			}
			l.run(timing.HeartbeatInterval, "abc")
		}
		if _, isMember := l.cfg.Meta.Map().Node("b"); isMember || time.Now().Before(leaseEnd) {
			t.Errorf("member = %t, %v after the end of its lease", isMember, time.Since(leaseEnd))
		}
	})
}

// In its first heartbeat, each node claims all the free space of the disk.
func TestStatusDividesSharedDisk(t *testing.T) {
	withLeader(t, func(t *testing.T, l *testLeader) {
		m := l.cfg.Meta.Map()
		for _, target := range m.Targets {
			u := wire.TargetUsage{Target: target.ID, Bytes: testCapacity, Spare: testCapacity, Device: 1}
			r := &wire.HeartbeatRequest{Node: target.Node, Epoch: m.Epoch, Targets: []wire.TargetUsage{u}}
			_, err := l.handleHeartbeat(t.Context(), r)
			check(t, err)
		}
		status, err := l.handleStatus(t.Context(), nil)
		check(t, err)
		for _, n := range status.Nodes {
			if got := n.Targets[0].TargetUsage.Bytes; got != testCapacity/3 {
				t.Errorf("node %s has %d bytes, want a third of %d", n.Node.ID, got, testCapacity)
			}
		}
	})
}
