package launch

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/rendezvous"
)

// execution takes a job whose cluster is ready to its end. It passes the events to the job's [lifecycle], and carries
// out the actions.
type execution struct {
	job        *Job
	outputs    *outputs
	background *background
	salvage    control.SalvageAdvice
	leftovers  *process.Descendants // of the command; nil if instances run it, since those kill their own

	endWait context.CancelFunc // for the processes that the command has left, and for crashed daemons
	abort   context.CancelFunc

	// mu guards life. It is held during the actions too, so that no caller returns before they are complete. The
	// command must not be signaled before the drain keeps what it replaces, for example.
	mu   sync.Mutex
	life lifecycle
}

// run runs the command and finishes the job. signals are those that are meant for the command.
func (e *execution) run(signals <-chan os.Signal) (status int, _ error) {
	j := e.job
	g := e.outputs.g
	finishing, abort := context.WithCancel(context.Background())
	defer abort()
	waiting, endWait := context.WithCancel(finishing)
	defer endWait()
	e.abort = abort
	e.endWait = endWait

	// However the command ends, even if it cannot be started, the steps after it still run. A failed job's
	// checkpoints and logs are results too, and the nodes must be cleaned up.
	e.update((*lifecycle).startCommand)
	record := jobreport.Job{Command: j.Command, Start: time.Now()}
	var grace time.Duration
	var listLeftovers func() []string
	var commandErr error
	switch m := j.instances; {
	case len(j.Command) == 0:
	case m != nil:
		order := rendezvous.RunOrder{Env: j.listVariables(g), Salvage: e.salvage.Repeat}
		record.ExitCode, grace = m.RunCommands(g.mounts, g.isWhole, order, signals, e.stop)
		listLeftovers = m.ListLeftovers
	default:
		var result process.Result
		result, commandErr = j.runCommand(j.listVariables(g), signals, e.stop)
		record.ExitCode = result.Code
		grace = result.Grace
		e.leftovers = result.Leftovers
		listLeftovers = e.leftovers.Describe
	}
	record.End = time.Now()

	var patience time.Duration
	e.apply(func(l *lifecycle) (a actions) {
		a, patience = l.endCommand(record.ExitCode, grace)
		return a
	})
	e.outputs.hurry(false)

	// Nothing else reads the signals now, and another instance may yet get one.
	go e.watchSignals(finishing, signals)
	if j.instances != nil {
		unregister := context.AfterFunc(j.instances.Ending(), e.stop)
		defer unregister()
	}

	// The background work ends after this wait, so that the drain keeps saving what the leftovers write.
	s := newFinalizer(g, j.StageOut)
	s.listLeftovers = listLeftovers
	hasWaited := s.awaitWriters(waiting, patience)
	e.update(func(l *lifecycle) {
		l.beginSaving(hasWaited)
		s.isStopped = l.stoppedBy != notStopped
	})
	e.background.finish(finishing, &record)

	happened, finishErr := e.finish(finishing, waiting, s, record)
	err := errors.Join(commandErr, finishErr)
	happened.failed = err != nil
	happened.evicted = j.instances != nil && j.instances.HasSignaledInstance()
	var rule rendezvous.StatusRule
	e.update(func(l *lifecycle) {
		rule = l.newStatusRule(happened)
		status = l.end(happened)
	})
	if j.instances != nil {
		j.instances.SetStatusRule(rule)
	}

	// Otherwise a user would see a failure without any error.
	if status == process.ExitInterrupted && record.ExitCode != status {
		g.log.Print(process.InterruptedNotice)
	}
	return status, err
}

// update is apply for an event without actions.
func (e *execution) update(event func(*lifecycle)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	event(&e.life)
}

// apply runs an event of the lifecycle, and performs the resulting actions.
func (e *execution) apply(event func(*lifecycle) actions) {
	e.mu.Lock()
	defer e.mu.Unlock()
	a := event(&e.life)
	if a&keepReplaced != 0 {
		e.outputs.hurry(true)
	}
	if a&beginGrace != 0 {
		e.beginGrace()
	}
	if a&offerAbort != 0 {
		e.outputs.g.log.Print("finishing the job; interrupt again to abort stage-out and keep the data")
	}
	if a&abort != 0 {
		e.abort()
	}
}

// stop is called when the job is told to end, during the command or after it.
func (e *execution) stop() {
	// A line that is written for several nodes has the same statuses on one, hence the test of Rank.
	reason := bySignal
	if m := e.job.instances; m != nil && m.HasFailedCommand() {
		reason = byFailedCommand
	} else if e.job.Rank != nil {
		reason = byEviction
	}
	e.apply(func(l *lifecycle) actions { return l.stop(reason) })
}

