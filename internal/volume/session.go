package volume

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

// sessionSlot holds the current session. Sessions are opened on demand, initially and after expiry.
type sessionSlot struct {
	current atomic.Pointer[session]
	open    chan struct{} // semaphore: one goroutine opens a session at a time
	closing atomic.Bool   // the last session is being ended
}

// session is this client's registration with the metadata service. It owns the open files and
// assigns the sequence numbers with which the leader deduplicates retried mutations.
type session struct {
	v            *Volume
	id           uint64 // assigned by the leader
	seqs         seqWindow
	readOpens    readOpens
	reports      commitQueue
	writers      writerTable
	inbox        inbox
	atimes       pendingAtimes
	commitsEnded chan struct{} // closed when commitLoop has returned
	probedLease  atomic.Int64  // see noticeExpiry
	hasQuotas    atomic.Bool   // see [wire.QuotaState].Enabled

	// Only mounts use these.
	cache      *metacache.Cache
	policy     delegationPolicy
	delegating sync.Map // by directory, a channel that is closed when the request for its delegation ends
	inos       inoPool
	lingering  lingerTable
	small      smallFiles
	freshness  freshness
	emptyFiles atomic.Int32 // created in a row and closed without a write

	reclaimed chan struct{}   // closed once every lock of earlier sessions is reclaimed or lost
	ended     atomic.Bool     // expired or closed
	ctx       context.Context // canceled when the session ends
	cancel    context.CancelFunc

	opened     time.Time           // origin of lease
	lease      atomic.Int64        // lease expiry, in nanoseconds since opened
	renewing   *semaphore.Weighted // one renewal at a time
	term       atomic.Uint64       // Raft term at the last renewal
	renewalDue chan struct{}       // makes keepAliveLoop renew at once
}

// ensureSession returns the current session, opening one if necessary.
func (v *Volume) ensureSession(ctx context.Context) (*session, error) {
	if s := v.session.current.Load(); s != nil && !s.ended.Load() {
		return s, nil
	}
	select {
	case v.session.open <- struct{}{}:
		defer func() { <-v.session.open }()
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-v.tasks.Ctx.Done():
		return nil, ErrClosed
	}
	if s := v.session.current.Load(); s != nil && !s.ended.Load() {
		return s, nil // another goroutine opened it
	}
	e := &command.Entry{Cmd: &command.SessionOpen{Client: clientName(), Host: localHost()}}
	res, err := route.CallLeader(ctx, v.Cluster, wire.Mutate(command.KindSessionOpen), e)
	if err != nil {
		return nil, err
	}
	s := v.newSession(res.Session)
	s.lease.Store(int64(initialLease))
	s.startLockReclaim()
	s.start()
	return s, nil
}

func (v *Volume) newSession(id uint64) *session {
	s := &session{v: v, id: id, opened: time.Now(), readOpens: newReadOpens(), reports: newCommitQueue()}
	s.renewing, s.renewalDue = semaphore.NewWeighted(1), make(chan struct{}, 1)
	s.freshness.asOf = s.opened
	s.ctx, s.cancel = context.WithCancel(v.tasks.Ctx)
	s.reclaimed, s.commitsEnded, s.cache = make(chan struct{}), make(chan struct{}), metacache.New()
	return s
}

// start makes s the current session.
func (s *session) start() {
	s.v.session.current.Store(s)
	s.v.tasks.Go(s.keepAliveLoop)
	if !s.v.tasks.Go(s.commitLoop) {
		close(s.commitsEnded)
	}
	s.v.tasks.Go(s.atimeLoop)
}

// withSession calls fn with the current session, and again with a new one if that had already
// ended.
func (v *Volume) withSession(ctx context.Context, fn func(*session) error) error {
	for {
		s, err := v.ensureSession(ctx)
		if err != nil {
			return err
		}
		// Deliberately not errors.Is: a wrapped error means that the mutation may have been
		// applied.
		if err = fn(s); err != route.ErrSessionEnded {
			return err
		}
	}
}

