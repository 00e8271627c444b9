package replication

import (
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A step of an abandoned copy must not overwrite a write that was acknowledged in the meantime.
func TestDelayedCopyStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		sim.clients.Go(sim.deliverAll)
		head, tail := sim.members[0], sim.members[2]
		at := wire.ChunkAddr{Target: head.id, Epoch: 1, Chunk: chunk, Layout: layout}
		step := wire.ReplicateRequest{
			ChunkAddr: at, Stamp: chunkmeta.AtVersion(versionPartial), Change: wire.ChangeWrite, NoForward: true,
			Prev: anyVersion,
		}
		step.Target = tail.id
		if err := head.requestTicket(t.Context(), &step); err != nil {
			t.Fatal(err)
		}
		if err := head.Mutate(t.Context(), &at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0,
			[]byte("new")); err != nil {
			t.Fatal(err)
		}
		if _, err := tail.Replicate(t.Context(), &step, []byte("old")); err == nil {
			t.Error("delayed step was accepted")
		}
		got := make([]byte, 3)
		if _, err := tail.store.ReadAt(t.Context(), chunk, got, 0); err != nil || string(got) != "new" {
			t.Errorf("replica = %q, %v, want the acknowledged write", got, err)
		}
	})
}
