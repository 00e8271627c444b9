package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// describeNode returns the join of node i in the given boot of its machine.
func describeNode(i, dirs int, boot uint64) command.JoiningNode {
	host := fmt.Sprintf("node%04d", i)
	n := command.JoiningNode{
		Node: placement.Node{
			ID: placement.NodeID(host), Addr: host + ":7000", HTTPAddr: host + ":7001", Boot: boot,
			Host: placement.HostOf(host, ""),
		},
	}
	for d := range dirs {
		instance := uint64(placement.HostOf(fmt.Sprint(host, "/", d), ""))
		n.Dirs = append(n.Dirs,
			placement.Directory{Instance: instance, Path: fmt.Sprint("/mnt/nvme", d), Weight: 61440, Bytes: 4e12})
	}
	return n
}

// joinNodes returns the join of the nodes from first up to end.
func joinNodes(first, end, dirs int, boot uint64) *command.Join {
	cmd := &command.Join{}
	for i := first; i < end; i++ {
		cmd.Nodes = append(cmd.Nodes, describeNode(i, dirs, boot))
	}
	return cmd
}

// commit applies cmd without planning it, as a follower does.
func (m *machine) commit(cmd command.Command) syscall.Errno {
	m.index++
	return m.Apply(m.index, &command.Entry{Cmd: cmd}).Errno
}

func (m *machine) split(groups int) {
	cmd := &command.SetTargets{}
	m.Plan(cmd, groups)
	m.commit(cmd)
}

func TestStalePlanHasNoEffect(t *testing.T) {
	m := newMachine()
	m.do(command.Header{}, joinNodes(0, 2, 1, 1))
	late := joinNodes(2, 3, 1, 1)
	m.Plan(late, 0)
	m.do(command.Header{}, joinNodes(3, 4, 1, 1))
	before := m.Map()
	if e := m.commit(late); e != syscall.ESTALE || m.Map() != before || m.data().nextTarget != 4 {
		t.Errorf("join with a stale plan = %v; next target %d", e, m.data().nextTarget)
	}
	m.Plan(late, 0)
	m.do(command.Header{}, &command.SetFillLevels{NearFull: []placement.TargetID{1}})
	if e := m.commit(late); e != 0 {
		t.Errorf("join after an unrelated change of the map = %v", e)
	}
}

// Nodes that restart in one batch leave the same authoritative replicas and losses as one by one.
func TestBatchedRestarts(t *testing.T) {
	for seed := range uint64(12) {
		r := rand.New(rand.NewPCG(seed, 0))
		batched, serial, order := newMachine(), newMachine(), r.Perm(4)
		for _, m := range []*machine{batched, serial} {
			m.do(command.Header{}, joinNodes(0, 4, 1, 1))
			m.fillPools(t)
			m.setTargets(placement.Down, placement.TargetID(1+seed%4))
		}
		batch, since := &command.Join{}, serial.Map().Epoch
		order = order[:2+r.IntN(3)]
		for turn, i := range order {
			one := joinNodes(i, i+1, 1, 2+r.Uint64N(2)<<32)
			for _, later := range order[turn+1:] {
				one.Down = append(one.Down, placement.TargetID(later+1))
			}
			serial.do(command.Header{}, one)
			batch.Nodes = append(batch.Nodes, one.Nodes...)
		}
		batched.do(command.Header{}, batch)
		for p, pool := range serial.Map().Pools {
			for g, want := range pool {
				if got := batched.Map().Pools[p][g]; !slices.Equal(got.Serving, want.Serving) ||
					(got.LossEpoch > since) != (want.LossEpoch > since) {
					t.Fatalf("seed %d, pool %d, group %d: %+v, want %+v", seed, p, g, got, want)
				}
			}
		}
	}
}

// Loss records select the same bytes after a split and a Raft snapshot, and merge with later ones.
func TestLossAcrossSplit(t *testing.T) {
	const size = 4 * placement.MinGroups
	m := newMachine()
	m.do(command.Header{}, joinNodes(0, 4, 1, 1))
	c, layout := newClient(t, m), placement.Layout{ChunkBytes: 1, Replicas: 1}
	f := c.must(&command.Create{At: root("f"), Write: true, Layout: layout}).Attr
	c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: size, Closes: 1})
	var lost [size]bool
	for id := placement.TargetID(1); id <= 2; id++ {
		for i := range lost {
			chain, _ := m.Map().Locate(layout, f.Ino, uint64(i))
			lost[i] = lost[i] || chain.Serving[0] == id
		}
		m.do(command.Header{},
			&command.SetTargets{Targets: []placement.TargetID{id}, State: placement.Out, Force: true})
		m.split(placement.MinGroups << id)
		restored, err := Read(bytes.NewReader(encode(t, m.Freeze())))
		if err != nil || len(restored.Map().Pools[0]) != placement.MinGroups<<id {
			t.Fatalf("no split in the snapshot: %v", err)
		}
		for i, want := range lost {
			if _, got := restored.FindLoss(f.Ino, int64(i), int64(i+1)); got != want {
				t.Fatalf("after losing target %d: byte %d is lost = %t", id, i, got)
			}
		}
	}
}

