package replication

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// pausedStore delays truncations and removals until resume is closed. All its chunks fail verification.
type pausedStore struct {
	chunkstore.Store
	resume chan struct{}
}

func (s pausedStore) Truncate(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, n int64) error {
	<-s.resume
	return s.Store.Truncate(ctx, id, stamp, n)
}

func (s pausedStore) Remove(ctx context.Context, id chunkmeta.ID) error {
	<-s.resume
	return s.Store.Remove(ctx, id)
}

func (pausedStore) ReadAt(context.Context, chunkmeta.ID, []byte, int64) (int, error) {
	return 0, chunkstore.ErrCorrupt
}

// isolateHead makes the first member the only one, and returns the chunk's new address.
func (sim *simulation) isolateHead() *wire.ChunkAddr {
	sim.updateChain(func(c *placement.Chain) {
		markDown(c, 2)
		markDown(c, 3)
	})
	sim.members[0].refreshMap()
	return &wire.ChunkAddr{Target: 1, Epoch: sim.cluster.Epoch, Chunk: chunk, Layout: layout}
}

// A write arrives at a sole member after a recovery step has read the chunk's length, and before it writes that back.
func TestUnreplicatedWriteSurvivesRecovery(t *testing.T) {
	read := func(head *Target, ctx context.Context, at *wire.ChunkAddr) error {
		// The read reconciles the chunk, and must then find that its chain has been replaced.
		err := head.WithCommitted(ctx, at, func() error { return nil })
		if s, ok := errors.AsType[*wire.Status](err); !ok || s.Class != wire.Redirect {
			return fmt.Errorf("read returned %w, want a redirect", err)
		}
		return nil
	}
	mark := func(head *Target, ctx context.Context, at *wire.ChunkAddr) error {
		_, err := head.markForRepair(ctx, at.Chunk)
		return err
	}
	for name, tt := range map[string]struct {
		step    func(*Target, context.Context, *wire.ChunkAddr) error
		version uint64 // 0 if the chunk is missing
		alone   bool   // already when the step starts
	}{
		"reconcile":                   {(*Target).Reconcile, 1 << 32, true},
		"reconcile a missing chunk":   {(*Target).Reconcile, 0, true},
		"reconcile a partial copy":    {(*Target).Reconcile, versionPartial, true},
		"reconcile during a failover": {(*Target).Reconcile, 1 << 32, false},
		"read during a failover":      {read, 1 << 32, false},
		"mark during a failover":      {mark, 1 << 32, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := newSimulation(0)
				defer sim.shutdown()
				sim.clients.Go(sim.deliverAll)
				ctx := t.Context()
				for _, m := range sim.members {
					if tt.version == 0 {
						break
					}
					if err := m.store.WriteAt(ctx, chunk, chunkmeta.AtVersion(tt.version), []byte("a"), 0); err != nil {
						t.Fatal(err)
					}
				}
				head := sim.members[0]
				head.markDirty(chunk, tt.version)
				store := pausedStore{head.store, make(chan struct{})}
				head.cfg.Store = store
				head.cfg.Disk = store
				head.tracked = store

				before := &wire.ChunkAddr{Target: 1, Epoch: 1, Chunk: chunk, Layout: layout}
				if tt.alone {
					before = sim.isolateHead()
				}
				done := make(chan error, 2)
				go func() { done <- tt.step(head.Target, ctx, before) }()
				synctest.Wait()
				at := sim.isolateHead()
				go func() {
					done <- head.Mutate(ctx, at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("bc"))
				}()
				synctest.Wait()
				close(store.resume)
				if err := errors.Join(<-done, <-done); err != nil {
					t.Fatal(err)
				}
				if data, version := head.replica(); string(data) != "bc" || !IsComplete(version) {
					t.Errorf("replica = %q at version %x, want the acknowledged write", data, version)
				}
			})
		})
	}
}

func TestUnreplicatedWriteNoticesNewMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := newSimulation(0)
		defer sim.shutdown()
		head := sim.members[0]
		at := sim.isolateHead()
		unlock, _ := head.locks.lockExclusive(sim.ctx, chunk)
		done := make(chan error, 1)
		go func() { done <- head.Mutate(sim.ctx, at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("a")) }()
		synctest.Wait()
		sim.updateChain(func(c *placement.Chain) { markUp(c, 2) })
		head.refreshMap()
		unlock()
		err := <-done
		if s, ok := errors.AsType[*wire.Status](err); !ok || s.Class != wire.Redirect {
			t.Errorf("write: %v, want a redirect", err)
		}
	})
}

// A member of a slow chain asks for a reconciliation just after the write has committed, before it gets the notice.
func TestRequestCrossesCommitNotice(t *testing.T) {
	for _, delay := range []time.Duration{0, 2 * noticeDelay} { // the notice is queued, or in flight
		synctest.Test(t, func(t *testing.T) {
			sim := newSimulation(0)
			defer sim.shutdown()
			head := sim.members[0]
			at := &wire.ChunkAddr{Target: 1, Epoch: 1, Chunk: chunk, Layout: layout}

			// The simulation holds all messages. This delivers those between the members of the chain, but no notices.
			run := func(call func() error) {
				done := make(chan error, 1)
				go func() { done <- call() }()
				for synctest.Wait(); len(done) == 0; synctest.Wait() {
					for label, release := range sim.copyHeld() {
						if !strings.HasPrefix(label, "notice") {
							release <- struct{}{}
						}
					}
				}
				if err := <-done; err != nil {
					t.Fatal(err)
				}
			}
			run(func() error {
				return head.Mutate(sim.ctx, at, chunkmeta.RequestID{}, wire.ChangeWrite, 0, 0, []byte("a"))
			})
			_, written := head.replica()
			time.Sleep(delay)
			run(func() error { return head.ReconcileUnlessSlow(sim.ctx, at) })
			if _, version := head.replica(); version != written {
				t.Errorf("after %v, the head has reconciled version %x as %x", delay, written, version)
			}
		})
	}
}
