package drain

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/drain/space"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// surveyPeriod is the time between surveys, each of which is a request to every node. No real drive fills a quarter
	// of itself that fast.
	surveyPeriod = 250 * time.Millisecond
	// relistAfter is how soon the files are listed again if that has not relieved a target, and no round has ended. It
	// can then only find one that was fetched, or closed without a change.
	relistAfter = 10 * time.Second
)

// spaceState is what the goroutines of a [Drainer] share about space.
type spaceState struct {
	policy space.Policy

	open     map[posix.Ino]bool // for writing, as last observed; replaced and never changed
	grown    int64              // bytes by which the drained files have grown since the last snapshot
	failures int                // of rounds while writers waited, since the last commit

	listAt map[placement.TargetID]time.Time // before this, no further files are expected to be releasable there
	rounds int64                            // that had been committed when the releaser's last complete step began

	maxOutage   time.Duration
	outageSince time.Time // since when rounds have failed for an outage and got no further, or zero
	copied      int64     // bytes, by the engine until the last of those rounds
	backlog     int64     // the fewest bytes that one of them has left after copying some
}

func (s *spaceState) noteActivity(a snapmeta.Activity) {
	s.open = map[posix.Ino]bool{}
	for _, n := range a.Inodes {
		s.open[n.Ino] = n.Open
		s.grown += n.Grown
	}
}

func (s *spaceState) noteCommit() {
	s.policy.NoteCommit(s.grown)
	s.failures = 0
	s.outageSince = time.Time{}
	clear(s.listAt)
}

// noteFailure counts a round that has failed while writers waited. They sit out an outage as the job's other calls do,
// but a node that never returns must not hang them.
func (s *spaceState) noteFailure(now time.Time, isOutage bool, copied, backlog int64) {
	switch {
	case !isOutage:
		s.failures++
	case s.outageSince.IsZero():
		s.outageSince = now
		s.backlog = math.MaxInt64
	case copied != s.copied && backlog < s.backlog:
		// Copying alone is no progress. A broken disk can take the same data in each round, and fail only to sync it.
		s.outageSince = now
		s.backlog = backlog
	case now.Sub(s.outageSince) >= s.maxOutage:
		s.failures = maxFailures
	}
	s.copied = copied
}

// isDestinationAway reports whether a round has failed for an outage of a destination's server.
func isDestinationAway(err error) bool {
	if loss, ok := errors.AsType[*round.LossError](err); ok {
		// The source of a copy can fail with EIO too.
		return slices.ContainsFunc(loss.Missing, func(m round.Missing) bool {
			return store.IsUnavailable(m.Err) && !errors.Is(m.Err, snapshot.ErrLost)
		})
	}
	return store.IsUnavailable(err)
}

// adviseLocked returns what space asks of the rounds.
func (d *Drainer) adviseLocked() space.Advice {
	// A commit makes files releasable. Until the releaser has had its turn, the policy still sees the shortage from
	// before, and would ask for another round or give up.
	if d.space.rounds != d.monitor.status.Rounds {
		return space.Advice{}
	}
	kind, _ := d.monitor.findTrouble(time.Now())
	return d.space.policy.Advise(time.Now(), kind == failing && d.space.failures >= maxFailures)
}

// takeInventory tells the policy what the snapshot of r has, which was requested at start.
func (d *Drainer) takeInventory(start time.Time, r pendingRound) {
	d.mu.Lock()
	open := d.space.open
	d.mu.Unlock()

	inventory := r.TakeInventory(d.cluster.getMap(), open)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.space.grown = 0
	d.space.policy.NoteSnapshot(start, time.Now(), inventory)
}

// releaser surveys the targets, releases files, and tells writers if it cannot help. One goroutine owns it.
type releaser struct {
	*Drainer
	pinned    int64     // see [wire.SurveySpaceRequest]
	failure   error     // of the last attempt to release
	explained time.Time // when the user was last told of an ENOSPC
}

func (r *releaser) run(ctx context.Context) {
	defer refuseWriters(r.cluster)
	for ctx.Err() == nil {
		r.step(ctx)
		select {
		case <-ctx.Done():
		case <-r.roundEnded:
		case <-periodic.After(surveyPeriod):
		}
	}
}

func (r *releaser) step(ctx context.Context) {
	// The rounds see a survey only after the releases, or each shortage would cause one.
	r.mu.Lock()
	rounds := r.monitor.status.Rounds
	r.mu.Unlock()
	targets := r.release(ctx, r.survey(ctx, nil))
	usage, err := r.cluster.statFS(ctx)
	if err != nil {
		return // the monitor reports a leader that stays away
	}

	r.mu.Lock()
	r.space.policy.NoteSurvey(time.Now(), targets)
	r.space.rounds = rounds
	advice := r.adviseLocked()
	shouldBreak := r.space.policy.ShouldBreakSnapshot(usage.Held)
	drainable := r.space.policy.CountResident() + r.space.grown*int64(usage.Replicas)
	r.mu.Unlock()

	r.pinned = -drainable - usage.Held
	for _, t := range targets {
		r.pinned += t.Used
	}
	if advice.Snapshot {
		periodic.Wake(r.wake)
	}
	if shouldBreak {
		_ = r.cluster.breakSnapshots(ctx) // the next step tries again
	} else if len(advice.GiveUp) > 0 && !isOutage(r.failure) {
		r.giveUp(ctx, advice.GiveUp)
	}
}

