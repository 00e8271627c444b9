package launch

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/placement"
)

var beforeDisarm = failpoint.New("stage.disarm.before")

// outputs are a job's drains and stage-outs, as one coordinator serves them.
type outputs struct {
	g        *group
	specs    []stage.Spec
	salvaged bool          // the cluster is that of an earlier run
	engine   *round.Engine // nil before open, and without specs
	failed   atomic.Bool   // see hurry

	destinations []*attach.Attachment // of the drains; set by serveReleased
	terminated   atomic.Bool          // the job has been told to stop

	// owned ends with the cause [publish.ErrSuperseded] if a drain loses its lock. open sets it with engine.
	owned   context.Context
	disown  context.CancelCauseFunc
	watcher sync.WaitGroup
}

// open locks and recovers the destinations of the drains. isTakeover means that another coordinator of this run has
// had them.
func (o *outputs) open(ctx context.Context, p control.Plan, isTakeover bool, bytesPerSec int64) (err error) {
	if len(o.specs) == 0 {
		return nil
	}

	// The directory's name is unique to the job, and is all that a salvage run knows about it.
	o.salvaged = p.Mode == control.ModeSalvage
	o.engine, err = round.Open(ctx, o.g.client, o.specs, round.Options{
		Job:         filepath.Base(p.Dir),
		Description: p.Description,
		Successor:   isTakeover || o.salvaged,
		Workers:     o.g.listWorkers,
		CheckMounts: o.g.checkSnapshot,
		Usable:      o.g.usable,
		BytesPerSec: bytesPerSec,
		Warn:        func(text string) { o.g.log.Print(text) },
		Shorten:     func(text string) string { return newMissingList(o.specs).shorten(text) },
	})
	if err != nil {
		return err
	}

	// Other jobs must see that this one is running during its stage-in and its last round too.
	o.owned, o.disown = context.WithCancelCause(context.Background())
	o.watcher.Go(func() {
		if err := o.engine.WatchDestinations(o.owned); err != nil {
			o.disown(err)
		}
	})
	return nil
}

// close gives up the destinations, and must precede the stop of the cluster. keep says whether the nodes will keep
// their data. The results are where they will stay, so an error is only logged.
func (o *outputs) close(keep bool) {
	if o.engine == nil {
		return
	}

	// If this process died after it has removed its locks, an armed agent would take their absence for the work of
	// another job, and keep the data.
	if !keep {
		_ = beforeDisarm.Pass()                                 // only delays
		_ = visitAll(o.g.nodes, control.ReleaseTimeout, disarm) // preventTakeover and group.stop try again
	}
	o.disown(nil)
	o.watcher.Wait()
	if err := o.engine.Close(context.Background()); err != nil {
		o.g.log.Print("cannot remove temporary files at the destination: ", err)
	}
}

// isSuperseded reports whether this coordinator has lost the lock of a drain's destination.
func (o *outputs) isSuperseded() bool {
	return o.engine != nil && errors.Is(context.Cause(o.owned), publish.ErrSuperseded)
}

// checkLocks returns [publish.ErrSuperseded] if a drain has lost its lock, which the watcher may have yet to notice. It
// ignores any other error, since that shows in a round too.
func (o *outputs) checkLocks(ctx context.Context) error {
	err := o.engine.CheckOwner(ctx)
	if !errors.Is(err, publish.ErrSuperseded) {
		return nil
	}
	o.disown(err)
	return err
}

// hasRival reports whether a destination is known to have gone to another job, and not to a node of this one.
func (o *outputs) hasRival(ctx context.Context) bool {
	if !o.isSuperseded() {
		return false
	}

	// The first error may lack the cause, and the other job may have left no trace by now. So both count.
	return errors.As(errors.Join(context.Cause(o.owned), o.checkLocks(ctx)), new(publish.TakenError))
}

// hurry lifts the drain's rate limit because the job is ending. If it has failed, all further rounds also keep what
// they replace: a dying program may leave a half-written checkpoint, and a round before the last may publish that.
func (o *outputs) hurry(failed bool) {
	if o.engine == nil {
		return
	}
	if failed {
		o.failed.Store(true)
		o.engine.MarkFailed()
	}
	o.engine.LiftLimit()
}

// keepReplaced makes all further rounds keep what they replace, because the results may be incomplete. The job can
// still succeed, if a silent mount confirms its changes in a later attempt.
func (o *outputs) keepReplaced() {
	if o.engine != nil {
		o.engine.MarkFailed()
	}
}

