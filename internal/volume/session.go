package volume

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/delegation"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// sessions holds the current session, and runs the calls that must survive its expiry. Sessions are opened on demand.
// It is the layer below [Volume] and [Handle], and knows neither.
type sessions struct {
	*services
	env     session.Env
	current atomic.Pointer[sessionState]
	opening chan struct{} // semaphore: one goroutine opens a session at a time

	reporting chan struct{} // semaphore for reportUsage

	lossTasks sync.Map // chan struct{} by key; see startLossTask

	pageReportsBegun, pageReportsEnded atomic.Uint64 // see PageReports
}

// sessionState is a session together with the files that are open in it. It implements [session.Writers].
type sessionState struct {
	*session.Session
	*services
	writers writerTable
	fetches sync.Map // *sharedFetch by posix.Ino

	// Only mounts use these.
	expiryCheck sync.Once
	lingering   lingerTable
	small       smallFiles
	emptyFiles  atomic.Int32 // files in a row that were created and closed without a write
}

func (ss *sessions) newSession(id uint64) *sessionState {
	s := &sessionState{services: ss.services}
	s.writers.open = map[posix.Ino]*writer{}
	s.small.files = map[posix.Ino]*smallFile{}
	s.lingering.timers = map[*writer]*time.Timer{}
	s.Session = session.New(&ss.env, id, s)
	s.writers.env = &writerEnv{services: ss.services, s: s.Session, reopen: ss.reopen, reported: s.writers.release}
	return s
}

// ensureSession returns the current session, opening one if necessary.
func (ss *sessions) ensureSession(ctx context.Context) (*sessionState, error) {
	if s := ss.current.Load(); s != nil && !s.Ended() {
		return s, nil
	}

	// After an expiry, all calls arrive here at once, and must end up in the same session. A mutex would not let
	// them give up while the first is waiting for the leader.
	select {
	case ss.opening <- struct{}{}:
		defer func() { <-ss.opening }()
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-ss.tasks.Ctx.Done():
		return nil, ErrClosed
	}
	if s := ss.current.Load(); s != nil && !s.Ended() {
		return s, nil // another goroutine opened it
	}

	// Deduplication needs a session, so a retry of this command may open a second one. The first then holds
	// nothing, and expires.
	e := &command.Entry{Cmd: &command.SessionOpen{Client: clientName(), Host: LocalHost()}}
	res, err := route.CallLeader(ctx, ss.Cluster, wire.Mutate(command.KindSessionOpen), e)
	if err != nil {
		return nil, err
	}

	// The reclaim is set up before other calls can see the session. They wait for it, and so cannot mutate anything
	// under a lock that turns out to be lost.
	s := ss.newSession(res.Session)
	ss.locks.StartReclaim(s.Session)
	ss.checkExpired(ss.current.Load()) // before the switch, after which Drain would not find the old session
	ss.current.Store(s)
	s.Start()
	return s, nil
}

// withSession calls fn with the current session, and again with a new one if that had already
// ended.
func (ss *sessions) withSession(ctx context.Context, fn func(*sessionState) error) error {
	for {
		s, err := ss.ensureSession(ctx)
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
	err = v.withSession(ctx, func(s *sessionState) error {
		if err := v.locks.Check(ctx, s.Session, nil); err != nil {
			return err
		}
		res, err = s.mutateWithAttr(ctx, cred, cmd)

		// The leader has registered a handle, but our caller gets none that it could close.
		if err == nil && session.OpensHandle(cmd) {
			s.CloseUnused(res)
		}
		return err
	})
	return res, err
}

// Submit is like Mutate for a command that stands for no system call. It needs no path, and is charged to no account.
func (v *Volume) Submit(ctx context.Context, cmd command.Command) (reply wire.MutateReply, err error) {
	err = v.withSession(ctx, func(s *sessionState) error {
		reply, err = s.MutateWithin(ctx, v.Cluster.Timeout, v.Cred(), cmd)
		return err
	})
	return reply, err
}

// mutateWithAttr is Session.Mutate for callers that return the resulting attributes to the application. It makes
// them consistent with this client's unreported state.
func (s *sessionState) mutateWithAttr(
	ctx context.Context, cred *posix.Cred, cmd command.Command,
) (command.Result, error) {
	if err := s.reportForSetMtime(ctx, cmd); err != nil {
		return command.Result{}, err
	}
	s.returnForTruncation(ctx, cmd)
	start := s.writers.clock.Load()
	res, err := s.mutateResident(ctx, cred, cmd)
	if err != nil {
		return res, err
	}

	// The leader does not notify a session of its own changes, so the open files are updated here. A truncation may
	// also have brought the file back under its quota.
	s.inodes.applyCommand(cmd, &res.Attr)
	s.prefixes.recordRemoval(findVictim(cmd, &res))
	if c, ok := cmd.(*command.SetAttr); ok {
		w, _ := s.writers.find(res.Attr.Ino, start)
		if w != nil && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
			w.update(func() { w.state.SetMtime(&res.Attr) })
		}
		if w != nil && c.Mask&command.SetSize != 0 {
			w.setOverQuota(res.OverQuota)
		}
	}
	s.completeAttr(ctx, &res.Attr, start)
	return res, nil
}

