package rendezvous

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
)

// participant carries out rank 0's orders in one instance: it starts the node's agents and runs the command.
type participant struct {
	config  *Config
	log     *log.Logger
	signals <-chan os.Signal

	terminate chan struct{} // closed when the command is to end
	run       chan RunOrder // receives at most one

	signaled     context.Context // ends when this instance has received a termination signal
	markSignaled context.CancelFunc

	// mu guards the fields below, once participate has been called.
	mu        sync.Mutex
	status    instanceStatus
	interrupt context.CancelFunc // ends the request that has the current status
}

// exchangeFunc performs methodPoll.
type exchangeFunc func(context.Context, instanceStatus) (orders, error)

func newParticipant(c *Config, status instanceStatus, signals <-chan os.Signal) *participant {
	signaled, markSignaled := context.WithCancel(context.Background())
	return &participant{
		config: c, log: log.New(c.Log, "benchfs: ", 0), signals: signals, status: status, interrupt: func() {},
		terminate: make(chan struct{}), run: make(chan RunOrder, 1), signaled: signaled, markSignaled: markSignaled,
	}
}

// report changes the status, and has it sent at once.
func (a *participant) report(change func(*instanceStatus)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	change(&a.status)
	a.status.Serial++
	a.interrupt()
}

// poll sends the status, and returns the orders. seen is the serial number of the last ones.
func (a *participant) poll(contact context.Context, exchange exchangeFunc, seen int) (orders, error) {
	ctx, cancel := context.WithTimeout(contact, control.PingInterval+control.PingTimeout)
	defer cancel()
	a.mu.Lock()
	a.status.Seen = seen
	a.interrupt = cancel
	status := a.status
	a.mu.Unlock()

	o, err := exchange(ctx, status)
	if err != nil && !status.Leaving {
		backoff.Sleep(ctx, timing.PollInterval)
	}
	return o, err
}

// errRank0Lost names all causes, since an instance that has been cut off or suspended cannot tell them apart.
var errRank0Lost = errors.New(
	"rank 0 was killed, is unreachable, or has ended the job while this instance did not answer")

// participate returns the job's outcome, once the command and the agents have ended. contact ends when rank 0 is gone.
func (a *participant) participate(contact context.Context, exchange exchangeFunc) outcome {
	var command, agents sync.WaitGroup
	ctx, release := context.WithCancel(context.Background())
	command.Go(func() { a.superviseCommand(ctx) })
	terminate := sync.OnceFunc(func() { close(a.terminate) })

	var last orders
	nodeDir := ""
	for last.Outcome == nil && contact.Err() == nil {
		o, err := a.poll(contact, exchange, last.Serial)
		if err != nil {
			continue
		}
		if o.Plan != nil && o.Launches > last.Launches {
			nodeDir = filepath.Join(o.Plan.Dir, o.Plan.Node)
			agents.Go(func() { a.runAgent(ctx, o.Launches, *o.Plan) })
		}

		// After an outage, several orders arrive together. The command must then not start at all, since the mount
		// may be gone.
		if o.Terminate || o.Outcome != nil {
			terminate()
		}
		if o.Run != nil && last.Run == nil {
			a.run <- *o.Run
		}
		last = o
	}

	if last.Outcome != nil {
		a.report(func(s *instanceStatus) { s.Leaving = true })
		_, _ = a.poll(contact, exchange, last.Serial) // otherwise rank 0 notices the exit of this process
	} else if last.Run != nil {
		a.log.Printf("rank 0 is gone; rank %d ends its command, and stays until the nodes have finished the job",
			a.config.Rank.Index)
	}

	// A container or a Slurm task ends with this process. So it must outlast the agent, which may have to stage out.
	terminate()
	release()
	command.Wait()
	a.awaitAgents(&agents)
	if last.Outcome != nil {
		return *last.Outcome
	}
	result := outcome{Code: process.ExitInterrupted, Reason: errRank0Lost.Error()}
	if _, err := os.Stat(nodeDir); err == nil && last.Run != nil {
		result.Reason += "\nIf stage-out has not finished, " + last.Run.Salvage
	}
	return result
}

// awaitAgents returns when the agents have ended, or after two interrupts. One does not suffice, since it may have been
// meant for the command, and some schedulers send it to end a job. An agent that is left behind continues by itself.
func (a *participant) awaitAgents(agents *sync.WaitGroup) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		agents.Wait()
	}()

	for isOffered := false; ; {
		select {
		case <-ended:
			return
		case s := <-a.signals:
			if s != syscall.SIGINT {
				continue
			}
			if isOffered {
				a.log.Print("no longer waiting; the node continues in the background")
				return
			}
			isOffered = true
			a.log.Print("the nodes are finishing the job; interrupt again to stop waiting for them")
		}
	}
}

