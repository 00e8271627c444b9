package round

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// handleFailure names what the last attempt has not published, and saves what survives.
func (l *lastRound) handleFailure(ctx context.Context, cause error) {
	loss, isLoss := errors.AsType[*LossError](cause)
	if isLoss {
		reasons := append([]string{"left as it was, since the final results are incomplete"}, loss.Reasons...)
		cause = errors.New(strings.Join(reasons, "; "))
	}

	// The nodes delete their data unless this is set. So it stays unset only if all that is missing is lost for good,
	// and all the rest has been saved.
	l.salvageable = l.salvageable || !isLoss || l.round.mayRecover

	for _, p := range l.all {
		if p.result.Failure != nil {
			continue
		}
		p.result.Failure = p.wrapError(cause)
		for _, f := range p.files {
			if f.err == nil && f.copies > 0 {
				f.err = errInterrupted
			}
			l.salvageable = l.salvageable || f.err != nil && !errors.Is(f.err, snapshot.ErrLost)
		}
		p.result.Missing = append(p.result.Missing, p.listMissing()...)

		command := "'benchfs drain recover " + p.spec.External
		for _, other := range l.all {
			if other.spec.External != p.spec.External {
				command += " --with " + other.spec.External
			}
		}
		command += "'"
		isCutShort := ctx.Err() != nil || errors.Is(cause, context.Cause(l.options.Usable))
		switch {
		case p.dest == nil || errors.Is(cause, publish.ErrSuperseded):
			// This job may not write there.
		case l.pending != nil:
			p.addNotice("publishing was interrupted, so old and new files may be mixed; remove the cause, and then " +
				"salvage the results or run " + command)
		case l.round == nil || p.isEmpty() && len(p.problems) == 0:
			// There is nothing to save.
		case !l.round.isPrepared || errors.Is(cause, snapshot.ErrBroken) || isCutShort:
			// What has been staged is not known to be complete and right, so it cannot pass for survivors.
			p.addNotice("nothing was published; what has been copied is kept for a salvage run, or for " + command)
		default:
			p.saveSurvivors(ctx, l.round.reasons)
			l.salvageable = l.salvageable || p.result.Survivors == ""
		}
	}
}

func (p *part) addNotice(line string) { p.result.Notices = append(p.result.Notices, line) }

// saveSurvivors publishes the intact files in a directory of their own, with a list of the others.
func (p *part) saveSurvivors(ctx context.Context, reasons []string) {
	var missing []publish.Missing
	for _, reason := range reasons {
		missing = append(missing, publish.Missing{Path: ".", Reason: reason})
	}
	for _, problem := range p.listProblems() {
		missing = append(missing, publish.Missing{Path: problem.path, Reason: store.DescribeError(problem.err)})
	}
	for name, f := range p.lost {
		missing = append(missing, publish.Missing{Path: name, Reason: f.cause.Error()})
	}

	dir, err := p.dest.SaveSurvivors(ctx, p.listFiles(false), p.dirs, missing)
	if err != nil {
		p.result.Failure = errors.Join(p.result.Failure, p.wrapError(fmt.Errorf("save the survivors: %w", err)))
		p.addNotice("nothing was published to " + p.quotePath(".")) // the files that were copied are not listed
		return
	}
	p.result.Survivors = p.formatPath(dir)

	// The survivors went into the directory that the job has open, whatever its path is now.
	place := p.quotePath(dir)
	if p.dest.HasMoved() {
		place = filetree.Quote(dir) + " in the directory that has been moved away from " + p.quotePath(".")
	}
	p.addNotice(fmt.Sprintf("the new and changed files that survive are in %s, where %s lists what is missing",
		place, publish.MissingList))
}