// beginGrace cuts the waits for leftover processes and crashed daemons down to the grace period, hurries the drain, and
// prints the way to salvage while that is still possible.
func (e *execution) beginGrace() {
	o := e.outputs
	time.AfterFunc(e.job.Grace, e.endWait)
	o.terminated.Store(true)
	if d := e.background.drainer; d != nil {
		d.Hurry()
	}

	// A job that has lost its destination has no stage-out, and ends with other advice.
	if len(o.specs) > 0 && o.owned.Err() == nil {
		o.g.log.Printf("terminating. If stage-out does not finish, %s", e.salvage.Repeat)
	}
}

func (e *execution) isInterrupted() (yes bool) {
	e.update(func(l *lifecycle) { yes = l.isInterrupted() })
	return yes
}

// watchSignals handles the signals that arrive after the command has exited, until ctx ends.
func (e *execution) watchSignals(ctx context.Context, signals <-chan os.Signal) {
	for {
		select {
		case <-ctx.Done():
			return
		case s := <-signals:
			// The rule is the same as during the command. The signal may have ended the processes that the command has
			// left, and the job must not then count as a success.
			if process.IsStopSignal(s) && !process.IsFromKeyboard(s) {
				e.stop()
			}
			if s == syscall.SIGINT {
				e.apply((*lifecycle).interrupt)
			}
		}
	}
}

// finish stages out, reports and stops the cluster. Stage-out precedes the report because time may be short. ctx
// ends if the user aborts. waiting also ends with the grace period, and cuts short only the wait for a crashed daemon.
func (e *execution) finish(ctx, waiting context.Context, s *finalizer, record jobreport.Job) (i incidents, err error) {
	j := e.job
	o := e.outputs
	g := o.g
	profiles, salvageable, stageErr := s.saveResults(ctx, o)

	// Rank 0 asks its instances later in any case, and rides out an outage then. But a failed stage-out must be blamed
	// on a vanished host now, before the nodes learn whether the job was interrupted. A user who has aborted the
	// stage-out wants no further wait.
	mustConfirm := (j.instances == nil || stageErr != nil) && ctx.Err() == nil
	i.lostNode = j.instances != nil && j.instances.HasLostInstance() || s.hasLostNode(waiting, mustConfirm)
	i.lostDestination = o.isSuperseded()
	i.hasRival = o.hasRival(ctx)
	o.close(salvageable)
	record.Profiles = profiles
	if d := record.Drain; d != nil {
		d.CopiedAfterBytes = o.engine.Copied() - d.CopiedBytes
	}
	if j.Report != "" {
		if reportErr := j.writeReport(ctx, o, record); reportErr != nil {
			err = errors.Join(err, fmt.Errorf("write report %s: %v", j.Report, reportErr))
		}
	}

	// Leftover processes must be dead before the unmount, or they would write to the directory underneath.
	e.leftovers.Kill()
	if len(j.StageOut) > 0 && !salvageable {
		g.preventTakeover(ctx, j.Outage, j.isInstanceGone)
	}

	// The hints need the cluster, but are printed last, where the user will look.
	// A command that was interrupted may not have reached its data yet.
	var hints []string
	mayHaveLostResults := stageErr != nil && record.ExitCode == 0
	if !mayHaveLostResults && !e.isInterrupted() {
		hints = j.listHints(ctx, o, record)
	}

	// The data stays if another attempt could save more, and after a salvage run that was not asked to save anything.
	onlyInspects := j.Salvage != "" && len(j.StageOut) == 0
	e.update(func(l *lifecycle) { g.isInterrupted = l.asksForRestart(i) })
	if g.mustResign(salvageable, stageErr) {
		i.lostNode = true
		e.leaveToSuccessor(ctx)
	} else {
		err = errors.Join(err, g.stop(salvageable || onlyInspects))
	}
	if errors.Is(stageErr, errReplaced) && !i.hasRival {
		stageErr = fmt.Errorf("%w. If that node has not finished the stage-out, %s", stageErr, e.salvage.Repeat)
	} else if salvageable {
		stageErr = describeIncomplete(stageErr, e.salvage, i.lostDestination)
	}
	for _, line := range hints {
		g.log.Print("hint: ", line)
	}
	return i, errors.Join(err, stageErr)
}

// leaveToSuccessor resigns. It also keeps this process from exiting while the nodes are saving the results, since a
// scheduler would kill them when its batch script ends. ctx ends if the user aborts.
func (e *execution) leaveToSuccessor(ctx context.Context) {
	g := e.outputs.g
	g.resign()

	// An instance waits for its own agent in any case, after it has announced the job's outcome. That announcement also
	// shortens the agent's wait for a successor that falls silent, so a wait here must not delay it.
	if e.job.instances != nil {
		e.job.leavesAgent = true
		return
	}
	g.log.Print("waiting until the nodes have finished the job")
	g.awaitAgents(ctx, e.job.Outage)
}
