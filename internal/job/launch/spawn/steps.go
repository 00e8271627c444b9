package spawn

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"math"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

const (
	// maxSteps bounds the steps that have an srun at a time, each with three or more ports. A job needs one, and more
	// only to replace agents that have died.
	maxSteps = 16

	// gatherTime is how long a step waits for more nodes. Agents that die together are missed within one
	// control.PingInterval of each other.
	gatherTime = control.PingInterval + 2*timing.PollInterval
)

// Owner is what the Slurm steps of a job need from its coordinator.
type Owner struct {
	Ctx        context.Context // ends the steps
	Go         func(func())    // starts a goroutine, for which the coordinator waits once Ctx has ended
	Log        *log.Logger
	IsStopping func() bool         // the agents are expected to exit
	IsLost     func(node int) bool // by index in the allocation; also true before a node's first ping
}

// stepLauncher starts a job's agents under Slurm. Those that are requested at about the same time share a step.
type stepLauncher struct {
	owner   Owner
	nodes   []string // all of the job
	program string
	timeout time.Duration // for the first agent of a step to respond
	running chan struct{} // has an element for each srun

	// mu guards the fields below, and the plans of the steps in gathering.
	mu        sync.Mutex
	gathering map[cohort]*step
	failures  map[string]int // consecutive failed launches, by node
}

func newStepLauncher(o Owner, nodes []string, program string, timeout time.Duration) *stepLauncher {
	return &stepLauncher{
		owner: o, nodes: nodes, program: program, timeout: timeout, running: make(chan struct{}, maxSteps),
		gathering: map[cohort]*step{}, failures: map[string]int{},
	}
}

// cohort identifies the nodes that may share a step.
type cohort struct{ failures, half int }

// findCohort returns the cohort of the node with that index. Slurm refuses a whole step if one of its nodes is down,
// which must not keep the others from ever getting an agent. So nodes that have failed together are halved for each
// further attempt, by another bit of their index.
func findCohort(index, failures int) cohort {
	if failures == 0 {
		return cohort{}
	}
	return cohort{failures, (index >> (failures - 1)) & 1}
}

// step is one run of srun.
type step struct {
	plans  map[string]control.Plan // by node
	full   chan struct{}           // closed if plans has all nodes of the job
	output *stepOutput
}

// launch starts an agent on p.Node, and waits for its hello.
func (l *stepLauncher) launch(ctx context.Context, p control.Plan) (control.Hello, error) {
	s := l.join(p)
	h, done, err := s.output.findOutcome(p.Node)
	for !done && backoff.Sleep(ctx, timing.PollInterval) {
		h, done, err = s.output.findOutcome(p.Node)
	}
	if !done {
		err = context.Cause(ctx)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.failures[p.Node]++
		return h, s.output.explain(err, p.Node)
	}
	delete(l.failures, p.Node)
	return h, nil
}

// join adds p to a step that has yet to start.
func (l *stepLauncher) join(p control.Plan) *step {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := findCohort(slices.Index(l.nodes, p.Node), l.failures[p.Node])
	s := l.gathering[c]
	if s == nil {
		s = &step{plans: map[string]control.Plan{}, full: make(chan struct{}), output: newStepOutput()}
		l.gathering[c] = s
		l.owner.Go(func() {
			select {
			case <-s.full:
			case <-time.After(gatherTime):
			case <-l.owner.Ctx.Done():
				return
			}
			l.mu.Lock()
			delete(l.gathering, c)
			l.mu.Unlock()
			s.output.end(l.run(l.owner.Ctx, s))
		})
	}
	s.plans[p.Node] = p
	if len(s.plans) == len(l.nodes) {
		close(s.full)
	}
	return s
}

// run runs srun until it exits or ctx ends. It returns the error for the nodes that have not responded by then.
func (l *stepLauncher) run(ctx context.Context, s *step) error {
	select {
	case l.running <- struct{}{}:
		defer func() { <-l.running }()
	default:
		return fmt.Errorf("the job's agents have reached their limit of %d Slurm steps", maxSteps)
	}

	// A pipe would break when this process dies, and srun kills its tasks on SIGPIPE, whereas the agents must outlive
	// us. So the output goes to a file, which has to be polled.
	file, err := process.CreateMemoryFile()
	if err != nil {
		return err
	}
	defer file.Close()
	unread := io.NewSectionReader(file, 0, math.MaxInt64)

	cmd := stepCommand(slices.Sorted(maps.Keys(s.plans)), l.program)
	cmd.Stdout = file
	cmd.Stderr = file
	srun, err := localcluster.StartChild(cmd)
	if err != nil {
		return err
	}

	// The plans have secrets, which other users could see on a command line. srun reads nothing while it waits for
	// the controller, so this write can block until Stop closes the pipe. If it fails, srun's own message says more.
	l.owner.Go(func() { _ = json.NewEncoder(srun.Stdin).Encode(control.PackPlans(s.plans)) })

	deadline := time.Now().Add(l.timeout)
	hasLostNode := l.watchNodes(s)
	for srun.Running() && backoff.Sleep(ctx, timing.PollInterval) {
		s.output.read(unread)

		// A step without agents is given up, or an srun that hangs would count against maxSteps forever.
		if !s.output.hasAgents() && time.Now().After(deadline) {
			break
		}

		// A lost node may be rebooting. If it returns before Slurm has marked it as down, srun finds its connection
		// reset and kills the step on all nodes, whatever its options. The step does not need srun, so srun must go
		// first. So must its child, which would kill the step when srun dies: hence the process group.
		if hasLostNode() {
			_ = syscall.Kill(-srun.Process.Pid, syscall.SIGKILL) // they may have exited
			_ = srun.Stop(0)
			return errors.New("another node of its Slurm step was lost")
		}
	}

	// The end of the input releases the agents that have never been pinged. Only after srun's exit is its output
	// complete.
	status := srun.Stop(LauncherTimeout)
	s.output.read(unread)
	if status == nil {
		status = errors.New("exit status 0")
	}

	// The pings will show that these agents are gone, but only srun knows why.
	if s.output.hasAgents() && !l.owner.IsStopping() {
		l.owner.Log.Print(s.output.explain(fmt.Errorf("a Slurm step of the job's agents has ended (srun: %w)", status)))
	}
	return fmt.Errorf("the Slurm step has ended on all its nodes (srun: %w)", status)
}

// watchNodes returns a function to be polled, which reports whether a node has been lost since its agent started in s.
func (l *stepLauncher) watchNodes(s *step) (hasLostNode func() bool) {
	reached := map[string]bool{}
	return func() bool {
		for i, n := range l.nodes {
			// A node also counts as lost before its first ping, and may while it waits for this step's agent.
			if !l.owner.IsLost(i) {
				reached[n] = s.output.hasAgent(n)
			} else if reached[n] {
				return true
			}
		}
		return false
	}
}
