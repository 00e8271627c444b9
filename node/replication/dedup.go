package replication

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ExpiredRequestError rejects a request that is older than the chunk's request history, so that it
// is unknown whether it was already applied.
type ExpiredRequestError struct {
	Floor uint64 // requests with higher numbers are not expired
}

func (*ExpiredRequestError) Error() string {
	return "request ID expired: the mutation may already have been applied"
}

// beginRequest marks a request as in flight. It returns false if it already is; the duplicate must
// then be retried, by which time the history shows the outcome.
func (t *Target) beginRequest(reqID chunkmeta.RequestID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.inFlight[reqID]; ok {
		return false
	}
	t.inFlight[reqID] = struct{}{}
	return true
}

func (t *Target) endRequest(reqID chunkmeta.RequestID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.inFlight, reqID)
}

// Skip completes a request that has no effect because its chunk does not exist, so that a delayed
// duplicate has none either. It is remembered only in memory: a restart or a new head changes the
// chain's epoch, which rejects the duplicate.
func (t *Target) Skip(reqID chunkmeta.RequestID) error {
	if !t.beginRequest(reqID) {
		return wire.Busy("request is already in progress")
	}
	defer t.endRequest(reqID)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.skipped.Store(t.skipped.Load().Merge(&chunkmeta.History{Requests: []chunkmeta.RequestID{reqID}}))
	return nil
}

// checkDuplicate reports whether the request has already been applied to the chunk. If not, it
// returns the chunk's current version. skippable says that an earlier attempt may have been skipped.
func (t *Target) checkDuplicate(
	ctx context.Context, id chunkmeta.ID, reqID chunkmeta.RequestID, skippable bool,
) (version uint64, done bool, err error) {
	info, err := t.cfg.Store.Stat(ctx, id)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return 0, false, err
	}
	histories := [2]*chunkmeta.History{info.History}
	if skippable {
		histories[1] = t.skipped.Load()
	}
	for _, h := range histories {
		switch h.Lookup(reqID) {
		case chunkmeta.Applied:
			return 0, true, nil
		case chunkmeta.Expired:
			return 0, false, &ExpiredRequestError{Floor: max(h.Floor, reqID.Number)}
		}
	}
	return info.Version, false, nil
}

// WasApplied reports whether all members have applied a request that is not in progress. Its errors
// are those of [Target.Mutate].
func (t *Target) WasApplied(ctx context.Context, at *wire.ChunkAddr, reqID chunkmeta.RequestID) (bool, error) {
	// Reconciling proves that this target is still the head, and that no member knows better.
	if err := t.confirmHead(ctx, at); isRefusal(err) {
		return false, errIncomplete
	} else if err != nil {
		return false, err
	}
	_, done, err := t.checkDuplicate(ctx, at.Chunk, reqID, false)

	// If the chain has moved since, the chunk and its history may have been removed or replaced.
	if err := t.CheckEpoch(at); err != nil {
		return false, err
	}
	return done, err
}
