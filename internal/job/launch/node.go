package launch

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume"
)

// node is a coordinator's handle on an agent. It is a [transfer.Worker].
type node struct {
	hello
	http *http.Client

	pinging sync.Mutex  // held during a ping
	seen    eventCursor // guarded by pinging

	launcher    *launcher                   // of the latest agent, if it has its own in this process
	relaunch    func(context.Context) error // nil if this process cannot replace the agent
	relaunching sync.Mutex                  // held during relaunch
	abandoned   bool                        // given up before the first ping, so its agent cleans up by itself

	// mu guards the fields below.
	mu       sync.Mutex
	contact  context.Context // canceled when the node is lost, and nil until it responds again
	lose     context.CancelFunc
	lastPing pingReply
	mountEnd string    // see group.recordMountEnd
	state    nodeState // what a relaunched agent must know
	stopped  bool      // an agent has been told to clean up, so its exit needs no relaunch

	pageReports  volume.PageReports // of its mount, as of the latest check
	knownReports uint64             // how many of those had ended before the drain's current snapshot
}

func (n *node) update(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

func (n *node) isStopped() (stopped bool) {
	n.update(func() { stopped = n.stopped })
	return stopped
}

func (n *node) markReached(r pingReply) {
	n.update(func() {
		// If agent and mount were killed together, the next agent does not know what the mount was changing.
		if r.MountEnd == agentDied && len(r.Uncommitted) == 0 {
			r.Uncommitted = n.lastPing.Uncommitted
		}
		n.lastPing = r
		if n.contact == nil {
			n.contact, n.lose = context.WithCancel(context.Background())
		}
	})
}

func (n *node) markLost() {
	n.update(func() {
		n.lose()
		n.contact = nil
	})
}

func (n *node) getContact() (contact context.Context) {
	n.update(func() { contact = n.contact })
	return contact
}

func (n *node) isLost() bool { return n.getContact() == nil }

func (n *node) getLastPing() (r pingReply) {
	n.update(func() { r = n.lastPing })
	return r
}

func (n *node) getMountEnd() (reason string) {
	n.update(func() { reason = n.mountEnd })
	return reason
}

// Do implements [transfer.Worker].
func (n *node) Do(ctx context.Context, t transfer.Task) (transfer.Result, error) {
	r, err := methodStage.call(ctx, n, t)
	if err != nil {
		err = fmt.Errorf("%s: %w", n.Node, err)
	}
	return r, err
}

// launch starts an agent in place of the previous one, sends it p and waits for its answer.
func (n *node) launch(ctx context.Context, a Allocation, program string, p plan) (hello, error) {
	h, next, err := a.startAgent(ctx, program, p)
	if err != nil {
		return h, err
	}
	n.launcher.close(0)
	n.launcher = next
	return h, nil
}

// launcher is ssh or the agent itself.
type launcher struct {
	child  *localcluster.Child
	stdout *os.File // what follows the hello
	stderr *os.File // in memory
}

// interruptedError means that ssh has lost its connection, or that a starting agent was killed.
type interruptedError struct{ error }

// exitDisconnected is the exit code of ssh when its connection has failed.
const exitDisconnected = 255

// startLauncher runs cmd and exchanges the plan for the agent's hello.
func startLauncher(ctx context.Context, cmd *exec.Cmd, p plan) (h hello, _ *launcher, err error) {
	l := &launcher{}
	if err = l.start(ctx, cmd, p, &h); err == nil {
		return h, l, nil
	}
	l.close(quitTimeout)

	// Without a ProcessState the launcher could not even be started. If ctx has ended, a SIGKILL may have been our own.
	if cmd.ProcessState != nil && ctx.Err() == nil {
		if code := exitCode(cmd.ProcessState); code == exitDisconnected || code == exitSignalBase+int(syscall.SIGKILL) {
			err = interruptedError{err}
		}
	}
	return h, nil, err
}

// start does the work of startLauncher. The caller must close l even after an error.
func (l *launcher) start(ctx context.Context, cmd *exec.Cmd, p plan, answer *hello) (err error) {
	// Standard error goes to a file in memory. A pipe would break when this process dies, whereas the agent must
	// outlive us. A temporary file would keep a cluster from being stopped when the disk is full.
	l.stderr, err = createMemoryFile()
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
		if text, ok := strings.CutPrefix(lines.Text(), helloPrefix); ok {
			return json.Unmarshal([]byte(text), answer)
		}
	}

	if ctx.Err() != nil {
		return l.withOutput(context.Cause(ctx))
	}

	// The output has ended without that line. Only after the launcher's exit are its status and its message
	// complete.
	_ = l.child.Stop(launcherTimeout)
	return l.withOutput(fmt.Errorf("%s: %s", cmd.Args[0], cmd.ProcessState))
}

// withOutput appends the end of the launcher's error output to err.
func (l *launcher) withOutput(err error) error {
	if text := localcluster.ReadTail(l.stderr, 4<<10); text != "" {
		return fmt.Errorf("%w\n%s", err, text)
	}
	return err
}

// launcherTimeout is how long srun or ssh may take to exit after its agent was released. Killing srun too early can end
// an agent that is still cleaning up.
const launcherTimeout = 5 * time.Second

// quitTimeout replaces launcherTimeout after a failure, when the launcher may never exit. It is enough for a live agent
// to see the end of its input and release its directory.
const quitTimeout = time.Second

// close ends the launcher's input, and kills it after timeout. l may be nil.
func (l *launcher) close(timeout time.Duration) {
	if l == nil {
		return
	}
	if l.child != nil {
		_ = l.child.Stop(timeout) // failures were reported when they happened
	}
	_ = l.stdout.Close()
	_ = l.stderr.Close()
}