// completeAttr is like overlay for the result of a mutation. If a is too old to be completed, as after the file's
// last close, it is fetched again. The mutation has succeeded, so an error of that lookup only leaves a as it is.
func (s *sessionState) completeAttr(ctx context.Context, a *posix.Attr, start uint64) {
	if _, ok := s.overlay(a, start); !ok {
		if r, _, err := s.lookup(ctx, newStatRequest(a.Ino, exact)); err == nil {
			*a = r.Attr
		}
	}
}

// CloseUnused implements [session.Writers].
func (s *sessionState) CloseUnused(res command.Result) {
	if res.Attr.Mode.IsRegular() {
		s.Stream.Start()
		res.Grant = command.Grant{} // it may be outdated by now

		// Closes travel in write reports, so the handle needs a writer, if only to be closed at once.
		(&binding{s: s, w: s.writers.add(&res, 0)}).close(res.Attr.Ino)
	}
}

// endSession commits queued operations and reports, and then closes the session.
func (ss *sessions) endSession() error {
	ss.env.Closing.Store(true)
	ss.reportLastUsage()
	s := ss.current.Load()
	if s == nil || s.Ended() {
		return nil
	}
	s.lingering.release(nil)
	s.queueUnreported()
	return s.End()
}

// BeginRecall implements [session.Writers].
func (s *sessionState) BeginRecall(r *wire.Revocation) func(context.Context) error {
	if r.Step != 0 {
		return s.beginSnapshotStep(r)
	}

	w, _ := s.writers.find(r.Ino, 0)
	if w == nil {
		// The file's last close is committed, or the recall has overtaken the response to its open. In the latter
		// case nothing has been written yet, and the leader repeats a recall that has not freed the delegation.
		return func(context.Context) error { return nil }
	}
	reason := delegation.ForAttrs
	if r.Lost {
		reason = delegation.ForPowerLoss
	} else if r.Take.Has(wire.CapWrite) {
		reason = delegation.ForReturn
	}
	recall := w.beginRecall(reason, r.Grant)
	return func(ctx context.Context) error { return w.serveRecall(ctx, recall) }
}

// queueUnreported queues a report for every file with unreported writes or closes.
func (s *sessionState) queueUnreported() {
	s.Queue.ReleaseDeferred()
	for _, w := range s.writers.all() {
		if !w.isClean() {
			s.Queue.Add(w)
		}
	}
}

// FlushAborts implements [session.Writers].
func (s *sessionState) FlushAborts(ctx context.Context) error {
	// The counters spare most calls a visit of all writers. n is read first, so that a failure during the visit is
	// left for the next call.
	n := s.writers.env.aborts.Load()
	flushed := s.writers.abortsFlushed.Load()
	if n == flushed {
		return nil
	}
	for _, w := range s.writers.all() {
		if err := w.finishAbort(ctx); err != nil {
			return err
		}
	}
	s.writers.abortsFlushed.CompareAndSwap(flushed, n) // if that fails, the next call only looks again
	return nil
}

// CountAborts implements [session.Writers].
func (s *sessionState) CountAborts() int64 { return s.writers.env.aborts.Load() }

// awaitSession returns a session that has reclaimed its locks. It fails only with ErrClosed.
func (ss *sessions) awaitSession() (*session.Session, error) {
	for !ss.env.Closing.Load() {
		if s, err := ss.ensureSession(ss.tasks.Ctx); err == nil {
			<-s.Reclaimed
			return s.Session, nil
		}
		backoff.Sleep(ss.tasks.Ctx, timing.MaxBackoff)
	}
	return nil, ErrClosed
}

// reclaimLocks opens the next session right after an expiry, if there are locks, instead of leaving that to the
// next call. Until that session has reclaimed the locks, other clients can take them.
func (ss *sessions) reclaimLocks() {
	if ss.locks.InUse() {
		ss.tasks.Go(func() { _, _ = ss.awaitSession() })
	}
}

// EnableLeases turns on the metadata cache. When another client changes a cached inode or entry, its mutation blocks
// until invalidate has finished or the lease expires. Unless exact is set, the times and size of a directory can lag by
// a second while others are changing it.
func (v *Volume) EnableLeases(invalidate session.Invalidator, exact bool) {
	v.Usage.Mount.Store(true)
	v.env.Invalidate.Store(&invalidate)
	v.tasks.Go(func() {
		// HoldCache returns when its session ends, or could not register. Each session needs its own call.
		for v.tasks.Ctx.Err() == nil {
			s, err := v.ensureSession(v.tasks.Ctx)
			if err == nil {
				err = s.HoldCache(exact)
			}
			v.Cluster.Log.Debug("metadata cache unavailable; will retry", zap.Error(err))
			backoff.Sleep(v.tasks.Ctx, timing.SessionTick)
		}
	})
}

