package session

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ProbeTimeout bounds the requests to the leader without which I/O can proceed.
const ProbeTimeout = time.Second

const (
	// Tick is how often a session checks for updates to send.
	Tick         = time.Second
	initialLease = 5 * Tick // assumed until the first renewal returns the actual TTL
	// maxRenewalInterval applies to long TTLs: renewals also tell of a new leader or cluster map.
	maxRenewalInterval = 5 * Tick
)

// activeTime is for how long after the last use of its cache a mount keeps renewing the lease. It exceeds
// idleDelegationTime, since a directory is taken by force from a mount without a lease.
const activeTime = 10 * time.Second

// keepAliveLoop renews the session and the lease on its cache, until the session ends. It sends nothing while the
// session is idle and the stream keeps it alive.
func (s *Session) keepAliveLoop() {
	ttl := initialLease
	due := time.Now().Add(Tick) // the initial lease covers this, and many clients exit sooner
	for tick := time.NewTimer(Tick); ; {
		urgent := false
		select {
		case <-tick.C:
		case <-s.renewalDue:
			urgent = true
		case <-s.Ctx.Done():
			return
		}
		now := time.Now()
		tick.Reset(s.freshness.renewalInterval())
		streaming := s.Stream.running.Load() && !s.HasQuotas.Load() && s.remainingLease() > ttl/4
		hasNews := s.Opens.pending() || s.env.Usage.HasNews() || s.Stream.term.Load() > s.term.Load()
		if !urgent && !hasNews && !s.isActive() && (streaming || now.Before(due)) {
			continue
		}
		switch granted, err := s.Renew(s.Ctx); {
		case s.Ctx.Err() != nil:
			return
		case err != nil:
			s.log.Warn("session renewal failed; retrying", zap.Uint64("session", s.ID), zap.Error(err))
			periodic.Wake(s.renewalDue)
			backoff.Sleep(s.Ctx, time.Until(now.Add(Tick)))
		default:
			ttl = granted
			due = now.Add(min(granted/3, maxRenewalInterval))
		}
	}
}

// HoldCache keeps the cache usable, while it is in use, until the session ends.
func (s *Session) HoldCache(exact bool) error {
	s.Stream.Start()
	if _, err := s.Insist(&posix.Cred{}, &command.RegisterMount{}); err != nil {
		return err
	}
	if exact {
		s.Cache.DisableLag()
	}
	s.caching.Store(true)
	defer s.caching.Store(false)
	for periodic.Wake(s.renewalDue); backoff.Sleep(s.Ctx, Tick); {
		s.Dirs.returnIdle(idleDelegationTime)
		s.Dirs.prune()
		s.Queue.ReleaseDeferred()
	}
	return route.ErrSessionEnded
}

// wantsLease reports whether the session caches or buffers, and so must know that it has all its revocations.
func (s *Session) wantsLease() bool {
	return s.caching.Load() || s.env.Buffering.Load() && s.Stream.running.Load()
}

// isActive reports whether the session must keep the lease on its cache.
func (s *Session) isActive() bool {
	return s.caching.Load() &&
		(s.Cache.IdleTime() < activeTime || s.Cache.Delegations() > 0 || s.Queue.backlog().find(0) != nil)
}

// Revalidate renews a lease that has lapsed. It waits only briefly and once per lapse, because the caller can do
// without.
func (s *Session) Revalidate(ctx context.Context) {
	if !s.wantsLease() || !s.freshness.mayProbe() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, ProbeTimeout)
	defer cancel()
	if s.renewing.Acquire(ctx, 1) == nil {
		defer s.renewing.Release(1)
		if s.freshness.mayProbe() {
			_, _ = s.renewLocked(ctx) // keepAliveLoop handles errors
		}
	}
	s.freshness.recordProbe()
}

// IsCaching reports whether the session's cache may be used.
func (s *Session) IsCaching() bool { return s.caching.Load() && !s.ended.Load() }

// NoticeExpiry tries to renew a lapsed session before a read, once per lapse. If the session has
// expired, the file must be reopened, since another client may be buffering overwrites by now.
func (s *Session) NoticeExpiry(ctx context.Context) {
	lease := s.lease.Load()
	if s.HasLease() || s.probedLease.Load() == lease {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, ProbeTimeout)
	defer cancel()
	_ = s.EnsureLease(ctx) // reads do not depend on the leader
	s.probedLease.Store(lease)
}

// EnsureLease returns nil if the session lease is valid, renewing it first if it has lapsed after a
// partition or pause. Writes call it to learn of an expiry before they begin.
func (s *Session) EnsureLease(ctx context.Context) error {
	if s.ended.Load() {
		return route.ErrSessionEnded
	}
	if s.HasLease() {
		return nil
	}
	_, err := s.Renew(ctx)
	return err
}

