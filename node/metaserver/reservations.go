package metaserver

import (
	"context"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// listReserving returns the shares under which other sessions may have reserved one of the names.
func (l *leader) listReserving(s *state.State, session uint64, names ...command.At) (found []state.Delegation) {
	for _, at := range names {
		for _, other := range l.caps.ListReservers(at) {
			if d, ok := s.FindShare(at.Dir, other); ok && other != session {
				found = append(found, d)
			}
		}
	}
	return found
}

// reserve serves [wire.Reserve].
func (l *leader) reserve(ctx context.Context, r *wire.ReserveRequest) (*wire.ReserveReply, error) {
	isPath := func(name string) bool { return !(command.At{Path: name}).IsName() || len(name) > posix.NameMax }
	if len(r.Names) > wire.MaxReservedNames || slices.ContainsFunc(r.Names, isPath) {
		return nil, syscall.EINVAL
	}

	// Existing names may need a wait for revocations. A handler that may not block is run again from the start, and
	// would then find its own reservations in the way. So that is settled before anything is reserved.
	if err := rpc.MayWait(ctx); r.Existing && err != nil {
		return nil, err
	}

	// Reservations are not replicated, so the holder of a share from an earlier term may have any name. Asking for
	// the empty name lists just those shares.
	inherited := func(s *state.State) []state.Delegation {
		return l.listReserving(s, r.Session, command.At{Dir: r.Dir})
	}
	if err := l.recallListed(ctx, inherited); err != nil {
		return nil, err
	}

	// Others end a reservation by recalling its share, so one without a share would protect nothing.
	if err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		if _, ok := s.FindShare(r.Dir, r.Session); !ok {
			return syscall.ENOLCK
		}
		return 0
	}); err != nil {
		return nil, err
	}

	// The session will change the names without telling us first, so no other mount may cache the listing. Dropping
	// that can take as long as its kernel's TTLs. Instead of waiting, the request is refused, and the mount sends
	// synchronous commands meanwhile.
	reply := &wire.ReserveReply{Lookups: make([]wire.LookupReply, len(r.Names))}
	ready := false
	var revocations []*caps.Revocation
	valid := l.withGranter(ctx, r.Session, func(g *granter) {
		ready = l.caps.ClearListing(r.Session, r.Dir, g.now)
		for i := 0; ready && i < len(r.Names); i++ {
			at := command.At{Dir: r.Dir, Path: r.Names[i]}
			result := &reply.Lookups[i]
			revocations = append(revocations, g.reserve(at, r.Existing, result)...)
			result.Term = l.term.Number()
			result.Epoch = l.cfg.Meta.Map().Epoch
		}
		dir := &reply.Dir
		if r.StatDir {
			dir.Attr = findInode(g.state, r.Dir).Attr
			dir.Term = l.term.Number()
			dir.Caps = g.grantLookup(&wire.LookupRequest{At: command.At{Dir: r.Dir}}, &dir.Attr)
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

	// For a name that is marked as cleared, the later commit does not revoke CapName again. Absent names are marked
	// too: the session may rename a file to such a name and then remove it, and others may hold CapName on that
	// file.
	for i, name := range r.Names {
		if reply.Lookups[i].Caps.Has(wire.CapExcl) {
			l.caps.MarkCleared(r.Session, command.At{Dir: r.Dir, Path: name})
		}
	}
	return reply, nil
}

// reserve tries to reserve a name and, if it has, fills in result. It returns the revocations to wait for, of which an
// absent name has none.
func (g *granter) reserve(at command.At, existing bool, result *wire.LookupReply) []*caps.Revocation {
	if !g.table.Reserve(g.session, at) {
		return nil
	}

	// The name is read after it is reserved, when it can no longer change.
	found, errno := g.state.Lookup(at, true, &posix.Cred{}, 0)
	switch {
	case existing && errno == 0 && !found.Attr.Mode.IsDir():
		result.Attr = found.Attr
		result.Layout = found.Layout
		result.Link = found.Link
		result.Caps = g.grantLookup(&wire.LookupRequest{At: at, NoFollow: true}, &found.Attr) | wire.CapExcl
		return g.table.ClearName(g.session, at, found.Attr.Ino, g.now)
	// An absent name is given up if other mounts have yet to see its removal. The requester must not wait for them,
	// because it may be in a lookup, with its kernel's directory lock held.
	case !existing && errno == syscall.ENOENT && g.table.ClearName(g.session, at, 0, g.now) == nil:
		result.Caps = wire.CapExcl
	default:
		g.table.Unreserve(g.session, at)
	}
	return nil
}
