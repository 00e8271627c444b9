package metadata

import (
	"context"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

// The batch limits keep one entry from delaying all others for long. With two entries in flight, one is being written
// while the other is replicated and applied; more would split the waiting commands into smaller batches.
const (
	maxBatch      = 512       // commands per log entry
	maxBatchBytes = 256 << 10 // a larger entry accepts no more commands
	maxInFlight   = 2         // log entries proposed but not yet applied
)

// ErrUnknownOutcome means that a command may or may not have been applied. Retrying is safe within
// a session, because the state machine deduplicates commands.
var ErrUnknownOutcome error = &wire.Status{
	Class: wire.Transient, Errno: syscall.EIO, Text: "outcome of the operation is unknown",
}

var errClosed = wire.Busy("metadata service is closed")

// batch is a group of commands that share a log entry.
type batch struct {
	entry   []byte
	count   int
	once    sync.Once     // makes finish idempotent
	done    chan struct{} // closed once results and err are set
	results []command.Result
	err     error
}

func newBatch() *batch {
	return &batch{entry: make([]byte, headerBytes, 4<<10), done: make(chan struct{})}
}

// finish delivers the outcome to the batch's waiters. Only the first call has an effect.
func (b *batch) finish(results []command.Result, err error) {
	b.once.Do(func() {
		b.results = results
		b.err = err
		close(b.done)
	})
}

// proposalQueue implements group commit. A command is proposed immediately if a proposer is idle;
// commands that arrive while all proposers are busy are batched.
type proposalQueue struct {
	mu       sync.Mutex
	notEmpty sync.Cond // signaled when a batch is added or the queue is closed
	batches  []*batch
	inFlight []*batch // dequeued but not yet completed
	closed   bool
}

func newProposalQueue() *proposalQueue {
	q := &proposalQueue{}
	q.notEmpty.L = &q.mu
	return q
}

// enqueue adds e to a batch and returns the batch and e's index in it.
func (q *proposalQueue) enqueue(e *command.Entry) (*batch, int, error) {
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
		q.notEmpty.Signal()
	}
	b.entry = codec.Append(b.entry, e)
	b.count++
	return b, b.count - 1, nil
}

// dequeue blocks until a batch is available. It returns nil once the queue is closed and empty.
func (q *proposalQueue) dequeue() *batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.batches) == 0 && !q.closed {
		q.notEmpty.Wait()
	}
	if len(q.batches) == 0 {
		return nil
	}
	b := q.batches[0]
	q.batches = q.batches[1:]
	q.inFlight = append(q.inFlight, b)
	return b
}

// completeBatch finishes a dequeued batch and stops tracking it.
func (q *proposalQueue) completeBatch(b *batch, results []command.Result, err error) {
	b.finish(results, err)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.inFlight = slices.DeleteFunc(q.inFlight, func(f *batch) bool { return f == b })
}

// notifyApplied finishes the batch that owns entry, if this node proposed it. Waking the callers
// directly from the FSM is faster than going through Raft's future.
func (q *proposalQueue) notifyApplied(entry []byte, results []command.Result) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, b := range q.inFlight {
		// Raft passes the proposer's own slice to the FSM, so its address identifies the batch. An entry that was
		// read back from disk matches none, and proposeLoop finishes its batch instead.
		if &b.entry[0] == &entry[0] {
			b.finish(results, nil)
		}
	}
}

func (q *proposalQueue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.notEmpty.Broadcast()
}

// proposer commits commands and dumps to the log.
type proposer struct {
	now       func() time.Time
	replica   *replica
	consensus *Consensus
	queue     *proposalQueue
	loops     sync.WaitGroup // of proposeLoop
	replaceMu sync.RWMutex   // held exclusively by Replace, shared by each command
}

// Apply commits and applies a command and returns its result. POSIX errors are reported in
// Result.Errno. e is not retained.
//
// The error is a redirect if this node is not the leader, and [ErrUnknownOutcome] if leadership was
// lost or ctx ended after the command was queued. Any other error means that the command was not
// applied.
func (p *proposer) Apply(ctx context.Context, e *command.Entry) (command.Result, error) {
	start := time.Now()
	r, err := p.apply(ctx, e)
	elapsed := time.Since(start)
	p.consensus.metrics.observeCommand(e.Cmd.Kind(), r.Errno, err, elapsed)
	zones.AddPhaseTime(ctx, zones.Metadata, elapsed)
	return r, err
}

func (p *proposer) apply(ctx context.Context, e *command.Entry) (command.Result, error) {
	l, err := p.consensus.requireLeader(ctx)
	if err != nil {
		return command.Result{}, err
	}

	// A replica of an older release would have to stop at a command that it does not know.
	if err := wire.RequireFeature(p.replica.Map(), e.Cmd.Kind().Feature()); err != nil {
		return command.Result{}, err
	}

	// A dump must not be loaded while commands change the state from which it takes the cluster map.
	p.replaceMu.RLock()
	defer p.replaceMu.RUnlock()

	// The log's last free space is kept for deletions. The state machine cannot decide that, because each replica
	// has a different disk and all must compute the same result.
	if needsSpace(e.Cmd.Kind()) && p.consensus.store.DiskFull() {
		return command.Result{Errno: syscall.ENOSPC}, nil
	}

	// A queued command cannot be withdrawn. Even if the caller gives up or this leader's disk hangs, it may still
	// commit, so the error must not say that it has failed.
	b, i, err := p.queue.enqueue(e)
	if err != nil {
		return command.Result{}, err
	}
	select {
	case <-b.done:
	case <-l.resigned:
		return command.Result{}, ErrUnknownOutcome
	case <-ctx.Done():
		return command.Result{}, ErrUnknownOutcome
	}
	if b.err != nil {
		return command.Result{}, b.err
	}
	return b.results[i], nil
}

// proposeLoop commits batches one at a time until the queue is closed.
func (p *proposer) proposeLoop() {
	for b := p.queue.dequeue(); b != nil; b = p.queue.dequeue() {
		sealEntry(b.entry, b.count, posix.TimeOf(p.now()))
		p.consensus.metrics.batch.Observe(float64(b.count))
		results, err := p.commitEntry(b.entry)
		p.queue.completeBatch(b, results, err)
	}
}

// commitEntry proposes an entry and returns its results once it is applied.
func (p *proposer) commitEntry(entry []byte) ([]command.Result, error) {
	f := p.consensus.raft.Apply(entry, 0)
	if err := p.consensus.awaitFuture(context.Background(), f); err != nil {
		return nil, p.consensus.translateRaftError(err)
	}
	results, ok := f.Response().([]command.Result)
	if !ok {
		return nil, ErrUnknownOutcome // the FSM has failed
	}
	return results, nil
}

// Submit commits a command that belongs to no client session. It returns the errors of
// [Service.Apply], or the errno of the command's result.
func (p *proposer) Submit(ctx context.Context, c command.Command) error {
	res, err := p.Apply(ctx, &command.Entry{Cmd: c})
	if err != nil {
		return err
	}
	return errnoOrNil(res.Errno)
}