// keepLocks makes close leave the locks at the destinations, so that a successor can take them over.
func (o *outputs) keepLocks() {
	if o.engine != nil {
		o.engine.MarkSalvageable()
	}
}

// finish runs the last round, given the losses that no snapshot can show, and reports whether another attempt could
// save more. If the job has failed, it keeps what the round replaces or removes, and prints how to get that back.
func (o *outputs) finish(ctx context.Context, v *verdict) (salvageable bool, err error) {
	if len(o.specs) == 0 {
		return false, nil
	}

	// All destinations get one state together. If another job has taken one of them, none gets anything, not even
	// survivors.
	if err := o.checkLocks(ctx); err != nil {
		return true, err
	}

	log := o.g.log
	logs := make([]*transferLog, len(o.specs))
	for i, spec := range o.specs {
		logs[i] = newTransferLog(log, nameOutput(spec)+" to "+spec.External, "done, no files were left to copy")
	}

	// Files on a dead node are named before any copying, because the job may be killed before the final message.
	list := newMissingList(o.specs)
	result := o.engine.Finish(ctx, round.FinishOptions{
		Failed:    o.failed.Load(),
		Losses:    v.losses,
		Unstored:  v.unstored,
		Finalized: true,
		Salvaged:  o.salvaged,
		Report:    func(i int, p transfer.Progress) { logs[i].report(p) },
		OnMissing: func(m round.MissingError) { log.Print("saving what survives; ", list.shorten(m.Error())) },

		IsRestarting: o.isRestarting,
	})

	// Missing files are collected apart from other failures, so that one message names those of all destinations.
	var missing round.MissingError
	for i, r := range result.Specs {
		for _, line := range r.Notices {
			log.Print(line)
		}
		logs[i].finish(r.Progress, r.Err())
		missing = append(missing, r.Missing...)
		err = errors.Join(err, r.Failure)
	}
	if len(result.Specs[0].Undo) > 0 {
		log.Print(describeUndo(o.specs, result.Specs, o.failed.Load()))
	}

	// The early list is out of date now: the node may have returned, or more files may have failed.
	list.remove()
	if len(missing) > 0 {
		err = errors.Join(err, errors.New(list.shorten(missing.Error())))
	}

	// The error may only mean that a recovery has taken over the commit, which leaves the job its destination. So the
	// locks decide whether the job may still ask for another run.
	if errors.Is(err, publish.ErrSuperseded) {
		_ = o.checkLocks(ctx)
		return true, err
	}
	return result.Salvageable, err
}

// isRestarting implements [round.FinishOptions.IsRestarting].
func (o *outputs) isRestarting(id placement.NodeID) bool {
	// After a termination signal, SIGKILL is near, and the remaining time belongs to the survivors.
	if o.terminated.Load() {
		return false
	}
	return slices.ContainsFunc(o.g.nodes, func(n *node) bool {
		return n.Node == string(id) && !n.isLost() && n.getLastPing().RestartsDaemon
	})
}

// describeUndo gives one command line for each kept state, which takes all destinations there.
func describeUndo(specs []stage.Spec, results []round.SpecResult, hasFailed bool) string {
	var lines []string
	for state := range results[0].Undo {
		var commands []string
		for i, r := range results {
			// Stage-outs may share a destination, where one command undoes them all.
			command := FormatUndo(specs[i].External, r.Undo[state])
			if r.Undo[state] != "" && !slices.Contains(commands, command) {
				commands = append(commands, command)
			}
		}
		lines = append(lines, strings.Join(commands, " && "))
	}

	reason := "stage-out began while some writes were unconfirmed"
	if hasFailed {
		reason = "the job did not end normally"
	}
	return reason + ", so the files that were replaced or removed at the end are kept. To bring them back:\n  " +
		strings.Join(lines, "\nIf that state is from the middle of a save, go further back:\n  ")
}

// FormatUndo returns the shell command that restores the set of kept files id at a destination.
func FormatUndo(destination, id string) string {
	// The user's PATH may lack this program, or have another version.
	program, err := os.Executable()
	if err != nil {
		program = "benchfs"
	}
	return process.QuoteWords(program, "drain", "undo", stage.Spec{External: destination, Path: "/"}.String(), id)
}
