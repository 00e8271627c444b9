// Package credit reserves the space of writes on their targets, like the grants of Lustre.
//
// A job's drain can free space, but only after a snapshot, for which all acknowledged writes must be stored and all
// write delegations returned. A writer must therefore wait before it has either. With credit, it learns that early that
// it has to. Decision 58 has the whole design.
//
// A writer that waits holds no credit, so writers cannot wait for each other in a circle.
package credit

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// A refusal may only mean that other writes are in flight, so the first retry comes after about the time of one.
	minPollDelay = 5 * time.Millisecond
	maxPollDelay = wire.WaiterLifetime / 5

	// maxBackedFailures is how often a write may get ENOSPC in spite of credit, as when its chain has just changed.
	// After that, the cause is one that credit does not cover, such as a full disk under the journal.
	maxBackedFailures = 3
)

// Pool holds the credit of one client. It is safe for concurrent use.
type Pool struct {
	*environment

	mu       sync.Mutex
	accounts map[placement.TargetID]*account
}

// environment is what the accounts of a pool share.
type environment struct {
	cluster *route.Cluster
	tasks   *wait.Group
	client  uint64
}

// NewPool returns a pool without credit, whose goroutines belong to tasks.
func NewPool(cluster *route.Cluster, tasks *wait.Group) *Pool {
	env := &environment{cluster: cluster, tasks: tasks, client: rand.Uint64()}
	return &Pool{environment: env, accounts: map[placement.TargetID]*account{}}
}

// Charge is the credit for one attempt at a write.
type Charge struct {
	// Overcommit means that the write may not fit, and so must not be buffered.
	Overcommit bool
	// Stored is set by a write that was buffered. It is closed once the data has left the buffer.
	Stored <-chan struct{}
	// Final is set by a write whose ENOSPC concerns earlier ones, and must reach the program.
	Final bool

	parts []part
}

// part is what a charge has taken from one account.
type part struct {
	account    *account
	bytes      int64
	overcommit bool
}

// Spend waits for credit for the ranges that locate returns, for as long as a drain may free the space, and calls
// write. After ENOSPC it starts over, unless the drain has given up. The caller must hold nothing that a snapshot
// needs, and write must not call Spend.
func (p *Pool) Spend(ctx context.Context, locate func() []placement.Span, write func(*Charge) error) error {
	var failedAt map[placement.TargetID]uint64 // see [wire.ReserveSpaceRequest]
	for failures := 0; ; {
		c, err := p.await(ctx, locate, failedAt)
		if err != nil {
			return err
		}
		err = write(c)
		for _, part := range c.parts {
			part.account.settle(part.bytes, c.Stored)
		}
		if !errors.Is(err, syscall.ENOSPC) || c.Final {
			return err
		}

		// A first overcommit may rest on an old verdict, as when the file that filled the disk has been closed since.
		if !c.Overcommit {
			failures++
		}
		if c.Overcommit && failedAt != nil || failures == maxBackedFailures {
			return err
		}
		failedAt = map[placement.TargetID]uint64{}
	}
}

// await polls until all targets of a write have admitted it.
func (p *Pool) await(
	ctx context.Context, locate func() []placement.Span, failedAt map[placement.TargetID]uint64,
) (*Charge, error) {
	delays := backoff.Exponential{Min: minPollDelay, Max: maxPollDelay}
	for r := route.NewRetry(p.cluster.Timeout); ; {
		view := p.cluster.View()
		c, failed, err := p.charge(ctx, &r, measure(&view.Map, locate()), failedAt)
		if c != nil {
			return c, nil
		} else if err != nil {
			if err := p.cluster.HandleChunkError(ctx, &r, view.Epoch, view.Addrs[failed], err); err != nil {
				return nil, err
			}
			continue
		}

		// The timeout is for targets that do not respond. The drain may take any time.
		endWait := p.cluster.TimeWait(route.Writing, rpc.DelayDrain, "")
		backoff.Sleep(ctx, delays.Next())
		endWait()
		if err := p.cluster.CheckCanceled(ctx); err != nil {
			return nil, err
		}
		r = route.NewRetry(p.cluster.Timeout)
	}
}

// charge takes all of needs or nothing. With an error, it returns the target that has caused it.
func (p *Pool) charge(
	ctx context.Context, r *route.Retry, needs map[placement.TargetID]int64, failedAt map[placement.TargetID]uint64,
) (_ *Charge, failed placement.TargetID, err error) {
	// The loop continues after a refusal, so that the drain learns of all full targets at once.
	c := &Charge{}
	for target, bytes := range needs {
		a := p.findAccount(target)
		if failedAt == nil && a.take(bytes) {
			c.parts = append(c.parts, part{account: a, bytes: bytes})
			continue
		}
		if failedAt != nil && failedAt[target] == 0 {
			failedAt[target] = wire.NextSurvey
		}

		var reply wire.ReserveSpaceReply
		attemptCtx, cancel := route.WithAttemptTimeout(r.NextAttempt(ctx))
		reply, err = a.renew(attemptCtx, bytes, failedAt[target])
		cancel()
		if err != nil {
			failed = target
			break
		}

		// The numbers start over if the node restarts.
		if failedAt != nil {
			failedAt[target] = min(failedAt[target], reply.Survey)
		}
		if reply.Credit > 0 {
			c.parts = append(c.parts, part{account: a, bytes: bytes, overcommit: reply.Overcommit})
			c.Overcommit = c.Overcommit || reply.Overcommit
		}
	}

	if len(c.parts) == len(needs) {
		return c, 0, nil
	}
	for _, part := range c.parts {
		part.account.refund(part)
	}
	return nil, failed, err
}

// measure returns the bytes of spans that each target serves.
func measure(m *placement.Map, spans []placement.Span) map[placement.TargetID]int64 {
	needs := map[placement.TargetID]int64{}
	for _, s := range spans {
		chunk := int64(s.Layout.ChunkBytes)
		for off := s.Off; off < s.End; {
			n := min(chunk-off%chunk, s.End-off)

			// Without a chain, the write itself waits or fails.
			chain, _ := m.Locate(s.Layout, s.Ino, uint64(off/chunk))
			for _, target := range chain.Serving {
				needs[target] += n
			}
			off += n
		}
	}
	return needs
}

func (p *Pool) findAccount(target placement.TargetID) *account {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.accounts[target] == nil {
		p.accounts[target] = newAccount(p.environment, target)
	}
	return p.accounts[target]
}

// Close returns the unused credit, which would otherwise keep other writers waiting until it expires.
func (p *Pool) Close() {
	ctx, cancel := context.WithTimeout(p.tasks.Ctx, returnPeriod)
	defer cancel()
	p.mu.Lock()
	defer p.mu.Unlock()

	var all sync.WaitGroup
	for _, a := range p.accounts {
		if a.hasCredit() {
			all.Go(func() { _, _ = a.renew(ctx, 0, 0) }) // what cannot be returned expires
		}
	}
	all.Wait()
}