func newSynced(reports ...command.SyncReport) *command.Synced {
	return &command.Synced{Reports: reports}
}

// A report that shares its command with others counts only if it would have counted after them.
func TestBatchedSyncReports(t *testing.T) {
	m := newMachine()
	m.do(command.Header{}, joinNodes(0, 3, 1, 1))
	m.fillPools(t)
	m.do(command.Header{}, joinNodes(2, 3, 1, 2))
	pool := m.Map().Pools[2]
	refer := func(group int) command.ChainRef {
		return command.ChainRef{Pool: 2, Group: group, Epoch: pool[group].Epoch}
	}
	m.commit(newSynced(
		command.SyncReport{Target: 3, Chains: []command.ChainRef{{Pool: 2, Group: len(pool)}}},
		command.SyncReport{Target: pool[0].Serving[0], Chains: []command.ChainRef{refer(0)}, Stale: true},
		command.SyncReport{Target: 3, Chains: []command.ChainRef{refer(0), refer(1)}},
	))
	if after := m.Map().Pools[2]; len(after[0].Serving) != 1 || len(after[1].Serving) != 3 {
		t.Errorf("chains = %+v, want the resync from the stale head ignored, and the other counted", after[:2])
	}
}

// A resync that began before a split promotes only chains that have not changed since.
func TestSyncedAcrossSplit(t *testing.T) {
	m := newMachine()
	m.do(command.Header{}, joinNodes(0, 2, 1, 1))
	m.fillPools(t)
	m.do(command.Header{}, joinNodes(1, 2, 1, 2))
	report := command.SyncReport{
		Target: 2, Chains: []command.ChainRef{{Pool: 1, Group: 7, Epoch: m.Map().Pools[1][7].Epoch}},
	}
	m.split(2 * placement.MinGroups)
	m.commit(newSynced(report))
	if serving, syncing, _ := countRoles(m, 1, 2); serving != 1 || syncing != 2*placement.MinGroups-1 ||
		len(m.Map().Pools[1][7].Serving) != 2 {
		t.Errorf("the target serves %d groups and resyncs %d", serving, syncing)
	}
}

// A live member that the goal no longer includes receives writes until its head reports that it knows of that.
func TestLiveMemberLeavesInTwoSteps(t *testing.T) {
	m := newMachine()
	m.do(command.Header{}, joinNodes(0, 2, 1, 1))
	m.fillPools(t)
	const leaver = 2
	setState := func(s placement.TargetState) {
		m.do(command.Header{}, &command.SetTargets{Targets: []placement.TargetID{leaver}, State: s})
	}
	getChain := func(group int) placement.Chain { return m.Map().Pools[1][group] }
	newReport := func(group int) *command.Synced {
		ref := command.ChainRef{Pool: 1, Group: group, Epoch: getChain(group).Epoch}
		return newSynced(command.SyncReport{Target: leaver, Chains: []command.ChainRef{ref}, Leaving: true})
	}

	setState(placement.Decommissioning)
	if c := getChain(0); slices.Contains(c.Serving, leaver) || !slices.Contains(c.Writers(), leaver) {
		t.Fatalf("chain = %+v, want the target to receive writes but not to serve", c)
	}
	if got := m.Map().Health().Misplaced; got < 2*placement.MinGroups {
		t.Errorf("%d groups are misplaced, want all that the target has yet to leave", got)
	}
	m.commit(newReport(0))
	if c := getChain(0); slices.Contains(c.Writers(), leaver) {
		t.Errorf("chain = %+v after the report, want the target gone", c)
	}

	// The report proves nothing about the target's data, so it must not promote one that is wanted again.
	late := newReport(1)
	setState(placement.Up)
	m.commit(late)
	if c := getChain(1); !slices.Contains(c.Syncing, leaver) {
		t.Errorf("chain = %+v after a late report, want the target to resync", c)
	}
}

// A resync does not count if either side has restarted since it began, however briefly.
func TestSyncedAcrossRestart(t *testing.T) {
	for _, tt := range []struct {
		name string
		node int
		boot uint64
	}{{"head crashes", 0, 3}, {"member crashes", 1, 3}, {"member loses power", 1, 1 << 32}} {
		m := newMachine()
		m.do(command.Header{}, joinNodes(0, 2, 1, 1))
		m.fillPools(t)
		m.do(command.Header{}, joinNodes(1, 2, 1, 2))
		before := m.Map()
		m.do(command.Header{}, joinNodes(tt.node, tt.node+1, 1, tt.boot))
		for want, seen := range []*placement.Map{before, m.Map()} {
			m.commit(newSynced(command.SyncReport{
				Target: 2, Chains: []command.ChainRef{{Pool: 1, Group: 7, Epoch: seen.Pools[1][7].Epoch}},
			}))
			if serving, _, _ := countRoles(m, 1, 2); serving != want {
				t.Errorf("%s: after a resync under epoch %d, the member serves %d groups, want %d",
					tt.name, seen.Epoch, serving, want)
			}
		}
	}
}

