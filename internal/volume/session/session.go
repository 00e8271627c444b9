package session

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Invalidator drops what the kernel has cached of an inode, and of its entry name unless that is empty. It must not
// block. finish does the part that may block, possibly concurrently with other calls, and is nil if there is none.
type Invalidator = func(ino posix.Ino, name string) (finish func())

// WholeDirectory stands for all entries of a directory in a call of an [Invalidator]. No entry has this name.
const WholeDirectory = "/all"

// Env is what the successive sessions of a client share. The caller sets the first eight fields.
type Env struct {
	Cluster     *route.Cluster
	Tasks       *wait.Group
	Usage       *account.Tracker
	Losses      *losses.Log
	NoAtime     bool                                   // reads leave the access time alone
	Buffering   *atomic.Bool                           // the client buffers writes
	Expired     func()                                 // called when the cluster has ended a session; must not block
	RecallLocks func(context.Context, posix.Ino) error // returns a file's lock delegations and closed locks

	Closing     atomic.Bool                 // the last session is being ended
	StrictAtime atomic.Bool                 // every read updates the access time
	Invalidate  atomic.Pointer[Invalidator] // nil unless it is a mount
	Revocations atomic.Uint64               // of cached metadata, received so far
	LostOps     atomic.Uint64               // acknowledged operations that the queues of all sessions have lost
	SyncErrors  SyncErrors
}

// Writers are the files that a session has open for writing.
type Writers interface {
	// BeginRecall stops buffering under the write delegation that r names, without blocking. finish returns once r may
	// be acknowledged. It also serves the steps of a snapshot, for which finish may be nil.
	BeginRecall(r *wire.Revocation) (finish func(context.Context) error)
	// FlushAborts waits until the leader knows of failed writes.
	FlushAborts(ctx context.Context) error
	// CountAborts returns the number of failed writes so far.
	CountAborts() int64
	// CloseUnused releases the write handle that an open has registered.
	CloseUnused(command.Result)
	// AskQuotas fills in what a renewal asks about. apply takes the response, and reports whether to ask again.
	AskQuotas(*wire.QuotaSubjects) (apply func(*wire.QuotaState) (again bool))
}

// Session is a client's registration with the metadata service. It is safe for concurrent use.
type Session struct {
	*core
	Opens     ReadOpens
	Queue     *Queue
	Stream    *Stream
	Cache     *metacache.Cache // usable only if IsCaching
	Dirs      *Delegations
	HasQuotas atomic.Bool   // see [wire.QuotaState].Enabled
	Reclaimed chan struct{} // closed by the caller once every lock of earlier sessions is reclaimed or lost

	writers      Writers
	atimes       pendingAtimes
	freshness    freshness
	caching      atomic.Bool         // HoldCache has registered the mount
	renewing     *semaphore.Weighted // one renewal at a time
	reportedMark uint64              // see renewSince; guarded by renewing
	term         atomic.Uint64       // Raft term at the last renewal
	probedLease  atomic.Int64        // see NoticeExpiry
}

// New returns the session that the leader has just opened under id. It does nothing before Start.
func New(env *Env, id uint64, writers Writers) *Session {
	c := &core{ID: id, env: env, log: env.Cluster.Log, opened: time.Now(), renewalDue: make(chan struct{}, 1)}
	c.Ctx, c.cancel = context.WithCancel(env.Tasks.Ctx)
	c.lease.Store(int64(initialLease))
	s := &Session{core: c, writers: writers, Opens: newReadOpens(), Cache: metacache.New(resources.Memory())}
	s.Queue = newQueue(s)
	s.Stream = &Stream{core: c, begin: s.beginRevocation}
	s.Dirs = &Delegations{core: c, cache: s.Cache, queue: s.Queue, mutate: s.MutateWithin}
	s.Dirs.demand = newDirDemand()
	s.atimes.last = map[posix.Ino]posix.Time{}
	s.Reclaimed = make(chan struct{})
	s.renewing = semaphore.NewWeighted(1)
	s.freshness.asOf = c.opened
	return s
}

// Start starts the goroutines that renew the session and commit its queue until it ends.
func (s *Session) Start() {
	s.env.Tasks.Go(s.keepAliveLoop)

	// If the client is closing, run never starts, and IgnoreEnd would wait for it forever.
	if !s.env.Tasks.Go(s.Queue.run) {
		close(s.Queue.stopped)
	}
	s.env.Tasks.Go(s.atimeLoop)
}

