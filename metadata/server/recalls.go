package server

import (
	"context"
	"math"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// hasMounts reports whether any mount may hold leases. Each mount marks its presence with a read
// lock on the root directory, which is replicated and ends with its session.
func hasMounts(s *state.State) bool {
	return len(s.ConflictingLocks(state.SessionLock{Lock: command.Lock{Ino: posix.RootIno, Type: command.WriteLock, End: math.MaxInt64}})) > 0
}

// leaseLookup builds the response to a lookup and grants the requested leases. It returns
// lookupErr, except that a leased ENOENT becomes a successful negative response.
func (l *leader) leaseLookup(ctx context.Context, r *wire.LookupRequest, found state.InodeInfo, lookupErr error) (*wire.LookupReply, error) {
	reply := &wire.LookupReply{Attr: found.Attr, Layout: found.Layout, Link: found.Link}
	if !r.Lease || lookupErr != nil && lookupErr != syscall.ENOENT {
		return reply, lookupErr
	}
	var granted wire.Lease
	same, err := metadata.ReadLocal(ctx, l.cfg.Meta, func(s *state.State) bool {
		now := time.Now()
		if dir, errno := s.Lookup(command.At{Dir: r.At.Dir}, true, &posix.Cred{}, 0); r.At.Path != "" && errno == 0 {
			granted.NameMs = l.leases.grant(r.Session, &dir.Attr, now)
		}
		if lookupErr == nil {
			granted.AttrMs = l.leases.grant(r.Session, &found.Attr, now)
		}
		recheck, errno := s.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)
		_, delegated := s.ConflictingDelegation(r.Session, r.At)
		return recheck == found && (errno == 0) == (lookupErr == nil) && !delegated
	})
	if err == nil && same && l.term.Check() == nil {
		reply.Lease = granted
		reply.Term = l.term.Number()
	}
	if reply.NameMs == 0 {
		return reply, lookupErr
	}
	return reply, nil
}

// leasePage grants leases on a directory and on the entries in a ReadDir response.
func (l *leader) leasePage(ctx context.Context, r *wire.ReadDirRequest, reply *wire.ReadDirReply) error {
	reply.AttrMs = make([]uint32, len(reply.Attrs))
	if r.Session == 0 {
		return nil
	}
	same, err := metadata.ReadLocal(ctx, l.cfg.Meta, func(s *state.State) bool {
		now := time.Now()
		if dir, e := s.Lookup(command.At{Dir: r.Dir}, true, &posix.Cred{}, 0); e == 0 {
			reply.NameMs = l.leases.grant(r.Session, &dir.Attr, now)
		}
		for i := range reply.Attrs {
			reply.AttrMs[i] = l.leases.grant(r.Session, &reply.Attrs[i], now)
		}
		recheck, errno := s.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
		_, delegated := s.ConflictingDelegation(r.Session, command.At{Dir: r.Dir})
		return errno == 0 && slices.Equal(recheck.Entries, reply.Entries) && slices.Equal(recheck.Attrs, reply.Attrs) && !delegated
	})
	if !same || l.term.Check() != nil {
		reply.NameMs = 0
		clear(reply.AttrMs)
	}
	reply.Term = l.term.Number()
	return err
}

// awaitRecalls waits until no other mount can serve cached metadata that the applied command e has
// made stale.
func (l *leader) awaitRecalls(ctx context.Context, e *command.Entry) error {
	id := changeID{e.Session, e.Seq}
	recalls := l.leases.outstanding(id)
	// If the term has ended, the list may be incomplete. The client's retry is deduplicated and
	// waits at the next leader.
	if err := l.term.Check(); err != nil {
		return err
	}
	switch e.Cmd.(type) {
	case *command.SessionOpen, *command.SessionEnd, *command.ReportWrites, *command.AcquireWrite, *command.ReclaimLocks:
		return nil // these never modify leased state
	}
	for _, r := range recalls {
		if err := waitUntil(ctx, r.done, r.until); err != nil {
			return err
		}
	}
	if len(recalls) > 0 {
		l.leases.finishChange(id)
	}
	return waitUntil(ctx, nil, l.leases.graceEnd)
}

// waitUntil waits until done is closed or end has passed. It returns a transient error if ctx is
// canceled first, or the error of [rpc.Park].
func waitUntil(ctx context.Context, done <-chan struct{}, end time.Time) error {
	remaining := time.Until(end)
	if remaining <= 0 {
		return nil
	}
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	t := time.NewTimer(remaining)
	defer t.Stop()
	select {
	case <-done:
	case <-t.C:
	case <-ctx.Done():
		return wire.Busy("waiting for an unresponsive mount to acknowledge a recall")
	}
	return nil
}

// pollRecalls is a mount's long poll for recalls.
func (l *leader) pollRecalls(ctx context.Context, r *wire.RecallsRequest) (*wire.RecallsReply, error) {
	if known, err := metadata.ReadLocal(ctx, l.cfg.Meta, func(s *state.State) bool { return s.HasSession(r.Session) }); err != nil || !known {
		return nil, wire.Fail(syscall.ESTALE)
	}
	end := time.NewTimer(recallWait)
	defer end.Stop()
	for {
		list, notify := l.leases.pollRecalls(r.Session, r.After)
		if len(list) > 0 {
			return &wire.RecallsReply{Recalls: list}, nil
		}
		select {
		case <-notify:
		case <-end.C:
			// An empty response renews delegations, so confirm that no later term has begun.
			return nil, l.term.Read(ctx, func(*state.State) syscall.Errno { return 0 })
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (l *leader) ackRecall(_ context.Context, r *wire.RecalledRequest) (*wire.Empty, error) {
	l.leases.ackRecall(r.Session, r.ID)
	return nil, nil
}
