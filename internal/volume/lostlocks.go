package volume

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

var errLockLost = fmt.Errorf("a file lock was lost when the session expired; unlock or close its file to continue: %w",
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

// maxParallelReclaims bounds the concurrent ReclaimLocks commands.
const maxParallelReclaims = 64

// startLockReclaim moves the locks of earlier sessions to s, which must not be in use yet.
func (s *sessionState) startLockReclaim() {
	t, claims := &s.v.locks, map[*lockOwner]*command.ReclaimLocks{}
	t.mu.Lock()
	for ino, owners := range t.files {
		for id, o := range owners {
			if len(o.sessions) > 0 {
				earlier := slices.Clone(o.sessions)
				claims[o] = &command.ReclaimLocks{Ino: ino, Flock: id.flock, Owner: id.id, Sessions: earlier}
				o.addSession(s)
			}
		}
	}
	t.mu.Unlock()
	reclaimAll := func() {
		defer close(s.Reclaimed)
		var g errgroup.Group
		g.SetLimit(maxParallelReclaims)
		for o, claim := range claims {
			g.Go(func() error { s.reclaimLocks(o, claim); return nil })
		}
		_ = g.Wait()
	}
	if len(claims) == 0 || !s.v.tasks.Go(reclaimAll) {
		close(s.Reclaimed)
	}
}

func (s *sessionState) reclaimLocks(o *lockOwner, claim *command.ReclaimLocks) {
	_, err := s.Insist(&posix.Cred{}, claim)
	s.v.locks.mu.Lock()
	defer s.v.locks.mu.Unlock()
	switch {
	case s.Ended() || s.Ctx.Err() != nil: // the next session tries again
	case err == nil:
		o.sessions = []uint64{s.ID}
	case len(o.held) > 0:
		o.sessions, o.lost = nil, true
		s.v.locks.lost.Add(1)
		s.v.locks.lostIn.Store(s.ID)
		s.v.Cluster.Log.Warn("file lock was lost while the session was expired; failing its user's I/O until it is released",
			zap.Uint64("ino", uint64(claim.Ino)), zap.Uint32("pid", o.pid), zap.Uint32("uid", o.uid))
	default:
		o.sessions = nil
	}
}

func (s *sessionState) hasReclaimed() bool { return wait.IsClosed(s.Reclaimed) }

// awaitReclaim waits until it is known which locks s holds, or s has ended.
func (s *sessionState) awaitReclaim(ctx context.Context) error {
	if s.hasReclaimed() {
		return nil
	}
	select {
	case <-s.Reclaimed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(s.v.cfg.Timeout):
		return route.Unavailable(errors.New("lock reclaim timed out"))
	}
}

// awaitSession returns a session that has reclaimed its locks. It fails only with ErrClosed.
func (v *Volume) awaitSession() (*sessionState, error) {
	for !v.session.Closing.Load() {
		if s, err := v.ensureSession(v.tasks.Ctx); err == nil {
			<-s.Reclaimed
			return s, nil
		}
		_ = wait.Sleep(v.tasks.Ctx, route.MaxBackoff)
	}
	return nil, ErrClosed
}

// checkLocks returns errLockLost if the caller may rely on a lost lock. h is the file that the call
// uses, or nil. After a nil error the caller may mutate in s only: if it loses a lock later, s has
// expired and is fenced.
func (s *sessionState) checkLocks(ctx context.Context, h *Handle) error {
	since, err := s.findLostLock(ctx, h)
	if err == nil && since != noLock {
		return errLockLost
	}
	return err
}

// findLostLock is like lockTable.findOldest for lost locks, but waits for reclaims and releases.
func (s *sessionState) findLostLock(ctx context.Context, h *Handle) (since uint64, err error) {
	t := &s.v.locks
	if err := s.awaitReclaim(ctx); err != nil || t.lost.Load() == 0 {
		return noLock, err
	}
	since, closing := t.findOldest(ctx, h, true)
	if len(closing) > 0 {
		err = t.awaitReleases(ctx, closing, s.v.cfg.Timeout)
		since, _ = t.findOldest(ctx, h, true)
	}
	return since, err
}

const noLock = math.MaxUint64

// findOldest returns the version at which the oldest lock that the caller may rely on was acquired,
// or noLock. closing are the owners of such locks that may be about to release them.
func (t *lockTable) findOldest(ctx context.Context, h *Handle, lostOnly bool) (since uint64, closing []*lockOwner) {
	uid, known := callerOf(ctx)
	since, recent := uint64(noLock), time.Now().Add(-releaseDelay)
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, owners := range t.files {
		for _, o := range owners {
			if len(o.held) == 0 || lostOnly && !o.lost {
				continue
			}
			if known && uid != o.uid && uid != o.handle.cred.UID && h != o.handle {
				continue
			}
			if since = min(since, o.since); o.isUnlocking() || o.closedAt.After(recent) {
				closing = append(closing, o)
			}
		}
	}
	return since, closing
}

// MayHaveLostLocks reports whether this client has lost a lock, or cannot tell without the leader.
func (v *Volume) MayHaveLostLocks() bool {
	if v.locks.owners.Load() == 0 {
		return false
	}
	s := v.session.current.Load()
	return !s.HasLease() || !s.hasReclaimed() || v.locks.lost.Load() > 0
}

// validateRead returns errLockLost if a lock that the caller relies on may have been lost before a
// completed read, and the file has changed since the lock was acquired. Other files, such as the
// program and its input, stay readable.
func (h *Handle) validateRead(ctx context.Context) error {
	if !h.v.MayHaveLostLocks() {
		return nil
	}
	t, s := &h.v.locks, h.v.session.current.Load()
	if !s.HasLease() { // only lock holders need the leader
		if since, _ := t.findOldest(ctx, h, false); since == noLock {
			return nil
		}
	}
	var since uint64
	err := h.v.withSession(ctx, func(s *sessionState) (err error) {
		if err = s.EnsureLease(ctx); err == nil {
			since, err = s.findLostLock(ctx, h)
		}
		if s.Ended() {
			return route.ErrSessionEnded
		}
		return err
	})
	if err != nil || since == noLock {
		return err
	}
	a, err := h.stat(ctx)
	if err == nil && a.Version > since {
		return errLockLost
	}
	return err
}
