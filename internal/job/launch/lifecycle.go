package launch

import (
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// phase is how far a job has got. A job passes through the phases in order. One that fails to start goes straight from
// starting to ended.
type phase int

const (
	starting        phase = iota // the nodes start, and data is staged in
	running                      // the command runs
	awaitingWriters              // it has exited, but may have left processes and open files
	saving                       // the mounts commit, and the results are copied out
	ended
)

// stopReason says why a job was told to end. Only the first reason counts.
type stopReason int

const (
	notStopped stopReason = iota
	// bySignal is a termination signal for a job with a single 'benchfs run'. It is passed on to the command, whose
	// answer then is the job's.
	bySignal
	// byEviction is such a signal for any one of several instances, or the loss of one. The other commands are stopped
	// by BenchFS, so their statuses mean nothing.
	byEviction
	// byFailedCommand is the failure of the command of one instance.
	byFailedCommand
)

// actions are what the coordinator must do after an event.
type actions uint8

const (
	// beginGrace prepares for a SIGKILL, which will follow without notice.
	beginGrace actions = 1 << iota
	// keepReplaced makes the drain keep what it replaces from now on, since the results may be half written.
	keepReplaced
	// offerAbort tells the user that another interrupt will abort.
	offerAbort
	// abort gives up all waits and stage-out. The nodes keep the data.
	abort
)

// lifecycle decides what a job does when it is told to end, and which exit status it has. It has no lock, no clock and
// no I/O; [execution] carries out its decisions. Each event has a method, which panics if it comes in a phase in which
// that event cannot happen.
type lifecycle struct {
	hasCommand bool          // false for a salvage run that only saves
	linger     time.Duration // for processes that the command has left; 0 if their output would not be saved

	phase      phase
	stoppedBy  stopReason
	isCutShort bool // it was stopped, and the command or the processes that it has left may not have finished
	hasWaited  bool // for such processes
	interrupts int  // since the command has exited
	exitCode   int  // of the command
}

func (l *lifecycle) advance(from, to phase) {
	if l.phase != from {
		panic(fmt.Sprintf("job cannot go from phase %d to %d", l.phase, to))
	}
	l.phase = to
}

// startCommand ends the start.
func (l *lifecycle) startCommand() { l.advance(starting, running) }

// stop is a request to end the job. During the start, such a request cancels a context instead.
func (l *lifecycle) stop(reason stopReason) actions {
	// A scheduler repeats its signal, and each new grace period would come out of the time for stage-out.
	if l.stoppedBy != notStopped || l.phase == ended {
		return 0
	}
	l.stoppedBy = reason

	// A scheduler that signals all processes may reach those that the command has left first. Their death then ends the
	// wait, and cannot be told from the end of their work.
	l.isCutShort = l.phase != saving || l.hasWaited

	// The command's exit code is not awaited, since many programs exit with 0 on SIGTERM, even in the middle of a save.
	return beginGrace | keepReplaced
}

// endCommand takes the command's exit code, and what is left of the grace period if it was stopped. It also returns how
// long to wait for the processes that it has left.
func (l *lifecycle) endCommand(code int, grace time.Duration) (actions, time.Duration) {
	l.advance(running, awaitingWriters)
	l.exitCode = code
	if grace == 0 {
		grace = l.linger
	}

	// A salvage run without a command has the code 0, but that says nothing about how the earlier job has ended.
	if code != 0 || !l.hasCommand {
		return keepReplaced, grace
	}
	return 0, grace
}

// interrupt is a SIGINT after the command has exited. Only a second one aborts, since the first may have been meant for
// the command.
func (l *lifecycle) interrupt() actions {
	l.interrupts++
	if l.interrupts == 1 {
		return offerAbort
	}
	return abort
}

// beginSaving ends the wait for writers. hasWaited says that some have outlasted the command by more than a moment.
func (l *lifecycle) beginSaving(hasWaited bool) {
	l.advance(awaitingWriters, saving)
	l.hasWaited = hasWaited
}

// isInterrupted reports whether the job was stopped for another reason than a failure of its own command.
func (l *lifecycle) isInterrupted() bool { return l.stoppedBy == bySignal || l.stoppedBy == byEviction }

// incidents are what has happened to a job besides its command.
type incidents struct {
	lostNode        bool // or its mount
	lostDestination bool // the coordinator no longer has its lock
	hasRival        bool // another job is known to have taken that destination
	evicted         bool // one of several instances has received a termination signal, at any time
	failed          bool // some step has returned an error
}

// asksForRestart reports whether the job would have the status for another run if it ended now.
func (l *lifecycle) asksForRestart(i incidents) bool {
	trial := *l
	return trial.end(i) == process.ExitInterrupted
}

// newStatusRule returns a function that gives the status of a job which ends now, if its instances turn out to have had
// further incidents. Later changes to l do not affect it.
func (l *lifecycle) newStatusRule(known incidents) func(hasLostInstance, hasSignaledInstance bool) int {
	snapshot := *l
	return func(hasLostInstance, hasSignaledInstance bool) int {
		i := known
		i.lostNode = i.lostNode || hasLostInstance
		i.evicted = i.evicted || hasSignaledInstance
		trial := snapshot

		// The signal may have killed the processes for which the job has waited, however late it is reported.
		if hasSignaledInstance {
			trial.stop(byEviction)
		}
		return trial.end(i)
	}
}

// end returns the job's exit status.
func (l *lifecycle) end(i incidents) int {
	if l.phase == starting {
		l.phase = saving // there is nothing to save
	}
	l.advance(saving, ended)

	// A coordinator that was cut off from its nodes loses the destination to one of them, which saves the results. That
	// is still this job, which has been interrupted like any other that has lost nodes.
	isTakenFromJob := i.lostDestination && (i.hasRival || !i.lostNode)

	switch {
	// Another run would only take the destination back from the newer job. So the command must not ask for one either.
	case isTakenFromJob && l.exitCode == process.ExitInterrupted:
		return 1
	case isTakenFromJob: // keeps the cases below from asking for another run
	// The command's status cannot be trusted: it may have failed because of the loss, or have missed it.
	case i.lostNode && l.hasCommand:
		return process.ExitInterrupted
	// A scheduler that signals all processes may reach a command first. That command dies, and its peers on other hosts
	// may fail with any status before our own signal is reported. So the order of the reports proves nothing. If the
	// failure had a cause of its own, a next run that gets no signal ends with it.
	case l.exitCode != 0 && (i.evicted || l.stoppedBy == byEviction):
		return process.ExitInterrupted
	case !l.isCutShort || !l.hasCommand: // a stop that came after the end of the work has interrupted nothing
	case l.stoppedBy == byEviction:
		return process.ExitInterrupted
	// A program that saves its state on SIGTERM often exits with 0, but has not finished its work.
	case l.stoppedBy == bySignal && l.exitCode == 0:
		return process.ExitInterrupted
	}

	// The user has aborted stage-out. With any other status, even the command's own, a shell would continue its script.
	if i.failed && l.interrupts > 1 {
		return process.ExitKeyboard
	}
	if l.exitCode == 0 && (i.failed || i.lostDestination) {
		return 1
	}
	return l.exitCode
}