// Mutate applies a metadata command as cred. Retries are deduplicated, so it is applied at most
// once. POSIX errors are returned as syscall.Errno. After a context error or ErrUnavailable, the
// outcome is unknown.
func (v *Volume) Mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (res command.Result, err error) {
	b, err := v.Usage.Find(ctx, cred, command.Paths(cmd)[0]).Begin(ctx, 0)
	if err != nil {
		return res, err
	}
	defer func() { b.End(0, 0, err) }()
	if err := flushForSetMtime(ctx, v.buffers, cmd); err != nil {
		return res, err
	}
	err = v.withSession(ctx, func(s *session) error {
		if err := s.checkLocks(ctx, nil); err != nil {
			return err
		}
		if res, err = s.mutateWithAttr(ctx, cred, cmd); err == nil && opensHandle(cmd) {
			s.closeUnused(res)
		}
		return err
	})
	return res, err
}

// mutateWithAttr is mutate for callers that return the resulting attributes to the application. It
// makes them consistent with this client's unreported state.
func (s *session) mutateWithAttr(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	start := s.writers.clock.Load()
	res, err := s.mutate(ctx, cred, cmd)
	if err != nil {
		return res, err
	}
	s.v.inodes.applyCommand(cmd, &res.Attr)
	if c, ok := cmd.(*command.SetAttr); ok {
		w, _ := s.writers.find(res.Attr.Ino, start)
		if w != nil && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
			w.recordSetMtime(&res.Attr)
		}
		if w != nil && c.Mask&command.SetSize != 0 {
			w.setOverQuota(res.OverQuota)
		}
	}
	if _, ok := s.overlay(&res.Attr, start); !ok {
		if a, err := s.v.Getattr(ctx, res.Attr.Ino); err == nil {
			res.Attr = a
		}
	}
	return res, nil
}

func (s *session) mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	r, err := s.mutateWithTimeout(ctx, s.v.cfg.Timeout, cred, cmd)
	return r.Result, err
}

// mutateWithTimeout applies cmd in s, retrying for up to timeout. It returns route.ErrSessionEnded if the
// session had already ended.
func (s *session) mutateWithTimeout(
	ctx context.Context, timeout time.Duration, cred *posix.Cred, cmd command.Command,
) (wire.MutateReply, error) {
	if s.ended.Load() {
		return wire.MutateReply{}, route.ErrSessionEnded
	}
	ticket := s.cache.Begin()
	if err := s.orderCommand(ctx, timeout, cmd); err != nil {
		return wire.MutateReply{}, err
	}
	if dir, removes := findRemovalDir(cmd); removes {
		defer s.cache.BeginRemoval(dir)()
		if err := s.reportOpens(ctx, 0, timeout); err != nil {
			return wire.MutateReply{}, err
		}
	}
	if c, ok := cmd.(*command.Rename); ok {
		s.cache.BeginMove(c.Old.Dir, c.New.Dir)
	}
	r := route.NewRetry(timeout)
	seq, acked := s.seqs.take()
	e := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked, Cred: *cred}, Cmd: cmd}
	res, err := s.sendEntry(ctx, &r, e)
	isCached := s.v.leases.invalidate.Load() != nil && changesNamespace(cmd)
	if isCached {
		if n := len(res.Lookups); n > 0 && res.Lookups[n-1].Epoch > s.v.Cluster.View().Epoch {
			res.Lookups = nil // see Cluster.CatchUp
		}
		s.cache.PutMutation(ticket, cmd, &res)
	}
	if !route.IsDefinitive(err) && (isCached || opensHandle(cmd)) {
		resume := s.cache.Suspend()
		s.v.tasks.Go(func() {
			defer resume()
			s.settle(e)
		})
		return res, err
	}
	s.seqs.finish(seq)
	return res, err
}

// findRemovalDir returns the directory in which cmd may remove a link, or 0 if its path has several components.
func findRemovalDir(cmd command.Command) (dir posix.Ino, removes bool) {
	var at command.At
	switch c := cmd.(type) {
	case *command.Unlink:
		at = c.At
	case *command.Rename:
		at = c.New
	default:
		return 0, false
	}
	if strings.Contains(at.Path, "/") {
		return 0, true
	}
	return at.Dir, true
}

