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
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ProbeTimeout bounds the requests to the leader without which I/O can proceed. It is ample for a healthy leader, and
// the most that a read stalls for one that is gone.
const ProbeTimeout = time.Second

const (
	// initialLease is assumed until the first renewal returns the actual TTL. It is the shortest session timeout that
	// the configuration accepts.
	initialLease = timing.MinSessionTimeout
	// maxRenewalInterval applies to long TTLs, because renewals also bring news of the leader and the cluster map. It
	// is the interval that the default TTL yields.
	maxRenewalInterval = timing.SessionTimeout / 3
)

// activeTime is for how long after the last use of its cache a mount keeps renewing the lease. It exceeds
// idleDelegationTime, since a directory is taken by force from a mount without a lease.
const activeTime = 2 * idleDelegationTime

// keepAliveLoop renews the session and the lease on its cache, until the session ends. It sends nothing while the
// session is idle and the stream keeps it alive.
func (s *Session) keepAliveLoop() {
	ttl := initialLease

	// The first renewal can wait. The initial lease covers that, and a short-lived client saves the request.
	due := time.Now().Add(timing.SessionTick)
	for tick := time.NewTimer(timing.SessionTick); ; {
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

		// Thousands of idle mounts must not poll the leader. The waiting call of the stream already keeps the
		// session alive, so a renewal is needed only for what the stream does not carry: the state of quotas, opens
		// and usage, the open files for a new leader, and the lease on a cache that is in use. If the session's own
		// lease runs low, the stream is evidently not getting through.
		streaming := s.Stream.running.Load() && !s.HasQuotas.Load() && s.remainingLease() > ttl/4
		hasNews := s.Opens.pending() || s.env.Usage.HasNews() || s.Stream.term.Load() > s.term.Load()
		if !urgent && !hasNews && !s.isActive() && (streaming || now.Before(due)) {
			continue
		}

		switch granted, err := s.Renew(s.Ctx); {
		case s.Ctx.Err() != nil:
			return
		case err != nil:
			// Only the leader can say that the session has expired, which cancels s.Ctx. So keep trying, even if
			// idle, but at most once per timing.SessionTick in case the error comes at once.
			s.log.Warn("session renewal failed; retrying", zap.Uint64("session", s.ID), zap.Error(err))
			periodic.Wake(s.renewalDue)
			backoff.Sleep(s.Ctx, time.Until(now.Add(timing.SessionTick)))
		default:
			// A third of the TTL leaves time for another attempt or an election. It counts from before the request.
			ttl = granted
			due = now.Add(min(granted/3, maxRenewalInterval))
		}
	}
}