// findCachingSession returns the session whose cache may be used, or nil.
func (ss *sessions) findCachingSession() *sessionState {
	if s := ss.current.Load(); s != nil && s.IsCaching() {
		return s
	}
	return nil
}

// Lease determines how long the kernel may cache an [Entry]. The zero value permits no caching.
type Lease struct {
	counter *atomic.Uint64 // Env.Revocations
	ttl     metacache.TTLs
	start   time.Time // origin of ttl
	recalls uint64    // counter at start

	isWriter bool // this client is writing the file
}

// beginLease must be called before the metadata is read.
func (ss *sessions) beginLease() Lease {
	return Lease{counter: &ss.env.Revocations, recalls: ss.env.Revocations.Load(), start: time.Now()}
}

// newEntry prepares an inode for the kernel. start is writers.clock from before the inode was read. s may be nil if
// ttl is zero.
func (s *sessionState) newEntry(l Lease, in metacache.Inode, ttl metacache.TTLs, start uint64) Entry {
	l.ttl = ttl

	// The kernel cannot predict the mtime and blocks that our own writes produce, and no revocation announces them.
	// Another client that has the file open needs a delegation to write it, and that does revoke the attributes.
	// Without a TTL in that case, a barrier of flag files between 24 ranks takes 23 % longer.
	if in.Attr.Writing && ttl.Attr > 0 {
		w, justClosed := s.writers.find(in.Attr.Ino, start)
		l.isWriter = w != nil || justClosed || s.buffers.Find(in.Attr.Ino) != nil
	}
	return Entry{Attr: in.Attr, Link: in.Link, Lease: l}
}

// DentryTTL returns the remaining time for which the dentry may be cached.
func (l *Lease) DentryTTL() time.Duration { return l.remaining(l.ttl.Name) }

// AttrTTL returns the remaining time for which the attributes may be cached.
func (l *Lease) AttrTTL() time.Duration {
	if l.isWriter {
		return 0
	}
	return l.RecallTTL()
}

// RecallTTL returns the remaining time in which another client cannot change the attributes without a recall. This
// client's own writes can.
func (l *Lease) RecallTTL() time.Duration { return l.remaining(l.ttl.Attr) }

// remaining returns what is left of ttl. It returns 0 if any revocation has arrived since the lease began: that may
// have concerned this entry, and have reached the kernel ahead of it.
func (l *Lease) remaining(ttl time.Duration) time.Duration {
	if ttl <= 0 || l.counter.Load() != l.recalls {
		return 0
	}
	return max(ttl-time.Since(l.start), 0)
}

// activeWriterTime is how long after its last write a file is still named in session renewals. It must span two
// renewals: one triggers the report of the write, and the next learns the verdict.
const activeWriterTime = 3 * timing.SessionTick

// AskQuotas implements [session.Writers]. Data bypasses the leader, so a session enforces quotas on bytes itself.
// Opening a file tells it whether the file may grow, and each renewal updates that. AskQuotas fills in the request, and
// its result applies the response.
func (s *sessionState) AskQuotas(subjects *wire.QuotaSubjects) func(*wire.QuotaState) (again bool) {
	// Idle files are left out, to keep renewals small. But one that is over its quota cannot become active by
	// writing, so it must be named until the leader lifts the verdict.
	var writers []*writer
	if s.HasQuotas.Load() {
		subjects.Users = s.Usage.ListUsers()
		for _, w := range s.writers.all() {
			// A file with unreported writes is not idle, since their report may be what fills the quota.
			active := time.Since(locked(w, w.state.LastUsed)) < activeWriterTime
			if active || w.overQuota.Load() || !w.isClean() {
				subjects.Files = append(subjects.Files, w.ino)
				writers = append(writers, w)
			}
		}
	}

	// Only the files that we have named are updated. For one that was opened since, absence from the response means
	// nothing.
	return func(q *wire.QuotaState) bool {
		// The sort only serves the binary search, which avoids quadratic time with many open files.
		slices.Sort(q.Full.Files)
		for _, w := range writers {
			_, full := slices.BinarySearch(q.Full.Files, w.ino)
			w.overQuota.Store(full)
		}
		s.Usage.SetFullUsers(q.Full.Users)

		// The leader counts only committed sizes. Without reports, a file that stays open could grow past any
		// quota.
		if q.Limited {
			s.queueUnreported()
		}

		// If we have only now learned that there are quotas, this request has named nothing, and must be repeated.
		return !s.HasQuotas.Swap(q.Enabled) && q.Enabled
	}
}

// setOverQuota records whether the leader has said that w's file must not grow.
func (w *writer) setOverQuota(full bool) {
	w.overQuota.Store(full)
	if full {
		w.s.HasQuotas.Store(true)
	}
}
