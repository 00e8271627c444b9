package round

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// LossError means that a round was not committed, because its state is not whole.
type LossError struct {
	Reasons []string     // why acknowledged changes may be lost
	Missing MissingError // the files that are affected, as far as they are known
}

// Error returns one line, which says what to do.
func (e *LossError) Error() string {
	clauses := slices.Clone(e.Reasons)
	if len(e.Missing) > 0 {
		clauses = append(clauses, e.Missing[0].String())
	}
	if more := len(e.Missing) - 1; more > 0 {
		clauses = append(clauses, english.Plural(more, "more file is", "more files are")+" affected")
	}

	text := strings.Join(clauses, "; ") + ". The destination keeps its last complete snapshot until "
	if len(e.Reasons) > 0 {
		return text + "'benchfs drain wait --force' accepts the loss"
	}
	return text + "all files can be copied, or the job removes or replaces the affected files"
}

// problem is a path at the destination that keeps a state from being whole, although no copy has failed.
type problem struct {
	path string
	err  error
}

var errUnchecked = errors.New("may be incomplete, since its nodes could not confirm its last writes")

// AcceptLosses lets the drains continue with a state that may have lost changes, and gives up on mounts that are
// silent. Files that cannot be copied still prevent a commit.
func (e *Engine) AcceptLosses(ctx context.Context) error {
	return snapshot.AcceptLosses(ctx, e.volume)
}

// lossXattr is the attribute of the root that holds one of [FinishOptions.Losses], which suffices to refuse the state.
const lossXattr = posix.XattrSyncStatePrefix + "loss"

// RecordLoss stores one of [FinishOptions.Losses] for the job's successors. It may be called at any time.
func (e *Engine) RecordLoss(ctx context.Context, loss string) error {
	return e.fsys.WithContext(ctx).Setxattr("/", lossXattr, []byte(loss), 0)
}

// shareLosses returns the known losses or, without any, the one that a predecessor has stored. A salvage run has no
// mounts to ask, and would otherwise publish the state that its job has refused.
func (e *Engine) shareLosses(ctx context.Context, known []string) ([]string, error) {
	if len(known) > 0 && e.options.Job != "" {
		if err := e.RecordLoss(ctx, known[0]); err != nil {
			e.warnOnce("loss", fmt.Sprintf("cannot record a loss: %v; --salvage may publish incomplete results", err))
		}
	}
	if len(known) > 0 || !e.options.Successor {
		return slices.Clone(known), nil
	}

	stored, err := e.fsys.WithContext(ctx).Getxattr("/", lossXattr)
	if errors.Is(err, syscall.ENODATA) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the record of losses: %w", err)
	}
	return []string{string(stored)}, nil
}

// checkMounts fails if a mount of the job has ended, or if a predecessor has recorded a loss.
func (e *Engine) checkMounts(ctx context.Context) error {
	if check := e.options.CheckMounts; check != nil {
		if err := check(); err != nil {
			return err
		}
	}

	// The mounts of a salvaged job are new, so they are alive although its files may lack what an earlier one has lost.
	recorded, err := e.shareLosses(ctx, nil)
	if len(recorded) > 0 {
		return errors.New(recorded[0])
	}
	return err
}

// findLosses turns the snapshot's suspects into paths and reasons.
func (r *Round) findLosses() {
	for _, s := range r.snapshot.Suspects {
		var reason string
		switch {
		case s.Discarded && !s.Dir:
			// The path says it all. A directory needs a reason too, since it may be above the trees and have no path.
			r.addProblem(s.Ino, fmt.Errorf("incomplete, since the mount %s could not store its changes", s.Client))
			continue
		case s.Discarded:
			reason = "the mount " + s.Client + " could not commit changes of a directory"
			r.addProblem(s.Ino, fmt.Errorf("lacks changes of %s", s.Client))
		case s.Client == "":
			reason = "a node was lost while files were being written"
			r.mayRecover = true
			r.addProblem(s.Ino, errUnchecked)
		default:
			reason = "the mount " + s.Client + " was lost while it had changes"
			r.addProblem(s.Ino, fmt.Errorf("may lack the last changes of %s", s.Client))
		}

		if !slices.Contains(r.reasons, reason) {
			r.reasons = append(r.reasons, reason)
		}
	}
}

func (r *Round) addProblem(ino posix.Ino, err error) {
	for _, p := range r.parts {
		var paths []string
		if p.stageOut != nil {
			paths = p.stageOut.source.listPaths(ino)
		} else {
			paths = p.planner.ListPaths(ino)
		}
		for _, path := range paths {
			p.problems = append(p.problems, problem{store.Escape(path), err})
		}
	}
}

// addUnstored takes [FinishOptions.Unstored].
func (r *Round) addUnstored(files MissingError) {
	for _, p := range r.parts {
		for _, f := range files {
			if path, ok := strings.CutPrefix(f.Path, strings.TrimSuffix(p.spec.Path, "/")+"/"); ok {
				p.problems = append(p.problems, problem{store.Escape(path), f.Err})
			}
		}
	}
}

// listProblems returns each path that keeps the state from being whole, once.
func (p *part) listProblems() (problems []problem) {
	for _, f := range p.files {
		for _, name := range f.Names {
			if f.err != nil {
				problems = append(problems, problem{name.Path, f.err})
			}
		}
	}
	problems = append(problems, p.problems...)

	slices.SortStableFunc(problems, func(a, b problem) int { return strings.Compare(a.path, b.path) })
	return slices.CompactFunc(problems, func(a, b problem) bool { return a.path == b.path })
}

func (p *part) listMissing() (missing MissingError) {
	for _, problem := range p.listProblems() {
		missing = append(missing, Missing{Path: p.formatPath(problem.path), Err: problem.err})
	}
	return missing
}

// describeLoss returns nil if the state is whole, as far as is known by now.
func (r *Round) describeLoss() *LossError {
	loss := &LossError{Reasons: r.reasons}
	for _, p := range r.parts {
		loss.Missing = append(loss.Missing, p.listMissing()...)
	}
	if len(loss.Reasons)+len(loss.Missing) == 0 {
		return nil
	}
	return loss
}