// reportOpens returns once the leader knows that ino is open, if it was opened without an RPC. 0 stands for all files.
func (s *session) reportOpens(ctx context.Context, ino posix.Ino, timeout time.Duration) error {
	if !s.readOpens.hasUnreported(ino) {
		return nil
	}
	for r := route.NewRetry(timeout); ; {
		_, err := s.renewLease(ctx)
		if err == nil || route.IsDefinitive(err) {
			return err
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

func changesNamespace(cmd command.Command) bool {
	return cmd.Kind() != command.KindBatch && cmd.Kind() != command.KindDelegate && command.Paths(cmd) != nil
}

// orderCommand waits for the commits that must precede cmd. Queued operations are committed in the order
// in which they were acknowledged, also relative to synchronous ones.
func (s *session) orderCommand(ctx context.Context, timeout time.Duration, cmd command.Command) (err error) {
	switch c := cmd.(type) {
	case *command.Batch, *command.ReportWrites, *command.ReserveInos:
	case *command.Delegate:
		err = s.flushOps(ctx, c.Dir, timeout)
	case *command.Lock:
		if err = s.flushAborts(ctx); err == nil {
			err = s.flushOps(ctx, 0, timeout)
		}
	default:
		err = s.flushOps(ctx, 0, timeout)
	}
	return cmp.Or(err, s.v.Cluster.CheckCanceled(ctx))
}

// sendEntry retries e until the leader responds, ctx is done or r times out.
func (s *session) sendEntry(ctx context.Context, r *route.Retry, e *command.Entry) (wire.MutateReply, error) {
	for {
		res, err := route.CallLeaderWith(ctx, s.v.Cluster, r, wire.Mutate(e.Cmd.Kind()), e)
		if err == nil && res.Errno == 0 {
			return *res, nil
		}
		if err == nil {
			err = res.Errno
		}
		switch {
		case IsErrno(err, syscall.EAGAIN) && route.IsDefinitive(err): // deduplication table is full
			if err := r.Wait(ctx, err); err != nil {
				return wire.MutateReply{}, err
			}
			e.Acked = s.seqs.lastAcked()
			continue
		case IsErrno(err, syscall.ESTALE) && !s.checkAlive(ctx):
			if r.Tries == 1 {
				return wire.MutateReply{}, route.ErrSessionEnded
			}
			return wire.MutateReply{}, route.Unavailable(route.ErrSessionEnded) // an earlier attempt may have been applied
		}
		return wire.MutateReply{}, route.ToErrno(err)
	}
}

// seqWindow allocates a session's sequence numbers and tracks their cumulative acknowledgment.
type seqWindow struct {
	mu         sync.Mutex
	last       uint64              // last number allocated
	acked      uint64              // all requests up to this number have completed
	outOfOrder map[uint64]struct{} // completed requests above acked
}

func (w *seqWindow) take() (seq, acked uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last++
	return w.last, w.acked
}

// lastAcked returns the sequence number up to which all requests have completed.
func (w *seqWindow) lastAcked() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.acked
}

func (w *seqWindow) finish(seq uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if seq != w.acked+1 {
		setKey(&w.outOfOrder, seq, struct{}{})
		return
	}
	for w.acked++; ; w.acked++ {
		if _, ok := w.outOfOrder[w.acked+1]; !ok {
			return
		}
		delete(w.outOfOrder, w.acked+1)
	}
}

// opensHandle reports whether cmd registers the session as a writer of a file.
func opensHandle(cmd command.Command) bool {
	switch c := cmd.(type) {
	case *command.Create:
		return c.Write
	case *command.OpenWrite:
		return true
	}
	return false
}

// settle waits until an abandoned command can no longer take effect, by sending a no-op under its
// sequence number. If the command was an open and has been applied, it closes the file.
func (s *session) settle(e *command.Entry) {
	r := route.NewRetry(route.Forever)
	res, err := s.sendEntry(s.ctx, &r, &command.Entry{Header: e.Header, Cmd: &command.ReportWrites{}})
	s.seqs.finish(e.Seq)
	if err == nil && opensHandle(e.Cmd) {
		s.closeUnused(res.Result)
	}
	s.returnDelegations(s.cache.Reset)
}

// closeUnused releases the write handle that an open has registered.
func (s *session) closeUnused(res command.Result) {
	if res.Attr.Mode.IsRegular() {
		s.startStream()
		res.Grant = command.Grant{} // it may be outdated by now
		(&binding{s: s, w: s.writers.add(s, &res, 0)}).close(res.Attr.Ino)
	}
}

const (
	sessionTick  = time.Second     // how often a session checks for updates to send
	initialLease = 5 * sessionTick // assumed until the first renewal returns the actual TTL
	// maxRenewalInterval applies to long TTLs: renewals also tell of a new leader or cluster map.
	maxRenewalInterval = 5 * sessionTick
)

// keepAliveLoop renews the session and the lease on its cache, until the session ends. It sends nothing while the
// session is idle and the stream keeps it alive.
func (s *session) keepAliveLoop() {
	ttl, due := initialLease, time.Now().Add(sessionTick) // the initial lease covers this, and many clients exit sooner
	for tick := time.NewTimer(sessionTick); ; {
		urgent := false
		select {
		case <-tick.C:
		case <-s.renewalDue:
			urgent = true
		case <-s.ctx.Done():
			return
		}
		now := time.Now()
		tick.Reset(s.freshness.renewalInterval())
		streaming := s.inbox.running.Load() && !s.hasQuotas.Load() && s.remainingLease() > ttl/4
		if !urgent && !s.hasNews() && !s.isActive() && (streaming || now.Before(due)) {
			continue
		}
		switch granted, err := s.renewLease(s.ctx); {
		case s.ctx.Err() != nil:
			return
		case err != nil:
			s.v.Cluster.Log.Warn("session renewal failed; retrying", zap.Uint64("session", s.id), zap.Error(err))
			wait.Signal(s.renewalDue)
			_ = wait.Sleep(s.ctx, time.Until(now.Add(sessionTick)))
		default:
			ttl, due = granted, now.Add(min(granted/3, maxRenewalInterval))
		}
	}
}

// hasNews reports whether the leader lacks anything that a renewal would tell it.
func (s *session) hasNews() bool {
	return s.readOpens.pending() || s.v.Usage.HasNews() || s.inbox.term.Load() > s.term.Load()
}

// checkAlive sends a no-op command to check that the session still exists, because ESTALE can refer
// to either the session or an inode. Without a response it assumes that it does.
func (s *session) checkAlive(ctx context.Context) bool {
	seq, acked := s.seqs.take()
	defer s.seqs.finish(seq)
	noop := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked}, Cmd: &command.ReportWrites{}}
	res, err := route.CallLeader(ctx, s.v.Cluster, wire.Mutate(command.KindReportWrites), noop)
	if IsErrno(err, syscall.ESTALE) || err == nil && res.Errno == syscall.ESTALE {
		s.markExpired()
	}
	return !s.ended.Load()
}

