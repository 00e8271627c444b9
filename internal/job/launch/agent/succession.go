package agent

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// This file has an agent's part in replacing a lost coordinator. Package launch defines the terms.

// TakeOverFunc finishes a job in place of its lost coordinator. failed names the candidates that have found no
// majority. The function returns false if the agent is to keep serving, because another coordinator is at work or
// another candidate may succeed.
type TakeOverFunc func(t *control.Takeover, failed []string, p control.Plan, credentials *auth.Credentials) (done bool)

// coordinatorWatch is the part of [control.Watch] that a succession needs.
type coordinatorWatch interface {
	AwaitLoss(ctx context.Context, timeout time.Duration)
	AwaitPing(ctx context.Context, timeout time.Duration) bool
	TakePing() bool
}

// succession follows a job's coordinators from one to the next, and makes this agent one when it is its turn. All its
// I/O goes through the first fields, so that it can be tested without processes.
type succession struct {
	plan     control.Plan
	watch    coordinatorWatch
	getState func() control.NodeState
	probe    func(context.Context, control.Hello) error // performs [control.MethodProbeCandidate]
	takeOver func(t *control.Takeover, failed []string) (done bool)

	// mu guards failed.
	mu     sync.Mutex
	failed []string // the candidates that have told this agent that they have found no majority
}

// recordFailure serves [control.MethodWithdraw].
func (s *succession) recordFailure(candidate string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed = append(s.failed, candidate)
}

// answerProbe serves [control.MethodProbeCandidate]. The sender may have missed this agent's withdrawal, and two failed
// candidates could otherwise keep each other waiting.
func (s *succession) answerProbe(context.Context, control.None) (control.None, error) {
	if slices.Contains(s.listFailed(), s.plan.Node) {
		return control.None{}, errors.New("this candidate has withdrawn")
	}
	return control.None{}, nil
}

func (s *succession) listFailed() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.failed)
}

func (s *succession) forgetFailures() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed = nil
}

// run returns when the coordinator is gone, and so are any that take over from it. ctx ends when the node has been
// stopped. orphaned ends if this host's instance has given up the first coordinator.
func (s *succession) run(ctx, orphaned context.Context) {
	first := s.getState().Coordinator.ID
	untilOrphaned, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(orphaned, cancel)

	// An agent that serves a coordinator whose host has vanished notices that only after the outage timeout. The others
	// must stay until then, because a takeover needs a majority. One round allows for that agent's late start of its
	// count, and another for its turn. The limit keeps rivals from occupying each other, and the nodes, forever.
	limit := s.plan.Outage + 2*control.TakeoverRound

	// This leaves out the time in which the agent has served a coordinator. An outage hours ago has therefore used up
	// only as much of the limit as it has lasted.
	var spentOnAttempts time.Duration
	for {
		// The first coordinator may be back after an outage. If it is lost again, all candidates get a new chance.
		if s.getState().Coordinator.ID == first {
			s.forgetFailures()
		}

		// This returns at once in all rounds after orphaned has ended. A ping from before the loss may still be
		// pending, and lead back here.
		s.watch.AwaitLoss(untilOrphaned, s.plan.Outage)

		// orphaned does not say that a new coordinator is gone too. But the scheduler's next run may be waiting for
		// this node, and nothing would tell us if the new one's host vanished as well. So it may be silent only for
		// LostAfter, the time after which it would likewise continue without this node.
		if orphaned.Err() != nil && s.getState().Coordinator.ID != first {
			s.watch.AwaitLoss(ctx, min(s.plan.Outage, control.LostAfter))
		}

		// Unless the agent is armed, there are no results to save, and it can clean up at once.
		t := s.getState().Takeover
		if t == nil || ctx.Err() != nil {
			return
		}

		// A candidate that has failed stays too. Only its own links may be broken, and another candidate may then need
		// this node for its majority, for the quorum of the metadata, and for its data.
		candidates := t.ListCandidates(s.listFailed())
		turn := slices.IndexFunc(candidates, func(h control.Hello) bool { return h.Node == s.plan.Node })
		if turn < 0 {
			if !s.awaitSuccessor(ctx, candidates, limit) {
				return
			}
			continue // the new coordinator can be lost in its turn
		}

		// Candidates that started together would each win some agents, and all give up. So each leaves those before
		// it time to ping it.
		delay := time.Duration(turn) * control.TakeoverDelay

		// One that has been refused waits until all others have had their turn. Two candidates that know of different
		// failures may have taken the same turn, so the retry uses the original order, on which all agree.
		if spentOnAttempts > 0 {
			delay = control.TakeoverRound + time.Duration(t.FindTurn(s.plan.Node))*control.TakeoverDelay
		}
		if s.watch.AwaitPing(ctx, delay) {
			continue
		}
		if spentOnAttempts > limit {
			return
		}
		spentOnAttempts += delay + control.AttachTimeout

		// AwaitPing also returns false if ctx has ended. The node has then been stopped, and there is no job to
		// take over.
		if ctx.Err() != nil || s.takeOver(t, s.listFailed()) {
			return
		}
	}
}

