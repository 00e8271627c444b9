package metaserver

import (
	"context"
	"slices"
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

// granter grants capabilities on what one request has read. Each grant is recorded first and then checked against
// the state, so that a concurrent change either finds the record or voids the grant.
type granter struct {
	table   *caps.Table
	state   *state.State
	scope   *scope // nil unless the credential is restricted
	session uint64
	now     time.Time
}

// withGranter calls fn, and reports whether its grants are valid.
func (l *leader) withGranter(ctx context.Context, session uint64, fn func(*granter)) bool {
	err := l.cfg.Meta.View(ctx, metadata.Local, func(s *state.State) error {
		g := granter{table: l.caps, state: s, session: session, now: time.Now()}
		if id := rpc.PeerOf(ctx).Identity; id.IsRestricted() {
			g.scope = l.newScope(s, id)
		}
		fn(&g)
		return nil
	})
	return err == nil && l.term.Check() == nil
}

// findAllowed returns the capabilities that the session may have on a, given the delegations and its credential.
func (g *granter) findAllowed(a *posix.Attr) wire.Caps {
	switch right := g.state.FindCacheRight(g.session, a); {
	case right == state.CacheNone:
		return 0
	// Revocations name the entries that change, which a client must not learn of a directory that it may not list.
	case a.Mode.IsDir() && g.scope != nil && !g.scope.mayList(a.Ino):
		return wire.CapName | wire.CapAuth
	// The mount's own writes clear these bits, and a session gets no revocation for its own changes.
	case a.Mode.IsRegular() && a.Mode&(syscall.S_ISUID|syscall.S_ISGID) != 0:
		return wire.CapName
	// Other sessions hold shares, and may have queued changes of the listing.
	case right == state.CacheAuth && a.Mode.IsDir():
		return wire.CapCache &^ wire.CapRead
	// Writers or the targets may know a newer size. Or the file is being replaced, and CapRead would let the mount
	// open it without the leader's knowledge.
	case right == state.CacheAuth || g.table.IsReplacing(a.Ino):
		return wire.CapName | wire.CapAuth
	}
	return wire.CapCache
}

// grant returns the part of want that the session gets on a.
func (g *granter) grant(a *posix.Attr, want wire.Caps) wire.Caps {
	// An unlinked file is never cached: it could then be opened without an RPC, and no further command would revoke
	// that before it is collected.
	want &= g.findAllowed(a)
	if want == 0 || a.Nlink == 0 {
		return 0
	}

	// A delegation of the directory covers this file, and finds those who cache it only through CapChildren there.
	if a.Parent != 0 && g.table.Grant(g.session, a.Parent, wire.CapChildren, g.now) == 0 {
		return 0
	}

	// A delegation may have been committed since the first check, too early to find our record.
	return g.table.Grant(g.session, a.Ino, want, g.now) & g.findAllowed(a)
}

// grantDir is like grant for a directory whose attributes are not returned.
func (g *granter) grantDir(dir posix.Ino, want wire.Caps) wire.Caps {
	a := findInode(g.state, dir).Attr
	return g.grant(&a, want)
}

// grantLookup returns the capabilities on the result of r. a is zero if the name does not exist; CapName then
// says that this may be cached.
func (g *granter) grantLookup(r *wire.LookupRequest, a *posix.Attr) (got wire.Caps) {
	const absent = wire.CapChildren | wire.CapRead

	// An absent name has no inode to hold a capability, so it needs CapRead on its directory.
	switch {
	case a.Ino == 0 && g.grantDir(r.At.Dir, absent) == absent:
		got = wire.CapName
	case a.Ino == 0:
		return 0
	// A name may be cached only with CapChildren on its directory, through which a later delegation revokes it.
	case r.At.Path != "" && g.grantDir(r.At.Dir, wire.CapChildren) != 0:
		got = g.grant(a, wire.CapName|wire.CapAttrs)
	default:
		got = g.grant(a, wire.CapAttrs)
	}

	// Now that the grant is recorded, any later change revokes it. A reservation or a change since the caller's
	// read has found no record, so check for both.
	if !g.table.ConfirmName(g.session, r.At) {
		return 0
	}
	now, errno := g.state.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)

	// Every failed lookup yields inode 0, but only ENOENT confirms that the name is still absent.
	if now.Attr.Ino != a.Ino || a.Ino == 0 && errno != syscall.ENOENT {
		return 0
	}
	return confirm(got, a, &now.Attr)
}