// hasLease reports whether the session cannot have expired yet.
func (s *session) hasLease() bool { return !s.ended.Load() && s.remainingLease() > 0 }

func (s *session) remainingLease() time.Duration {
	return time.Duration(s.lease.Load()) - time.Since(s.opened)
}

// ensureLease returns nil if the session lease is valid, renewing it first if it has lapsed after a
// partition or pause. Writes call it to learn of an expiry before they begin.
func (s *session) ensureLease(ctx context.Context) error {
	if s.ended.Load() {
		return route.ErrSessionEnded
	}
	if s.hasLease() {
		return nil
	}
	_, err := s.renewLease(ctx)
	return err
}

// renewLease renews the session and reports open files and usage. After leader failover it resends
// all open files. It returns route.ErrSessionEnded if the session has expired.
func (s *session) renewLease(ctx context.Context) (ttl time.Duration, err error) {
	if err := s.renewing.Acquire(ctx, 1); err != nil {
		return 0, err
	}
	defer s.renewing.Release(1)
	return s.renewLocked(ctx)
}

func (s *session) renewLocked(ctx context.Context) (ttl time.Duration, err error) {
	for {
		start := time.Since(s.opened)
		opened, closed, seq := s.readOpens.beginRenewal()
		usage, rollback := s.v.Usage.Take()
		caches, rollbackCaches := s.v.Usage.Caches.Take()
		req := &wire.KeepAliveRequest{
			Session: s.id, Term: s.term.Load(), Opened: opened, Closed: closed, OpenSeq: seq, Usage: usage, Caches: caches,
			Lease: s.wantsLease(), After: s.inbox.applied.Load(),
		}
		var writers []*writer
		req.Subjects, writers = s.listQuotaSubjects()
		r, err := route.CallLeader(ctx, s.v.Cluster, wire.KeepAlive, req)
		if err != nil {
			rollback()
			rollbackCaches()
		}
		s.readOpens.endRenewal(opened, closed, err == nil)
		switch expired := start > time.Duration(s.lease.Load()); {
		case IsErrno(err, syscall.ESTALE):
			s.markExpired()
			return 0, route.ErrSessionEnded
		case err != nil:
			return 0, err
		case expired && !s.checkAlive(ctx):
			return 0, route.ErrSessionEnded
		}
		if req.Lease {
			s.renewCache(s.opened.Add(start), r)
		}
		s.v.Usage.UpdateLimits(r.Limits, usage)
		again := s.updateQuotas(&r.Quotas, writers)
		if err := s.v.Cluster.CatchUp(s.v.tasks.Ctx, r.Epoch); err != nil {
			s.v.Cluster.Log.Debug("cluster map refresh failed; keeping cached map", zap.Error(err))
		}
		ttl = time.Duration(r.TTLMs) * time.Millisecond
		s.lease.Store(int64(start + ttl))
		if r.Term != s.term.Swap(r.Term) {
			s.readOpens.resendAll()
		} else if !again {
			return ttl, nil
		}
	}
}

