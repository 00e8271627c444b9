package process

import (
	"errors"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Exit codes of a command that did not run or was killed, as in a shell.
const (
	ExitNotExecutable = 126
	ExitNotFound      = 127
	ExitSignalBase    = 128
	ExitKeyboard      = ExitSignalBase + int(syscall.SIGINT) // Ctrl-C, unlike ExitInterrupted
	ExitTerminated    = ExitSignalBase + int(syscall.SIGTERM)
)

// ExitInterrupted is the exit status of a job that was stopped or has lost a node, and should be run again. It is
// EX_TEMPFAIL of sysexits.h.
const ExitInterrupted = 75

// InterruptedNotice explains [ExitInterrupted] to a user whose command has had another status.
const InterruptedNotice = "the job was interrupted, so its exit status is 75; run it again to continue"

// ExitPollInterval is the time between checks for the exit of processes that are not children of this one. It is
// shorter than timing.PollInterval because such waits are brief, and delay the end of the job.
const ExitPollInterval = 10 * time.Millisecond

// Result is how a command has ended.
type Result struct {
	Code      int           // its exit status, as a shell would report it
	Grace     time.Duration // what remains of the grace period; 0 unless that has begun
	Leftovers *Descendants  // what it has left running
}

// RunCommand runs cmd on this process's standard streams, below a reaper that it starts from program. It forwards
// signals. After the first stop signal, it calls onStop, and kills the command and its descendants once grace has
// passed. A command also counts as stopped if it exits after its reaper has got a stop signal. The status
// [ExitTerminated] alone only starts the grace period. The result is valid even with an error, which means that the
// command could not be run to its end.
func RunCommand(
	program string, cmd *exec.Cmd, signals <-chan os.Signal, grace time.Duration, onStop func(),
) (Result, error) {
	if cmd.Err != nil {
		return Result{Code: ExitNotFound}, cmd.Err
	}
	all, err := startReaper(program, cmd)
	if err != nil {
		return Result{Code: ExitNotExecutable}, err
	}
	exited := make(chan exitReport, 1)
	go func() { exited <- all.awaitCommand() }()

	// Only the first signal starts the grace period. A scheduler repeats SIGTERM, and each extension would come out of
	// the time that is left for stage-out.
	var deadline time.Time
	var expired <-chan time.Time
	beginGrace := sync.OnceFunc(func() {
		deadline = time.Now().Add(grace)
		expired = time.After(grace)
	})
	stop := sync.OnceFunc(func() {
		beginGrace()
		onStop()
	})

	for {
		select {
		case s := <-signals:
			// The terminal has sent this to the command too. Forwarding would double it, and for a shell or a
			// debugger Ctrl-C does not mean that the job should end.
			if IsFromKeyboard(s) {
				continue
			}

			// Other signals are only passed on, since jobs use them to request a checkpoint and then continue.
			if IsStopSignal(s) {
				stop()
			}
			all.send(s)
		case <-expired:
			all.sendKill()
		case exit := <-exited:
			// A scheduler signals all processes, and may reach the command before this one. A shell then dies at
			// once while its children are still saving their state. They get the same grace as if the signal had
			// come through here, or stage-out would miss what they write. But the status does not prove a stop: a
			// script that ends with 'kill $!; wait $!' or 'kill 0' has it too, and would be run again forever.
			if exit.Code == ExitTerminated {
				beginGrace()
			}

			// A command with a handler may likewise exit with 0 before this process has seen its own signal. Only the
			// reaper knows the order of the two events, and without it the job would count as a success.
			if exit.WasStopped {
				stop()
			}

			if expired != nil {
				all.awaitOrKill(deadline, signals, stop)
			}

			// If the grace period has not begun, deadline is the zero time, and no grace is left.
			result := Result{Code: exit.Code, Grace: max(0, time.Until(deadline)), Leftovers: all}
			if exit.Error != "" {
				return result, errors.New(exit.Error)
			}
			return result, nil
		}
	}
}

// ExitCode returns the status that a shell would report.
func ExitCode(p *os.ProcessState) int { return decodeStatus(p.Sys().(syscall.WaitStatus)) }

func decodeStatus(status syscall.WaitStatus) int {
	if status.Signaled() {
		return ExitSignalBase + int(status.Signal())
	}
	return status.ExitStatus()
}

// InspectTerminal reports whether this process has a controlling terminal, and whether it is in that
// terminal's foreground process group.
func InspectTerminal() (terminal, foreground bool) {
	tty, err := os.Open("/dev/tty")
	if err != nil {
		return false, false
	}
	defer tty.Close()
	group, err := unix.IoctlGetUint32(int(tty.Fd()), unix.TIOCGPGRP)
	return true, err == nil && int(group) == syscall.Getpgrp()
}
