package metaserver

import (
	"context"
	"slices"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// applyWithRecalls commits e once it conflicts with no delegation.
func (l *leader) applyWithRecalls(ctx context.Context, e *command.Entry) (command.Result, error) {
	// The state machine knows nothing of reservations, so they are excluded here. New ones are blocked first, until
	// the commit, and then the existing ones are recalled. In the other order, one could slip in between.
	// Only single names need this. A longer path conflicts with the shares of the directories that it passes
	// through, and so recalls their reservations below.
	names := slices.DeleteFunc(command.Paths(e.Cmd), func(at command.At) bool { return !at.IsName() })

	// A mount names the source of a link by its inode. The link must fail if an unlink of that file has returned.
	if link, ok := e.Cmd.(*command.Link); ok && link.Old.Path == "" {
		names = append(names, link.Old)
	}
	if len(names) > 0 {
		endChange := l.caps.BeginChange(names)
		defer endChange()
		if err := l.recallNames(ctx, e.Session, names); err != nil {
			return command.Result{}, err
		}
	}

	// The state machine does check delegations, and refuses without using up the sequence number. So the command is
	// simply tried, and those in its way are recalled until it passes.
	blocking := func(s *state.State) []state.Delegation { return s.BlockingDelegations(e.Session, e.Cmd) }
	for {
		res, err := l.tryApply(ctx, e)
		if err != nil || res.Errno != state.ErrDelegated {
			return res, err
		}
		if err := l.recallListed(ctx, blocking); err != nil {
			return res, err
		}

		// A batch can contain unlocks; see applyLock.
		if err := l.deliverLockFences(ctx, e); err != nil {
			return res, err
		}
	}
}

// tryApply resolves e's conflicts with write delegations and proposes it. Commands on one file take
// turns, so that a busy writer cannot reacquire its delegation before the waiter has run.
func (l *leader) tryApply(ctx context.Context, e *command.Entry) (res command.Result, _ error) {
	c, err := l.findConflict(e)
	if err != nil {
		return res, err
	}

	// The command whose turn it is may be waiting for the end of a split append, whose parts must therefore pass. They
	// cannot starve it, since its recall ends the append after a limited time.
	m, acquires := e.Cmd.(*command.AcquireWrite)
	skipsTurn := acquires && m.Continues && !c.Blocks()
	if c.Ino != 0 && !skipsTurn {
		// A command without conflicts takes the lock shared, so that many ranks can acquire delegations in one
		// commit. One that must recall takes it exclusively, which keeps the others out until it has been applied.
		unlock, err := l.turns.Lock(ctx, c.Ino, c.Blocks())
		if err != nil {
			return res, err
		}
		defer unlock()
		if err := l.resolveConflicts(ctx, e); err != nil {
			return res, err
		}
	}

	// The gates come after the turn. Hundreds of appenders may be waiting for that, and would each get a grant.
	if err := l.passGates(ctx, e); err != nil {
		return res, err
	}

	// BeginChange protects the names only in this term's table, and only until we return. So the command must not
	// be proposed in a later term, and we must wait for its outcome even if the client has given up.
	if err := l.term.Check(); err != nil {
		return res, err
	}
	return l.cfg.Meta.Apply(context.WithoutCancel(ctx), e)
}

func (l *leader) findConflict(e *command.Entry) (state.WriteConflict, error) {
	return metadata.ReadLocal(l.cfg.Meta, func(s *state.State) state.WriteConflict { return s.WriteConflict(e) })
}

// resolveConflicts returns once no write delegation or fence is in the way of e. It removes one obstacle at a time
// and looks again, since each step can create the next: a revocation leaves a fence.
func (l *leader) resolveConflicts(ctx context.Context, e *command.Entry) error {
	start := time.Now()
	var recalled []state.Holder
	for {
		c, err := l.findConflict(e)
		switch {
		case err != nil || !c.Blocks():
			return err
		case c.Fence:
			err = l.data.finishFence(ctx, c.Ino)
		case c.Unavailable:
			// If the truncation were committed, its fence could not finish, and would block the file until a
			// replica is back.
			err = wire.Busy("modify inode %d: its data has no online replica", c.Ino)
		case time.Since(start) > timing.RecallTimeout && slices.Contains(recalled, c.Holders[0]):
			// The holder acknowledges recalls but still has the same grant, as when the reply with that grant was
			// lost. recallWriters revokes only from silent holders, so this would never end. Naming one holder is
			// enough, because RevokeWrites ends all delegations of the file.
			err = l.revokeWrites(ctx, c.Ino, c.Holders[0].Session)
		default:
			// A recall can overtake the reply that grants the delegation. The holder then has nothing to return
			// yet, and the recall is repeated. The pause starts at about a round trip and grows, so that this does
			// not spin.
			if recalled != nil {
				err = waitUntil(ctx, nil, time.Now().Add(time.Millisecond+time.Since(start)/8))
			}
			recalled = c.Holders
			if err == nil {
				err = l.recallWriters(ctx, c.Ino, c.Holders, wire.CapWrite, nil)
			}
		}
		if err != nil {
			return err
		}
	}
}

// recallWriters makes holders commit their completed writes and, if take has CapWrite, return
// their delegations. If one does not respond in time, the file's delegations are revoked. isStuck
// is as for awaitReturn.
func (l *leader) recallWriters(
	ctx context.Context, ino posix.Ino, holders []state.Holder, take wire.Caps, isStuck func() bool,
) error {
	silent, err := l.askWriters(ctx, holders, wire.Revocation{Ino: ino, Take: take}, isStuck)
	for _, session := range silent {
		if err := l.revokeWrites(ctx, ino, session); err != nil {
			return err
		}
	}
	return err
}

// askWriters sends request to each holder, and returns the sessions that do not respond in time.
func (l *leader) askWriters(ctx context.Context, holders []state.Holder, request wire.Revocation, isStuck func() bool,
) (silent []uint64, _ error) {
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}
	recalls := make([]*caps.Revocation, len(holders))
	for i, h := range holders {
		request.Grant = h.ID
		recalls[i] = l.caps.RevokeWrite(h.Session, request, time.Now())
	}
	for i, r := range recalls {
		if responsive, err := l.awaitReturn(ctx, r, isStuck); err != nil {
			return nil, err
		} else if !responsive {
			silent = append(silent, holders[i].Session)
		}
	}
	return silent, nil
}