func TestInodeHoldsPinnedSlots(t *testing.T) {
	const base = placement.MaxGroups
	for _, pinned := range []placement.Stripe{{}, {base}, {2*base - 1, base, base + 1<<16, base + 1<<17 + 5}} {
		n, l := inode{Ino: 2},
			placement.Layout{ChunkBytes: placement.MaxChunkBytes, Replicas: 3, Pinned: pinned}
		n.setLayout(l)
		if n.layout() != l {
			t.Errorf("%+v is stored as %+v", l, n.layout())
		}
	}
}

// joinCosts adds up what commands cost the leader, each metadata replica and the log.
type joinCosts struct {
	plan, apply time.Duration // of CPU
	logBytes    int
}

func (c *joinCosts) run(b *testing.B, m *machine, cmd command.Command) {
	start := readCPUTime()
	m.Plan(cmd, 0)
	logged, planned := codec.Append(nil, &command.Entry{Cmd: cmd}), readCPUTime()
	var e command.Entry
	if err := codec.Decode(logged, &e); err != nil || m.commit(e.Cmd) != 0 {
		b.Fatalf("%s was not applied: %v", cmd.Kind(), err)
	}
	c.plan, c.apply, c.logBytes = c.plan+planned-start, c.apply+readCPUTime()-planned, c.logBytes+len(logged)
}

// BenchmarkScaleJoin forms simulated clusters with 8 targets per node, from batches of 64 joins. It
// then fails one node and restarts all of them: at once, and after an outage that only three survive.
func BenchmarkScaleJoin(b *testing.B) {
	const dirs, batch = 8, 64
	for _, nodes := range []int{64, 256, 1024} {
		b.Run(fmt.Sprintf("nodes=%d", nodes), func(b *testing.B) {
			for b.Loop() {
				var form, failover, restart, outage joinCosts
				m, empty := newMachine(), heapBytes()
				for first := 0; first < nodes; first += batch {
					form.run(b, m, joinNodes(first, first+batch, dirs, 1))
				}
				b.ReportMetric(float64(heapBytes()-empty), "map-heap-bytes")
				b.ReportMetric(float64(len(codec.Append(nil, m.Map()))), "map-bytes")
				b.ReportMetric(form.plan.Seconds(), "plan-cpu-s")
				b.ReportMetric(form.apply.Seconds(), "apply-cpu-s")
				b.ReportMetric(float64(form.logBytes), "log-bytes")
				m.data().poolInodes[2]++ // the files have three replicas
				failover.run(b, m,
					&command.SetTargets{Targets: []placement.TargetID{1, 2, 3, 4, 5, 6, 7, 8}, State: placement.Down})
				b.ReportMetric((failover.plan + failover.apply).Seconds(), "failover-cpu-s")
				restart.run(b, m, joinNodes(0, nodes, dirs, 1<<32))
				b.ReportMetric((restart.plan + restart.apply).Seconds(), "restart-cpu-s")
				down := &command.SetTargets{State: placement.Down}
				for _, t := range m.Map().Targets[3*dirs:] {
					down.Targets = append(down.Targets, t.ID)
				}
				outage.run(b, m, down) // the empty pools move to the survivors
				outage.run(b, m, joinNodes(3, 4, dirs, 2<<32))
				outage.run(b, m, joinNodes(4, nodes, dirs, 2<<32))
				b.ReportMetric((outage.plan + outage.apply).Seconds(), "outage-cpu-s")
			}
		})
	}
}

// BenchmarkScaleRepair marks out one node with 8 targets, and applies the reports of all resyncs as one command.
func BenchmarkScaleRepair(b *testing.B) {
	const dirs = 8
	for _, nodes := range []int{64, 256, 1024} {
		b.Run(fmt.Sprintf("nodes=%d", nodes), func(b *testing.B) {
			m := newMachine()
			m.do(command.Header{}, joinNodes(0, nodes, dirs, 1))
			m.data().poolInodes[2]++ // the files have three replicas
			m.setTargets(placement.Out, 1, 2, 3, 4, 5, 6, 7, 8)
			degraded := m.Map()
			var reports []command.SyncReport
			for g, c := range degraded.Pools[2] {
				for _, id := range c.Syncing {
					ref := command.ChainRef{Pool: 2, Group: g, Epoch: c.Epoch}
					reports = append(reports, command.SyncReport{Target: id, Chains: []command.ChainRef{ref}})
				}
			}
			b.ReportAllocs()
			report := measureCPU(b)
			for b.Loop() {
				m.data().cluster = degraded
				m.commit(newSynced(reports...))
			}
			report()
			b.ReportMetric(float64(len(reports)), "resyncs")
			b.ReportMetric(float64(len(slices.Concat(degraded.Pools[:]...))), "chains")
		})
	}
}
