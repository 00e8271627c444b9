package replication

import (
	"context"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// noticeDelay lets one notice cover many writes. Until the notice arrives, members redirect reads of those chunks
	// to the head.
	noticeDelay = 20 * time.Millisecond

	// maxNoticeChunks keeps a notice near 100 KiB at most.
	maxNoticeChunks = 4096
)

// commit marks a chunk clean once all members have a mutation, and queues commit notices for them.
func (t *Target) commit(chain placement.Chain, r *wire.ReplicateRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.dirty[r.Chunk] == r.Version { // otherwise a later write of the pipeline is in progress
		delete(t.dirty, r.Chunk)
	}
	for _, id := range slices.Concat(chain.Serving[1:], chain.Syncing) {
		t.queueNotice(id, r.Chunk, r.Version)
	}
}

// queueNotice adds a version to a member's next commit notice. t.mu must be held.
func (t *Target) queueNotice(id placement.TargetID, chunk chunkmeta.ID, version uint64) {
	if t.notices[id] == nil {
		t.notices[id] = map[chunkmeta.ID]uint64{}
	}
	t.notices[id][chunk] = max(t.notices[id][chunk], version) // pipelined writes may commit out of order
	periodic.Wake(t.wake)
}

// MarkClean handles a commit notice from the head, making the listed versions readable on this
// target.
func (t *Target) MarkClean(r *wire.CommittedRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, id := range r.Chunks {
		if t.dirty[id] == r.Versions[i] {
			delete(t.dirty, id)
		}
	}
}

// Run sends batched commit notices to the other chain members until ctx is done.
func (t *Target) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.wake:
		}
		if !backoff.Sleep(ctx, noticeDelay) {
			return nil
		}
		for _, r := range t.takeNotices() {
			addr := t.cfg.Cluster.Map().Addr(r.Target)
			// If a notice is lost, reads are redirected to the head until the chunk is next mutated
			// or reconciled.
			if _, err := rpc.Call(ctx, t.cfg.Peers, addr, wire.Committed, r); err != nil && ctx.Err() == nil {
				t.cfg.Log.Debug("commit notice not delivered; reads will be redirected to the chain head",
					zap.Uint32("target", uint32(r.Target)), zap.Error(err))
			}
		}
		t.mu.Lock()
		t.sending = nil
		t.mu.Unlock()
	}
}

// isNoticePending reports whether a commit notice for a chunk is queued or in flight.
func (t *Target) isNoticePending(id chunkmeta.ID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, chunks := range slices.AppendSeq(slices.Collect(maps.Values(t.notices)), maps.Values(t.sending)) {
		if _, ok := chunks[id]; ok {
			return true
		}
	}
	return false
}

func (t *Target) takeNotices() []*wire.CommittedRequest {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []*wire.CommittedRequest
	for id, chunks := range t.notices {
		for batch := range slices.Chunk(slices.Collect(maps.Keys(chunks)), maxNoticeChunks) {
			r := &wire.CommittedRequest{Target: id, Chunks: batch}
			for _, c := range batch {
				r.Versions = append(r.Versions, chunks[c])
			}
			out = append(out, r)
		}
	}
	t.sending = t.notices
	t.notices = map[placement.TargetID]map[chunkmeta.ID]uint64{}
	return out
}
