package replication

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A request that has waited for the lock on a former head must not follow a version of the new head,
// which will assign the next one itself.
func TestDeposedHeadAssignsNoVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		sim.clients.Go(sim.deliverAll)
		old, ctx := sim.members[0], t.Context()
		unlock, err := old.locks.lockExclusive(ctx, chunk)
		if err != nil {
			t.Fatal(err)
		}
		done := make(chan error)
		go func() {
			at := wire.ChunkAddr{Target: old.id, Epoch: 1, Chunk: chunk, Layout: layout}
			done <- old.Mutate(ctx, &at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("no"))
		}()
		synctest.Wait()
		sim.updateChain(func(c *placement.Chain) { slices.Reverse(c.Serving) })
		for _, m := range sim.members {
			m.refreshMap()
		}
		want := nextVersion(0, sim.cluster.Epoch) // as replicated by the new head
		if err := old.store.WriteAt(ctx, chunk, chunkmeta.AtVersion(want), []byte("ok"), 0); err != nil {
			t.Fatal(err)
		}
		unlock()
		if err := <-done; err == nil {
			t.Error("the former head acknowledged a write")
		}
		if data, version := old.replica(); version != want {
			t.Errorf("replica = %q at version %x, want version %x", data, version, want)
		}
	})
}

// A deposed head forgets that a chunk is dirty. A read that has waited for the lock must not take it for clean.
func TestDeposedHeadExposesNoFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		sim.clients.Go(sim.deliverAll)
		old, ctx := sim.members[0], t.Context()
		at := &wire.ChunkAddr{Target: old.id, Epoch: 1, Chunk: chunk, Layout: layout}
		sim.members[1].store.failNext.Store(true)
		if old.Mutate(ctx, at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("no")) == nil {
			t.Fatal("the write has not failed")
		}
		unlock, err := old.locks.lockExclusive(ctx, chunk)
		if err != nil {
			t.Fatal(err)
		}
		done := make(chan error)
		go func() {
			_, err := old.ReadAt(ctx, at, make([]byte, 2), 0)
			done <- err
		}()
		synctest.Wait()

		sim.updateChain(func(c *placement.Chain) { markDown(c, old.id) })
		old.refreshMap()
		err = errors.Join(old.RequestReconcile(ctx), old.RequestReconcile(ctx))
		if err != nil || old.isDirty(chunk) {
			t.Errorf("the former head has kept its mark: %v", err)
		}
		unlock()
		if err := <-done; err == nil {
			t.Error("the former head served a write that its successor lacks")
		}
	})
}

func TestMemberLeavesOnceItHasTheMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		head, leaver := sim.members[0], sim.members[2]
		sim.updateChain(func(c *placement.Chain) { c.Goal = []placement.TargetID{1, 2} })
		head.refreshMap()
		if done, err := head.ConfirmLeaving(t.Context(), head.Map()); len(done) > 0 || err == nil {
			t.Errorf("while the member still serves reads: reports %+v, error %v", done, err)
		}
		leaver.refreshMap()
		done, err := head.ConfirmLeaving(t.Context(), head.Map())
		if err != nil || len(done) != 1 || done[0].Target != leaver.id || !done[0].Leaving {
			t.Errorf("once the member has the map: reports %+v, error %v", done, err)
		}
	})
}