func (r *releaser) survey(ctx context.Context, giveUp []wire.SurveyID) []wire.TargetSpace {
	targets := r.cluster.survey(ctx, &wire.SurveySpaceRequest{Draining: true, Pinned: max(r.pinned, 0), GiveUp: giveUp})

	// Targets tend to be full at the same time, so a sum would count most waits many times.
	var waited time.Duration
	for _, t := range targets {
		waited = max(waited, t.Waited)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.monitor.status.SpaceWait += waited
	return targets
}

// release releases files until no target is short of space, or none is left. It returns the last survey.
func (r *releaser) release(ctx context.Context, targets []wire.TargetSpace) []wire.TargetSpace {
	if !r.beginPass(targets) {
		return targets
	}

	// The sizes are estimates, and the engine skips files that are in use. So a survey follows each batch.
	files, err := r.listReleasable(ctx)
	for len(files) > 0 && err == nil {
		var chosen []snapmeta.Inode
		chosen, files = space.Choose(r.cluster.getMap(), targets, files)
		if len(chosen) == 0 {
			break
		}
		err = r.releaseFiles(ctx, chosen)
		targets = r.survey(ctx, nil)
	}

	if err != nil && r.failure == nil && ctx.Err() == nil {
		r.warn("cannot free the space of drained files, and will try again: " + err.Error())
	}
	r.failure = err

	// One target that stays short, as with scratch data, must not delay the next pass for the others.
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range targets {
		if !space.IsShort(t) {
			delete(r.space.listAt, t.Target)
		}
	}
	return targets
}

// beginPass reports whether the files are worth listing. If so, it postpones the next listing now, so that a commit
// during the pass cancels that delay.
func (r *releaser) beginPass(targets []wire.TargetSpace) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	isDue := func(t wire.TargetSpace) bool { return space.IsShort(t) && !now.Before(r.space.listAt[t.Target]) }
	if !slices.ContainsFunc(targets, isDue) {
		return false
	}
	for _, t := range targets {
		r.space.listAt[t.Target] = now.Add(relistAfter)
	}
	return true
}

func (r *releaser) listReleasable(ctx context.Context) (files []snapmeta.Inode, _ error) {
	listed, err := r.engine.ListReleasable(ctx)
	for _, f := range listed {
		files = append(files, snapmeta.Inode{Attr: f.Attr, Layout: f.Layout})
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(files, func(f snapmeta.Inode) bool { return r.space.open[f.Attr.Ino] }), err
}

func (r *releaser) releaseFiles(ctx context.Context, files []snapmeta.Inode) error {
	var batch []round.Releasable
	freed := space.Bytes{}
	for _, f := range files {
		batch = append(batch, round.Releasable{Attr: f.Attr})
		freed.Add(r.cluster.getMap(), &f)
	}
	released, err := r.engine.Release(ctx, batch)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.monitor.status.Releases += int64(released.Files)
	if released.Files > 0 {
		r.space.policy.NoteRelease(time.Now(), freed)
	}
	return err
}

// giveUp lets the waiting writers continue, into the targets' margins and then to ENOSPC.
func (r *releaser) giveUp(ctx context.Context, verdicts []space.Verdict) {
	// The explanation comes first, because the error may end the job.
	var surveys []wire.SurveyID
	for _, v := range verdicts {
		surveys = append(surveys, v.SurveyID)
		if v.Failed && time.Since(r.explained) >= repeatAfter {
			r.explained = time.Now()
			r.warn(r.explain(v))
		}
	}
	targets := r.survey(ctx, surveys)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.space.policy.NoteVerdicts(verdicts)
	r.space.policy.NoteSurvey(time.Now(), targets)
}

func (r *releaser) explain(v space.Verdict) string {
	target, _ := r.cluster.getMap().Target(v.Target)
	open := min(v.Open, v.Used)
	closed := min(v.Closed, v.Used-open)
	why := fmt.Sprintf("about %s is open for writing, %s is outside the drained directories, and %s has no usable copy",
		bytesize.Format(open), bytesize.Format(v.Used-open-closed), bytesize.Format(closed))

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.space.failures >= maxFailures {
		why = "it keeps failing: " + r.monitor.failure.Error()
	} else if r.failure != nil {
		why = r.failure.Error()
	}
	return fmt.Sprintf("a write gets ENOSPC: a disk of %s is full with %s, and the drain cannot free it: %s",
		target.Node, bytesize.Format(v.Used), why)
}