// summarize ends the last round, whether or not it has succeeded.
func (l *lastRound) summarize(ctx context.Context) (result Result) {
	hasSucceeded := !l.failed.Load() && !slices.ContainsFunc(l.all, func(p *part) bool { return p.result.Err() != nil })
	if l.failed.Load() {
		l.reportKept(ctx)
	}

	for _, p := range l.all {
		// What earlier failures have kept is obsolete once a job has got further. Old sets that stay take only space.
		if p.dest != nil && l.pending == nil && l.options.Job != "" {
			err := p.dest.Expire(ctx, hasSucceeded && p.hasPublished)
			if err != nil && p.result.Failure == nil {
				p.addNotice(fmt.Sprintf("cannot remove expired old versions (%s); 'benchfs drain kept %s' lists them",
					store.DescribeError(err), p.spec.External))
			}
		}

		p.tally.Update(func(progress *transfer.Progress) {
			progress.Failed = int64(len(p.result.Missing))
			if p.exporter != nil {
				progress.LostWorkers, progress.WorkerError = p.exporter.LostWorkers()
			}
		})
		p.result.Progress = p.tally.Get()
		result.Specs = append(result.Specs, p.result)
	}

	result.Salvageable = l.salvageable
	return result
}

// reportKept fills in [SpecResult.Undo] for a failed job. There is usually one state to go back to, that before
// l.undoSet. After a takeover, each predecessor that has seen the failure may have left a set too.
func (l *lastRound) reportKept(ctx context.Context) {
	kept := map[*part][]publish.Kept{}
	isComplete := true
	for _, p := range l.all {
		sets, err := l.listUndoable(ctx, p)
		if err != nil {
			l.options.Warn("cannot tell whether old versions are kept; 'benchfs drain kept' lists them: " + err.Error())
			isComplete = false
		}
		kept[p] = sets
	}

	states := l.listEarlierStates(kept)
	for _, p := range l.all {
		p.result.Undo = chooseUndos(kept[p], l.undoSet, states)

		// If there is nothing to go back to, a set of added files would keep the work area in place for nothing.
		// But the undo of a destination that could not be listed needs this one to go back to the same snapshot.
		if isComplete && len(states) == 0 && hasSet(kept[p], l.undoSet) && p.result.Failure == nil {
			_ = p.dest.Drop(ctx, l.undoSet)
		}
	}
}

// listUndoable returns the job's sets at a destination, except those that a round without a failure has followed.
func (l *lastRound) listUndoable(ctx context.Context, p *part) ([]publish.Kept, error) {
	if p.dest == nil {
		return nil, nil
	}
	sets, err := p.dest.ListOwnKept(ctx)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(sets, func(s publish.Kept) bool { return p.hasMovedOn && s.ID != l.undoSet }), nil
}

func hasSet(sets []publish.Kept, id string) bool {
	return slices.ContainsFunc(sets, func(s publish.Kept) bool { return s.ID == id })
}

// chooseUndos returns, for each of the states, which of a destination's sets leads back to it, or "" if none is needed.
func chooseUndos(sets []publish.Kept, newest string, states []string) (ids []string) {
	// The newest set is not among the states if it has only added files. An undo to an older one must remove those.
	id := ""
	if hasSet(sets, newest) {
		id = newest
	}

	// A destination that lacks the set of a state has not changed during it, so the next newer set leads there too.
	for _, state := range states {
		if hasSet(sets, state) {
			id = state
		}
		ids = append(ids, id)
	}
	return ids
}

// listEarlierStates returns the IDs of the sets that are worth undoing at any destination, newest first.
func (l *lastRound) listEarlierStates(kept map[*part][]publish.Kept) (ids []string) {
	sets := slices.Concat(slices.Collect(maps.Values(kept))...)
	if slices.ContainsFunc(sets, func(s publish.Kept) bool { return s.ID == l.undoSet && s.HasReplaced }) {
		ids = append(ids, l.undoSet)
	}

	// The last good state may be in the set of a predecessor, which was killed before it could tell the user.
	slices.SortFunc(sets, func(a, b publish.Kept) int { return b.Time.Compare(a.Time) })
	for _, set := range sets {
		if set.ID != l.undoSet && !slices.Contains(ids, set.ID) {
			ids = append(ids, set.ID)
		}
	}
	return ids
}
