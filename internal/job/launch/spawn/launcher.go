package spawn

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// Launcher is ssh or the agent itself.
type Launcher struct {
	child  *localcluster.Child
	stdout *os.File // what follows the hello
	stderr *os.File // in memory
}

// InterruptedError means that ssh has lost its connection, or that a starting agent was killed.
type InterruptedError struct{ Err error }

func (e InterruptedError) Error() string { return e.Err.Error() }

// exitDisconnected is the exit code of ssh when its connection has failed.
const exitDisconnected = 255

// StartLauncher runs cmd and exchanges the plan for the agent's hello.
func StartLauncher(ctx context.Context, cmd *exec.Cmd, p control.Plan) (h control.Hello, _ *Launcher, err error) {
	l := &Launcher{}
	if err = l.start(ctx, cmd, p, &h); err == nil {
		return h, l, nil
	}
	l.Close(QuitTimeout)

	// Without a ProcessState the launcher could not even be started. If ctx has ended, a SIGKILL may have been our own.
	if cmd.ProcessState != nil && ctx.Err() == nil {
		code := process.ExitCode(cmd.ProcessState)
		if code == exitDisconnected || code == process.ExitSignalBase+int(syscall.SIGKILL) {
			err = InterruptedError{err}
		}
	}
	return h, nil, err
}

// start does the work of StartLauncher. The caller must close l even after an error.
func (l *Launcher) start(ctx context.Context, cmd *exec.Cmd, p control.Plan, answer *control.Hello) (err error) {
	// Standard error goes to a file in memory. A pipe would break when this process dies, whereas the agent must
	// outlive us. A temporary file would keep a cluster from being stopped when the disk is full.
	l.stderr, err = process.CreateMemoryFile()
	if err != nil {
		return err
	}
	stdout, stdoutEnd, err := os.Pipe()
	if err != nil {
		return err
	}
	l.stdout = stdout
	cmd.Stdout = stdoutEnd
	cmd.Stderr = l.stderr
	l.child, err = localcluster.StartChild(cmd)

	// With this copy of the write end open, the read below would not end when the launcher exits.
	_ = stdoutEnd.Close()
	if err != nil {
		return err
	}

	// Closing the pipe is what interrupts that read if ssh hangs.
	unregister := context.AfterFunc(ctx, func() { _ = stdout.Close() })
	defer unregister()

	// The plan has secrets, which other users could see on a command line. The input stays open afterwards, since
	// its end would make the agent give up. A write fails if the launcher has exited, whose own message says more.
	_ = json.NewEncoder(l.child.Stdin).Encode(p)

	// Login scripts may print anything before the agent's line.
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		if text, ok := strings.CutPrefix(lines.Text(), control.HelloPrefix); ok {
			return json.Unmarshal([]byte(text), answer)
		}
	}

	if ctx.Err() != nil {
		return l.withOutput(context.Cause(ctx))
	}

	// The output has ended without that line. Only after the launcher's exit are its status and its message
	// complete.
	_ = l.child.Stop(LauncherTimeout)
	return l.withOutput(fmt.Errorf("%s: %s", cmd.Args[0], cmd.ProcessState))
}

// withOutput appends the end of the launcher's error output to err.
func (l *Launcher) withOutput(err error) error {
	if text := localcluster.ReadTail(l.stderr, 4<<10); text != "" {
		return fmt.Errorf("%w\n%s", err, text)
	}
	return err
}

// LauncherTimeout is how long srun or ssh may take to exit after its agent was released. Killing srun too early can end
// an agent that is still cleaning up.
const LauncherTimeout = 5 * time.Second

// QuitTimeout replaces LauncherTimeout after a failure, when the launcher may never exit. It is enough for a live agent
// to see the end of its input and release its directory.
const QuitTimeout = time.Second

// ReportLostCoordinator tells the agent not to wait for the coordinator that has sent its plan.
func (l *Launcher) ReportLostCoordinator() {
	_, _ = fmt.Fprintln(l.child.Stdin, control.CoordinatorLost) // the agent may have exited
}

// Release ends the launcher's input. An agent that has never had a coordinator then exits.
func (l *Launcher) Release() { _ = l.child.Stdin.Close() }

// Relay copies what the agent prints after its hello to w, and returns when the agent has exited.
func (l *Launcher) Relay(w io.Writer) {
	_, _ = io.Copy(w, l.stdout)
	_, _ = io.Copy(io.Discard, l.stdout) // a broken log must not end the wait
}

// Close ends the launcher's input, and kills it after timeout. l may be nil.
func (l *Launcher) Close(timeout time.Duration) {
	if l == nil {
		return
	}
	if l.child != nil {
		_ = l.child.Stop(timeout) // failures were reported when they happened
	}
	_ = l.stdout.Close()
	_ = l.stderr.Close()
}