// Renew renews the session and reports open files and usage. After leader failover it resends
// all open files. It returns route.ErrSessionEnded if the session has expired.
func (s *Session) Renew(ctx context.Context) (ttl time.Duration, err error) {
	if err := s.renewing.Acquire(ctx, 1); err != nil {
		return 0, err
	}
	defer s.renewing.Release(1)
	return s.renewLocked(ctx)
}

func (s *Session) renewLocked(ctx context.Context) (ttl time.Duration, err error) {
	for {
		start := time.Since(s.opened)
		opened, closed, seq := s.Opens.beginRenewal()
		usage, rollback := s.env.Usage.Take()
		caches, rollbackCaches := s.env.Usage.Caches.Take()
		req := &wire.KeepAliveRequest{
			Session: s.ID, Term: s.term.Load(), Opened: opened, Closed: closed, OpenSeq: seq,
			Writable: s.Opens.filterWritable(opened),
			Usage:    usage, Caches: caches, Lease: s.wantsLease(), After: s.Stream.applied.Load(),
		}
		applyQuotas := s.writers.AskQuotas(&req.Subjects)
		r, err := route.CallLeader(ctx, s.env.Cluster, wire.KeepAlive, req)
		if err != nil {
			rollback()
			rollbackCaches()
		}
		s.Opens.endRenewal(opened, closed, err == nil)
		switch expired := start > time.Duration(s.lease.Load()); {
		case route.IsErrno(err, syscall.ESTALE):
			s.markExpired()
			return 0, route.ErrSessionEnded
		case err != nil:
			return 0, err
		case expired && !s.CheckAlive(ctx):
			return 0, route.ErrSessionEnded
		}
		if req.Lease {
			s.renewCache(s.opened.Add(start), r)
		}
		s.env.Usage.UpdateLimits(r.Limits, usage)
		again := applyQuotas(&r.Quotas)
		if err := s.env.Cluster.CatchUp(s.env.Tasks.Ctx, r.Epoch); err != nil {
			s.log.Debug("cluster map refresh failed; keeping cached map", zap.Error(err))
		}
		ttl = time.Duration(r.TTLMs) * time.Millisecond
		s.lease.Store(int64(start + ttl))
		if r.Term != s.term.Swap(r.Term) {
			s.Opens.resendAll()
		} else if !again {
			return ttl, nil
		}
	}
}

// renewCache applies the reply to a request for a lease that was sent at start.
func (s *Session) renewCache(start time.Time, r *wire.KeepAliveReply) {
	s.Stream.receive(&r.StreamReply)
	var lease time.Duration
	if r.Current && r.Term >= s.Stream.term.Load() { // otherwise receive may have skipped some
		lease = time.Duration(r.LeaseMs) * time.Millisecond
		defer s.freshness.record(start, lease, r.Term)
	}
	s.Queue.returnDelegations(func() []posix.Ino { return s.Cache.Renew(start, lease, r.Term) })
}

// reportOpens returns once the leader knows that ino is open, if it was opened without an RPC. 0 stands for all files.
func (s *Session) reportOpens(ctx context.Context, ino posix.Ino, timeout time.Duration) error {
	if !s.Opens.hasUnreported(ino) {
		return nil
	}
	for r := route.NewRetry(timeout); ; {
		_, err := s.Renew(ctx)
		if err == nil || route.IsDefinitive(err) {
			return err
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// maxSilence is less than the time after which the leader fences a writer that does not respond.
const maxSilence = 3 * time.Second

// freshness tells how recently a mount is known to have received all its revocations.
type freshness struct {
	mu     sync.Mutex
	asOf   time.Time     // start of the last renewal that brought them all
	lease  time.Duration // that it granted
	term   uint64        // of that renewal
	since  time.Time     // end of the first one after a change of term or a silence
	probed bool          // Revalidate has failed since
}

func (f *freshness) record(start time.Time, lease time.Duration, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.term != 0 && (f.term != term || time.Since(f.asOf) >= maxSilence) { // a grant in flight may have been revoked
		f.since = time.Now()
	}
	f.asOf = start
	f.lease = lease
	f.term = term
	f.probed = false
}

func (f *freshness) hasLapsedLocked() bool {
	return time.Since(f.asOf) >= min(cmp.Or(f.lease, maxSilence), maxSilence)
}

func (f *freshness) mayProbe() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.probed && f.hasLapsedLocked()
}

func (f *freshness) recordProbe() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.probed = f.hasLapsedLocked()
}

// renewalInterval returns how often an active mount renews its lease.
func (f *freshness) renewalInterval() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return min(cmp.Or(f.lease/2, Tick), Tick)
}

// IsSureOfDelegation reports whether a write delegation that was valid at t cannot have been revoked unnoticed.
func (s *Session) IsSureOfDelegation(t time.Time) bool {
	s.freshness.mu.Lock()
	defer s.freshness.mu.Unlock()
	return !s.ended.Load() && time.Since(s.freshness.asOf) < maxSilence && !t.Before(s.freshness.since)
}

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

	mu sync.Mutex // orders the application of revocations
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
			backoff.Sleep(in.Ctx, Tick)
			continue
		}
		in.extendLease(int64(start), int64(start+time.Duration(r.TTLMs)*time.Millisecond))
		if r.Epoch > in.env.Cluster.View().Epoch {
			periodic.Wake(in.renewalDue)
		}
		term = r.Term
		in.acks.hold()
		in.receive(r)
	}
}