// runAgent starts an agent, and returns when it has ended. ctx ends when rank 0 no longer coordinates the job, because
// it has announced the outcome or is gone. That releases an agent that has never had a coordinator.
func (a *participant) runAgent(ctx context.Context, number int, p control.Plan) {
	h, l, err := spawn.StartLauncher(ctx, exec.Command(a.config.Program, "agent"), p)
	r := launchResult{Number: number, Hello: h, Interrupted: errors.As(err, new(spawn.InterruptedError))}
	if err != nil {
		r.Error = err.Error()
	}
	a.report(func(s *instanceStatus) { s.Launched = r })
	if err != nil {
		return
	}
	defer l.Close(spawn.LauncherTimeout)
	unregister := context.AfterFunc(ctx, func() {
		// Usually the agent has been stopped by now. If not, it would wait until the outage timeout for a replaced rank
		// 0, or for a silent successor, since it does not look at the rendezvous.
		l.ReportLostCoordinator()
		l.Release()
	})
	defer unregister()

	// An agent that takes over the job prints its messages there.
	l.Relay(a.config.Log)
}

// superviseCommand runs the command when it is ordered, and handles this process's signals, until ctx has ended.
func (a *participant) superviseCommand(ctx context.Context) {
	var leftovers sync.WaitGroup
	defer leftovers.Wait()
	for terminated := false; ; {
		select {
		case <-ctx.Done():
			return
		case s := <-a.signals:
			if process.IsStopSignal(s) {
				terminated = true
				a.reportTermination()
			}
		case run := <-a.run:
			exit := outcome{process.ExitTerminated, "the command was not started"}
			var descendants *process.Descendants
			if !terminated && !periodic.IsClosed(a.terminate) {
				exit, descendants = a.runCommand(run)
			}

			// Both are reported together, or stage-out could begin before the leftovers are known.
			names := descendants.Describe()
			a.report(func(s *instanceStatus) {
				s.Exit = &exit
				s.Leftovers = names
			})
			leftovers.Go(func() { a.watchLeftovers(ctx, descendants, names) })
		}
	}
}

func (a *participant) reportTermination() {
	a.markSignaled()
	a.report(func(s *instanceStatus) { s.Terminated = true })
}

func (a *participant) runCommand(run RunOrder) (outcome, *process.Descendants) {
	var forwarding sync.WaitGroup
	defer forwarding.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	signals := make(chan os.Signal)
	stopping := make(chan struct{})
	forwarding.Go(func() { a.forwardSignals(ctx, signals, stopping) })

	variables := slices.Concat(run.Env, a.config.Rank.ListVariables(run.Master))
	r, err := a.config.RunCommand(variables, signals, func() {
		close(stopping)

		// The command's reaper may get a scheduler's signal before this process does. But rank 0 must not take the
		// result of its own order for such a signal.
		if !periodic.IsClosed(a.terminate) {
			a.reportTermination()
		}
	})
	if err != nil {
		return outcome{r.Code, err.Error()}, r.Leftovers
	}
	return outcome{r.Code, fmt.Sprint("the command has exited with status ", r.Code)}, r.Leftovers
}

// forwardSignals passes on this process's signals, and rank 0's order to terminate, until ctx ends. stopping is closed
// once the command has been told to end.
func (a *participant) forwardSignals(ctx context.Context, to chan<- os.Signal, stopping <-chan struct{}) {
	terminate := a.terminate
	for sent := false; ; {
		var s os.Signal
		select {
		case <-ctx.Done():
			return
		case s = <-a.signals:
			// A real signal is reported even if the job is already ending, since it may be why a peer has failed.
			// Rank 0 answers with its order to terminate. That order is ignored, because the command gets this signal.
			if process.IsStopSignal(s) && !process.IsFromKeyboard(s) {
				a.reportTermination()
				terminate = nil
			}
		case <-terminate:
			terminate = nil
			if periodic.IsClosed(stopping) {
				continue
			}
			s = syscall.SIGTERM
		}

		// If a scheduler signals all instances, each also gets the order, before or after. A second SIGTERM could
		// interrupt the checkpoint that the first has started.
		if s == syscall.SIGTERM && sent {
			continue
		}
		sent = sent || s == syscall.SIGTERM
		select {
		case to <- s:
		case <-ctx.Done():
		}
	}
}

// watchLeftovers reports each change of the command's descendants, and kills those that remain when ctx ends.
func (a *participant) watchLeftovers(ctx context.Context, descendants *process.Descendants, reported []string) {
	for len(reported) > 0 && ctx.Err() == nil {
		// Stage-out waits for the end of the last process, which is therefore reported at once. Other changes only
		// affect messages.
		_ = wait.Within(ctx, descendants.Ended(), control.PingInterval)
		if now := descendants.Describe(); !slices.Equal(now, reported) {
			a.report(func(s *instanceStatus) { s.Leftovers = now })
			reported = now
		}
	}
	descendants.Kill()
}