// HoldCache keeps the cache usable, while it is in use, until the session ends.
func (s *Session) HoldCache(exact bool) error {
	// Both steps precede any caching. Without the stream, others would wait out our lease at each change. Without
	// the registration, a new leader would acknowledge changes while we still use its predecessor's lease.
	s.Stream.Start()
	if _, err := s.MutateUntilEnd(&posix.Cred{}, &command.RegisterMount{}); err != nil {
		return err
	}
	if exact {
		s.Cache.DisableLag()
	}
	s.caching.Store(true)
	defer s.caching.Store(false)

	periodic.Wake(s.renewalDue) // the cache is unusable until the first lease
	for backoff.Sleep(s.Ctx, timing.SessionTick) {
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

// isActive reports whether the session must keep the lease on its cache: it has used the cache lately, or has
// delegations or queued operations, which the leader would not wait for without a lease.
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

		// Many threads notice the same lapse. The one that had the semaphore before us may have ended it.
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
	// The end of the lease identifies the lapse, since each renewal changes it.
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

// renewLocked is Renew with s.renewing held. Renewals carry changes to the set of open files, so two at a time
// could apply them in the wrong order.
func (s *Session) renewLocked(ctx context.Context) (ttl time.Duration, err error) {
	for {
		// The leader starts the TTL when the request arrives. Counting from before it is sent makes the lease end
		// here no later than there, however long the reply takes.
		start := time.Since(s.opened)
		opened, closed, seq := s.Opens.beginRenewal()
		report, isRetry := s.env.Usage.Take(true)
		req := &wire.KeepAliveRequest{
			Session: s.ID, Term: s.term.Load(), Opened: opened, Closed: closed, OpenSeq: seq,
			Writable: s.Opens.filterWritable(opened),
			Report:   report, Lease: s.wantsLease(), After: s.Stream.applied.Load(),
		}
		applyQuotas := s.writers.AskQuotas(&req.Subjects)
		r, err := route.CallLeader(ctx, s.env.Cluster, wire.KeepAlive, req)
		if err == nil {
			s.env.Usage.Confirm(report.Seq)
		}
		s.Opens.endRenewal(opened, closed, err == nil)

		if route.IsErrno(err, syscall.ESTALE) {
			s.markExpired()
			return 0, route.ErrSessionEnded
		}
		if err != nil {
			return 0, err
		}

		// The leader serves a renewal from its memory. If our lease had run out, it may already have proposed the
		// session's end, and still reply with success until that is applied. confirmAlive sends a command, which the
		// log orders after such an end. Without a response the lease stays lapsed, and the next renewal asks again:
		// a log that is slow to commit the command may be just as slow to commit the end.
		if start > time.Duration(s.lease.Load()) {
			if err := s.confirmAlive(ctx); err != nil {
				return 0, err
			}
		}

		if req.Lease {
			s.renewCache(s.opened.Add(start), r)
		}
		s.env.Usage.UpdateLimits(r.Limits, report.Usage)
		again := applyQuotas(&r.Quotas)

		// The session has been renewed whether or not this works. A stale map is noticed again by the next request
		// that depends on it.
		if err := s.env.Cluster.CatchUp(s.env.Tasks.Ctx, r.Epoch); err != nil {
			s.log.Debug("cluster map refresh failed; keeping cached map", zap.Error(err))
		}
		ttl = time.Duration(r.TTLMs) * time.Millisecond
		s.lease.Store(int64(start + ttl))

		// Read-only opens are not replicated, so a new leader knows none, and collects no deleted file until each
		// session has renewed under its term. Do that at once, with the full list. Another round is also needed if
		// we have only now learned that there are quotas to ask about, or if a retried report has held back newer
		// usage: this may be the last renewal.
		if r.Term != s.term.Swap(r.Term) {
			s.Opens.resendAll()
		} else if !again && !isRetry {
			return ttl, nil
		}
	}
}

// renewCache applies the reply to a request for a lease that was sent at start.
func (s *Session) renewCache(start time.Time, r *wire.KeepAliveReply) {
	// While we had no lease, the leader acknowledged changes without waiting for us. Their revocations must be
	// applied before the new lease makes the cache usable again.
	s.Stream.receive(&r.StreamReply)

	// There is no lease if the reply had no space for all revocations. Nor is there one if a later leader has been
	// heard from: its numbers are higher, so receive may have taken this reply's revocations for duplicates.
	complete := r.Current && r.Term >= s.Stream.term.Load()
	var lease time.Duration
	if complete {
		lease = time.Duration(r.LeaseMs) * time.Millisecond
	}
	s.Queue.returnDelegations(func() []posix.Ino { return s.Cache.Renew(start, lease, r.Term) })
	if complete {
		s.freshness.record(start, lease, r.Term)
	}
}

// reportOpens returns once the leader knows that ino is open, if it was opened without an RPC. 0 stands for all files.
func (s *Session) reportOpens(ctx context.Context, ino posix.Ino, timeout time.Duration) error {
	if !s.Opens.hasUnreported(ino) {
		return nil
	}
	since := s.Opens.mark()
	for r := route.NewRetry(timeout); ; {
		err := s.renewSince(ctx, since)
		if err == nil || route.IsDefinitive(err) {
			return err
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// renewSince renews the session, unless a renewal that began after the given result of [ReadOpens.mark] has succeeded.
// The revocations of a whole tree arrive together, and thus share one request.
func (s *Session) renewSince(ctx context.Context, mark uint64) error {
	if err := s.renewing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer s.renewing.Release(1)
	if s.reportedMark >= mark {
		return nil
	}

	next := s.Opens.mark()
	if _, err := s.renewLocked(ctx); err != nil {
		return err
	}
	s.reportedMark = next
	return nil
}

// freshness tells how recently a mount is known to have received all its revocations.
type freshness struct {
	mu     sync.Mutex
	asOf   time.Time     // start of the last complete renewal, that is, one which brought all revocations
	lease  time.Duration // granted by that renewal
	term   uint64        // Raft term of that renewal
	since  time.Time     // end of the first complete renewal after the last change of term or long silence
	probed bool          // Revalidate has tried in vain since the last complete renewal
}

func (f *freshness) record(start time.Time, lease time.Duration, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()

	// During a long silence, or under a leader whose stream has ended with its term, a write delegation may have
	// been revoked by force without our knowledge. A successful renewal does not disprove that, so only delegations
	// that are confirmed from now on can be trusted.
	if f.term != 0 && (f.term != term || time.Since(f.asOf) >= timing.MaxRenewalAge) {
		f.since = time.Now()
	}
	f.asOf = start
	f.lease = lease
	f.term = term
	f.probed = false
}

// hasLapsedLocked reports whether caching or buffering needs a renewal. The first ends with the lease, and the
// second after timing.MaxRenewalAge, which alone applies if no lease has been granted.
func (f *freshness) hasLapsedLocked() bool {
	return time.Since(f.asOf) >= min(cmp.Or(f.lease, timing.MaxRenewalAge), timing.MaxRenewalAge)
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
	return min(cmp.Or(f.lease/2, timing.SessionTick), timing.SessionTick)
}

// InformedSince returns a time such that a write delegation that was valid then or later cannot have been revoked
// unnoticed. It returns false if the leader has been silent for too long to be sure of any.
func (s *Session) InformedSince() (time.Time, bool) {
	s.freshness.mu.Lock()
	defer s.freshness.mu.Unlock()
	return s.freshness.since, !s.ended.Load() && time.Since(s.freshness.asOf) < timing.MaxRenewalAge
}

const (
	// kernelSlack allows for responses that reach the kernel late, and are thus cached beyond their TTL. It matches
	// the slack that the leader adds to each lease.
	kernelSlack = timing.LeaseSlack

	// maxAckDelay is how long the next call of the stream waits for the revocations that it could acknowledge. Most
	// complete much sooner, and a slow one delays the others and the next revocations by this much.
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
	// The leader holds a call only if it names the current term. So the first one returns at once, and so does the
	// first after a failover.
	for term := uint64(0); in.Ctx.Err() == nil; {
		start := time.Since(in.opened)
		req := &wire.StreamRequest{Acks: in.acks.collect(), Term: term, Wait: true}
		r, err := in.Call(in.Ctx, req)
		if err != nil {
			backoff.Sleep(in.Ctx, timing.SessionTick)
			continue
		}
		in.extendLease(int64(start), int64(start+time.Duration(r.TTLMs)*time.Millisecond))

		// The renewal fetches the new cluster map. Doing that here would delay the revocations.
		if r.Epoch > in.env.Cluster.View().Epoch {
			periodic.Wake(in.renewalDue)
		}
		term = r.Term

		// From here until the next collect, acknowledgments are gathered for that call instead of getting RPCs of
		// their own.
		in.acks.hold()
		in.receive(r)
	}
}

// Call fills in the session's fields of req and retries it until ctx or the session ends. It does so after any
// error, because the leader does not repeat a revocation whose acknowledgment was lost.
func (in *Stream) Call(ctx context.Context, req *wire.StreamRequest) (*wire.StreamReply, error) {
	req.Session = in.ID
	req.After = in.applied.Load()
	for {
		r, err := route.CallLeaderWith(ctx, in.env.Cluster, new(route.NewRetry(route.Forever)), wire.Stream, req)
		expired := route.IsErrno(err, syscall.ESTALE)

		// While the client is closing, ESTALE is the expected result of its own SessionEnd, and no expiry.
		if expired && !in.env.Closing.Load() {
			in.markExpired()
		}
		if err == nil || expired || !backoff.Sleep(ctx, timing.SessionTick) {
			return r, err
		}
	}
}

// receive applies the revocations that are new to the cache, and completes them in the background.
func (in *Stream) receive(reply *wire.StreamReply) {
	// Revocations arrive both on the stream and with renewals, often the same ones. The lock and the sequence
	// numbers make each take effect once and in order. When a renewal returns from here, even those that the stream
	// was just applying have taken effect, so its lease may begin.
	in.mu.Lock()
	defer in.mu.Unlock()

	// A newer term makes keepAliveLoop renew even an idle session, so that the new leader learns of its open files.
	// Replies can be reordered, so the term must not go back.
	in.term.Store(max(in.term.Load(), reply.Term))
	var done []uint64
	for i := range reply.Revocations {
		r := &reply.Revocations[i]
		if r.Seq <= in.applied.Load() {
			continue
		}

		// applied is reported to the leader as what the cache reflects, so it advances only after begin.
		finish := in.begin(r)
		in.applied.Store(r.Seq)
		if finish == nil {
			done = append(done, r.Seq)
			continue
		}

		// The rest can block for long: on a flush, on a kernel lock whose holder waits for the leader, or on a
		// renewal, which may be our caller. So each runs in its own goroutine and is acknowledged by itself. A
		// failed one is not acknowledged, since the leader would conclude that we have stopped using the right.
		in.acks.expect()
		in.env.Tasks.Go(func() {
			seqs := []uint64{r.Seq}

			// If the session has ended, its rights have ended with it, and the failure does not matter.
			if err := finish(in.Ctx); err != nil && in.Ctx.Err() == nil {
				in.log.Debug("revocation not completed; the leader will wait for its timeout", zap.Error(err))
				seqs = nil
			}
			in.acks.add(seqs, in.sendAcks)
		})
	}

	// These share one acknowledgment. It may need an RPC, which must not be made under the lock.
	if len(done) > 0 {
		in.acks.expect()
		in.env.Tasks.Go(func() { in.acks.add(done, in.sendAcks) })
	}
}

func (in *Stream) sendAcks(acks []uint64) { _, _ = in.Call(in.Ctx, &wire.StreamRequest{Acks: acks}) }

// beginRevocation applies r to the cache, without blocking. finish does the part that may block, and r may be
// acknowledged once it has succeeded. It is nil if r may be acknowledged at once.
func (s *Session) beginRevocation(r *wire.Revocation) (finish func(context.Context) error) {
	switch {
	case r.Grant != 0, r.Step != 0:
		return s.writers.BeginRecall(r)
	case r.Take == wire.CapLock:
		return func(ctx context.Context) error { return s.env.RecallLocks(ctx, r.Ino) }
	case r.Take == wire.CapExcl:
		return s.Dirs.beginRecall(command.At{Dir: r.Ino, Path: r.Name})
	case r.Name == wire.OwnRemovals:
		await := s.beginInvalidate(r)
		if await == nil {
			return nil
		}
		return func(context.Context) error {
			await()
			return nil
		}
	}

	// What remains revokes cached metadata. Our own cache goes first, or the kernel would refill its copy from it.
	// The counter then voids the TTLs of responses that were read before and are still on their way to the kernel.
	var kernelExpiry time.Time

	// Inode 0 stands for a range of inodes or the whole cache. Delegations cannot be used without their cached entries,
	// so those of the dropped directories go too.
	switch {
	case r.Last != 0:
		s.Queue.returnDelegations(func() []posix.Ino { return s.Cache.Evict(r) })
		kernelExpiry = s.Cache.KernelExpiry()
	case r.Ino == 0:
		s.Dirs.returnAll()
		kernelExpiry = s.Cache.KernelExpiry()
	default:
		kernelExpiry = s.Cache.Revoke(r)
	}
	s.env.Revocations.Add(1)

	// A file that is opened from the cache is unknown to the leader. If r takes a capability, the leader treats the
	// acknowledgment as proof that it now knows all readers. It may then collect the file, or let a writer buffer
	// overwrites. So such opens must be reported first. CapChildren concerns every file of a directory, and we do
	// not track which those are, so 0 selects all files.
	concerned := r.Ino
	if r.Take.Has(wire.CapChildren) {
		concerned = 0
	}

	invalidate := s.beginInvalidate(r)
	unknownToKernel := invalidate == nil && kernelExpiry.IsZero()
	if unknownToKernel && (r.Take == 0 || !s.Opens.hasUnreported(concerned)) {
		return nil // saves a goroutine for each file of a listing that the kernel has never seen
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

		// The kernel is notified of one inode or name at a time. What a revocation takes wholesale, such as a
		// range of inodes, stays in the kernel until the TTLs that we have given out have ended.
		left := time.Until(kernelExpiry.Add(kernelSlack))
		if left > 0 && !backoff.Sleep(ctx, left) {
			return ctx.Err()
		}
		return nil
	}
}

// beginInvalidate passes r to the mount's [Invalidator], if there is one.
func (s *Session) beginInvalidate(r *wire.Revocation) (finish func()) {
	begin := s.env.Invalidate.Load()
	if begin == nil || r.Ino == 0 {
		return nil
	}
	if !r.Take.Has(wire.CapChildren) {
		return (*begin)(r.Ino, r.Name)
	}

	// There may be thousands of files, which must not hold up the stream.
	return func() {
		rest := []func(){(*begin)(r.Ino, WholeDirectory)}
		for _, ino := range s.Cache.ListLentFiles(r.Ino) {
			rest = append(rest, (*begin)(ino, ""))
		}
		for _, finish := range rest {
			if finish != nil {
				finish()
			}
		}
	}
}

// ackQueue gathers completed revocations, so that most need no RPC of their own.
type ackQueue struct {
	mu      sync.Mutex
	seqs    []uint64
	open    int           // revocations since hold that have not completed
	held    bool          // the next call of the stream will take seqs
	sending bool          // a call of add is sending, and will take seqs next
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

	// Unless the stream is between two calls, its call is waiting at the leader and cannot carry these. One
	// goroutine sends at a time, and picks up what others add during its RPC.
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
