package locks

import (
	"context"
	"iter"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/demand"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
)

const (
	maxDelegatedRanges = 64          // each costs a command when the delegation is returned
	idleTime           = time.Second // an unused delegation is returned after one or two of these
	wholeGate          = 1 << 30
)

// A mount requests a delegation after a streak of lock requests for a file, which doubles while that does not pay.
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
	usableIn *session.Session // nil unless it is known to be held
	aborts   int64            // failed writes before it; the leader must fence later ones before a lock passes on
	since    uint64           // metadata version at which it was granted

	demand    demand.Tracker // each successful request is a use
	strongest uint8          // lock type requested since the last reset
}

// reset follows a refusal or a return.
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
	if d.usableIn != s || !s.HasLease() || l.Type > d.kind || l.Start < 0 || l.End < l.Start {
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

// expire returns and then forgets d once it is idle.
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

// dispatch calls local if the file is delegated. If that returns false, the delegation is given back. remote is called
// without one, while the leader knows all locks.
func (t *Table) dispatch(ctx context.Context, d *delegation, local func() bool, remote func() error) error {
	for {
		if err := d.gate.Acquire(ctx, 1); err != nil {
			return err
		}
		if d.kind == command.Unlock {
			defer d.gate.Release(1)
			return remote()
		}
		done := local()
		d.gate.Release(1)
		if done {
			return nil
		}
		if err := t.awaitReturn(ctx, d); err != nil {
			return err
		}
	}
}

// apply completes r.
func (t *Table) apply(h File, o *lockOwner, r *lockRequest) {
	d, leave := t.enter(r.Lock)
	defer leave()
	err := t.dispatch(t.env.Tasks.Ctx, d, func() bool { return t.tryGrant(d, o, r) }, func() error {
		for !t.trySend(h, o, r) {
		}
		return nil
	})
	t.mu.Lock()
	if err != nil {
		r.err = route.ErrClosed
		t.completeLocked(o, r)
	}
	now := time.Now()
	d.demand.RecordUse(now)
	d.strongest = max(d.strongest, r.Type)
	if r.err != nil {
		d.demand.RestartStreak()
	}
	due := d.kind == command.Unlock && d.demand.IsWorthwhile(now)
	if due {
		d.demand.RestartStreak()
	}
	t.mu.Unlock()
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
	if err != nil || aborts != d.aborts || o.lost || !t.permits(d, s, r.Lock) {
		return false
	}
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
	waitCtx, cancel := context.WithTimeout(ctx, t.env.Cluster.Timeout)
	defer cancel()
	err := t.dispatch(waitCtx, d, func() bool {
		t.mu.Lock()
		defer t.mu.Unlock()
		return t.permits(d, s, l)
	}, ask)
	if err == context.DeadlineExceeded && ctx.Err() == nil {
		return route.Unavailable(err)
	}
	return err
}

func (t *Table) requestDelegation(d *delegation) {
	s, err := t.awaitSession()
	if err != nil || !s.IsCaching() || d.gate.Acquire(s.Ctx, wholeGate) != nil {
		return
	}
	defer d.gate.Release(wholeGate)
	aborts, err := s.PrepareLock()
	t.mu.Lock()
	defer t.mu.Unlock()
	if d.kind != command.Unlock {
		return
	}
	held := t.listHeld(d)
	if err != nil || s.Ended() || len(held) >= maxDelegatedRanges {
		d.reset()
		return
	}
	d.kind = max(d.strongest, command.ReadLock)
	d.sessions = []uint64{s.ID}
	for _, l := range held {
		d.kind = max(d.kind, l.Type)
	}
	t.mu.Unlock()
	res, err := s.Insist(&posix.Cred{}, &command.DelegateLocks{Ino: d.ino, Flock: d.flock, Type: d.kind})
	t.mu.Lock()
	switch {
	case s.Ended() || !route.IsDefinitive(err): // the next session finds out
	case err != nil:
		d.reset()
	default:
		d.usableIn = s
		d.aborts = aborts
		d.since = res.Version
		for _, o := range t.holders(d) {
			o.sessions = nil
		}
	}
}

// Recall gives back the delegations of ino, or all if that is 0. If ctx ends first, that continues in the background.
func (t *Table) Recall(ctx context.Context, ino posix.Ino) error {
	var returns errgroup.Group
	t.mu.Lock()
	for _, d := range t.delegations {
		if d.kind != command.Unlock && (ino == 0 || d.ino == ino) {
			returns.Go(func() error { return t.awaitReturn(ctx, d) })
		}
	}
	t.mu.Unlock()
	return returns.Wait()
}

func (t *Table) awaitReturn(ctx context.Context, d *delegation) error {
	done := make(chan struct{})
	if t.env.Closing.Load() || !t.env.Tasks.Go(func() {
		t.giveBack(d)
		close(done)
	}) {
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
	for d.kind != command.Unlock {
		s, err := t.awaitSession()
		if err != nil {
			return
		}
		if !t.tryGiveBack(d, s) {
			backoff.Sleep(s.Ctx, session.Tick) // a new session tries at once
		}
	}
}

// tryGiveBack tells the leader of the locks that were granted under d, and then releases d.
func (t *Table) tryGiveBack(d *delegation, s *session.Session) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(d.sessions) == 0 { // it could not be reclaimed
		d.reset()
		return true
	}
	send := func(cmd command.Command) bool {
		t.mu.Unlock()
		_, err := s.Insist(&posix.Cred{}, cmd)
		if route.IsErrno(err, syscall.ESTALE) { // fine if the file was collected; this no-op rules out an expiry
			_, err = s.Insist(&posix.Cred{}, &command.ReportWrites{})
		}
		t.mu.Lock()
		return !s.Ended() && err == nil
	}
	for _, l := range t.listHeld(d) {
		if !send(&l) {
			return false
		}
	}
	for _, o := range t.holders(d) {
		o.addSession(s)
	}
	if !send(&command.ReturnLocks{Ino: d.ino, Flock: d.flock}) {
		return false
	}
	d.reset()
	return true
}
