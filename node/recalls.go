package node

import (
	"context"
	"math"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// mounted reports whether there are mounts that may hold leases. Each has a lock on the root directory that hinders nobody: it is
// replicated, and goes with the mount's session.
func mounted(s *state.State) bool {
	return len(s.Barriers(state.Held{Lock: command.Lock{Ino: posix.RootIno, Type: command.WriteLock, End: math.MaxInt64}})) > 0
}

// leaseFound adds to the answer to a lookup for how long its session may keep it. It returns nil when the answer is e and not to be kept.
func (n *Node) leaseFound(ctx context.Context, r *wire.LookupRequest, found state.Found, e error) (*wire.LookupReply, error) {
	reply := &wire.LookupReply{Attr: found.Attr, Layout: found.Layout, Link: found.Link}
	if !r.Lease || e != nil && e != syscall.ENOENT {
		return reply, e
	}
	var given wire.Lease
	same, err := look(ctx, n, func(s *state.State) bool {
		now := time.Now()
		if dir, e := s.Lookup(command.At{Dir: r.At.Dir}, true, &posix.Cred{}, 0); r.At.Path != "" && e == 0 {
			given.NameMs = n.leases.give(r.Session, &dir.Attr, now)
		}
		if e == nil {
			given.AttrMs = n.leases.give(r.Session, &found.Attr, now)
		}
		again, errno := s.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)
		_, claimed := s.Obstacle(r.Session, r.At)
		return again == found && (errno == 0) == (e == nil) && !claimed
	})
	if err == nil && same {
		reply.Lease = given
		_, _, reply.Term = n.leases.outstanding(changeID{})
	}
	if reply.NameMs == 0 {
		return reply, e
	}
	return reply, nil
}

// leasePage is leaseFound for a page of a directory.
func (n *Node) leasePage(ctx context.Context, r *wire.ReadDirRequest, reply *wire.ReadDirReply) error {
	reply.AttrMs = make([]uint32, len(reply.Attrs))
	if r.Session == 0 {
		return nil
	}
	same, err := look(ctx, n, func(s *state.State) bool {
		now := time.Now()
		if dir, e := s.Lookup(command.At{Dir: r.Dir}, true, &posix.Cred{}, 0); e == 0 {
			reply.NameMs = n.leases.give(r.Session, &dir.Attr, now)
		}
		for i := range reply.Attrs {
			reply.AttrMs[i] = n.leases.give(r.Session, &reply.Attrs[i], now)
		}
		again, errno := s.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
		_, claimed := s.Obstacle(r.Session, command.At{Dir: r.Dir})
		return errno == 0 && slices.Equal(again.Entries, reply.Entries) && slices.Equal(again.Attrs, reply.Attrs) && !claimed
	})
	if !same {
		reply.NameMs = 0
		clear(reply.AttrMs)
	}
	_, _, reply.Term = n.leases.outstanding(changeID{})
	return err
}

// awaitRecalls returns when no mount shows its programs any more what a change has made old.
func (n *Node) awaitRecalls(ctx context.Context, e *command.Entry) error {
	id := changeID{e.Session, e.Seq}
	recalls, free, term := n.leases.outstanding(id)
	if term != n.meta.Term() {
		return wire.Busy("metadata leader is changing")
	}
	switch e.Cmd.(type) {
	case *command.SessionOpen, *command.SessionEnd, *command.Report, *command.Reserve:
		return nil // what they change is never leased
	}
	for _, r := range recalls {
		if err := waitUntil(ctx, r.done, r.until); err != nil {
			return err
		}
	}
	if len(recalls) > 0 {
		n.leases.answered(id)
	}
	return waitUntil(ctx, nil, free)
}

// waitUntil returns when done is closed or the time has come. When ctx ends first, the caller has to come again.
func waitUntil(ctx context.Context, done <-chan struct{}, end time.Time) error {
	left := time.Until(end)
	if left <= 0 {
		return nil
	}
	t := time.NewTimer(left)
	defer t.Stop()
	select {
	case <-done:
	case <-t.C:
	case <-ctx.Done():
		return wire.Busy("waiting for a mount that does not answer")
	}
	return nil
}

func (n *Node) recalls(ctx context.Context, r *wire.RecallsRequest) (*wire.RecallsReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	if known, err := look(ctx, n, func(s *state.State) bool { return s.HasSession(r.Session) }); err != nil || !known {
		return nil, wire.Fail(syscall.ESTALE)
	}
	end := time.NewTimer(recallWait)
	defer end.Stop()
	for {
		list, more := n.leases.pending(r.Session, r.After)
		if len(list) > 0 {
			return &wire.RecallsReply{Recalls: list}, nil
		}
		select {
		case <-more:
		case <-end.C:
			// Nobody else leads by now, who would have told more.
			return nil, n.view(ctx, func(*state.State) syscall.Errno { return 0 })
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (n *Node) recalled(_ context.Context, r *wire.RecalledRequest) (*wire.Empty, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	n.leases.recalled(r.Session, r.ID)
	return nil, nil
}
