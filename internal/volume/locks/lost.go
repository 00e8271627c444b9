package locks

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"syscall"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// ErrLost is returned to those who rely on a lost lock. It matches ESTALE.
var ErrLost = fmt.Errorf("a file lock was lost when the session expired; unlock or close its file to continue: %w",
	syscall.ESTALE)

type callerKey struct{}

// WithCaller attributes the calls under the returned context to a user of a mount.
//
// A user relies on the locks that it has taken, and on those of the files that it has opened. If one of them is
// lost, the user gets ESTALE from all mutations, and from reads of files that have changed since the lock was
// acquired, until the lock is released. A call without a user relies on all locks.
func WithCaller(ctx context.Context, uid uint32) context.Context {
	return context.WithValue(ctx, callerKey{}, uid)
}

func callerOf(ctx context.Context) (uid uint32, ok bool) {
	uid, ok = ctx.Value(callerKey{}).(uint32)
	return uid, ok
}

// maxParallelReclaims bounds the concurrent ReclaimLocks commands. It is enough to share Raft commits, since all
// mutations wait for the reclaim, without flooding a leader to which many clients return at once.
const maxParallelReclaims = 64

// StartReclaim moves the locks of earlier sessions to s, which must not be in use yet.
func (t *Table) StartReclaim(s *session.Session) {
	// The leader keeps an expired session's locks until a conflicting one is granted. Each claim names all sessions
	// that may have them, and s joins that list before the claim is sent: if s expires too, with the outcome
	// unknown, the next session must look in both places.
	claims := map[*lockOwner]*command.ReclaimLocks{}
	t.mu.Lock()
	for ino, owners := range t.files {
		for id, o := range owners {
			// The leader may lack a queued lock. Reclaiming the owner's earlier ranges would hide that.
			if o.queued.IsQueued() {
				o.queued = session.Pending{}
				t.markLost(s, ino, o)
			}
			if len(o.sessions) > 0 {
				earlier := slices.Clone(o.sessions)
				claims[o] = &command.ReclaimLocks{Ino: ino, Flock: id.flock, Owner: id.id, Sessions: earlier}
				o.addSession(s)
			}
		}
	}
	t.lastQueued.Store(nil)
	delegated := map[*delegation]*command.ReclaimLocks{}
	for _, d := range t.delegations {
		if len(d.sessions) > 0 {
			delegated[d] = &command.ReclaimLocks{
				Ino: d.ino, Flock: d.flock, Delegation: true, Sessions: slices.Clone(d.sessions),
			}
			d.sessions = append(d.sessions, s.ID)
		}
	}
	t.mu.Unlock()

	// The caller is opening the session and must not wait for RPCs. Whatever depends on locks waits for s.Reclaimed
	// instead.
	reclaimAll := func() {
		defer close(s.Reclaimed)
		var g errgroup.Group
		g.SetLimit(maxParallelReclaims)

		// Delegations go first. An owner whose locks a delegation has replaced has nothing of its own to reclaim,
		// and only the delegation's outcome says whether that is a loss.
		for d, claim := range delegated {
			g.Go(func() error {
				t.reclaimDelegation(s, d, claim)
				return nil
			})
		}
		_ = g.Wait()
		for o, claim := range claims {
			g.Go(func() error {
				t.reclaim(s, o, claim)
				return nil
			})
		}
		_ = g.Wait()
	}

	// If no goroutine runs, the channel must be closed here, or its waiters would hang.
	if len(claims)+len(delegated) == 0 || !t.env.Tasks.Go(reclaimAll) {
		close(s.Reclaimed)
	}
}

// reclaim moves the locks of one owner to s, or marks them as lost.
func (t *Table) reclaim(s *session.Session, o *lockOwner, claim *command.ReclaimLocks) {
	_, err := s.MutateUntilEnd(&posix.Cred{}, claim)
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case s.Ended() || s.Ctx.Err() != nil: // the next session tries again
	case o.sessions == nil: // a delegation covers its locks
	case err == nil:
		o.sessions = []uint64{s.ID}
	default:
		t.markLost(s, claim.Ino, o)
	}
}

// reclaimDelegation must precede the reclaims of its owners. Those have sessions of their own only if the expiry has
// interrupted the request for d or the last step of its return.
func (t *Table) reclaimDelegation(s *session.Session, d *delegation, claim *command.ReclaimLocks) {
	_, err := s.MutateUntilEnd(&posix.Cred{}, claim)
	t.mu.Lock()
	defer t.mu.Unlock()

	// The outcome is unknown, so d keeps all its sessions, and the next session tries again.
	if s.Ended() || s.Ctx.Err() != nil {
		return
	}
	d.sessions = nil
	if err == nil {
		d.sessions = []uint64{s.ID}
	}

	// Check refuses the file's writeback from now on. The return evicts the pages, and so ends that state.
	if err != nil && d.hasStores {
		t.env.Tasks.Go(func() { t.giveBack(d) })
	}

	// A reclaimed delegation covers all locks that are held under it. Without it, an owner's locks are lost, unless
	// the leader may have them under the owner's own sessions, which reclaim finds out next.
	for _, o := range t.holders(d) {
		if err == nil {
			o.sessions = nil
		} else if o.sessions == nil {
			t.markLost(s, d.ino, o)
		}
	}
}

