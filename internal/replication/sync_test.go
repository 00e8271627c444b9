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
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestSyncWaitsForMetadata has a chunk whose file this node does not know yet: a member that lacks it must not serve.
func TestSyncWaitsForMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(0)
		defer w.end()
		head := w.members[0]
		if err := head.store.WriteAt(t.Context(), chunk, chunkstore.At(1<<32), []byte("acknowledged"), 0); err != nil {
			t.Fatal(err)
		}
		w.change(func(c *placement.Chain) { down(c, 3); up(c, 3) })
		for _, m := range w.members {
			m.learn()
		}
		for _, known := range []bool{false, true} {
			// A deleted file's chunk is no reason to wait.
			done, err := head.Sync(t.Context(), func(posix.Ino) (placement.Layout, bool) { return placement.Layout{}, known })
			if err != nil || (len(done) > 0) != known {
				t.Errorf("known %v: %+v, %v", known, done, err)
			}
		}
	})
}

// bad is a store with a chunk that can be neither read nor written.
type bad struct{ chunkstore.Store }

func (bad) ReadAt(context.Context, chunkstore.ID, []byte, int64) (int, error) {
	return 0, chunkstore.ErrCorrupt
}

func (bad) WriteAt(context.Context, chunkstore.ID, chunkstore.Stamp, []byte, int64) error {
	return chunkstore.ErrCorrupt
}

// TestDamagedHead has a head whose copy is damaged when a change comes, which the second member carries out, while the third has only part
// of the chunk. In the end all have what the second has, whatever the head did before it was replaced.
func TestDamagedHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(0)
		defer w.end()
		ctx := t.Context()
		w.clients.Go(w.deliver)
		layouts := func(posix.Ino) (placement.Layout, bool) { return layout, true }
		learn := func(fn func(*placement.Chain)) {
			w.change(fn)
			for _, m := range w.members {
				m.learn()
			}
		}
		head, second := w.members[0], w.members[1]
		for i, m := range w.members {
			if err := m.store.WriteAt(ctx, chunk, chunkstore.At([]uint64{1 << 32, 1 << 32, partial}[i]), make([]byte, 8), 0); err != nil {
				t.Fatal(err)
			}
		}
		learn(func(c *placement.Chain) { down(c, 3); up(c, 3) })

		head.cfg.Store, head.cfg.Disk = bad{head.store}, bad{head.store}
		at := &wire.Place{Target: 1, Epoch: w.cluster.Epoch, Chunk: chunk, Layout: layout}
		if err := head.Change(ctx, at, chunkstore.Ticket{}, wire.ChangeWrite, 0, 0, []byte("new data")); err == nil {
			t.Error("a change is acknowledged that the head could not carry out")
		}
		if again, err := head.Heal(ctx, layouts); err != nil || len(again) != 1 {
			t.Errorf("the head is to sync again in %v, %v", again, err)
		}
		if done, err := head.Sync(ctx, layouts); err == nil { // the news of that has not come back yet
			t.Errorf("a head without a good copy has brought others up to date: %v", done)
		}

		head.cfg.Store, head.cfg.Disk = head.store, head.store
		learn(func(c *placement.Chain) { move(1, &c.Serving, &c.Syncing) })
		if done, err := second.Sync(ctx, layouts); err != nil || len(done) != 2 {
			t.Errorf("in sync: %v, %v", done, err)
		}
		for _, m := range w.members {
			got := make([]byte, 8)
			if _, err := m.store.ReadAt(ctx, chunk, got, 0); err != nil || string(got) != "new data" {
				t.Errorf("member %d has %q, %v", m.id, got, err)
			}
		}
	})
}

// TestUnsure has a member that has no room for a change. The others may have it, so what readers know of the member's copy is old.
func TestUnsure(t *testing.T) {
	s, err := extent.Open(extent.Config{Dir: "store", FS: memfs.New(), MaxBytes: 64 << 10, Log: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var unsure []chunkstore.ID
	target := New(Config{Store: s, Registerer: prometheus.NewRegistry(), Unsure: func(id chunkstore.ID) { unsure = append(unsure, id) }})
	r := &wire.ReplicateRequest{Place: wire.Place{Chunk: chunkstore.ID{Ino: 2}}, Stamp: chunkstore.At(7), Change: wire.ChangeWrite, Prev: anyVersion}
	if _, err := target.follow(t.Context(), r, make([]byte, 1<<20)); !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
	if !slices.Equal(unsure, []chunkstore.ID{r.Chunk}) {
		t.Errorf("unsure: %v", unsure)
	}
}