// awaitSuccessor keeps an agent that will not take over running for the candidates that may. It reports whether a ping
// has arrived within limit, and gives up sooner once no candidate is left.
//
// A fixed time would not do. A candidate may learn of the loss minutes after this agent, or be refused and try again.
// But without any candidate, this agent must stop its node before the scheduler's SIGKILL.
func (s *succession) awaitSuccessor(ctx context.Context, candidates []control.Hello, limit time.Duration) bool {
	// This agent rides out any outage that a candidate does, since that candidate may be waiting for this very node.
	// The last candidate starts its wait only after the turns of the others.
	patience := control.ChoosePatience(s.plan, s.listFailed())
	patience += time.Duration(len(candidates)-1) * control.TakeoverDelay

	// The times are added up per round, so that they do not include a suspension of the whole job.
	var waited, silence time.Duration
	for waited < limit && len(candidates) > 0 && ctx.Err() == nil {
		if s.watch.AwaitPing(ctx, control.TakeoverDelay) {
			return true
		}

		start := time.Now()
		var hasResponse bool
		candidates, hasResponse = s.probeAll(ctx, candidates)
		round := control.TakeoverDelay + control.MeasureWait(start)
		waited += round
		silence += round
		if hasResponse {
			silence = 0
		} else if silence > patience {
			break
		}
	}

	// A ping may have arrived during the last probe.
	return s.watch.TakePing()
}

// probeAll returns the candidates that may still try to take over, and whether one of those has responded.
func (s *succession) probeAll(ctx context.Context, agents []control.Hello) (left []control.Hello, hasResponse bool) {
	ctx, cancel := context.WithTimeout(ctx, control.PingTimeout)
	defer cancel()

	errs := make([]error, len(agents))
	var calls sync.WaitGroup
	for i, h := range agents {
		calls.Go(func() {
			errs[i] = s.probe(ctx, h)
			if errs[i] == nil {
				cancel()
			}
		})
	}
	calls.Wait()

	for i, h := range agents {
		hasExited := errors.Is(errs[i], syscall.ECONNREFUSED) // without a coordinator, nobody relaunches it
		hasWithdrawn := errors.As(errs[i], new(control.RefusedError))
		if !hasExited && !hasWithdrawn {
			left = append(left, h)
		}
	}
	return left, slices.Contains(errs, nil)
}

// probeAgent sends [control.MethodProbeCandidate] to another agent.
func (a *agent) probeAgent(ctx context.Context, h control.Hello) error {
	caller := &http.Client{Transport: &http.Transport{
		TLSClientConfig: a.credentials.TLSConfig(), DisableKeepAlives: true,
	}}
	_, err := control.MethodProbeCandidate.Post(ctx, control.Peer{Addr: h.Control, HTTP: caller}, control.None{})
	return err
}
