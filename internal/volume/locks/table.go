package locks

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// Table tracks the lock owners of a client that may hold locks. It sends each owner's requests
// in order, and retries each until its outcome is known, even if the caller has stopped waiting or
// the session has expired. An unlock therefore neither overtakes a lock request nor is lost in an
// outage.
type Table struct {
	env          *session.Env
	awaitSession func() (*session.Session, error)
	flush        func(context.Context) error
	flushStores  StoreFlusher
	barrier      Barrier

	owners, lost atomic.Int64  // number of owners, and of those with lost set; written under mu
	deferred     atomic.Int64  // number of delegations with hasStores set; written under mu
	lostIn       atomic.Uint64 // latest session that could not reclaim a lock; written under mu

	lastQueued atomic.Pointer[session.Pending] // the latest lockOwner.queued, or nil

	mu          sync.Mutex
	files       map[posix.Ino]map[ownerID]*lockOwner
	delegations map[lockedFile]*delegation // of the files with recent requests
}

// NewTable returns an empty table. awaitSession returns a session that has reclaimed its locks, and fails only if the
// client is closed. flush stores all buffered writes.
func NewTable(
	env *session.Env, awaitSession func() (*session.Session, error), flush func(context.Context) error,
) *Table {
	return &Table{
		env: env, awaitSession: awaitSession, flush: flush,
		files: map[posix.Ino]map[ownerID]*lockOwner{}, delegations: map[lockedFile]*delegation{},
	}
}

// File is an open file description. Its values are compared.
type File interface {
	Ino() posix.Ino
	Cred() *posix.Cred
	Check(context.Context) error // fails if the file can no longer be used
}

// InUse reports whether any owner may hold a lock, or stores that were made under one are not yet written back.
func (t *Table) InUse() bool { return t.owners.Load() > 0 || t.deferred.Load() > 0 }

type ownerID struct {
	id    uint64
	flock bool
}

func ownerOf(l command.Lock) ownerID { return ownerID{l.Owner, l.Flock} }

// unlockAll returns the command that releases all of the owner's locks on ino.
func (o ownerID) unlockAll(ino posix.Ino) command.Lock {
	return command.Lock{Ino: ino, Type: command.Unlock, Flock: o.flock, End: math.MaxInt64, Owner: o.id}
}

// lockOwner is an owner with locks or requests on one file. It is guarded by Table.mu.
type lockOwner struct {
	handle      File          // of the latest attempt to lock
	held        []lockRange   // ranges that may be locked
	last        *lockRequest  // latest request, or nil if all have completed
	mayBeClosed bool          // a descriptor of handle has been closed since the latest attempt to lock
	gone        chan struct{} // closed when the owner leaves the table

	pid      uint32   // of the latest attempt to lock
	uid      uint32   // likewise
	sessions []uint64 // those in which the leader may have recorded its locks
	since    uint64   // metadata version at which it acquired the first of the held ranges
	lost     bool     // the held ranges could not be reclaimed

	queued session.Pending // its latest queued lock; see tryQueue

	transaction *transaction // nil unless the file has had an fsync since the owner's last unlock or downgrade
}

// transaction is the time from an fsync under a lock to the next unlock or downgrade; see [Table.RecordSync].
type transaction struct {
	session *session.Session // in which it has begun
	lostOps uint64           // the value of session.Env.LostOps at that time
}

var errTransactionLost = fmt.Errorf("%w: a metadata change was lost while the file was locked", syscall.EIO)

type lockRange struct {
	start, end int64 // inclusive
	kind       uint8
}

type lockRequest struct {
	command.Lock
	abandoned bool // the caller has returned an error; guarded by Table.mu
	done      chan struct{}
	err       error // why the request has had no effect; valid once done is closed
	commitErr error // result of committing the transaction that the request has ended; valid once done is closed
}