func (l *leader) revokeWrites(ctx context.Context, ino posix.Ino, session uint64) error {
	l.cfg.Log.Info("writer did not respond to a recall; fencing it and recovering the file size",
		zap.Uint64("ino", uint64(ino)), zap.Uint64("session", session))
	return l.term.Submit(ctx, &command.RevokeWrites{Ino: ino, Session: session})
}

// describeSharing tells a writer whether other sessions have its file open. It must not buffer overwrites if there
// is a reader, which goes straight to the targets and would miss them.
func (l *leader) describeSharing(ctx context.Context, r *wire.WriterRequest) (*wire.SharingReply, error) {
	reply := &wire.SharingReply{}
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		// The delegation is read before the readers. An open that comes too late to be seen below then finds the
		// delegation, and recalls it.
		if g := s.FindGrant(r.Ino, r.Session); g.Exclusive {
			reply.Since = g.Since
		}
		reply.Writers = len(s.WriterSessions(r.Ino, 2)) > 1

		// MayBeOpen needs the version of the command that revoked other mounts' caches. That is the delegation's
		// first grant, and no later than the inode's last change.
		reply.Readers = l.sessions.mayLackOpens(time.Now()) ||
			l.caps.MayBeOpen(r.Ino, min(reply.Since, findInode(s, r.Ino).Attr.Version), r.Session)
		return 0
	})
	return reply, err
}

// refreshAttr brings the attributes of a file that is being written up to date, apart from the
// unreported writes of session itself.
func (l *leader) refreshAttr(ctx context.Context, session uint64, a *posix.Attr, want wire.AttrOptions) error {
	// Neither the writers nor the fence of a released file can change its attributes.
	if !a.Writing || a.Released {
		return nil
	}

	// Writers own the size and mtime, so they must report first. A lost writer that stays silent blocks reads of
	// the file (see findLoss), but not its attributes.
	f, _, err := l.recallLostWriters(ctx, a.Ino)
	if err != nil {
		return err
	}

	// The holders only report, and keep their delegations. The calling session is not asked, because it adds its
	// own writes to the reply.
	//
	// A writer whose delegation has ended in a power failure has none until it has resumed. A reader that came in
	// between would miss its buffered writes, so it is asked as well.
	writers := slices.Concat(f.Holders, f.Stranded)
	others := slices.DeleteFunc(writers, func(h state.Holder) bool { return h.Session == session })
	if len(others) > 0 {
		// A holder cannot flush its buffer while a chain in its range is offline. It is then awaited only if I/O
		// depends on the size; ls should not hang for it. Only the first holder's range is added, which is an
		// approximation. It decides no more than how long a caller waits that does not need the exact size.
		writable := f.Data
		writable.End = max(writable.End, others[0].Limit)
		isStuck := func() bool { return !want.Exact && !l.cfg.Meta.Map().Available(writable) }
		if err := l.recallWriters(ctx, a.Ino, others, 0, isStuck); err != nil {
			return err
		}
		f, err = l.readStatus(ctx, a.Ino)
		if err != nil {
			return err
		}
	}

	// After a writer was fenced, perhaps just now, the size must be recovered from the chunks. If those are
	// offline, a caller that needs the exact size gets the error, and others the last committed size. A fence
	// without Recover leaves the size known, so it is finished only if its replicas are online.
	if f.Fence != nil && (f.Recover && want.Exact || l.cfg.Meta.Map().Available(*f.Fence)) {
		if err := l.data.finishFence(ctx, a.Ino); err != nil {
			return err
		}
		f, err = l.readStatus(ctx, a.Ino)
		if err != nil {
			return err
		}
	}

	if f.Attr.Ino == 0 { // if it was deleted meanwhile, keep the attributes
		return nil
	}
	*a = f.Attr

	// Writers cannot count the blocks of a file with holes or with other writers. Asking the targets costs RPCs, so
	// it is done only for callers that show the count, and a failure does not fail the stat.
	if want.SkipBlocks || a.Released || !f.BlocksStale && want.CountBlocksTo == 0 {
		return nil
	}
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	f.Data.End = max(f.Data.End, want.CountBlocksTo)
	a.Blocks, err = l.data.countBlocks(ctx, f.Data)
	if err != nil {
		a.Blocks = (a.Size + 511) / 512 // an underestimate could make tar skip the file's data
	}
	return nil
}

func (l *leader) readStatus(ctx context.Context, ino posix.Ino) (f state.FileStatus, err error) {
	err = l.term.Read(ctx, func(s *state.State) syscall.Errno {
		f = s.FileStatus(ino)
		return 0
	})
	return f, err
}