// markLost records that s could not reclaim the locks of o, if it has any. t.mu must be held.
func (t *Table) markLost(s *session.Session, ino posix.Ino, o *lockOwner) {
	o.sessions = nil
	if len(o.held) == 0 {
		return
	}
	o.lost = true
	t.lost.Add(1)
	t.lostIn.Store(s.ID)
	t.env.Cluster.Log.Warn(
		"file lock was lost while the session was expired; failing its user's I/O until it is released",
		zap.Uint64("ino", uint64(ino)), zap.Uint32("pid", o.pid), zap.Uint32("uid", o.uid))
}

// AwaitReclaim waits until it is known which locks s holds, or s has ended.
func (t *Table) AwaitReclaim(ctx context.Context, s *session.Session) error {
	if periodic.IsClosed(s.Reclaimed) {
		return nil
	}
	if err := wait.Within(ctx, s.Reclaimed, t.env.Cluster.Timeout); err != wait.ErrTimeout {
		return err
	}
	return route.Unavailable(errors.New("lock reclaim timed out"))
}

// Check returns ErrLost if the caller may rely on a lost lock. h is the file that the call
// uses, or nil. After a nil error the caller may mutate in s only: if it loses a lock later, s has
// expired and is fenced.
func (t *Table) Check(ctx context.Context, s *session.Session, h File) error {
	if err := t.AwaitReclaim(ctx, s); err != nil {
		return err
	}
	if err := t.confirmForWrite(ctx, s, h); err != nil {
		return err
	}

	// A program has stored to a page and unlocked, our session has expired, and another host has changed those bytes
	// under the lock. No owner here holds a lost lock, so FindLost would let our older page overwrite that change.
	if t.writesLostStores(ctx) {
		return ErrLost
	}
	since, err := t.FindLost(ctx, s, h)
	if err == nil && since != NoLock {
		return ErrLost
	}
	return err
}

// FindLost returns the metadata version at which the oldest lost lock that the caller may rely on was acquired,
// or [NoLock]. It waits for reclaims and releases.
func (t *Table) FindLost(ctx context.Context, s *session.Session, h File) (since uint64, err error) {
	if err := t.AwaitReclaim(ctx, s); err != nil || t.lost.Load() == 0 {
		return NoLock, err
	}

	// A program recovers by closing the file, but the kernel releases its locks only after close(2) has returned.
	// Its next call must not fail on account of a lock that it has already given up.
	// The caller may itself be a read or write of that file, so it cannot wait for those.
	_, closing := t.findOldest(ctx, h, true)
	for _, ino := range closing {
		// This file's releases wait for an eviction, which may need the page or inode that our caller has locked.
		if t.hasLostStores(ino) {
			continue
		}
		if err := t.awaitReleases(ctx, ino, false); err != nil {
			return NoLock, err
		}
	}
	since, _ = t.findOldest(ctx, h, true)
	return since, nil
}

// NoLock stands for the version of a lock that does not exist.
const NoLock = math.MaxUint64

// findOldest returns the version at which the oldest lock that the caller may rely on was acquired,
// or NoLock. closing are the files on which such a lock may be about to be released.
func (t *Table) findOldest(ctx context.Context, h File, lostOnly bool) (since uint64, closing []posix.Ino) {
	uid, known := callerOf(ctx)
	since = uint64(NoLock)
	t.mu.Lock()
	defer t.mu.Unlock()
	for ino, owners := range t.files {
		for _, o := range owners {
			if len(o.held) == 0 || lostOnly && !o.lost {
				continue
			}

			// We cannot know which files a lock protects, or which processes work for its holder. So it counts for
			// the user who took it, the user who opened its file, and any call through that handle, but not for
			// other users of the mount. A call that names no user could be anyone's, so all locks count for it.
			if known && uid != o.uid && uid != o.handle.Cred().UID && h != o.handle {
				continue
			}
			since = min(since, o.since)

			// The kernel releases a handle's locks only after close(2) has returned, so the application may rightly
			// believe that it has given these up.
			if o.isUnlocking() || o.mayBeClosed {
				closing = append(closing, ino)
			}
		}
	}
	return since, closing
}

// IsReliedOn reports whether the caller may rely on any lock. h is like that of Check.
func (t *Table) IsReliedOn(ctx context.Context, h File) bool {
	since, _ := t.findOldest(ctx, h, false)
	return since != NoLock
}

// MayHaveLost reports whether a lock was lost, or the current session s cannot tell without the leader.
func (t *Table) MayHaveLost(s *session.Session) bool {
	return !s.HasLease() || !periodic.IsClosed(s.Reclaimed) || t.lost.Load() > 0
}

// LostSince reports whether a later session than the given one has failed to reclaim a lock.
func (t *Table) LostSince(session uint64) bool { return t.lostIn.Load() > session }
