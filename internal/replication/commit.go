package replication

import (
	"context"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	noticeDelay = 2 * time.Millisecond // gathers notices; a reader at another member is sent to the head until then
	noticeMax   = 4096                 // chunks in one notice
)

// committed notes that all members hold a change, and that the others are to be told.
func (t *Target) committed(chain placement.Chain, r *wire.ReplicateRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.unsure, r.Chunk)
	for _, id := range slices.Concat(chain.Serving[1:], chain.Syncing) {
		t.notify(id, r.Chunk, r.Version)
	}
}

// notify puts a version on the next notice for a member. t.mu is held.
func (t *Target) notify(id placement.TargetID, chunk chunkstore.ID, version uint64) {
	if t.notices[id] == nil {
		t.notices[id] = map[chunkstore.ID]uint64{}
	}
	t.notices[id][chunk] = version
	select {
	case t.wake <- struct{}{}:
	default:
	}
}

// Committed lets readers see versions that all members hold.
func (t *Target) Committed(r *wire.CommittedRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, id := range r.Chunks {
		if t.unsure[id] == r.Upto[i] {
			delete(t.unsure, id)
		}
	}
}

// Run tells the other members of the chains which versions they may show. It returns when ctx ends.
func (t *Target) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.wake:
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(noticeDelay):
		}
		for _, r := range t.takeNotices() {
			addr := t.cfg.Cluster.Map().Addr(r.Target)
			// A lost notice costs readers a detour over the head until the chunk's next change.
			if _, err := rpc.Call(ctx, t.cfg.Peers, addr, wire.Committed, r); err != nil && ctx.Err() == nil {
				t.cfg.Log.Debug("commit notice not delivered", zap.Uint32("target", uint32(r.Target)), zap.Error(err))
			}
		}
	}
}

func (t *Target) takeNotices() []*wire.CommittedRequest {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []*wire.CommittedRequest
	for id, chunks := range t.notices {
		r := &wire.CommittedRequest{Target: id}
		for c, v := range chunks {
			r.Chunks, r.Upto = append(r.Chunks, c), append(r.Upto, v)
			if len(r.Chunks) == noticeMax {
				out = append(out, r)
				r = &wire.CommittedRequest{Target: id}
			}
		}
		out = append(out, r)
		delete(t.notices, id)
	}
	return slices.DeleteFunc(out, func(r *wire.CommittedRequest) bool { return len(r.Chunks) == 0 })
}