// Mutate is like MutateWithin with the cluster's timeout.
func (s *Session) Mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	r, err := s.MutateWithin(ctx, s.env.Cluster.Timeout, cred, cmd)
	return r.Result, err
}

// MutateWithin applies cmd in s, retrying for up to timeout. It returns route.ErrSessionEnded if the
// session had already ended.
func (s *Session) MutateWithin(
	ctx context.Context, timeout time.Duration, cred *posix.Cred, cmd command.Command,
) (wire.MutateReply, error) {
	if s.ended.Load() {
		return wire.MutateReply{}, route.ErrSessionEnded
	}

	// This precedes the flush, so that no prediction which conflicts with cmd is queued behind it.
	endMutation := s.Cache.BeginMutation(cmd)
	defer endMutation()

	// The ticket precedes the flush. Another thread may queue an operation that the flush does not cover, and the
	// reply, which lacks it, must then not be cached.
	ticket := s.Cache.Begin()
	if err := s.orderCommand(ctx, timeout, cmd); err != nil {
		return wire.MutateReply{}, err
	}

	// The leader revokes nothing for our own commands, so it would not learn of a file that we have opened from the
	// cache, and could collect it once its last link is gone. Stop such opens first and then report the existing
	// ones; in the other order, one could slip in between.
	if dir, removes := findRemovalDir(cmd); removes {
		endRemoval := s.Cache.BeginRemoval(dir)
		defer endRemoval()
		if err := s.reportOpens(ctx, 0, timeout); err != nil {
			return wire.MutateReply{}, err
		}
	}
	if c, ok := cmd.(*command.Rename); ok {
		s.Cache.BeginMove(c.Old.Dir, c.New.Dir)
	}

	r := route.NewRetry(timeout)
	e := s.newEntry(cred, cmd)
	res, err := s.sendEntry(ctx, &r, e)

	// The leader revokes nothing for our own commands, so a mount must invalidate its cache itself. It does so even
	// after an error, since the command may have been applied. A Batch is in the cache already, and a Delegate
	// changes nothing.
	isCached := s.env.Invalidate.Load() != nil && command.Paths(cmd) != nil &&
		cmd.Kind() != command.KindBatch && cmd.Kind() != command.KindDelegate
	if isCached {
		if n := len(res.Lookups); n > 0 && res.Lookups[n-1].Epoch > s.env.Cluster.View().Epoch {
			// Cached attributes let reads go straight to the targets. Under an older cluster map than the reply's,
			// a target that has been left behind could pass data off as a hole.
			res.Lookups = nil
		}
		s.Cache.PutMutation(ticket, cmd, &res)
	}

	// After a timeout or cancellation the command may still be applied at any time. Whatever we cached from now on
	// could then go stale without a revocation, and an open would leave a write handle that is never closed. So the
	// cache stays off, and the sequence number stays open, until settle has forced an outcome.
	if !route.IsDefinitive(err) && (isCached || OpensHandle(cmd) || cmd.Kind() == command.KindBeginFetch) {
		resume := s.Cache.Suspend()
		s.env.Tasks.Go(func() {
			defer resume()
			s.settle(e)
		})
		return res, err
	}
	s.seqs.finish(e.Seq)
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

// orderCommand waits for the commits that must precede cmd. Queued operations are committed in the order
// in which they were acknowledged, also relative to synchronous ones.
func (s *Session) orderCommand(ctx context.Context, timeout time.Duration, cmd command.Command) (err error) {
	switch c := cmd.(type) {
	case *command.Batch, *command.ReportWrites:
		// The queue itself sends these, and would wait for itself.
	case *command.ReserveInos:
		// It does not depend on the namespace.
	case *command.Delegate:
		// A queued return of this directory must not end the new delegation. Other directories do not matter.
		err = s.Queue.FlushOps(ctx, c.Dir, timeout)
	case *command.DelegateMany:
		// The same goes for each of these directories.
		err = s.Queue.FlushOps(ctx, 0, timeout)
	case *command.Lock, *command.DelegateLocks, *command.ReturnLocks:
		err = s.flushForLock(ctx, timeout)
	case *command.Unlink, *command.Rename:
		err = s.Queue.flushForRemoval(ctx, timeout)
	default:
		err = s.Queue.FlushOps(ctx, 0, timeout)
	}
	if err != nil {
		return err
	}
	return s.env.Cluster.CheckCanceled(ctx)
}

// flushForLock commits what the next holder of a lock relies on.
func (s *Session) flushForLock(ctx context.Context, timeout time.Duration) error {
	// A write that has failed may still be in the network, and land on top of the next holder's data. Once the leader
	// knows of it, it lets no lock of ours pass on before that write is fenced.
	if err := s.writers.FlushAborts(ctx); err != nil {
		return err
	}
	return s.Queue.FlushOps(ctx, 0, timeout)
}

// PrepareLock must precede a lock request that the client grants by itself. It returns how many writes of the session
// have failed. Queued operations need not be committed, since the lock cannot pass to another client before they are.
func (s *Session) PrepareLock() (aborts int64, err error) {
	err = s.writers.FlushAborts(s.Ctx)
	if err == nil {
		err = s.env.Cluster.CheckCanceled(s.Ctx)
	}
	return s.writers.CountAborts(), err
}

// QueueLock queues a lock or unlock of a private file; see [metacache.Cache.IsPrivate]. The caller must have ruled out
// a conflict among its own locks. If ok is false, nothing is queued. It does not block.
func (s *Session) QueueLock(l command.Lock) (_ Pending, ok bool) {
	// After a failed write, only the leader knows when that is fenced, so that a lock may pass on.
	if !s.IsCaching() || s.writers.CountAborts() > 0 {
		return Pending{}, false
	}
	p := s.Dirs.Predict(s.Ctx, &command.Op{Cmd: &l}, func() *metacache.Outcome {
		// The leader could not judge a late lock on a file that is in no directory, but a late unlock is harmless.
		unlocksRemoved := l.Type == command.Unlock && s.Cache.WasRemovedPrivate(l.Ino)
		if !unlocksRemoved && !s.Cache.IsPrivate(l.Ino) {
			return &metacache.Outcome{}
		}
		return &metacache.Outcome{Touched: []posix.Ino{l.Ino}}
	})
	return p, p.batch != nil
}

// OpensHandle reports whether cmd registers the session as a writer of a file.
func OpensHandle(cmd command.Command) bool {
	switch c := cmd.(type) {
	case *command.Create:
		return c.Write
	case *command.OpenWrite:
		return true
	}
	return false
}

// settle waits until an abandoned command can no longer take effect, by sending a no-op under its
// sequence number. If the command has opened a file or begun a fetch, it ends that.
func (s *Session) settle(e *command.Entry) {
	// The leader applies one command per sequence number. If the abandoned one came first, we get its result.
	// Otherwise the no-op takes the number, and a late copy of the command is ignored.
	r := route.NewRetry(route.Forever)
	res, err := s.sendEntry(s.Ctx, &r, &command.Entry{Header: e.Header, Cmd: &command.ReportWrites{}})
	s.seqs.finish(e.Seq)
	if err == nil && OpensHandle(e.Cmd) {
		s.writers.CloseUnused(res.Result)
	}
	if err == nil && e.Cmd.Kind() == command.KindBeginFetch && res.Attr.Released {
		s.AbortFetch(res.Attr.Ino, res.Attr.Generation)
	}

	// The command may have changed inodes that its paths do not name, so nothing that was cached before is trusted.
	s.Dirs.returnAll()
}

// AbortFetch gives up a fetch in the background. Other sessions may be waiting for that, so it outlasts any outage.
func (s *Session) AbortFetch(ino posix.Ino, generation uint64) {
	s.env.Tasks.Go(func() {
		// This fails only if the session or the file is gone, and the fetch with it.
		_, _ = s.MutateUntilEnd(&posix.Cred{}, &command.EndFetch{Ino: ino, Generation: generation, Abort: true})
		s.Cache.Invalidate(ino, "")
	})
}

// commit applies a command of the queue. Closes are not idempotent, so it retries with the same sequence number until
// the session ends.
func (s *Session) commit(cmd command.Command) (command.Result, error) {
	// As in MutateWithin, the leader must know that a file is open here before it removes the last link.
	if b, ok := cmd.(*command.Batch); ok {
		for i := range b.Ops {
			if victim := b.Ops[i].Victim; victim != 0 {
				if err := s.reportOpens(s.Ctx, victim, route.Forever); err != nil {
					return command.Result{}, err
				}
			}
		}
	}
	return s.MutateUntilEnd(&posix.Cred{}, cmd)
}

// MutateUntilEnd is like Mutate, but retries until the session ends.
func (s *Session) MutateUntilEnd(cred *posix.Cred, cmd command.Command) (command.Result, error) {
	r, err := s.MutateWithin(s.Ctx, route.Forever, cred, cmd)
	return r.Result, err
}

// PrepareQuery commits the queued operations that a query of at has to observe, or all if at.Dir is 0. With mayLag,
// it does not wait for operations under reservations of other names. It returns the ticket for storing the
// response, and the operations that are still queued, which the response may lack.
func (s *Session) PrepareQuery(ctx context.Context, at command.At, mayLag bool) (metacache.Ticket, Backlog, error) {
	ticket := s.Cache.Begin()
	if !mayLag {
		at.Path = ""
	}

	// An empty name stands for any change under a reservation in the directory. A query that accepts lagging
	// attributes does not wait for those, or each path walk through a busy shared directory would force a commit.
	conflicts := func(b *batch) bool { return b.touches(at.Dir) || b.names[at] != 0 && !(mayLag && at.Path == "") }
	if b := s.Queue.backlog().findFunc(conflicts); b != nil {
		// If the session has ended, its operations will never be committed, and the query need not fail for that.
		if err := s.Queue.await(ctx, b.applied, s.env.Cluster.Timeout); err != nil && err != route.ErrSessionEnded {
			return ticket, Backlog{}, err
		}
	}
	return ticket, s.Queue.backlog(), nil
}

// PrepareGuess is like [Session.PrepareQuery], but waits for nothing. The caller must discard what the backlog changes.
func (s *Session) PrepareGuess() (metacache.Ticket, Backlog) {
	// The ticket comes first, so that an operation is either in the backlog or voids the ticket.
	ticket := s.Cache.Begin()
	return ticket, s.Queue.backlog()
}

// sendPending commits the queue and the access times, and sends the usage counters.
func (s *Session) sendPending(ctx context.Context) error {
	if err := s.Queue.Flush(ctx); err != nil {
		return err
	}
	if err := s.flushAtimes(ctx); err != nil {
		return err
	}
	_, err := s.Renew(ctx)
	return err
}

// closeTimeout limits the final requests of End. If they fail, the session expires with its lease. It estimates how
// long an exiting program should wait for a cluster that may be gone.
const closeTimeout = 5 * time.Second

// End commits the queue and closes the session.
func (s *Session) End() error {
	defer s.cancel()
	defer s.ended.Store(true)

	// The application has been told that the queued operations succeeded, so they get the full timeout, which
	// outlasts an election.
	if s.Queue.HasMutations() {
		if err := s.Queue.FlushOps(s.Ctx, 0, s.env.Cluster.Timeout); err != nil {
			return err
		}
	}

	// The rest can be given up sooner: the leader recovers sizes and closes files when the session expires.
	ctx, cancel := context.WithTimeout(s.env.Tasks.Ctx, min(closeTimeout, s.env.Cluster.Timeout))
	defer cancel()
	if err := s.sendPending(ctx); err != nil {
		return err
	}
	e := s.newEntry(&posix.Cred{}, &command.SessionEnd{Sessions: []uint64{s.ID}, ReleaseInos: s.Dirs.mayReleaseInos()})
	_, err := route.CallLeader(ctx, s.env.Cluster, wire.Mutate(e.Cmd.Kind()), e)
	if !route.IsErrno(err, syscall.ESTALE) {
		return err
	}
	return nil // an earlier attempt succeeded but its response was lost
}

// core holds what all parts of a session need: whether it is still alive, and the numbering of its commands.
type core struct {
	ID  uint64          // assigned by the leader
	Ctx context.Context // canceled when the session ends

	env        *Env
	log        *zap.Logger
	cancel     context.CancelFunc
	ended      atomic.Bool // expired or closed
	seqs       seqWindow
	opened     time.Time     // origin of lease
	lease      atomic.Int64  // lease expiry, in nanoseconds since opened
	renewalDue chan struct{} // makes keepAliveLoop renew at once

	preparedUntil atomic.Int64 // end of wire.StepPrepare, in nanoseconds since opened, or 0
}

// Ended reports whether the session has expired or been closed.
func (s *core) Ended() bool { return s.ended.Load() }

// extendLease moves the end of the lease forward to end, after a response to a call of the stream that was sent at
// start. It does nothing if the lease had lapsed by start. The leader may then have proposed the session's end
// already, which only a command can rule out; see renewLocked.
func (s *core) extendLease(start, end int64) {
	for old := s.lease.Load(); start < old && old < end && !s.lease.CompareAndSwap(old, end); {
		old = s.lease.Load()
	}
}

// ExpireLease makes the client treat its lease as expired, as after a long network partition. It is for tests.
func (s *core) ExpireLease() { s.lease.Store(0) }

// HasLease reports whether the session cannot have expired yet.
func (s *core) HasLease() bool { return !s.ended.Load() && s.remainingLease() > 0 }

// remainingLease returns for how long the session cannot expire.
func (s *core) remainingLease() time.Duration {
	return time.Duration(s.lease.Load()) - time.Since(s.opened)
}

// markExpired records that the cluster has ended the session.
func (s *core) markExpired() {
	if !s.ended.Swap(true) {
		s.log.Warn("session expired; reclaiming its open files and locks", zap.Uint64("session", s.ID))
		s.env.Expired()
	}
	s.cancel()
}

// CheckAlive sends a no-op command to check that the session still exists, because ESTALE can refer
// to either the session or an inode. Without a response it assumes that it does.
func (s *core) CheckAlive(ctx context.Context) bool {
	return s.confirmAlive(ctx) != route.ErrSessionEnded
}

// confirmAlive is like CheckAlive, but assumes nothing. It returns route.ErrSessionEnded if the session has ended,
// and the request's error if there was no response.
func (s *core) confirmAlive(ctx context.Context) error {
	noop := s.newEntry(&posix.Cred{}, &command.ReportWrites{})
	defer s.seqs.finish(noop.Seq)
	res, err := route.CallLeader(ctx, s.env.Cluster, wire.Mutate(command.KindReportWrites), noop)
	if route.IsErrno(err, syscall.ESTALE) || err == nil && res.Errno == syscall.ESTALE {
		s.markExpired()
	}
	if s.ended.Load() {
		return route.ErrSessionEnded
	}

	// The no-op need not succeed. A leader that refuses it for another reason, such as holding too many of our
	// results, must not cost a live session its lease.
	if route.IsDefinitive(err) {
		return nil
	}
	return err
}

// sendEntry retries e until the leader responds, ctx is done or r times out.
func (s *core) sendEntry(ctx context.Context, r *route.Retry, e *command.Entry) (wire.MutateReply, error) {
	// Even a command that fails may have been applied, or show that our view is out of date. Access times are left out,
	// or a client that only reads would keep invalidating the caches.
	if e.Cmd.Kind() != command.KindUpdateAtimes {
		defer s.env.Cluster.Caches.Invalidate()
	}
	for {
		res, err := route.CallLeaderWith(ctx, s.env.Cluster, r, wire.Mutate(e.Cmd.Kind()), e)
		if err == nil && res.Errno == 0 {
			return *res, nil
		}
		if err == nil {
			err = res.Errno
		}

		switch {
		case route.IsErrno(err, syscall.EAGAIN) && route.IsDefinitive(err):
			// The leader holds too many of our results for deduplication, and has not applied the command. It evicts
			// them only as far as a request acknowledges, so an unchanged retry might be refused forever.
			if err := r.Wait(ctx, err); err != nil {
				return wire.MutateReply{}, err
			}
			e.Acked = s.seqs.lastAcked()
			continue
		case route.IsErrno(err, syscall.ESTALE) && !s.CheckAlive(ctx):
			// The session is gone, and its results with it. If this was the only attempt, the command was not
			// applied, and the bare error tells the caller to send it in a new session. Otherwise an earlier
			// attempt may have been applied, and the caller must not risk that twice.
			if r.Tries == 1 {
				return wire.MutateReply{}, route.ErrSessionEnded
			}
			return wire.MutateReply{}, route.Unavailable(route.ErrSessionEnded)
		}
		return wire.MutateReply{}, route.ToErrno(err)
	}
}

// newEntry numbers cmd. The caller must pass the number to seqs.finish once cmd can no longer take effect.
func (s *core) newEntry(cred *posix.Cred, cmd command.Command) *command.Entry {
	seq := s.seqs.take()
	acked := s.seqs.lastAcked()
	return &command.Entry{Session: s.ID, Seq: seq, Acked: acked, Cred: *cred, Cmd: cmd}
}

// seqWindow allocates a session's sequence numbers and tracks their cumulative acknowledgment.
type seqWindow struct {
	mu   sync.Mutex
	last uint64   // last number allocated
	open []uint64 // of the requests that have not completed, ascending
}

func (w *seqWindow) take() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last++
	w.open = append(w.open, w.last)
	return w.last
}

// lastAcked returns the sequence number up to which all requests have completed.
func (w *seqWindow) lastAcked() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.open) == 0 {
		return w.last
	}
	return w.open[0] - 1
}

func (w *seqWindow) finish(seq uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	i, _ := slices.BinarySearch(w.open, seq)
	w.open = slices.Delete(w.open, i, i+1)
}
