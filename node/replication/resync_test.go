package replication

import (
	"context"
	"errors"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestResyncWaitsForMetadata resyncs a chunk whose file is not yet known to the head. The member
// that lacks it must not be reported as in sync.
func TestResyncWaitsForMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		head := sim.members[0]
		if err := head.store.WriteAt(t.Context(), chunk, chunkmeta.AtVersion(1<<32), []byte("acknowledged"),
			0); err != nil {
			t.Fatal(err)
		}
		sim.updateChain(func(c *placement.Chain) {
			markDown(c, 3)
			markUp(c, 3)
		})
		for _, m := range sim.members {
			m.refreshMap()
		}
		for _, known := range []bool{false, true} {
			// A deleted file's chunk must not delay the resync.
			sim.files = func(posix.Ino) File { return File{Pending: !known, Deleted: known} }
			done, err := head.Resync(t.Context())
			if err != nil || (len(done) > 0) != known {
				t.Errorf("known %v: %+v, %v", known, done, err)
			}
		}
	})
}

// A create that is committed during a resync does not cost another pass.
func TestResyncCopiesPendingCreate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		sim.clients.Go(sim.deliverAll)
		head := sim.members[0]
		if err := head.store.WriteAt(t.Context(), chunk, chunkmeta.AtVersion(1<<32), []byte("ok"), 0); err != nil {
			t.Fatal(err)
		}
		sim.updateChain(func(c *placement.Chain) {
			markDown(c, 3)
			markUp(c, 3)
		})
		for _, m := range sim.members {
			m.refreshMap()
		}
		lookups := 0
		sim.files = func(posix.Ino) File {
			lookups++
			if lookups <= 3 {
				return File{Pending: true}
			}
			return File{Layout: layout}
		}
		done, err := head.Resync(t.Context())
		if data, _ := sim.members[2].replica(); err != nil || len(done) != 1 || string(data) != "ok" {
			t.Errorf("Resync = %+v, %v; the member has %q", done, err, data)
		}
	})
}

// corruptStore fails every read and write with ErrCorrupt.
type corruptStore struct{ chunkstore.Store }

func (corruptStore) ReadAt(context.Context, chunkmeta.ID, []byte, int64) (int, error) {
	return 0, chunkstore.ErrCorrupt
}

func (corruptStore) WriteAt(context.Context, chunkmeta.ID, chunkmeta.Stamp, []byte, int64) error {
	return chunkstore.ErrCorrupt
}

// TestCorruptHead sends a write to a head with a corrupt replica. The second member applies it, and
// the third has a partial replica. After failover, all must converge on the second member's data.
func TestCorruptHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		ctx := t.Context()
		sim.clients.Go(sim.deliverAll)
		publish := func(fn func(*placement.Chain)) {
			sim.updateChain(fn)
			for _, m := range sim.members {
				m.refreshMap()
			}
		}
		head, second := sim.members[0], sim.members[1]
		for i, m := range sim.members {
			if err := m.store.WriteAt(ctx, chunk, chunkmeta.AtVersion([]uint64{1 << 32, 1 << 32, versionPartial}[i]),
				make([]byte, 8), 0); err != nil {
				t.Fatal(err)
			}
		}
		publish(func(c *placement.Chain) {
			markDown(c, 3)
			markUp(c, 3)
		})

		head.cfg.Store, head.cfg.Disk = corruptStore{head.store}, corruptStore{head.store}
		at := &wire.ChunkAddr{Target: 1, Epoch: sim.cluster.Epoch, Chunk: chunk, Layout: layout}
		if err := head.Mutate(ctx, at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("new data")); err == nil {
			t.Error("write acknowledged although it failed on the head")
		}
		if chains, err := head.PrepareRepair(ctx); err != nil || len(chains) != 1 {
			t.Errorf("PrepareRepair = %v, %v, want one chain", chains, err)
		}
		if done, err := head.Resync(ctx); err == nil { // the cluster map has not changed yet
			t.Errorf("corrupt head resynced other members: %v", done)
		}

		head.cfg.Store, head.cfg.Disk = head.store, head.store
		publish(func(c *placement.Chain) { moveTarget(1, &c.Serving, &c.Syncing) })
		if done, err := second.Resync(ctx); err != nil || len(done) != 2 {
			t.Errorf("Resync = %v, %v, want two members in sync", done, err)
		}
		for _, m := range sim.members {
			got := make([]byte, 8)
			if _, err := m.store.ReadAt(ctx, chunk, got, 0); err != nil || string(got) != "new data" {
				t.Errorf("member %d has %q, %v", m.id, got, err)
			}
		}
	})
}

// TestOnDirtyAfterFailedWrite checks that OnDirty is called even if a member is too full to apply a
// write: other members may have applied it.
func TestOnDirtyAfterFailedWrite(t *testing.T) {
	s, err := extent.Open(extent.Config{Dir: "store", FS: memfs.New(), MaxBytes: 64 << 10, Log: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var dirty []chunkmeta.ID
	target := New(Config{
		Store: s, Cluster: &member{known: &placement.Map{}}, Registerer: prometheus.NewRegistry(),
		OnDirty: func(id chunkmeta.ID) { dirty = append(dirty, id) },
	})
	r := &wire.ReplicateRequest{
		Chunk: chunkmeta.ID{Ino: 2}, Stamp: chunkmeta.AtVersion(7), Change: wire.ChangeWrite,
		Prev: anyVersion,
	}
	if _, err := target.applyReplicated(t.Context(), r, make([]byte, 1<<20)); !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
	if !slices.Equal(dirty, []chunkmeta.ID{r.Chunk}) {
		t.Errorf("OnDirty called for %v, want the written chunk", dirty)
	}
}
