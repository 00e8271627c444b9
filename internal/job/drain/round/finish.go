package round

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

const (
	// nodeGrace is how long after its start the last round still waits for a node to return. It covers the restart of
	// a daemon, and leaves most of the 30 s that Slurm allows after a time limit.
	nodeGrace = 5 * time.Second
	// restartGrace takes the place of nodeGrace for a node that is known to be restarting. It is the time that a job
	// gives a node for its first start by default.
	restartGrace = time.Minute
	// pollInterval is the pause before the last round looks again at nodes or clients for which it waits.
	pollInterval = 500 * time.Millisecond
	// maxRepeats bounds the repetitions of the last round for each destination. A repetition follows a fault or an edit
	// at the destination, and reuses what has been staged. A few should therefore suffice, beside one for each
	// directory of old versions or survivors that gives way on a full disk.
	maxRepeats = 12
)

var (
	errInterrupted = errors.New("not copied, since stage-out was interrupted")
	errUnlisted    = errors.New("the names of its missing files cannot be known")
)

// FinishOptions are the settings of [Engine.Finish].
type FinishOptions struct {
	Failed    bool // as if [Engine.MarkFailed] had been called
	Finalized bool // all mounts are finalized or dead, so the snapshot need not wait for any
	// Salvaged means that the destinations may have been in use since an earlier run. In a conflict of a plain
	// stage-out, the file that is there then keeps its name.
	Salvaged bool
	// Losses has a sentence for each loss that no snapshot can show, because the output has never reached a mount.
	Losses []string
	// IsRestarting, if set, reports whether an offline node is worth a longer wait, because its daemon is on its way.
	IsRestarting func(placement.NodeID) bool

	// Unstored has the paths in BenchFS that those losses may affect. No snapshot knows a file that was never
	// committed.
	Unstored MissingError

	// Report, if set, is called serially, about ten times a second for each spec and with its final progress.
	Report func(spec int, p transfer.Progress)
	// OnMissing, if set, gets the files that are known to be missing before any copying, in case time runs out.
	OnMissing func(MissingError)
}

// lastRound is the state of a call of [Engine.Finish].
type lastRound struct {
	*Engine
	FinishOptions
	start time.Time
	all   []*part         // of the current attempt, for each output
	round *Round          // of the current attempt, or nil without a snapshot; it lacks the parts that failed early
	roots []string        // of the drains, followed by what plain stage-outs need
	wider *snapshot.Watch // of roots, if there are plain stage-outs
}

// Finish runs the last round, for the drains and the plain stage-outs together, and without a limit on bandwidth. If
// the state is not whole, it publishes nothing, and saves what survives beside what each destination has. A spec whose
// source is absent, or whose destination cannot be opened, fails without affecting the others.
//
// Afterwards the engine can only be closed, or finished again.
func (e *Engine) Finish(ctx context.Context, options FinishOptions) Result {
	e.LiftLimit()
	if options.Failed {
		e.MarkFailed()
	}
	if len(e.outputs) == 0 {
		return Result{}
	}

	// This waits for a release that is in progress, and keeps further ones from changing the planners under the round.
	_ = e.turn.Acquire(context.WithoutCancel(ctx), 1) // it cannot fail
	e.isFinishing = true
	e.turn.Release(1)

	l := &lastRound{Engine: e, FinishOptions: options, start: time.Now(), roots: e.listDrainRoots()}
	defer l.startReports()()
	err := l.repeat(ctx, nodeGrace)
	if err == nil {
		l.recopy(ctx)
	} else if _, isLoss := errors.AsType[*LossError](err); isLoss && len(l.forgetVanished(ctx)) > 0 {
		// What has vanished now differs from the destination, so it joins the survivors or the list of missing files.
		// The nodes have had their time to return, and the rest is already staged.
		err = l.repeat(ctx, 0)
	}
	if l.wider != nil {
		_ = l.wider.Close(ctx)
	}

	if errors.Is(err, fs.ErrClosed) {
		err = l.explainAbort(err)
	}
	if err != nil {
		l.handleFailure(ctx, err)
	}
	for _, p := range l.all {
		l.reportLost(p)
	}
	return l.summarize(ctx)
}

// explainAbort returns the reason for which the cluster has been given up, if it has been, and otherwise err. The calls
// of an aborted client say only that it is closed.
func (l *lastRound) explainAbort(err error) error {
	return cmp.Or(context.Cause(l.options.Usable), err)
}

