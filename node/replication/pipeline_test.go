package replication

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// startTwoWrites sends two writes to the head, and returns a function that takes further steps.
func startTwoWrites(t *testing.T, sim *simulation) (step func(...string)) {
	step = func(labels ...string) {
		t.Helper()
		for _, label := range labels {
			enabled := sim.enabledSteps()
			if enabled[label] == nil {
				t.Fatalf("step %q is not among %q", label, slices.Sorted(maps.Keys(enabled)))
			}
			enabled[label]()
			sim.waitIdle()
			sim.clock.Add(1)
		}
	}
	sim.startClient("a", func(c *simClient) { c.write(1) })
	sim.startClient("b", func(c *simClient) { c.write(2) })
	sim.waitIdle()
	step("a's 1 to 1", "b's 2 to 1")
	return step
}

func expectReplicas(t *testing.T, sim *simulation, value byte, version uint64) {
	t.Helper()
	for _, m := range sim.members {
		if data, v := m.replica(); data[0] != value || v != version {
			t.Errorf("member %d has %v at version %x, want %d at %x", m.id, data, v, value, version)
		}
	}
}

// A write does not wait for the previous one to reach the members, which restore the order.
func TestPipelinedWritesOvertake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		step := startTwoWrites(t, sim)
		step("version 100000001 to 2", "version 100000000 to 2", "version 100000001 to 3", "version 100000000 to 3")
		expectReplicas(t, sim, 2, 1<<32+1)
		if len(sim.history) != 2 || sim.members[0].isDirty(chunk) {
			t.Errorf("the writes are not committed: %+v", sim.history)
		}
	})
}

// The first write's commit must not expose the second, which only the head has.
func TestPipelineStaysDirty(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(1)
		defer sim.shutdown()
		step := startTwoWrites(t, sim)
		step("version 100000000 to 2", "version 100000000 to 3", "2 crashes")
		if !sim.members[0].isDirty(chunk) {
			t.Error("the chunk is clean although its last write has failed")
		}
	})
}

// A write whose predecessor is delayed for too long is retried, and applied once.
func TestPipelinedWriteWithoutPredecessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		step := startTwoWrites(t, sim)
		step("version 100000001 to 2")
		time.Sleep(2 * predecessorTimeout)
		if len(sim.history) > 0 {
			t.Fatalf("a write was acknowledged: %+v", sim.history)
		}
		sim.clients.Go(sim.deliverAll)
		time.Sleep(time.Second)
		expectReplicas(t, sim, 2, 1<<32+2) // one version for the reconciliation, none for the retry
	})
}

// A write waits for as long as those before it keep arriving, or one has the lock.
func TestPipelinedWriteBehindSlowPredecessors(t *testing.T) {
	for _, slowDisk := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			sim := newSimulation(0)
			defer sim.shutdown()
			step := startTwoWrites(t, sim)
			sim.startClient("c", func(c *simClient) { c.write(3) })
			sim.waitIdle()
			step("c's 3 to 1", "version 100000002 to 2")
			time.Sleep(predecessorTimeout * 3 / 4)

			unlock, err := sim.members[1].locks.lockExclusive(t.Context(), chunk)
			if err != nil {
				t.Fatal(err)
			}
			step("version 100000000 to 2")
			if slowDisk {
				time.Sleep(2 * predecessorTimeout)
			}
			unlock()

			time.Sleep(predecessorTimeout * 3 / 4)
			sim.clients.Go(sim.deliverAll)
			time.Sleep(time.Second)
			expectReplicas(t, sim, 3, 1<<32+2) // a reconciliation would take another version
		})
	}
}

// scatter writes value to both bytes of the chunk, as two extents, and retries until it succeeds.
func (u *simClient) scatter(value byte) (synced bool) {
	r := &wire.WriteChunkRequest{
		Target: 1, Epoch: 1, Chunk: chunk, Layout: layout,
		RequestID: chunkmeta.RequestID{Client: uint64(u.id), Number: 1, OldestPending: 1},
		Extents:   []chunkmeta.Extent{{Off: 0, Len: 1}, {Off: 1, Len: 1}}, Sync: true,
	}
	for head := u.members[0]; u.ctx.Err() == nil; time.Sleep(time.Millisecond) {
		if synced, err := head.Write(head.ctx, r, []byte{value, value}); err == nil {
			return synced
		}
	}
	return false
}

// Scattered writes take several versions each, also in a pipeline. They count as synced only if no member
// has failed them.
func TestPipelinedScatter(t *testing.T) {
	for failing := range 4 { // a member, or none
		synctest.Test(t, func(t *testing.T) {
			sim := newSimulation(0)
			defer sim.shutdown()
			synced := make(chan bool, 2)
			for value := range byte(2) {
				sim.startClient("", func(c *simClient) { synced <- c.scatter(1 + value) })
				sim.waitIdle()
				if value == 0 && failing > 0 {
					sim.members[failing-1].store.failNext.Store(true)
				}
			}
			sim.enabledSteps()["version 100000003 to 2"]() // overtakes
			sim.waitIdle()
			sim.clients.Go(sim.deliverAll)
			if a, b := <-synced, <-synced; failing != 1 && (a || b) != (failing == 0) || failing == 0 && a != b {
				t.Errorf("member %d fails: synced = %t, %t", failing, a, b)
			}
			_, version := sim.members[0].replica()
			expectReplicas(t, sim, 2, version)
			for _, m := range sim.members {
				if data, _ := m.replica(); data[1] != 2 {
					t.Errorf("member %d fails: member %d has %v", failing, m.id, data)
				}
			}
		})
	}
}
