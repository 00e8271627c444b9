package cluster

import (
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// planner commits the changes of targets, each with the placement plan for its outcome. It plans one
// at a time, and the joins that arrive meanwhile share the next plan.
type planner struct {
	meta *metadata.Service
	log  *zap.Logger
	turn chan struct{} // semaphore: held from planning to commit

	mu      sync.Mutex
	waiting []*pendingJoin
}

type pendingJoin struct {
	command.JoiningNode
	result chan error // buffered
}

func newPlanner(meta *metadata.Service, log *zap.Logger) *planner {
	return &planner{meta: meta, log: log, turn: make(chan struct{}, 1)}
}

// submit plans and commits cmd; see [state.State.Plan].
func (p *planner) submit(ctx context.Context, cmd *command.SetTargets, minGroups int) error {
	select {
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
		return p.commit(ctx, cmd, minGroups)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// commit is submit for a caller that holds the turn.
func (p *planner) commit(ctx context.Context, cmd command.Command, minGroups int) error {
	before := p.meta.Map()
	err := p.meta.View(ctx, metadata.Local, func(s *state.State) error {
		s.Plan(cmd, minGroups)
		return nil
	})
	if err != nil {
		return err
	}
	err = p.meta.Submit(ctx, cmd)

	// The plan is out of date although we hold the turn: an earlier command, whose outcome was unknown, has been
	// applied after all.
	if errors.Is(err, syscall.ESTALE) {
		return wire.Busy("the cluster map changed during planning")
	}
	for i, pool := range p.meta.Map().Pools {
		if was := len(before.Pools[i]); was > 0 && len(pool) > was {
			p.log.Info("split placement groups", zap.Int("replicas", i+1), zap.Int("groups", len(pool)))
		}
	}
	return err
}

// join commits the join of a node, together with all others that are waiting.
func (p *planner) join(ctx context.Context, d *failureDetector, n command.JoiningNode) error {
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	j := &pendingJoin{n, make(chan error, 1)}
	p.mu.Lock()
	p.waiting = append(p.waiting, j)
	p.mu.Unlock()
	for {
		select {
		case err := <-j.result:
			return err
		case p.turn <- struct{}{}:
			// The batch includes other nodes' joins, which our cancellation must not fail. The commit still ends if
			// this node loses the leadership.
			p.commitJoins(context.WithoutCancel(ctx), d)
			<-p.turn
		case <-ctx.Done():
			p.mu.Lock()
			p.waiting = slices.DeleteFunc(p.waiting, func(o *pendingJoin) bool { return o == j })
			p.mu.Unlock()
			return ctx.Err()
		}
	}
}

// commitJoins commits the waiting joins as one command and delivers their results.
func (p *planner) commitJoins(ctx context.Context, d *failureDetector) {
	batch, joining := p.takeJoins()
	m := p.meta.Map()
	cmd := &command.Join{}
	isRestart := func(j *pendingJoin) bool {
		known, ok := m.Node(j.Node.ID)
		return ok && known.Boot != j.Node.Boot
	}

	// A restarted node resyncs from the members that kept serving. If those are dead too, as after a power loss, it
	// would wait for them, so the same command marks them down. Until we can tell, restarts are retried, while new
	// nodes may join.
	var undecided error
	if slices.ContainsFunc(batch, isRestart) {
		cmd.Down, undecided = d.deadTargets(m, joining)
	}
	var admitted []*pendingJoin
	for _, j := range batch {
		switch {
		case undecided != nil && isRestart(j):
			j.result <- undecided
		case j.Node.Features.Check(m.FeatureVersion) != nil:
			// The cluster's feature version was raised while the join waited. One such node must not fail the
			// command for all.
			j.result <- wire.Busy("the cluster's feature version has changed")
		default:
			admitted = append(admitted, j)
			cmd.Nodes = append(cmd.Nodes, j.JoiningNode)
		}
	}
	if len(admitted) == 0 {
		return
	}
	err := p.commit(ctx, cmd, 0)
	for _, j := range admitted {
		j.result <- err
	}
}

// takeJoins dequeues the oldest waiting join of each node.
func (p *planner) takeJoins() (batch []*pendingJoin, nodes map[placement.NodeID]bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	all := p.waiting
	p.waiting = nil
	nodes = map[placement.NodeID]bool{}
	for _, j := range all {
		if nodes[j.Node.ID] {
			p.waiting = append(p.waiting, j)
		} else {
			batch = append(batch, j)
			nodes[j.Node.ID] = true
		}
	}
	return batch, nodes
}