// Call completes req and retries it until ctx or the session ends. It does so after any error, because the leader does
// not repeat a revocation whose acknowledgment was lost.
func (in *Stream) Call(ctx context.Context, req *wire.StreamRequest) (*wire.StreamReply, error) {
	for req.Session, req.After = in.ID, in.applied.Load(); ; {
		r, err := route.CallLeaderWith(ctx, in.env.Cluster, new(route.NewRetry(route.Forever)), wire.Stream, req)
		expired := route.IsErrno(err, syscall.ESTALE)
		if expired && !in.env.Closing.Load() {
			in.markExpired()
		}
		if err == nil || expired || !backoff.Sleep(ctx, Tick) {
			return r, err
		}
	}
}

// receive applies the revocations that are new to the cache, and completes them in the background.
func (in *Stream) receive(reply *wire.StreamReply) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.term.Store(max(in.term.Load(), reply.Term))
	var done []uint64
	for i := range reply.Revocations {
		r := &reply.Revocations[i]
		if r.Seq <= in.applied.Load() {
			continue
		}
		finish := in.begin(r)
		in.applied.Store(r.Seq)
		if finish == nil {
			done = append(done, r.Seq)
			continue
		}
		in.acks.expect()
		in.env.Tasks.Go(func() {
			seqs := []uint64{r.Seq}
			if err := finish(in.Ctx); err != nil && in.Ctx.Err() == nil {
				in.log.Debug("revocation not completed; the leader will wait for its timeout", zap.Error(err))
				seqs = nil
			}
			in.acks.add(seqs, in.sendAcks)
		})
	}
	if len(done) > 0 {
		in.acks.expect()
		in.env.Tasks.Go(func() { in.acks.add(done, in.sendAcks) })
	}
}

func (in *Stream) sendAcks(acks []uint64) { _, _ = in.Call(in.Ctx, &wire.StreamRequest{Acks: acks}) }

// beginRevocation applies r to the cache, without blocking. The result does the rest, or is nil.
func (s *Session) beginRevocation(r *wire.Revocation) (finish func(context.Context) error) {
	switch {
	case r.Grant != 0:
		return s.writers.BeginRecall(r)
	case r.Take == wire.CapLock:
		return func(ctx context.Context) error { return s.env.RecallLocks(ctx, r.Ino) }
	case r.Take == wire.CapExcl:
		s.Dirs.backOff(command.Delegate{Dir: r.Ino}, recallBackoff)
		if s.Cache.HasShare(r.Ino) {
			s.Dirs.backOff(command.Delegate{Dir: r.Ino, Shared: true}, refusalBackoff)
		}
		returned := s.Dirs.returnDelegation(r.Ino)
		return func(ctx context.Context) error { return s.Queue.await(ctx, returned.applied, route.Forever) }
	}
	var kernelExpiry time.Time
	if r.Ino == 0 {
		s.Dirs.returnAll()
		kernelExpiry = s.Cache.KernelExpiry()
	} else {
		kernelExpiry = s.Cache.Revoke(r)
	}
	s.env.Revocations.Add(1)
	concerned := r.Ino
	if r.Take.Has(wire.CapChildren) {
		concerned = 0
	}
	var invalidate func()
	if begin := s.env.Invalidate.Load(); begin != nil && r.Ino != 0 {
		invalidate = (*begin)(r.Ino, r.Name)
	}
	if invalidate == nil && kernelExpiry.IsZero() && (r.Take == 0 || !s.Opens.hasUnreported(concerned)) {
		return nil // as for most files of a listing
	}
	return func(ctx context.Context) error {
		if invalidate != nil {
			invalidate()
		}
		if r.Take != 0 {
			if err := s.reportOpens(ctx, concerned, route.Forever); err != nil {
				return err
			}
		}
		if left := time.Until(kernelExpiry.Add(kernelSlack)); left > 0 {

			if !backoff.Sleep(ctx, left) {
				return ctx.Err()
			}
			return nil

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
	q.held = true
	q.open = 0
}

// expect announces a call of add.
func (q *ackQueue) expect() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.open++
}

// add queues completed revocations. It sends the queue unless another caller is going to.
func (q *ackQueue) add(done []uint64, send func([]uint64)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.seqs = append(q.seqs, done...)
	q.open--
	if q.open <= 0 && q.drained != nil {
		close(q.drained)
		q.drained = nil
	}
	for !q.held && !q.sending && len(q.seqs) > 0 {
		seqs := q.seqs
		q.seqs = nil
		q.sending = true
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
	q.seqs = nil
	q.held = false
	q.drained = nil
	return seqs
}