// confirm returns what remains of the capabilities on a, given a later read of the same inode.
func confirm(got wire.Caps, a, now *posix.Attr) wire.Caps {
	if now.Version != a.Version || now.Writing != a.Writing {
		return got & wire.CapName
	}
	return got
}

// grantPage sets the capabilities of a listing, and marks the attributes that may be out of date.
func (g *granter) grantPage(r *wire.ReadDirRequest, reply *wire.ReadDirReply) {
	// One record on the directory ([caps.Table.Cover]) stands for all files whose links are all here, so that
	// listing a huge directory does not fill the table. Subdirectories and files with hard links need records of
	// their own.
	reply.DirCaps = g.grantDir(r.Dir, wire.CapChildren|wire.CapRead)
	covered := reply.DirCaps != 0 && r.Attrs && g.table.Cover(g.session, r.Dir, g.state.Version())
	for i := range reply.Attrs {
		a := &reply.Attrs[i]
		if covered && a.Parent == r.Dir {
			// The cover stands for the file's name and attributes. CapChildren has a meaning only for directories.
			reply.Caps[i] = g.findAllowed(a) &^ wire.CapChildren
		} else if covered {
			reply.Caps[i] = g.grant(a, wire.CapName|wire.CapAttrs)
		}

		// A listing does not recall the delegations of what it lists. It marks the attributes instead, and the
		// mount looks up those that it needs.
		if !reply.Caps[i].Has(wire.CapAttrs) && g.state.FindCacheRight(g.session, a) < state.CacheShared {
			a.Writing = true
		}
	}

	g.table.EndSweep(r.Dir)

	// As for a lookup, what has happened between the read and the record has revoked nothing. A new delegation or a
	// changed entry voids the whole page, and a changed inode only its own attributes. The page is still returned,
	// since it was right when it was read.
	if g.state.ConflictingDelegations(g.session, command.At{Dir: r.Dir}, false) != nil {
		withdrawPage(reply)
		return
	}
	now, errno := g.state.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
	if errno != 0 || !slices.Equal(now.Entries, reply.Entries) || now.End != reply.End || now.Parent != reply.Parent {
		withdrawPage(reply)
		return
	}
	for i := range reply.Attrs {
		reply.Caps[i] = confirm(reply.Caps[i], &reply.Attrs[i], &now.Attrs[i])
	}
}

func withdrawPage(reply *wire.ReadDirReply) {
	reply.DirCaps = 0
	clear(reply.Caps)
	for i := range reply.Attrs {
		reply.Attrs[i].Writing = reply.Attrs[i].Writing || reply.Attrs[i].Mode.IsDir() // it may be delegated
	}
}

// lookUpAffected returns what a mount would otherwise have to fetch after e; see [wire.MutateReply].
func (l *leader) lookUpAffected(ctx context.Context, e *command.Entry) (all []wire.LookupReply) {
	affected := wire.ListAffected(e.Cmd)
	if affected == nil || !l.caps.HasLease(e.Session, time.Now()) {
		return nil
	}
	valid := l.withGranter(ctx, e.Session, func(g *granter) {
		for _, at := range affected {
			found, errno := g.state.Lookup(at, true, &e.Cred, 0)
			r := wire.LookupReply{Attr: found.Attr, Layout: found.Layout, Link: found.Link, Term: l.term.Number()}
			if errno == 0 {
				r.Caps = g.grantLookup(&wire.LookupRequest{At: at, NoFollow: true, Cred: e.Cred}, &r.Attr)
				l.withholdUnlessVisible(e.Session, at, &r)
			}
			r.Epoch = l.cfg.Meta.Map().Epoch
			all = append(all, r)
		}
	})
	if !valid {
		return nil
	}
	return all
}
