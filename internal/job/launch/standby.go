package launch

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/supervised"
	"github.com/benchfs/benchfs/internal/base/supervisor"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// heritage is what an agent shares with its standby, a process that becomes the next agent if this one dies.
type heritage struct {
	lock *os.File // of the node's directory
	// The daemon and the mount read from lifeline, so they end once no process has lifelineEnd open.
	lifeline, lifelineEnd *os.File
	// These are in memory, where a full disk cannot harm them and credentials are not left behind.
	plans   *os.File // each version of the agent's plan, one per line
	journal *os.File // the mount's; see [activity.ReadJournal]
}

// list returns the files in the order of their descriptors in the standby, which start at 3.
func (h *heritage) list() []**os.File {
	return []**os.File{&h.lock, &h.lifeline, &h.lifelineEnd, &h.plans, &h.journal}
}

func newHeritage(lock *os.File) (h *heritage, err error) {
	h = &heritage{lock: lock}
	for _, f := range []**os.File{&h.plans, &h.journal} {
		*f, err = createMemoryFile()
		if err != nil {
			return nil, err
		}
	}
	h.lifeline, h.lifelineEnd, err = os.Pipe()
	return h, err
}

func createMemoryFile() (*os.File, error) {
	fd, err := unix.MemfdCreate("benchfs", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), "memory"), nil
}

// inherit returns the files that this process has received as a standby.
func inherit() *heritage {
	h := &heritage{}
	for i, f := range h.list() {
		syscall.CloseOnExec(3 + i)
		*f = os.NewFile(uintptr(3+i), "inherited")
	}
	return h
}

func (h *heritage) savePlan(p plan) error {
	// Plans are appended, so that a kill in the middle of the write leaves the previous one intact. The newline
	// comes first, to separate this plan from such a torn one.
	text, err := json.Marshal(p)
	if err == nil {
		_, err = fmt.Fprintf(h.plans, "\n%s", text)
	}
	return err
}

// loadPlan returns the last plan that was saved completely.
func (h *heritage) loadPlan() (p plan, err error) {
	text, err := io.ReadAll(io.NewSectionReader(h.plans, 0, 1<<40))
	for _, line := range slices.Backward(bytes.Split(text, []byte("\n"))) {
		if json.Unmarshal(line, &p) == nil {
			return p, err
		}
	}
	if err != nil {
		return p, err
	}
	return p, errors.New("the previous agent has saved no plan")
}

// keepStandby runs a standby, and replaces it if it dies, until ctx is canceled.
func (h *heritage) keepStandby(ctx context.Context, program string, events *eventLog) {
	var warning sync.Once // the attempts never end, and the event log is never trimmed
	run := func() error {
		cmd := exec.Command(program, "standby")
		cmd.Stdout = os.Stdout // keeps the Slurm step alive if this agent dies; see stepScript

		// The standby holds these from its start, so the agent's death neither releases the lock nor ends the
		// lifeline.
		for _, f := range h.list() {
			cmd.ExtraFiles = append(cmd.ExtraFiles, *f)
		}
		c, err := localcluster.StartChild(cmd)
		if err != nil {
			warning.Do(func() { events.add(fmt.Sprintf("cannot start a standby for its agent: %v; retrying", err)) })
			return err
		}

		select {
		case <-c.Exited():
			// Any exit is an error, because nil would end the supervision.
			return errors.New("standby exited")
		case <-ctx.Done():
			// Child.Stop would close the standby's input first. It would take that for the death of this agent, and
			// become the next one.
			c.Signal(syscall.SIGKILL)
			<-c.Exited()
			return nil
		}
	}
	_ = supervisor.Forever().Run(ctx, run, nil) // never gives up
}

// How many seconds a process may be stopped before it is continued. A stray SIGSTOP would otherwise stall the job
// for good, since the process neither responds nor exits.
const (
	maxAgentPause = 3  // less than lostAfter
	maxChildPause = 15 // for a daemon or mount; less than the timeout of staging's clients
)

// limitPauses continues a process whenever it has been stopped for that many seconds, until exited is closed or ctx
// ends. A scheduler that suspends the job stops this process too.
func limitPauses(ctx context.Context, pid, seconds int, exited <-chan struct{}) {
	for stopped := 0; ; {
		select {
		case <-exited:
			return
		case <-ctx.Done():
			return
		case <-time.After(time.Second):
		}

		// Polls are counted instead of time, so that a suspension of the whole job does not count as a pause.
		stopped++
		if readStat(pid).State != "T" {
			stopped = 0
		} else if stopped >= seconds {
			_ = syscall.Kill(pid, syscall.SIGCONT) // it may have died
		}
	}
}

// RunStandby is the main function of an agent's standby. When the agent dies, it executes self as the next one.
func RunStandby(self string) error {
	// The context ends with standard input, a pipe that the agent holds open for as long as it lives.
	limitPauses(context.Background(), os.Getppid(), maxAgentPause, supervised.Context().Done())
	return syscall.Exec(self, []string{self, "agent", "--inherit"}, os.Environ())
}
