package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
)

// Descendants are a command and all processes that it has started on this host, as kept by its reaper. Nil stands for
// none. The owner must call Kill or Release.
type Descendants struct {
	reaper *exec.Cmd
	socket *os.File
	ended  chan struct{} // closed when the reaper has exited
}

// startReaper runs cmd below a reaper. program is an executable that calls [RunReaper].
func startReaper(program string, cmd *exec.Cmd) (*Descendants, error) {
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, os.NewSyscallError("socketpair", err)
	}
	d := &Descendants{socket: os.NewFile(uintptr(ends[0]), "reaper"), ended: make(chan struct{})}

	// The reaper inherits its end under the same number. ExtraFiles would replace descriptor 3, which a launcher may
	// have passed for the command, as MPICH does with PMI_FD.
	d.reaper = exec.Command(program, reaperArgument, strconv.Itoa(ends[1]))
	d.reaper.Env = cmd.Environ() // an agent recognizes the reapers of its job by it
	d.reaper.Stdin = os.Stdin
	d.reaper.Stdout = os.Stdout
	d.reaper.Stderr = os.Stderr
	_, err = unix.FcntlInt(uintptr(ends[1]), unix.F_SETFD, 0)
	if err == nil {
		err = d.reaper.Start()
	}
	if err != nil {
		return nil, errors.Join(err, d.socket.Close(), unix.Close(ends[1]))
	}
	_, _ = unix.FcntlInt(uintptr(ends[1]), unix.F_SETFD, unix.FD_CLOEXEC) // it has just worked
	go func() {
		defer close(d.ended)
		_ = d.reaper.Wait() // awaitCommand looks at the status

		// awaitCommand must see the end of the socket now. A child that another goroutine has started together with
		// the reaper has inherited this end too, so closing it would not be enough.
		_ = unix.Shutdown(ends[1], unix.SHUT_RDWR)
		_ = unix.Close(ends[1])
	}()

	d.send(startOrder{
		Path: []byte(cmd.Path),
		Args: []byte(strings.Join(cmd.Args, "\x00")),
		Env:  []byte(strings.Join(cmd.Environ(), "\x00")),
	})
	return d, nil
}

// send ignores errors, which mean that the reaper has exited.
func (d *Descendants) send(message any) { _ = json.NewEncoder(d.socket).Encode(message) }

// sendKill has the reaper kill the command and all its descendants.
func (d *Descendants) sendKill() {
	d.send(syscall.SIGKILL)

	// Ctrl-Z suspends the reaper too. If only 'benchfs run' is continued afterwards, the job would never end.
	_ = d.reaper.Process.Signal(syscall.SIGCONT) // it may have exited
}

// awaitCommand waits for the end of the command itself.
func (d *Descendants) awaitCommand() (r exitReport) {
	if json.NewDecoder(d.socket).Decode(&r) == nil {
		return r
	}
	<-d.ended
	state := d.reaper.ProcessState
	r.Code = max(ExitCode(state), 1)
	r.Error = fmt.Sprintf("the command's parent process has ended (%v)", state)
	return r
}

// awaitOrKill gives the descendants of a stopped command the rest of the grace period. Signals are still forwarded,
// since the command may have died of its own SIGTERM before this process got one. Each stop signal is announced to
// onStop, unless it comes from the keyboard.
func (d *Descendants) awaitOrKill(deadline time.Time, signals <-chan os.Signal, onStop func()) {
	for expired := time.After(time.Until(deadline)); ; {
		select {
		case s := <-signals:
			// The terminal has sent this to the descendants too, as it does while the command runs.
			if IsFromKeyboard(s) {
				continue
			}
			if IsStopSignal(s) {
				onStop()
			}
			d.send(s)
		case <-expired:
			d.sendKill()
			return
		case <-d.ended:
			return
		}
	}
}

// Ended returns a channel that is closed when no process is left. d must not be nil.
func (d *Descendants) Ended() <-chan struct{} { return d.ended }

// Describe returns a phrase for each process that is still running. The list is empty only if there is none.
func (d *Descendants) Describe() (names []string) {
	if d == nil || periodic.IsClosed(d.ended) {
		return nil
	}
	for _, p := range listDescendants(d.reaper.Process.Pid) {
		names = append(names, fmt.Sprintf("%s (process %d)", p.Comm, p.PID))
	}

	// Usually the reaper is just exiting. But a listing also misses a process that forks and exits meanwhile.
	if names == nil && wait.Within(context.Background(), d.ended, timing.PollInterval) != nil {
		return []string{"a background process"}
	}
	return names
}

// Kill kills the processes. It waits for their end only briefly, since one may hang in a call on the job's mount.
func (d *Descendants) Kill() {
	if d == nil {
		return
	}
	d.sendKill()
	_ = wait.Within(context.Background(), d.ended, timing.SessionTick)
	d.Release()
}

// Release lets the processes outlive the job.
func (d *Descendants) Release() {
	if d != nil {
		_ = d.socket.Close() // nothing is buffered
	}
}
