package metaserver

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// recallNames ends the reservations that other sessions have now of the single names among paths. It does not look
// again, so a busy holder cannot starve the caller. A lookup need not see later changes, and a command prevents them.
func (l *leader) recallNames(ctx context.Context, session uint64, paths []command.At) error {
	for _, at := range paths {
		// A removal or rename also changes what a descriptor shows of the file.
		if at.Path == "" {
			at, _ = l.caps.FindReservedName(at.Dir)
		}
		if !at.IsName() {
			continue
		}
		if err := l.recallInherited(ctx, session, at.Dir); err != nil {
			return err
		}
		if err := l.recallName(ctx, session, at); err != nil {
			return err
		}
	}
	return nil
}

// recallInherited ends other sessions' shares of dir from earlier terms. Reservations are not replicated, so their
// holders may have any name.
func (l *leader) recallInherited(ctx context.Context, session uint64, dir posix.Ino) error {
	return l.recallListed(ctx, func(s *state.State) (found []state.Delegation) {
		for _, other := range l.caps.ListInherited(dir) {
			if d, ok := s.FindShare(dir, other); ok && other != session {
				found = append(found, d)
			}
		}
		return found
	})
}

// recallName ends another session's reservation from this term. The holder keeps its share, unless it does not respond.
func (l *leader) recallName(ctx context.Context, session uint64, at command.At) error {
	holder := l.caps.FindReserver(at)
	if holder == 0 || holder == session {
		return nil
	}
	if err := rpc.MayWait(ctx); err != nil {
		return err
	}

	// The recall is made before the share is read. In the other order, it could be for a reservation under a later
	// share, which would survive if the earlier one were taken by force.
	recall := l.caps.RecallName(holder, at, time.Now())
	share, err := metadata.ReadLocal(l.cfg.Meta, func(s *state.State) state.Delegation {
		d, _ := s.FindShare(at.Dir, holder)
		return d
	})
	if err != nil || recall == nil || !share.Shared {
		return err
	}
	if responsive, err := l.awaitReturn(ctx, recall, nil); responsive || err != nil {
		return err
	}

	// Taking the share frees its other names too. The holder must hear of that with its next lease, or it would
	// continue to use them.
	return l.endDelegation(ctx, share, l.caps.RevokeExcl(holder, at.Dir, time.Now()))
}

// reserve serves [wire.Reserve].
func (l *leader) reserve(ctx context.Context, r *wire.ReserveRequest) (*wire.ReserveReply, error) {
	dir := r.At.Dir
	if !r.At.IsName() || len(r.At.Path) > posix.NameMax {
		return nil, syscall.EINVAL
	}

	// A handler that may not block is run again from the start, and would then find its own reservation in the way. So
	// that is settled before anything is reserved.
	if err := rpc.MayWait(ctx); r.Wait && err != nil {
		return nil, err
	}
	if err := l.recallInherited(ctx, r.Session, dir); err != nil {
		return nil, err
	}

	// Listings, snapshots and later leaders know only of shares, so a reservation without one would not hold them back.
	if err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		if _, ok := s.FindShare(dir, r.Session); !ok {
			return syscall.ENOLCK
		}
		return 0
	}); err != nil {
		return nil, err
	}

	// The session will change the name without telling us first, so no other mount may cache the listing. Dropping
	// that can take as long as its kernel's TTLs. Instead of waiting, the request is refused, and the mount sends
	// synchronous commands meanwhile.
	reply := &wire.ReserveReply{}
	ready := false
	var revocations []*caps.Revocation
	valid := l.withGranter(ctx, r.Session, func(g *granter) {
		ready = l.caps.ClearListing(r.Session, dir, g.now)
		if !ready {
			return
		}
		reply.Entry, revocations = g.reserve(r)
		reply.Entry.Term = l.term.Number()
		reply.Entry.Epoch = l.cfg.Meta.Map().Epoch

		// A name that might as well be absent is being replaced, which is no sign that the directory is being emptied.
		if len(revocations) > 0 && !r.Absent {
			g.sweep(dir)
		}
		if r.StatDir {
			reply.Dir.Attr = findInode(g.state, dir).Attr
			reply.Dir.Term = l.term.Number()
			reply.Dir.Caps = g.grantLookup(&wire.LookupRequest{At: command.At{Dir: dir}}, &reply.Dir.Attr)
		}
	})
	if !valid || !ready {
		return nil, syscall.EBUSY
	}

	// The session acknowledges an unlink as soon as it has this reply, so others must have dropped the name by
	// then.
	if err := l.awaitAll(ctx, revocations); err != nil {
		return nil, err
	}

	l.withholdUnlessVisible(r.Session, r.At, &reply.Entry)
	l.withholdUnlessVisible(r.Session, command.At{Dir: dir}, &reply.Dir)

	// For a name that is marked as cleared, the later commit does not revoke CapName again. Absent names are marked
	// too: the session may rename a file to such a name and then remove it, and others may hold CapName on that
	// file.
	if reply.Entry.Caps.Has(wire.CapExcl) {
		l.caps.MarkCleared(r.Session, r.At)
	}
	return reply, nil
}

// reserve tries to reserve a name, and returns its entry and the revocations to wait for.
func (g *granter) reserve(r *wire.ReserveRequest) (entry wire.LookupReply, waits []*caps.Revocation) {
	if !g.table.Reserve(g.session, r.At) {
		return entry, nil
	}

	// A return of the share since the caller's check has not found this reservation, which would thus outlive it.
	if _, ok := g.state.FindShare(r.At.Dir, g.session); !ok {
		g.table.Unreserve(g.session, r.At)
		return entry, nil
	}

	// The name is read after it is reserved, when it can no longer change.
	found, errno := g.state.Lookup(r.At, true, &posix.Cred{}, 0)
	isFile := errno == 0 && !found.Attr.Mode.IsDir()
	reserved := false
	if r.Existing && isFile || r.Absent && errno == syscall.ENOENT {
		waits, reserved = g.table.ClearName(g.session, r.At, &found.Attr, r.Wait, g.now)
	}

	// A file is granted even if its name is not reserved, which saves the mount a lookup.
	if isFile {
		entry = wire.LookupReply{Attr: found.Attr, Layout: found.Layout, Link: found.Link}
		entry.Caps = g.grantLookup(&wire.LookupRequest{At: r.At, NoFollow: true}, &found.Attr)
	}
	if reserved {
		entry.Caps |= wire.CapExcl
	} else {
		g.table.Unreserve(g.session, r.At)
	}
	return entry, waits
}

// sweep follows a removal from dir that has to wait for other mounts, and spares later ones that wait.
func (g *granter) sweep(dir posix.Ino) {
	after, ok := g.table.PlanSweep(g.session, dir)
	if !ok {
		return
	}
	if page, errno := g.state.ReadDir(dir, &posix.Cred{}, after, caps.SweepStep, true); errno == 0 {
		g.table.Sweep(dir, page.Entries, page.Attrs, g.now)
	}
}