// record applies l to the held ranges.
func (o *lockOwner) record(l command.Lock) {
	held := make([]lockRange, 0, len(o.held)+2)
	for _, r := range o.held {
		if r.start < l.Start {
			held = append(held, lockRange{r.start, min(r.end, l.Start-1), r.kind})
		}
		if r.end > l.End {
			held = append(held, lockRange{max(r.start, l.End+1), r.end, r.kind})
		}
	}
	if l.Type != command.Unlock {
		held = append(held, lockRange{l.Start, l.End, l.Type})
	}
	o.held = held
}

// endsTransaction reports whether l gives up a lock under which the owner may have changed files. That is a write lock
// or, if the owner has none, a read lock. A request for some other range leaves the transaction open.
func (o *lockOwner) endsTransaction(l command.Lock) bool {
	isWriteLocked := func(r lockRange) bool { return r.kind == command.WriteLock }
	if !slices.ContainsFunc(o.held, isWriteLocked) {
		return l.Type == command.Unlock
	}
	return l.Type != command.WriteLock && slices.ContainsFunc(o.held, func(r lockRange) bool {
		return isWriteLocked(r) && r.start <= l.End && l.Start <= r.end
	})
}

// addSession records that a command is about to be sent in s.
func (o *lockOwner) addSession(s *session.Session) {
	if !slices.Contains(o.sessions, s.ID) {
		o.sessions = append(o.sessions, s.ID)
	}
}

func (o *lockOwner) isUnlocking() bool { return o.last != nil && o.last.Type == command.Unlock }

// submit queues l behind the owner's earlier requests. It returns nil for an unlock by an owner
// without locks.
func (t *Table) submit(ctx context.Context, h File, l command.Lock) *lockRequest {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.submitLocked(h, l)

	// Unless l is an unlock, the owner exists now. A lost lock stays attributed to the user who took it.
	if o := t.files[l.Ino][ownerOf(l)]; l.Type != command.Unlock && !o.lost {
		o.uid, _ = callerOf(ctx)
	}
	return r
}

// submitLocked is submit with t.mu held.
func (t *Table) submitLocked(h File, l command.Lock) *lockRequest {
	// Every close(2) unlocks, and nearly always for an owner without locks. That must cost no RPC.
	o := t.files[l.Ino][ownerOf(l)]
	if o == nil && l.Type == command.Unlock {
		return nil
	}
	if o == nil {
		o = t.addOwner(l)
	}

	// A lost lock stays attributed to the handle and process that took it, since they determine whose I/O fails.
	if l.Type != command.Unlock && !o.lost {
		o.handle = h
		o.pid = l.PID
		o.mayBeClosed = false
	}

	// Each request has its own goroutine, which outlives a caller that gives up, and waits for the owner's previous
	// request. Otherwise the unlock of a killed process could overtake its lock, which would then be held forever.
	previous := o.last
	r := &lockRequest{Lock: l, done: make(chan struct{})}
	o.last = r
	send := func() {
		if previous != nil {
			<-previous.done
		}

		// An unlock, or a read lock that downgrades a write lock, lets another client in, which must see what was
		// written under the lock. That can be in any file, so all buffers are flushed. A failure is reported
		// through the file's own handles, and must not keep the lock held.
		t.mu.Lock()
		releases := l.Type != command.WriteLock && len(o.held) > 0
		var ended *transaction
		if o.endsTransaction(l) {
			ended = o.transaction
			o.transaction = nil
		}
		t.mu.Unlock()
		if releases {
			_ = t.flush(t.env.Tasks.Ctx)
		}
		if ended != nil {
			r.commitErr = t.commit(ended)
		}

		// An unlock takes effect despite that error, since its caller may be closing the file. A downgrade must not: a
		// program that gets an error from it assumes that it still has the write lock.
		if r.commitErr != nil && l.Type != command.Unlock {
			t.refuse(o, r, r.commitErr)
			return
		}
		t.apply(h, o, r)
	}
	if !t.env.Tasks.Go(send) {
		// The client is closing. The table is not tidied up, since no further request can be sent.
		r.err = route.ErrClosed
		close(r.done)
	}
	return r
}

