package metadata

import (
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxBatch      = 512       // commands in one log entry
	maxBatchBytes = 256 << 10 // beyond which an entry takes no further command
	inFlight      = 2         // log entries proposed and not yet applied
)

// ErrUnknownOutcome tells that a change may or may not have been made. Within a session it is safe to send it again.
var ErrUnknownOutcome error = &wire.Status{Class: wire.Transient, Errno: syscall.EIO, Text: "outcome of the change not known"}

var errClosed = wire.Busy("metadata service is closed")

// batch is the commands that will share a log entry.
type batch struct {
	entry   []byte
	count   int
	once    sync.Once     // for finish
	done    chan struct{} // closed when the rest is set
	results []command.Result
	err     error
}

func newBatch() *batch {
	return &batch{entry: make([]byte, headBytes, 4<<10), done: make(chan struct{})}
}

// finish answers those who wait for the batch. Only the first call counts.
func (b *batch) finish(results []command.Result, err error) {
	b.once.Do(func() {
		b.results, b.err = results, err
		close(b.done)
	})
}

// queue holds the commands that wait to be proposed. A command that finds a proposer idle leaves at once; those that come
// while all are busy leave together.
type queue struct {
	mu      sync.Mutex
	some    sync.Cond // batches is not empty, or closed is set
	batches []*batch
	flying  []*batch // taken, and not yet landed
	closed  bool
}

func newQueue() *queue {
	q := &queue{}
	q.some.L = &q.mu
	return q
}

// add returns the batch that will carry e, and e's place in it.
func (q *queue) add(e *command.Entry) (*batch, int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return nil, 0, errClosed
	}
	var b *batch
	if n := len(q.batches); n > 0 {
		b = q.batches[n-1]
	}
	if b == nil || b.count == maxBatch || len(b.entry) > maxBatchBytes {
		b = newBatch()
		q.batches = append(q.batches, b)
		q.some.Signal()
	}
	b.entry = codec.Append(b.entry, e)
	b.count++
	return b, b.count - 1, nil
}

// take blocks until there is a batch. It returns nil when the queue is closed and empty.
func (q *queue) take() *batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.batches) == 0 && !q.closed {
		q.some.Wait()
	}
	if len(q.batches) == 0 {
		return nil
	}
	b := q.batches[0]
	q.batches = q.batches[1:]
	q.flying = append(q.flying, b)
	return b
}

// land ends a batch that was taken.
func (q *queue) land(b *batch, results []command.Result, err error) {
	b.finish(results, err)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.flying = slices.DeleteFunc(q.flying, func(f *batch) bool { return f == b })
}

// applied answers the batch whose entry this is, if it was proposed here. It saves the callers the way of the answer through Raft.
func (q *queue) applied(entry []byte, results []command.Result) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, b := range q.flying {
		if &b.entry[0] == &entry[0] {
			b.finish(results, nil)
		}
	}
}

func (q *queue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.some.Broadcast()
}

// Apply makes a change and returns what it came to; Result.Errno is POSIX's answer. e is not retained.
//
// The error is a redirect when this node does not lead, [ErrUnknownOutcome] when leadership or ctx ended on the way, and
// otherwise says that nothing was changed.
func (s *Service) Apply(ctx context.Context, e *command.Entry) (command.Result, error) {
	start := time.Now()
	r, err := s.apply(ctx, e)
	elapsed := time.Since(start)
	s.metrics.done(e.Cmd.Kind(), r.Errno, err, elapsed)
	zones.Spend(ctx, zones.Metadata, elapsed)
	return r, err
}

func (s *Service) apply(ctx context.Context, e *command.Entry) (command.Result, error) {
	if _, err := s.leading(ctx); err != nil {
		return command.Result{}, err
	}
	s.gate.RLock()
	defer s.gate.RUnlock()
	if s.logs.disk.reserve.refuses(e.Cmd) {
		return command.Result{Errno: syscall.ENOSPC}, nil
	}
	b, i, err := s.queue.add(e)
	if err != nil {
		return command.Result{}, err
	}
	select {
	case <-b.done:
	case <-ctx.Done():
		return command.Result{}, ErrUnknownOutcome
	}
	if b.err != nil {
		return command.Result{}, b.err
	}
	return b.results[i], nil
}

// propose carries batches to the log, one at a time.
func (s *Service) propose() {
	for b := s.queue.take(); b != nil; b = s.queue.take() {
		seal(b.entry, b.count, posix.TimeOf(s.cfg.Now()))
		s.metrics.batch.Observe(float64(b.count))
		results, err := s.commit(b.entry)
		s.queue.land(b, results, err)
	}
}

// commit writes an entry to the log and returns the results once it is applied.
func (s *Service) commit(entry []byte) ([]command.Result, error) {
	f := s.raft.Apply(entry, 0)
	if err := s.await(context.Background(), f); err != nil {
		return nil, s.status(err)
	}
	results, ok := f.Response().([]command.Result)
	if !ok {
		return nil, ErrUnknownOutcome // the log could not be followed
	}
	return results, nil
}

// await returns the outcome of one of Raft's futures, or ctx's error. Raft leaves some without an answer when it stops.
func (s *Service) await(ctx context.Context, f raft.Future) error {
	answer := make(chan error, 1)
	go func() { answer <- f.Error() }()
	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
		return ctx.Err()
	case <-s.stopped:
		return raft.ErrRaftShutdown
	}
}

// status translates an error of Raft's for callers.
func (s *Service) status(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader):
		return s.notLeader()
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return wire.Busy("metadata leadership is moving")
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return wire.Busy("metadata members are changing")
	}
	return ErrUnknownOutcome
}
