package locks

import (
	"context"
	"iter"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/demand"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
)

const (
	// maxDelegatedRanges limits the locks that are held under a delegation. Each costs a commit when the delegation is
	// returned, while another client waits.
	maxDelegatedRanges = 64
	// An unused delegation is returned after one to two times idleTime. It is short because a mount that dies with a
	// delegation blocks the whole file until its session expires.
	idleTime = time.Second
	// wholeGate exceeds any number of concurrent requests, which makes the gate a read-write lock with cancellation.
	wholeGate = 1 << 30
)

// A mount requests a delegation after a streak of lock requests for a file, which doubles while that does not pay.
// SQLite makes four to ten requests per transaction, so it qualifies after a few of those, and a program that locks a
// file once never does.
var delegationPolicy = demand.Policy{Streak: 16, MaxStreak: 1024}

// lockedFile separates flock(2) from fcntl(2) locks, which never conflict.
type lockedFile struct {
	ino   posix.Ino
	flock bool
}

// delegation is the right to grant a file's locks without the leader, or the progress toward it; see
// docs/decisions/0041-lock-delegations.md. It is guarded by Table.mu.
type delegation struct {
	lockedFile
	// gate is shared by requests, and held whole while the locks move between the leader and the table. It is taken
	// before Table.mu.
	gate  *semaphore.Weighted
	users int  // requests in progress
	used  bool // since the last check for idleness

	kind     uint8            // the strongest lock that it covers, or Unlock; changes only under the whole gate
	sessions []uint64         // those in which the leader may have recorded it
	usableIn *session.Session // nil unless it is known to be held, and is not being returned
	aborts   int64            // the session's count of failed writes when it was granted; see tryGrant
	since    uint64           // metadata version at which it was granted

	hasStores bool // mapped pages may hold changes that were made under locks which have ended; see DeferStores

	demand    demand.Tracker // each successful request is a use
	strongest uint8          // the strongest lock type requested since the last reset
}

// reset records that the delegation is not held, after a refusal or a return. Both count against requesting it
// again.
func (d *delegation) reset() {
	d.demand.RecordConflict(time.Now())
	d.kind = command.Unlock
	d.sessions = nil
	d.usableIn = nil
	d.strongest = command.Unlock
}

// holders yields the owners that have locks on the file of d, other than lost ones. t.mu must be held.
func (t *Table) holders(d *delegation) iter.Seq2[ownerID, *lockOwner] {
	return func(yield func(ownerID, *lockOwner) bool) {
		for id, o := range t.files[d.ino] {
			if id.flock == d.flock && len(o.held) > 0 && !o.lost && !yield(id, o) {
				return
			}
		}
	}
}

// listHeld returns the locks of those owners. t.mu must be held.
func (t *Table) listHeld(d *delegation) (all []command.Lock) {
	for id, o := range t.holders(d) {
		for _, r := range o.held {
			all = append(all, command.Lock{
				Ino: d.ino, Flock: d.flock, Type: r.kind, Start: r.start, End: r.end, Owner: id.id, PID: o.pid,
			})
		}
	}
	return all
}

// permits reports whether d proves that l conflicts with no lock of any client. t.mu must be held.
func (t *Table) permits(d *delegation, s *session.Session, l command.Lock) bool {
	// Without a lease the session may have expired, and another client may have the lock.
	return d.usableIn == s && s.HasLease() && l.Type <= d.kind && t.isFreeLocally(d, l)
}

// isFreeLocally reports whether the table could grant l if no other client had locks on the file. t.mu must be held.
func (t *Table) isFreeLocally(d *delegation, l command.Lock) bool {
	// An invalid range is left to the leader, so that errors come from one place.
	if l.Start < 0 || l.End < l.Start {
		return false
	}
	held := t.listHeld(d)
	for _, h := range held {
		overlaps := h.Owner != l.Owner && h.Start <= l.End && l.Start <= h.End
		if overlaps && l.Type != command.Unlock && max(h.Type, l.Type) == command.WriteLock {
			return false
		}
	}
	return len(held) < maxDelegatedRanges
}

// enter returns the state of the file of l, which remains in the table until leave is called.
func (t *Table) enter(l command.Lock) (d *delegation, leave func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := lockedFile{l.Ino, l.Flock}
	d = t.delegations[file]
	if d == nil {
		d = &delegation{lockedFile: file, gate: semaphore.NewWeighted(wholeGate), demand: demand.New(&delegationPolicy)}
		t.delegations[file] = d
		time.AfterFunc(idleTime, func() { t.expire(d) })
	}
	d.users++
	return d, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		d.users--
		d.used = true
	}
}

// expire runs every idleTime for as long as d is in the table. If d has been unused for a whole period, it gives
// the delegation back, or removes d from the table if none is held.
func (t *Table) expire(d *delegation) {
	t.mu.Lock()
	defer t.mu.Unlock()
	again := func() { time.AfterFunc(idleTime, func() { t.expire(d) }) }
	switch {
	case d.used || d.users > 0:
		d.used = false
		again()
	case d.kind != command.Unlock:
		t.env.Tasks.Go(func() {
			t.giveBack(d)
			again()
		})
	default:
		delete(t.delegations, d.lockedFile)
	}
}

