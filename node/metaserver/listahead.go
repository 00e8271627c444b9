package metaserver

import (
	"context"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// readDirs serves [wire.ReadDirs]. No program has asked for these listings, so they must not disturb one: a directory
// that another session has a delegation of, or that cannot be listed, gets an empty page.
func (l *leader) readDirs(ctx context.Context, r *wire.ReadDirsRequest) (*wire.ReadDirsReply, error) {
	// The term is confirmed once for all pages. The local state then has all that was acknowledged before the request,
	// and a later change revokes what is granted here.
	if err := l.term.Read(ctx, func(*state.State) syscall.Errno { return 0 }); err != nil {
		return nil, err
	}

	reply := &wire.ReadDirsReply{}
	left := min(r.Limit, maxDirEntries)
	for i := 0; i < min(len(r.Dirs), wire.MaxReadDirs) && left > 0; i++ {
		dir := &r.Dirs[i]
		dir.Limit = left
		var page wire.ReadDirReply
		valid := l.withGranter(ctx, dir.Session, func(g *granter) { page = g.listUndelegated(dir) })
		left -= len(page.Entries)
		if !valid || page.DirCaps == 0 || !l.isVisible(dir.Session, listShownByPage(dir.Dir, page.Attrs)...) {
			page = wire.ReadDirReply{}
		}
		page.Term = l.term.Number()
		page.Epoch = l.cfg.Meta.Map().Epoch
		reply.Pages = append(reply.Pages, page)
	}
	return reply, nil
}

// listUndelegated returns a page with its capabilities, or the zero value.
func (g *granter) listUndelegated(r *wire.ReadDirRequest) wire.ReadDirReply {
	// This only saves work. grantPage checks again, after it has recorded the grants.
	if g.state.ConflictingDelegations(g.session, command.At{Dir: r.Dir}, false) != nil {
		return wire.ReadDirReply{}
	}
	page, errno := g.state.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
	if errno != 0 {
		return wire.ReadDirReply{}
	}
	reply := wire.ReadDirReply{
		Entries: page.Entries, Attrs: page.Attrs, Parent: page.Parent, End: page.End,
		Layouts: page.Layouts, Caps: make([]wire.Caps, len(page.Attrs)),
	}
	g.grantPage(r, &reply)
	return reply
}
