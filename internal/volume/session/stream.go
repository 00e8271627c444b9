package session

import (
	"context"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// kernelSlack allows for responses that reach the kernel late, and are thus cached beyond their TTL.
	kernelSlack = time.Second
	// maxAckDelay is how long the next call of the stream waits for the revocations that it could acknowledge.
	maxAckDelay = 10 * time.Millisecond
)

// Stream receives a session's revocations in order, and acknowledges them.
type Stream struct {
	*core
	begin func(*wire.Revocation) (finish func(context.Context) error)

	start   sync.Once
	running atomic.Bool
	applied atomic.Uint64 // Seq of the last revocation that the cache reflects
	term    atomic.Uint64 // the latest of any reply
	acks    ackQueue

	mu sync.Mutex // orders the application of revocations; a hand-over holds it to leave them to the successor
}

// Start must be called before the session obtains a capability.
func (in *Stream) Start() {
	in.start.Do(func() { in.running.Store(in.env.Tasks.Go(in.run)) })
}

// run keeps one call waiting at the leader until the session ends.
func (in *Stream) run() {
	for term := uint64(0); in.Ctx.Err() == nil; {
		start := time.Since(in.opened)
		req := &wire.StreamRequest{Acks: in.acks.collect(), Term: term, Wait: true}
		r, err := in.Call(in.Ctx, req)
		if err != nil {
			_ = wait.Sleep(in.Ctx, Tick)
			continue
		}
		in.extendLease(int64(start), int64(start+time.Duration(r.TTLMs)*time.Millisecond))
		if r.Epoch > in.env.Cluster.View().Epoch {
			wait.Signal(in.renewalDue)
		}
		term = r.Term
		in.acks.hold()
		in.receive(r)
	}
}

// Call completes req and retries it until ctx ends.
func (in *Stream) Call(ctx context.Context, req *wire.StreamRequest) (*wire.StreamReply, error) {
	req.Session, req.After = in.ID, in.applied.Load()
	r, err := route.CallLeaderWith(ctx, in.env.Cluster, new(route.NewRetry(route.Forever)), wire.Stream, req)
	if route.IsErrno(err, syscall.ESTALE) && !in.env.Closing.Load() {
		in.markExpired()
	}
	return r, err
}

// receive applies the revocations that are new to the cache, and completes them in the background.
func (in *Stream) receive(reply *wire.StreamReply) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.term.Store(max(in.term.Load(), reply.Term))
	for i := range reply.Revocations {
		r := &reply.Revocations[i]
		if r.Seq <= in.applied.Load() {
			continue
		}
		finish := in.begin(r)
		in.applied.Store(r.Seq)
		in.acks.expect()
		in.env.Tasks.Go(func() {
			seq := r.Seq
			if err := finish(in.Ctx); err != nil && in.Ctx.Err() == nil {
				in.env.Cluster.Log.Debug("revocation not completed; the leader will wait for its timeout", zap.Error(err))
				seq = 0
			}
			in.acks.add(seq, func(acks []uint64) { _, _ = in.Call(in.Ctx, &wire.StreamRequest{Acks: acks}) })
		})
	}
}

// beginRevocation applies r to the cache, without blocking. The result does the rest.
func (s *Session) beginRevocation(r *wire.Revocation) (finish func(context.Context) error) {
	switch {
	case r.Grant != 0:
		return func(ctx context.Context) error { return s.writers.ServeRecall(ctx, r) }
	case r.Take == wire.CapExcl:
		s.Dirs.backOff(r.Ino, recallBackoff)
		returned := s.Dirs.returnDelegation(r.Ino)
		return func(ctx context.Context) error { return s.Queue.await(ctx, returned.applied, route.Forever) }
	}
	var kernelExpiry time.Time
	if r.Ino == 0 {
		s.Dirs.ReturnAll()
		kernelExpiry = s.Cache.KernelExpiry()
	} else {
		kernelExpiry = s.Cache.Revoke(r)
	}
	s.env.Revocations.Add(1)
	return func(ctx context.Context) error {
		concerned := r.Ino
		if r.Take.Has(wire.CapChildren) {
			concerned = 0
		} else if invalidate := s.env.Invalidate.Load(); invalidate != nil {
			(*invalidate)(r.Ino, r.Name)
		}
		if r.Take != 0 {
			if err := s.reportOpens(ctx, concerned, route.Forever); err != nil {
				return err
			}
		}
		if left := time.Until(kernelExpiry.Add(kernelSlack)); left > 0 {
			return wait.Sleep(ctx, left)
		}
		return nil
	}
}

// ackQueue gathers completed revocations, so that most need no RPC of their own.
type ackQueue struct {
	mu      sync.Mutex
	seqs    []uint64
	open    int           // revocations since hold that have not completed
	held    bool          // the next call of the stream will take seqs
	sending bool          // a call of add will
	drained chan struct{} // if not nil, closed when open reaches 0
}

// hold announces a call of collect.
func (q *ackQueue) hold() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.held, q.open = true, 0
}

// expect announces a call of add.
func (q *ackQueue) expect() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.open++
}

// add queues seq, unless it is 0. It sends the queue unless somebody else is going to.
func (q *ackQueue) add(seq uint64, send func([]uint64)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if seq != 0 {
		q.seqs = append(q.seqs, seq)
	}
	if q.open--; q.open <= 0 && q.drained != nil {
		close(q.drained)
		q.drained = nil
	}
	for !q.held && !q.sending && len(q.seqs) > 0 {
		seqs := q.seqs
		q.seqs, q.sending = nil, true
		q.mu.Unlock()
		send(seqs)
		q.mu.Lock()
		q.sending = false
	}
}

// collect returns the queue, once the revocations since hold have completed or maxAckDelay has passed.
func (q *ackQueue) collect() []uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.held && q.open > 0 {
		drained := make(chan struct{})
		q.drained = drained
		q.mu.Unlock()
		_ = wait.Within(context.Background(), drained, maxAckDelay)
		q.mu.Lock()
	}
	seqs := q.seqs
	q.seqs, q.held, q.drained = nil, false, nil
	return seqs
}