// renewCache applies the reply to a request for a lease that was sent at start.
func (s *session) renewCache(start time.Time, r *wire.KeepAliveReply) {
	s.receive(&r.StreamReply)
	var lease time.Duration
	if r.Current && r.Term >= s.inbox.term.Load() { // otherwise receive may have skipped some
		lease = time.Duration(r.LeaseMs) * time.Millisecond
		defer s.freshness.record(start, lease, r.Term)
	}
	s.returnDelegations(func() []posix.Ino { return s.cache.Renew(start, lease, r.Term) })
}

// markExpired records that the cluster has ended the session.
func (s *session) markExpired() {
	if !s.ended.Swap(true) {
		s.v.Cluster.Log.Warn("session expired; reclaiming its open files and locks", zap.Uint64("session", s.id))
		if s.v.locks.owners.Load() > 0 { // until then, other clients can take the locks
			s.v.tasks.Go(func() { _, _ = s.v.awaitSession() })
		}
	}
	s.cancel()
}

// endSession commits queued operations and reports, and then closes the session.
func (v *Volume) endSession() error {
	v.session.closing.Store(true)
	s := v.session.current.Load()
	if s == nil || s.ended.Load() {
		return nil
	}
	defer s.cancel()
	defer s.ended.Store(true)
	s.lingering.release(func(*writer) bool { return true })
	s.queueUnreported()
	if s.reports.hasMutations() { // they have been acknowledged, so closeTimeout is too short
		if err := s.flushOps(s.ctx, 0, v.cfg.Timeout); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(v.tasks.Ctx, min(closeTimeout, v.cfg.Timeout))
	defer cancel()
	if err := s.sendPending(ctx); err != nil {
		return err
	}
	seq, acked := s.seqs.take()
	end := &command.SessionEnd{Sessions: []uint64{s.id}, ReleaseInos: s.inos.isReleasable()}
	e := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked}, Cmd: end}
	if _, err := route.CallLeader(ctx, v.Cluster, wire.Mutate(command.KindSessionEnd), e); !IsErrno(err, syscall.ESTALE) {
		return err
	}
	return nil // an earlier attempt succeeded but its response was lost
}