// RecordSync makes the next unlock or downgrade by each current owner of ino commit the queued operations. That call
// returns EIO if an operation has been lost in between.
//
// A program that syncs a file under its lock is running a transaction, and may complete that with a metadata operation.
// SQLite does so by removing its journal, without another fsync. If that removal were lost unnoticed, the next holder
// of the lock would roll back a transaction that has been reported as committed.
func (t *Table) RecordSync(s *session.Session, ino posix.Ino) {
	t.forOwners(ino, func(_ ownerID, o *lockOwner) {
		if o.transaction == nil {
			o.transaction = &transaction{session: s, lostOps: t.env.LostOps.Load()}
		}
	})
}

// commit waits until the queued operations are committed or lost. It returns EIO if any has been lost since tx began,
// because it cannot know which of them belong to tx.
func (t *Table) commit(tx *transaction) error {
	current, err := t.awaitSession()
	if err != nil {
		return err
	}

	// A new session can open before the queue of the expired one has counted its losses.
	for _, s := range slices.Compact([]*session.Session{tx.session, current}) {
		if err := s.Queue.IgnoreEnd(s.Queue.FlushOps(t.env.Tasks.Ctx, 0, route.Forever)); err != nil {
			return err
		}
	}
	if t.env.LostOps.Load() != tx.lostOps {
		return errTransactionLost
	}
	return nil
}

// refuse completes r without applying it.
func (t *Table) refuse(o *lockOwner, r *lockRequest, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r.err = err
	t.completeLocked(o, r)
}

// trySend applies r in the current session and reports whether that has completed it. Lock commands
// are idempotent, so one whose outcome is unknown can be repeated in the next session.
func (t *Table) trySend(d *delegation, h File, o *lockOwner, r *lockRequest) bool {
	s, err := t.awaitSession()
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case err != nil:
		r.err = err
	case s.Ended():
		// The next session may already have listed what it reclaims, and would miss a lock sent in this one.
		return false
	case o.lost && r.Type != command.Unlock:
		// Granting the lock again would hide that another client has held it in between. The owner must unlock
		// first. That matches no case here and completes locally, since the leader has nothing to release.
		r.err = ErrLost
	case !o.lost && t.tryQueue(s, d, o, r):
	case !o.lost:
		// While this request is in flight or waits at the leader, the table does not know all locks of the file.
		s.Cache.EndPrivacy(r.Ino)

		// The session is recorded first, so that the next one reclaims the lock if the reply is lost.
		o.addSession(s)
		t.mu.Unlock()
		res, err := s.MutateUntilEnd(h.Cred(), &r.Lock)
		t.mu.Lock()

		// If the session has ended, even a success is void: the next one may already be reclaiming, and may find
		// the lock taken. The request is sent again there.
		if s.Ended() || !route.IsDefinitive(err) {
			return false
		}

		// The leader has recalled another mount's delegation. It keeps this refusal as the result of our sequence
		// number, so the retry must be a new command.
		if route.IsErrno(err, command.ErrLockDelegated) {
			return false
		}
		r.err = err

		// If the lock is lost later, files that have not changed since this version stay readable. Further ranges
		// keep the version of the first, since the owner has relied on a lock from then on. After a refusal the
		// value is meaningless, but an owner that holds nothing is never asked for it.
		if len(o.held) == 0 {
			o.since = res.Version
		}
	}
	t.completeLocked(o, r)
	return true
}

func (t *Table) addOwner(l command.Lock) *lockOwner {
	if t.files[l.Ino] == nil {
		t.files[l.Ino] = map[ownerID]*lockOwner{}
	}
	o := &lockOwner{gone: make(chan struct{})}
	t.files[l.Ino][ownerOf(l)] = o
	t.owners.Add(1)
	return o
}