// startReports resets the progress of each output, and passes it to [FinishOptions.Report] until stop is called.
func (l *lastRound) startReports() (stop func()) {
	var serial sync.Mutex
	var stops []func()
	for i, o := range l.outputs {
		o.tally.Update(func(p *transfer.Progress) { *p = transfer.Progress{} })
		if l.Report == nil {
			continue
		}
		stops = append(stops, o.tally.StartReports(func(p transfer.Progress) {
			serial.Lock()
			defer serial.Unlock()
			l.Report(i, p)
		}))
	}

	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// repeat makes attempts until one succeeds or another would do no better. Offline nodes have grace to return.
func (l *lastRound) repeat(ctx context.Context, grace time.Duration) error {
	deadline := time.Now().Add(grace)
	for repeats := 0; ; repeats++ {
		offline := l.listOffline()
		err := l.attempt(ctx)
		if err == nil || ctx.Err() != nil || repeats == maxRepeats*len(l.outputs) {
			return err
		}

		if errors.Is(err, ErrRetry) || errors.Is(err, snapshot.ErrBroken) {
			continue
		}
		loss, isLoss := errors.AsType[*LossError](err)
		if !isLoss {
			return err
		}

		// Two kinds of losses may turn out to be none. A node can return with its files. And on a busy host, a forced
		// snapshot may have given up on a mount that was merely slow, which deserves one more look.
		needsNode := slices.ContainsFunc(loss.Missing, func(m Missing) bool {
			return errors.Is(m.Err, snapshot.ErrOffline) || m.Err == errUnchecked
		})
		isUncertain := func(s snapmeta.Suspect) bool { return !s.Discarded }
		wasHasty := repeats == 0 && slices.ContainsFunc(l.round.snapshot.Suspects, isUncertain)
		if !needsNode && !wasHasty || !l.awaitNodes(ctx, offline, deadline) {
			return err
		}
	}
}

// listOffline returns the targets that are offline in the latest known map.
func (e *Engine) listOffline() (ids []placement.TargetID) {
	for _, t := range e.volume.Cluster.View().Targets {
		if !t.State.Online() {
			ids = append(ids, t.ID)
		}
	}
	return ids
}

// awaitNodes waits until all targets are online, or until the deadline. It reports whether another attempt could find
// more than the last, before which the targets in missed were offline.
func (l *lastRound) awaitNodes(ctx context.Context, missed []placement.TargetID, deadline time.Time) bool {
	missed = append(missed, l.listOffline()...) // the attempt may have learned of more
	for {
		// During an election, the previous map has to do.
		bounded, cancel := context.WithTimeout(ctx, pollInterval)
		_ = l.volume.RenewMap(bounded)
		cancel()

		// With replicas, one node that has returned can be enough, although another never will.
		offline := l.listOffline()
		isBack := func(id placement.TargetID) bool { return !slices.Contains(offline, id) }
		isLate := time.Now().After(deadline) && !l.expectsRestart()
		if len(offline) == 0 || isLate && slices.ContainsFunc(missed, isBack) {
			return backoff.Sleep(ctx, pollInterval) // so that the workers can know it too
		}
		if isLate || !backoff.Sleep(ctx, pollInterval) {
			return false
		}
	}
}

// expectsRestart reports whether the daemon of an offline target is restarting, and restartGrace has not yet passed.
func (l *lastRound) expectsRestart() bool {
	if l.IsRestarting == nil || time.Since(l.start) > restartGrace {
		return false
	}
	return slices.ContainsFunc(l.volume.Cluster.View().Targets, func(t placement.Target) bool {
		return !t.State.Online() && l.IsRestarting(t.Node)
	})
}

// attempt runs the whole round once, from a new snapshot. It leaves l.all and l.round for the report of its outcome.
func (l *lastRound) attempt(ctx context.Context) error {
	// The parts are replaced even if an earlier commit cannot be completed, since each output needs a result.
	err := l.completePending(ctx)
	l.all = nil
	l.round = nil
	l.salvageable = false
	for _, o := range l.outputs {
		o.tally.Update(func(p *transfer.Progress) { *p = transfer.Progress{} })
		l.all = append(l.all, &part{output: o})
		clear(o.lost)
	}
	if err != nil {
		return err
	}

	// This finds the lost files again that the job still has, unless the owner has put their copies back.
	for _, o := range l.drains {
		o.planner.MarkOmitted()
	}
	c, sources, err := l.snapshotSources(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", errUnlisted, l.explainAbort(err))
	}
	r := &Round{engine: l.Engine, snapshot: c, hasFailed: l.failed.Load()}
	l.round = r
	defer r.Close(ctx)

	l.planParts(ctx, sources)

	// A loss does not end the attempt. The intact files are still staged, so that they can be saved as survivors, and
	// only the commit refuses the state.
	r.reasons, err = l.shareLosses(ctx, l.Losses)
	if err != nil {
		r.reasons = append(r.reasons, err.Error())
		r.mayRecover = true
	}
	r.findLosses()
	r.addUnstored(l.Unstored)
	if err := r.prepare(ctx); err != nil {
		return err
	}
	if loss := r.describeLoss(); loss != nil && len(loss.Missing) > 0 && l.OnMissing != nil {
		l.OnMissing(loss.Missing)
		l.OnMissing = nil
	}

	if err := r.announce(ctx); err != nil {
		return err
	}
	return r.Commit(ctx)
}

// Announce is for a round that is still being copied when the job's command ends. If the job is killed before the
// commit, a recovery then saves what has arrived, as it does for the last round. It may be called during [Round.Stage].
func (r *Round) Announce(ctx context.Context) {
	// What a broken snapshot has staged may be wrong. Errors are left to Stage and Commit, which will meet them too.
	if r.snapshot.Check(ctx) == nil {
		_ = r.announce(ctx)
	}
}

func (r *Round) announce(ctx context.Context) error {
	// The job may be killed at any moment, and its cluster with it. Recovery then needs to know what the staged
	// files are. If that cannot be written, as on a full disk, copying is still the best that can be done.
	for _, p := range r.parts {
		if !slices.ContainsFunc(p.files, func(f *file) bool { return f.Staged != "" || f.Patches != nil }) {
			continue
		}
		if err := p.dest.Announce(ctx, p.listFiles(true), p.dirs); errors.Is(err, publish.ErrSuperseded) {
			return err
		}
	}
	return nil
}

// snapshotSources returns a snapshot that has all that the outputs need, and the sources of the plain stage-outs.
func (l *lastRound) snapshotSources(ctx context.Context) (*snapshot.Snapshot, map[*output]*source, error) {
	if len(l.drains) == len(l.outputs) {
		c, err := l.awaitSnapshot(ctx, l.watch.Load())
		return c, nil, err
	}

	// Where symlinks lead is known only from a snapshot, and their targets may have further links. All must show the
	// same state, so each discovery takes a new snapshot. The first pass has none, and discovers the tops.
	var c *snapshot.Snapshot
	view := newSnapshotView(l.fsys.WithContext(ctx), nil, nil)
	for range filetree.MaxLinks {
		sources := map[*output]*source{}
		for _, o := range l.outputs {
			if !o.spec.Drain {
				sources[o] = newSource(o, view)
			}
		}
		if c != nil && len(view.lacking) == 0 {
			return c, sources, nil
		}

		if c != nil {
			_ = c.Close(ctx)
		}
		if l.wider != nil {
			_ = l.wider.Close(ctx)
		}
		l.roots = view.extendRoots(l.roots)
		l.wider = snapshot.NewWatch(l.volume, l.roots)

		var err error
		c, err = l.awaitSnapshot(ctx, l.wider)
		if err != nil {
			return nil, nil, err
		}
		view = newSnapshotView(view.live, &l.tree, l.roots)
	}

	_ = c.Close(ctx)
	return nil, nil, errors.New("symbolic links keep leading to further directories")
}

// awaitSnapshot waits for busy clients, which either flush or lose their sessions.
func (l *lastRound) awaitSnapshot(ctx context.Context, w *snapshot.Watch) (*snapshot.Snapshot, error) {
	for start := time.Now(); ; {
		c, err := l.takeSnapshot(ctx, w, l.Finalized)
		if _, isBusy := errors.AsType[*snapshot.BusyError](err); !isBusy || !backoff.Sleep(ctx, pollInterval) {
			return c, err
		}
		if time.Since(start) > nodeGrace {
			l.warnOnce("busy", "stage-out is waiting: "+err.Error())
		}
	}
}

// planParts gives the round the parts that have both a source and a destination.
func (l *lastRound) planParts(ctx context.Context, sources map[*output]*source) {
	claimed := claims{}

	// A drain's destination may lie within that of a plain stage-out, which must not write there too.
	for i, o := range l.drains {
		top := posix.Ino(math.MaxUint64) // matches no inode
		if n := l.tree.Root(i); n != nil {
			top = n.Attr.Ino
		}
		claimed[o.location.RealPath()] = top
	}

	for _, p := range l.all {
		l.completeCheck(ctx, p.output)

		var err error
		if p.spec.Drain {
			err = l.planDrain(p)
		} else {
			err = l.planStageOut(ctx, p, sources[p.output], claimed)
		}

		if err == nil {
			l.round.parts = append(l.round.parts, p)
			continue
		}

		// The job may have put its results elsewhere by mistake, so even an absent source is worth a salvage run.
		p.result.Failure = p.wrapError(err)
		l.salvageable = true
	}
}
