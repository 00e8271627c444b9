package round

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Commit publishes the round, after staging it if the caller has not.
//
// It returns a [*LossError] if the state is not whole, [ErrRetry], or [publish.ErrSuperseded]. After other errors the
// round may be published in part, until the engine's next snapshot or a recovery completes it.
func (r *Round) Commit(ctx context.Context) error {
	e := r.engine
	if err := r.Stage(ctx); err != nil {
		return err
	}
	if loss := r.describeLoss(); loss != nil {
		return loss
	}

	if err := e.turn.Acquire(ctx, 1); err != nil {
		return err
	}
	defer e.turn.Release(1)

	for _, p := range r.parts {
		if err := e.protectStubs(ctx, p); err != nil {
			return r.handleRefusal(ctx, err)
		}
	}

	// The time of the snapshot counts, and not that of the commit. A round from before the failure has the last good
	// checkpoint. If it joined the set, an undo would go back past it, and the next round would not keep it.
	hasFailed := r.hasFailed
	keep := ""
	if hasFailed && !r.IsEmpty() {
		keep = ensureSet(&e.undoSet)
	}

	var parts []*part
	var transactions []publish.Transaction
	for _, p := range r.parts {
		if p.isEmpty() {
			continue
		}
		parts = append(parts, p)
		transactions = append(transactions, p.newTransaction(keep))
	}

	var results []publish.Result
	var err error
	if len(transactions) > 0 {
		results, err = publish.Commit(ctx, transactions...)
	} else {
		// A waiter must not be told that its state is safe at a destination that another job has taken.
		err = e.CheckOwner(ctx)
	}
	if _, isPending := errors.AsType[*publish.PendingError](err); err != nil && !isPending {
		return r.handleRefusal(ctx, err)
	}

	return e.conclude(ctx, results, err, func(ctx context.Context, results []publish.Result) (err error) {
		for i, p := range parts {
			p.hasPublished = p.hasPublished || len(results[i].Versions) > 0
			p.hasMovedOn = p.hasMovedOn || !hasFailed
			if p.stageOut != nil {
				p.recordStageOut(results[i])
				e.recordConflicts(p.output, results[i])
			} else {
				e.recordCommit(p, results[i])
			}
			if isIncomplete(results[i]) {
				err = ErrRetry
			}
		}
		e.unstash(ctx, math.MaxInt)
		return err
	})
}

// ensureSet names a new set of kept files, unless *id has a name. Names are never reused: a set that could not be
// dropped would otherwise make a later undo go back too far.
func ensureSet(id *string) string {
	if *id == "" {
		*id = fmt.Sprintf("%s-%06x", time.Now().UTC().Format("20060102-150405"), rand.N(1<<24))
	}
	return *id
}

func (p *part) newTransaction(keep string) publish.Transaction {
	t := publish.Transaction{Dest: p.dest, Dirs: p.dirs, Removals: p.removals, Keep: keep, Recopies: p.recopies}
	if s := p.stageOut; s != nil {
		t.IsLate = s.isLate
		t.SparesNewer = s.sparesNewer
	}
	for _, f := range p.files {
		if p.spec.Drain {
			f.Origin = p.newOrigin(&f.node.Attr)
			f.Origin.Chunks = f.drained.Chunks
			for i, name := range f.Names {
				f.Names[i].IsRestored = p.restored[name.Path] == f.Origin.State
			}
		}
		if described, isNeeded := f.describe(); isNeeded {
			t.Files = append(t.Files, described)
		}
	}
	return t
}

// isIncomplete reports whether a file has not arrived, because the owner changed its base at the last moment.
func isIncomplete(result publish.Result) bool {
	for _, c := range result.Conflicts {
		if c.SavedAs == "" {
			return true
		}
	}
	return false
}

// handleRefusal follows a commit that has changed nothing. It returns ErrRetry if it could remove the cause.
func (r *Round) handleRefusal(ctx context.Context, err error) error {
	if errors.Is(err, publish.ErrSuperseded) {
		return err
	}

	stale, isStale := errors.AsType[*publish.StaleError](err)
	for _, p := range r.parts {
		if !isStale || stale.Dest != p.dest {
			continue
		}

		// The snapshot has not held the files that were to come from these bases, so they need another.
		for _, base := range stale.Bases {
			p.stale[base] = true
			if p.planner != nil && !publish.IsStashed(base) {
				p.planner.Distrust(store.Unescape(base))
			}
		}
		if err := p.dest.Discard(ctx, stale.Staged); err != nil {
			return p.wrapError(err)
		}
	}

	full, isFull := errors.AsType[*publish.FullError](err)
	if isStale || isFull && full.MakeRoom(ctx) {
		return fmt.Errorf("%w: %w", ErrRetry, err)
	}
	return err
}

// conclude takes the outcome of a commit, and calls record once that is complete: now, or from
// completePending. Until then the tree and the manifests stay as they are, so record finds what was planned.
func (e *Engine) conclude(
	ctx context.Context, results []publish.Result, err error, record func(context.Context, []publish.Result) error,
) error {
	e.pending = nil
	if err == nil {
		return record(ctx, results)
	}

	if pending, ok := errors.AsType[*publish.PendingError](err); ok {
		e.pending = func(ctx context.Context) error {
			results, err := pending.Resume(ctx)
			return e.conclude(ctx, results, err, record)
		}
	}
	return err
}

func (e *Engine) completePending(ctx context.Context) error {
	if e.pending == nil {
		return nil
	}

	// If the commit turns out not to have happened, the manifests are still right, and the next round makes up for it.
	if err := e.pending(ctx); e.pending != nil || errors.Is(err, publish.ErrSuperseded) {
		return err
	}
	return nil
}
