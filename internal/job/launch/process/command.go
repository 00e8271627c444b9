package process

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Exit codes of a command that did not run or was killed, as in a shell.
const (
	ExitNotExecutable = 126
	ExitNotFound      = 127
	ExitSignalBase    = 128
)

// ExitInterrupted is the exit status of a job that was stopped or has lost a node, and should be run again. It is
// EX_TEMPFAIL of sysexits.h.
const ExitInterrupted = 75

// ExitPollInterval is the time between checks for the exit of processes that are not children of this one. It is
// shorter than timing.PollInterval because such waits are brief, and delay the end of the job.
const ExitPollInterval = 10 * time.Millisecond

// RunCommand runs cmd on this process's standard streams and returns its exit code. It forwards
// signals. After the first that asks for termination, it calls onStop and kills the command once
// grace has passed; left is the part of grace that then remains. A command that dies of SIGTERM counts as
// terminated too.
func RunCommand(
	cmd *exec.Cmd, signals <-chan os.Signal, grace time.Duration, onStop func(),
) (code int, left time.Duration, err error) {
	// Pdeathsig ends the command if this process is killed, so that an agent can stage out. The kernel sends it
	// when the parent thread exits, so that thread must stay this goroutine's until the command has ended.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	// With a terminal, the command must stay in this process group to read from it, and receives
	// Ctrl-C directly. Otherwise a group of its own lets signals reach its children.
	terminal, foreground := InspectTerminal()
	cmd.Stdin = os.Stdin
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: !terminal, Pdeathsig: syscall.SIGTERM}
	if err := startAsOOMVictim(cmd); errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		return ExitNotFound, 0, err
	} else if err != nil {
		return ExitNotExecutable, 0, err
	}

	send := func(s os.Signal) {
		if terminal {
			_ = cmd.Process.Signal(s) // it may have exited
		} else {
			_ = syscall.Kill(-cmd.Process.Pid, s.(syscall.Signal))
		}
	}

	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	var deadline time.Time
	var expired <-chan time.Time
	for {
		select {
		case s := <-signals:
			// The terminal has sent this to the command too. Forwarding would double it, and for a shell or a
			// debugger Ctrl-C does not mean that the job should end.
			if s == syscall.SIGINT && foreground {
				continue
			}

			// Only the first signal starts the grace period. A scheduler repeats SIGTERM, and each extension would
			// come out of the time that is left for stage-out.
			// SIGUSR1 and SIGUSR2 are only passed on, since jobs use them to request a checkpoint and then
			// continue.
			if IsStopSignal(s) && expired == nil {
				deadline = time.Now().Add(grace)
				expired = time.After(grace)
				onStop()
			}
			send(s)
		case <-expired:
			send(syscall.SIGKILL)
		case err := <-exited:
			// An unsuccessful exit is the command's result, and no error of ours. Only a failure of the wait itself
			// is one.
			if cmd.ProcessState == nil {
				return 1, 0, err
			}

			// A scheduler signals all processes, and may reach the command before this one. A shell then dies at
			// once while its children are still saving their state. They get the same grace as if the signal had
			// come through here, or stage-out would miss what they write.
			if expired == nil && ExitCode(cmd.ProcessState) == ExitSignalBase+int(syscall.SIGTERM) {
				deadline = time.Now().Add(grace)
				expired = time.After(grace)
				onStop()
			}

			// Children that outlive a terminated command get the rest of the grace period. With a terminal they are
			// in our own process group, which must not be killed.
			if expired != nil && !terminal {
				killGroupAt(cmd.Process.Pid, deadline)
			}

			// If the command was not terminated, deadline is the zero time, and no grace is left.
			return ExitCode(cmd.ProcessState), max(0, time.Until(deadline)), nil
		}
	}
}

// killGroupAt waits for the rest of a process group, such as the children of a shell, and kills those
// that remain at the deadline.
func killGroupAt(group int, deadline time.Time) {
	for syscall.Kill(-group, 0) == nil {
		if time.Now().After(deadline) {
			_ = syscall.Kill(-group, syscall.SIGKILL) // they may have exited
			return
		}
		time.Sleep(ExitPollInterval)
	}
}

// IsStopSignal reports whether a forwarded signal asks the job to end.
func IsStopSignal(s os.Signal) bool { return s != syscall.SIGUSR1 && s != syscall.SIGUSR2 }

// ExitCode returns the status that a shell would report.
func ExitCode(p *os.ProcessState) int {
	if status := p.Sys().(syscall.WaitStatus); status.Signaled() {
		return ExitSignalBase + int(status.Signal())
	}
	return p.ExitCode()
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