// dispatch calls local if the file is delegated, and is done if that returns true. Otherwise it gives back the
// delegation, if any, and calls remote while the leader knows all locks.
func (t *Table) dispatch(ctx context.Context, d *delegation, local func() bool, remote func() error) error {
	for {
		if err := d.gate.Acquire(ctx, 1); err != nil {
			return err
		}

		// The gate is kept during remote. Otherwise a delegation could be requested while this request is in
		// flight, with a type that does not cover it.
		if d.kind == command.Unlock {
			defer d.gate.Release(1)
			return remote()
		}
		done := local()
		d.gate.Release(1)
		if done {
			return nil
		}

		// The leader must decide, since only it has queues and deadlock detection, and for that it needs all locks.
		// The return takes the whole gate, so ours was released first. By the time we have it back, another request
		// may have obtained a new delegation; hence the loop.
		if err := t.awaitReturn(ctx, d); err != nil {
			return err
		}
	}
}

// apply completes r, locally if the file is delegated and otherwise through the leader. It then requests a
// delegation if that has become worthwhile.
func (t *Table) apply(h File, o *lockOwner, r *lockRequest) {
	d, leave := t.enter(r.Lock)
	defer leave()

	// This runs under the client's context and not the caller's. The table must learn the outcome even if the caller
	// has given up, or a lock could stay held that no owner knows of. So dispatch fails only if the client is closed.
	local := func() bool { return t.tryGrant(d, o, r) }
	remote := func() error {
		// This needs no backoff. Each repetition has waited either for a new session, or for the leader to recall
		// another mount's delegation.
		for !t.trySend(d, h, o, r) {
		}
		return nil
	}
	err := t.dispatch(t.env.Tasks.Ctx, d, local, remote)

	t.mu.Lock()
	if err != nil {
		r.err = route.ErrClosed
		t.completeLocked(o, r)
	}

	// Even a refused request shows which type of lock the program wants. But it suggests contention, under which a
	// delegation would be returned at once, so it ends the streak.
	now := time.Now()
	d.demand.RecordUse(now)
	d.strongest = max(d.strongest, r.Type)
	if r.err != nil {
		d.demand.RestartStreak()
	}

	// Restarting the streak keeps concurrent requests from all asking for the delegation.
	due := d.kind == command.Unlock && d.demand.IsWorthwhile(now)
	if due {
		d.demand.RestartStreak()
	}
	t.mu.Unlock()

	// The caller has been woken already and does not wait for this. It needs the whole gate, which precedes t.mu.
	if due {
		t.requestDelegation(d)
	}
}

// tryGrant completes r under d, if it is a plain success.
func (t *Table) tryGrant(d *delegation, o *lockOwner, r *lockRequest) bool {
	s, err := t.awaitSession()
	if err != nil {
		return false
	}
	aborts, err := s.PrepareLock()
	t.mu.Lock()
	defer t.mu.Unlock()

	// If a write has failed since the delegation was granted, it may still land. A local grant would pass the lock
	// on before it is fenced, so the request must go to the leader, which waits for that.
	if err != nil || aborts != d.aborts || o.lost || !t.permits(d, s, r.Lock) {
		return false
	}

	// The leader has no record of this owner's locks. After an expiry they stand or fall with the delegation.
	o.sessions = nil
	if len(o.held) == 0 {
		o.since = d.since
	}
	t.completeLocked(o, r)
	return true
}

// Query calls ask, which asks the leader for a lock that conflicts with l, unless there is certainly none.
func (t *Table) Query(ctx context.Context, s *session.Session, l command.Lock, ask func() error) error {
	d, leave := t.enter(l)
	defer leave()
	t.mu.Lock()
	isFree := s.Cache.IsPrivate(l.Ino) && t.isFreeLocally(d, l)
	t.mu.Unlock()
	if isFree {
		return nil
	}

	waitCtx, cancel := context.WithTimeout(ctx, t.env.Cluster.Timeout)
	defer cancel()
	err := t.dispatch(waitCtx, d, func() bool {
		t.mu.Lock()
		defer t.mu.Unlock()
		return t.permits(d, s, l)
	}, ask)

	// If our own time limit has ended the wait, and not the caller's, report it like any other outage.
	if err == context.DeadlineExceeded && ctx.Err() == nil {
		return route.Unavailable(err)
	}
	return err
}

