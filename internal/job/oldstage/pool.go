package oldstage

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	tasksPerWorker = 8

	pingInterval = time.Second
	// A worker is dropped after hangPings if it does not respond, or if it makes no progress while
	// another worker does better. Without progress, it is dropped after giveUpPings in any case.
	// Counting pings instead of elapsed time tolerates a pause of the coordinator.
	hangPings   = 10
	giveUpPings = 300

	// cancelGrace is how long a canceled transfer waits for its tasks to clean up.
	cancelGrace = 2 * time.Second
)

// errWorkerLost means that a task was taken from its worker, which may nevertheless still run it.
var errWorkerLost = errors.New("worker lost")

// pool assigns tasks to workers, and drops those that fail or hang.
type pool struct {
	ctx      context.Context
	slots    int // concurrent tasks per worker
	watchers sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	changed  *sync.Cond
	members  []*member // not dropped
	fallback Worker    // joins when no member is left; nil from then on
	patience int       // in pings
	dropped  []error   // the reason for each dropped worker
}

type member struct {
	Worker
	ctx    context.Context // canceled when the worker is dropped
	cancel context.CancelFunc

	// Guarded by pool.mu.
	ready   bool  // has passed the probe
	tasks   int   // slots in use
	steps   int64 // from the last ping
	silent  int   // ticks since the outstanding ping was sent, counting that one
	stalled int   // consecutive pings with tasks but without progress
}

// newPool returns a pool without workers. The caller must cancel ctx.
func newPool(ctx context.Context, slots int) *pool {
	p := &pool{ctx: ctx, slots: slots, patience: hangPings}
	p.changed = sync.NewCond(&p.mu)
	context.AfterFunc(ctx, func() { p.update(func() {}) })
	return p
}

// startPool probes the workers in the background, so that a slow one delays no other, and then calls
// probed. The caller must cancel ctx and call wait.
func startPool(ctx context.Context, workers []Worker, fallback Worker, probe Task, probed func()) *pool {
	p := newPool(ctx, tasksPerWorker)
	p.fallback = fallback
	var probes sync.WaitGroup
	p.update(func() {
		for _, w := range workers {
			m := p.add(w)
			m.tasks++
			probes.Go(func() {
				if _, err := p.call(m, probe); err == nil {
					p.update(func() { m.ready = true })
				}
			})
		}
	})
	if len(workers) == 0 {
		probed()
		return p
	}
	p.watchers.Go(func() {
		probes.Wait()
		probed()
	})
	return p
}

func (p *pool) wait() { p.watchers.Wait() }

// update runs f under the lock and wakes all waiters.
func (p *pool) update(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
	p.changed.Broadcast()
}

func (p *pool) add(w Worker) *member {
	m := &member{Worker: w}
	m.ctx, m.cancel = context.WithCancel(p.ctx)
	p.members = append(p.members, m)
	p.watchers.Go(func() { p.watch(m) })
	return m
}

func (p *pool) drop(m *member, reason error) {
	if m.ctx.Err() == nil {
		m.cancel()
		p.members = slices.DeleteFunc(p.members, func(other *member) bool { return other == m })
		p.dropped = append(p.dropped, reason)
	}
}

// acquire waits for a free slot on the least loaded worker. The caller must pass it to call.
func (p *pool) acquire() (*member, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for ; p.ctx.Err() == nil; p.changed.Wait() {
		if len(p.members) == 0 {
			if p.fallback == nil {
				return nil, fmt.Errorf("no worker left: %w", p.dropped[len(p.dropped)-1])
			}
			p.add(p.fallback).ready, p.fallback = true, nil
		}
		var best *member
		for _, m := range p.members {
			if m.ready && m.tasks < p.slots && (best == nil || m.tasks < best.tasks) {
				best = m
			}
		}
		if best != nil {
			best.tasks++
			return best, nil
		}
	}
	return nil, p.ctx.Err()
}

// call runs a task and frees its slot. It returns errWorkerLost or the error of the pool's context,
// even if the worker never returns.
func (p *pool) call(m *member, t Task) ([]outcome, error) {
	defer p.update(func() { m.tasks-- })
	done := make(chan []outcome, 1)
	go func() {
		r, err := m.Do(m.ctx, t)
		if err == nil && len(r.Outcomes) != len(t.Pieces) {
			err = errors.New("malformed result")
		}
		if err != nil {
			p.update(func() { p.drop(m, err) })
			close(done)
			return
		}
		done <- r.Outcomes
	}()
	select {
	case outcomes, ok := <-done:
		if ok {
			return outcomes, nil
		}
	case <-m.ctx.Done():
	}
	if p.ctx.Err() == nil {
		return nil, errWorkerLost
	}
	if t.Op != opProbe {
		select {
		case <-done:
		case <-time.After(cancelGrace):
		}
	}
	return nil, p.ctx.Err()
}

// watch pings a worker, one call at a time, until it is dropped.
func (p *pool) watch(m *member) {
	ticker := time.NewTicker(pingInterval)
	defer ticker.Stop()
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-ticker.C:
		}
		p.update(func() {
			if m.silent++; m.silent == 1 {
				go p.ping(m)
			} else if m.silent > hangPings {
				p.drop(m, fmt.Errorf("no response for %v", hangPings*pingInterval))
			}
			p.checkProgress(m)
		})
	}
}

func (p *pool) ping(m *member) {
	r, err := m.Do(m.ctx, Task{Op: opPing})
	p.update(func() {
		if m.silent = 0; err != nil {
			p.drop(m, err)
		} else if r.Steps != m.steps {
			m.steps, m.stalled = r.Steps, 0
		}
	})
}

// checkProgress keeps a worker if all are stalled, since the storage is then the likely cause. In
// case a task is merely slow, the next worker gets twice the time.
func (p *pool) checkProgress(m *member) {
	if m.stalled++; m.tasks == 0 {
		m.stalled = 0
	}
	healthy := func(other *member) bool { return other.ready && max(other.stalled, other.silent) <= 2 }
	if m.stalled >= giveUpPings || m.stalled >= p.patience && (!m.ready || slices.ContainsFunc(p.members, healthy)) {
		p.drop(m, fmt.Errorf("no progress for %v", time.Duration(m.stalled)*pingInterval))
		if m.ready {
			p.patience *= 2
		}
	}
}