// completeLocked records the outcome of r and wakes its caller.
func (t *Table) completeLocked(o *lockOwner, r *lockRequest) {
	defer close(r.done)
	heldNone := len(o.held) == 0
	if r.err == nil {
		o.record(r.Lock)
	}

	// An owner that has unlocked all its lost ranges no longer relies on them, so its user's I/O may resume.
	if o.lost && len(o.held) == 0 {
		o.lost = false
		t.lost.Add(-1)
	}

	// A later request of the owner is waiting and refers to o, so o must stay in the table. That one cleans up.
	if o.last != r {
		return
	}
	o.last = nil
	switch {
	case len(o.held) == 0:
		close(o.gone)
		t.owners.Add(-1)
		delete(t.files[r.Ino], ownerOf(r.Lock))
		if len(t.files[r.Ino]) == 0 {
			delete(t.files, r.Ino)
		}
	case r.abandoned && heldNone:
		// The caller was told that the request failed, so it will never unlock. If the owner has other ranges, the new
		// one may have replaced parts of them and cannot be undone; it then lasts until the owner unlocks or closes.
		t.submitLocked(o.handle, ownerOf(r.Lock).unlockAll(r.Ino))
	}
}

// await returns the result of r, which may be nil. It gives up when ctx is done or after the cluster's timeout.
func (t *Table) await(ctx context.Context, r *lockRequest) (err error) {
	if r == nil {
		return nil
	}
	if err = wait.Within(ctx, r.done, t.env.Cluster.Timeout); err == wait.ErrTimeout {
		err = route.Unavailable(context.DeadlineExceeded)
	}

	// The request may complete just as we give up. Under the lock, either we return its result or completeLocked
	// sees that it is abandoned, so no lock is held without the caller's knowledge.
	t.mu.Lock()
	defer t.mu.Unlock()
	if periodic.IsClosed(r.done) {
		return r.err
	}
	r.abandoned = true
	return err
}

// forOwners calls fn, with t.mu held, for each owner of ino.
func (t *Table) forOwners(ino posix.Ino, fn func(ownerID, *lockOwner)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, o := range t.files[ino] {
		fn(id, o)
	}
}

// Acquire is like Set for the first attempt to take a read or write lock.
func (t *Table) Acquire(ctx context.Context, h File, l command.Lock) error {
	// The kernel derives the owner ID of an open file description from its address, and reuses that before we have
	// seen the release. The new file would then inherit the locks of the closed one.
	t.mu.Lock()
	o := t.files[l.Ino][ownerOf(l)]
	mayBeReused := o != nil && o.handle != h && o.mayBeClosed
	t.mu.Unlock()
	if mayBeReused {
		if err := t.awaitReleases(ctx, l.Ino, true); err != nil {
			return err
		}
	}

	err := t.Set(ctx, h, l)
	if err != syscall.EAGAIN {
		return err
	}

	// Like Linux, give up a shared flock whose upgrade is refused. Otherwise two readers that both upgrade would
	// deadlock. If the owner holds none, the unlock does nothing. A POSIX lock must survive a failed upgrade.
	if l.Flock && l.Type == command.WriteLock {
		if err := t.Set(ctx, h, ownerOf(l).unlockAll(l.Ino)); err != nil {
			return err
		}
	}
	return syscall.EAGAIN
}

// Set makes one attempt to apply l. It returns EAGAIN on conflict. After a context error or a timeout, the
// request still completes in the background. If that gives the owner its only lock on the file, it is released again.
func (t *Table) Set(ctx context.Context, h File, l command.Lock) error {
	// An unlock skips the check, since it must also work on a handle that is closed or stale.
	if l.Type != command.Unlock {
		if err := h.Check(ctx); err != nil {
			return err
		}
	}
	r := t.submit(ctx, h, l)
	err := t.await(ctx, r)

	// Only the owner gets this error. Other callers of await wait merely for its lock to be gone.
	if err == nil && r != nil {
		return r.commitErr
	}

	// The leader reports a conflict as EBUSY, because EAGAIN from a command means that it should be retried.
	if route.IsErrno(err, syscall.EBUSY) {
		return syscall.EAGAIN
	}
	return err
}

// MayHold reports whether any owner may hold a lock on ino.
func (t *Table) MayHold(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.files[ino] != nil
}
