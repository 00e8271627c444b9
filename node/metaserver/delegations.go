package metaserver

import (
	"context"
	"slices"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxDelegateWait bounds the wait for other sessions to drop their caches. It estimates a few round trips: a system
// call is waiting, and can do without the delegation.
const maxDelegateWait = 20 * time.Millisecond

// recallDelegations ends other sessions' directory delegations that cover the given files, and returns when none is
// left.
//
// mayLag says that the caller can accept a directory's times and size without the changes that are queued under its
// shares. Those shares then stay, if the directory is given by inode number or by a single name. A longer path
// depends on entries that their holders may have changed.
func (l *leader) recallDelegations(ctx context.Context, session uint64, mayLag bool, files ...command.At) error {
	// Names come first, because a queued mkdir of one brings a delegation with it.
	if err := l.recallNames(ctx, session, files); err != nil {
		return err
	}
	return l.recallListed(ctx, func(s *state.State) (found []state.Delegation) {
		for _, at := range files {
			found = append(found, s.ConflictingDelegations(session, at, mayLag && (at.Path == "" || at.IsName()))...)
		}
		return found
	})
}

// recallListed ends directory delegations until list returns none.
func (l *leader) recallListed(ctx context.Context, list func(*state.State) []state.Delegation) error {
	// A holder's queue can create directories that are delegated in turn, so the list is read again after each
	// round. All recalls of a round are sent before the first wait, so that their timeouts overlap.
	for {
		found, err := metadata.ReadLocal(l.cfg.Meta, list)
		if err != nil || len(found) == 0 {
			return err
		}
		if err := rpc.MayWait(ctx); err != nil {
			return err
		}
		recalls := make([]*caps.Revocation, len(found))
		for i, d := range found {
			recalls[i] = l.caps.RevokeExcl(d.Session, d.Dir, time.Now())
		}
		for i, d := range found {
			if err := l.endDelegation(ctx, d, recalls[i]); err != nil {
				return err
			}
		}
	}
}

// endDelegation waits until the holder of d has returned it. It takes d by force if the holder's lease ends.
func (l *leader) endDelegation(ctx context.Context, d state.Delegation, r *caps.Revocation) error {
	if responsive, err := l.awaitReturn(ctx, r, nil); responsive || err != nil {
		return err
	}
	l.cfg.Log.Info("mount did not return a directory delegation; revoking it",
		zap.Uint64("ino", uint64(d.Dir)), zap.Uint64("session", d.Session))
	return l.term.Submit(ctx, &command.RevokeDelegation{Dir: d.Dir, ID: d.ID})
}

// checkDelegate returns an error if a request for a delegation is not worth trying.
func (l *leader) checkDelegate(ctx context.Context, h command.Header, m *command.Delegate) error {
	// With caching disabled, a mount has nothing from which to predict results.
	if l.caps.Lease() == 0 {
		return syscall.EOPNOTSUPP
	}

	// A delegation is only an optimization, so another session's is never recalled for it. The command would fail
	// too, but only after we have emptied other mounts' caches and paid for a commit.
	check := func(s *state.State) syscall.Errno {
		if s.BlockingDelegations(h.Session, m) != nil {
			return syscall.EBUSY
		}
		return s.CheckDelegable(m.Dir)
	}

	// The read fails only if the service has, and Apply then reports that.
	if errno, _ := metadata.ReadLocal(l.cfg.Meta, check); errno != 0 {
		return errno
	}

	return l.passGates(ctx, &command.Entry{Header: h, Cmd: m})
}

// delegate grants a session a directory delegation. Its refusals are those of clearDirectory.
func (l *leader) delegate(ctx context.Context, e *command.Entry, m *command.Delegate) (*wire.MutateReply, error) {
	if err := l.checkDelegate(ctx, e.Header, m); err != nil {
		return nil, err
	}

	// Clearing comes before the commit, so that the usual refusal leaves no delegation behind.
	if err := l.clearDirectory(ctx, e.Session, m); err != nil {
		return nil, err
	}
	res, err := l.cfg.Meta.Apply(ctx, e)
	switch {
	case err != nil:
		return nil, err
	case res.Errno == state.ErrDelegated:
		return nil, syscall.EBUSY
	case res.Errno != 0:
		return nil, res.Errno
	}

	// Lookups may have been granted capabilities between the first clearing and the commit. None are from now on,
	// so a second one is final. If it fails, the session does not use the delegation, and does not know of it.
	// It is asked to return it now, or its death at any later time would count as a loss.
	if err := l.clearDirectory(ctx, e.Session, m); err != nil {
		l.sendStep(wire.StepReturn, []state.Blocker{{Ino: m.Dir, Dir: true, Session: e.Session}})
		return nil, err
	}

	// A retry gets the stored result of the first attempt, whose delegation may have ended since. The read also
	// confirms that the term, and so the table that we have cleared, is still current.
	return &wire.MutateReply{Result: res}, l.term.Read(ctx, func(s *state.State) syscall.Errno {
		// A share needs no such check. It permits nothing without a reservation, and reserve looks for the share
		// each time.
		if !m.Shared && s.FindCacheRight(e.Session, &res.Attr) != state.CacheDelegated {
			return syscall.EBUSY
		}
		return 0
	})
}

// clearDirectory revokes what other sessions cache of the directory and its files. For an exclusive delegation, it
// returns EBUSY if others use the directory, and [command.ErrStillCached] unless all caches, including session's own,
// are current within maxDelegateWait.
func (l *leader) clearDirectory(ctx context.Context, session uint64, m *command.Delegate) error {
	// A share needs no wait, because each reservation clears its own name. But reservations are refused while
	// others cache the listing, so its revocation is started now and overlaps with the commit.
	if m.Shared {
		l.caps.ClearListing(session, m.Dir, time.Now())
		return nil
	}
	now := time.Now()
	recalls, ok := l.caps.ClearDirectory(session, m.Dir, now)
	if !ok {
		return syscall.EBUSY
	}
	return awaitCleared(ctx, recalls, now.Add(maxDelegateWait))
}

// awaitCleared returns [command.ErrStillCached] unless all recalls are done by the deadline.
func awaitCleared(ctx context.Context, recalls []*caps.Revocation, deadline time.Time) error {
	for _, r := range recalls {
		if err := waitUntil(ctx, r.Done(), deadline); err != nil {
			return err
		}
		if !r.IsDone() {
			return command.ErrStillCached
		}
	}
	return nil
}

// clearDirectories prepares dirs for exclusive delegations, and returns those that are ready within the given time.
func (l *leader) clearDirectories(
	ctx context.Context, session uint64, dirs []posix.Ino, limit time.Duration,
) (cleared []posix.Ino, _ error) {
	// All revocations are sent before the first wait, so that they share messages.
	now := time.Now()
	recalls := map[posix.Ino][]*caps.Revocation{}
	for _, dir := range dirs {
		if waits, ok := l.caps.ClearDirectory(session, dir, now); ok {
			recalls[dir] = waits
		}
	}
	for _, dir := range dirs {
		waits, ok := recalls[dir]
		if !ok {
			continue
		}
		err := awaitCleared(ctx, waits, now.Add(limit))
		if err == nil {
			cleared = append(cleared, dir)
		} else if err != command.ErrStillCached {
			return nil, err
		}
	}
	return cleared, nil
}

// delegateMany takes the steps of delegate for many directories, with one commit. The reply has a lookup for each that
// the session may use.
func (l *leader) delegateMany(ctx context.Context, e *command.Entry, dirs []posix.Ino) (*wire.MutateReply, error) {
	if len(dirs) > command.MaxDelegateMany {
		return nil, syscall.EINVAL
	}
	isRefused := func(dir posix.Ino) bool { return l.checkDelegate(ctx, e.Header, &command.Delegate{Dir: dir}) != nil }
	free := slices.DeleteFunc(slices.Clone(dirs), isRefused)

	// More directories are worth a longer wait, up to the time in which other kernels drop names that they have just
	// used.
	limit := min(time.Duration(len(free))*maxDelegateWait, wire.DentryLifetime+maxDelegateWait)
	cleared, err := l.clearDirectories(ctx, e.Session, free, limit)
	if err != nil {
		return nil, err
	}

	// A snapshot may have closed its gate during the wait.
	cleared = slices.DeleteFunc(cleared, isRefused)
	res, err := l.cfg.Meta.Apply(ctx, &command.Entry{Header: e.Header, Cmd: &command.DelegateMany{Dirs: cleared}})
	if err != nil {
		return nil, err
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	cleared, err = l.clearDirectories(ctx, e.Session, cleared, maxDelegateWait)
	if err != nil {
		return nil, err
	}

	// All of dirs are examined, since an earlier attempt of this request may have obtained others than this one.
	reply := &wire.MutateReply{}
	var unusable []state.Blocker
	err = l.term.Read(ctx, func(s *state.State) syscall.Errno {
		for _, dir := range dirs {
			found, held := s.FindDelegated(e.Session, dir)
			if held && slices.Contains(cleared, dir) {
				reply.Lookups = append(reply.Lookups, wire.LookupReply{Attr: found.Attr, Layout: found.Layout})
			} else if held {
				unusable = append(unusable, state.Blocker{Ino: dir, Dir: true, Session: e.Session})
			}
		}
		return 0
	})
	l.sendStep(wire.StepReturn, unusable)
	return reply, err
}