// requestDelegation tries to obtain the delegation d. It reports no error, since locks work without one.
func (t *Table) requestDelegation(d *delegation) {
	// Only a mount is sure to run the stream on which a recall arrives. The whole gate keeps all requests out, so
	// that the table's locks are exactly those that the leader replaces by the delegation.
	s, err := t.awaitSession()
	if err != nil || !s.IsCaching() || d.gate.Acquire(s.Ctx, wholeGate) != nil {
		return
	}
	defer d.gate.Release(wholeGate)

	// The count of failed writes is taken before the request, so that tryGrant notices every later failure.
	// PrepareLock may wait for commits, and so runs without t.mu.
	aborts, err := s.PrepareLock()
	t.mu.Lock()
	defer t.mu.Unlock()

	// Another request may have obtained it while we waited for the gate.
	if d.kind != command.Unlock {
		return
	}

	// Returning a delegation costs a commit for each range, while another client waits, so none is requested for a
	// file with many. The reset makes the next attempt earn a new streak.
	held := t.listHeld(d)
	if err != nil || s.Ended() || len(held) >= maxDelegatedRanges {
		d.reset()
		return
	}

	// The delegation must cover the locks that it replaces, and should cover those that the program has been using.
	// It is no stronger than that, so that several mounts can have one for reading.
	//
	// It is recorded before it is requested. A recall can overtake the reply and must find something to return, and
	// if the session expires meanwhile, the next one must try to reclaim it.
	d.kind = max(d.strongest, command.ReadLock)
	d.sessions = []uint64{s.ID}
	for _, l := range held {
		d.kind = max(d.kind, l.Type)
	}

	t.mu.Unlock()
	res, err := s.MutateUntilEnd(&posix.Cred{}, &command.DelegateLocks{Ino: d.ino, Flock: d.flock, Type: d.kind})
	t.mu.Lock()
	switch {
	case s.Ended() || !route.IsDefinitive(err):
		// The leader has either the delegation or the owners' locks, so both stay recorded for the next session to
		// reclaim. usableIn remains nil, so nothing is granted under it, and the next request gives it back.
	case err != nil:
		d.reset()
	default:
		// The leader has dropped the owners' own records. A reclaim of those would fail, and look like a loss.
		d.usableIn = s
		d.aborts = aborts
		d.since = res.Version
		for _, o := range t.holders(d) {
			o.sessions = nil
		}
	}
}

// Recall brings the leader's view of the locks on ino up to date: it gives back the delegations, and completes the
// releases of closed files. If ctx ends first, that continues in the background.
func (t *Table) Recall(ctx context.Context, ino posix.Ino) error {
	var returns errgroup.Group
	t.mu.Lock()
	for _, d := range t.delegations {
		if d.kind != command.Unlock && d.ino == ino {
			returns.Go(func() error { return t.awaitReturn(ctx, d) })
		}
	}
	t.mu.Unlock()
	if err := returns.Wait(); err != nil {
		return err
	}
	return t.awaitReleases(ctx, ino, true)
}

func (t *Table) awaitReturn(ctx context.Context, d *delegation) error {
	if t.env.Closing.Load() {
		return route.ErrClosed
	}

	// The return must finish even if ctx ends, so it has its own goroutine.
	done := make(chan struct{})
	started := t.env.Tasks.Go(func() {
		t.giveBack(d)
		close(done)
	})
	if !started {
		return route.ErrClosed
	}
	return wait.Closed(ctx, done)
}

// giveBack returns once d is not held, or the client is closed.
func (t *Table) giveBack(d *delegation) {
	if d.gate.Acquire(t.env.Tasks.Ctx, wholeGate) != nil {
		return
	}
	defer d.gate.Release(wholeGate)
	for d.kind != command.Unlock && t.env.Tasks.Ctx.Err() == nil {
		s, err := t.awaitSession()
		if err != nil {
			return
		}
		if !t.tryFlushStores(d) || !t.tryGiveBack(d, s) {
			backoff.Sleep(s.Ctx, timing.SessionTick) // a new session tries at once
		}
	}
}

// tryGiveBack reports the locks that were granted under d to the leader, and then releases d. The caller holds the
// whole gate, so no lock is granted or released while t.mu is dropped for an RPC. Each step is idempotent, so after
// a false result the caller starts over.
func (t *Table) tryGiveBack(d *delegation, s *session.Session) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	// A delegation that could not be reclaimed after an expiry no longer exists at the leader.
	if len(d.sessions) == 0 {
		d.reset()
		return true
	}

	send := func(cmd command.Command) bool {
		t.mu.Unlock()
		_, err := s.MutateUntilEnd(&posix.Cred{}, cmd)

		// ESTALE means either that the session has expired, or that the file has been collected, which leaves
		// nothing to lock and must not be retried forever. A no-op succeeds only in the second case.
		if route.IsErrno(err, syscall.ESTALE) {
			_, err = s.MutateUntilEnd(&posix.Cred{}, &command.ReportWrites{})
		}
		t.mu.Lock()
		return !s.Ended() && err == nil
	}

	// The locks go first. While the delegation stands, no other client can take their ranges.
	for _, l := range t.listHeld(d) {
		if !send(&l) {
			return false
		}
	}

	// If the session expires during the last step, the delegation may or may not be gone. So the owners must be
	// able to reclaim their own locks from here on, but no sooner: the reclaim of a partly sent set would succeed
	// and hide the loss of the rest.
	for _, o := range t.holders(d) {
		o.addSession(s)
	}
	if !send(&command.ReturnLocks{Ino: d.ino, Flock: d.flock}) {
		return false
	}
	d.reset()
	return true
}
