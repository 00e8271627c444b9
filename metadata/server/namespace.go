package server

import (
	"context"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Limits of one ReadDir request.
const (
	maxDirEntries         = 4096
	maxParallelReconciles = 64 // files whose size is queried concurrently
)

// mutate commits a client's command. It responds only after conflicting delegations and leases have
// been recalled and any truncation has reached the targets.
func (l *leader) mutate(ctx context.Context, e *command.Entry) (*command.Result, error) {
	if m, ok := e.Cmd.(*command.Lock); ok {
		return l.applyLock(ctx, e, m)
	}
	if r, ok := e.Cmd.(*command.ReserveAppend); ok {
		if err := l.setDataEnd(ctx, r); err != nil {
			return nil, err
		}
	}
	if err := l.quotas.check(ctx, e); err != nil {
		return nil, err
	}
	if c, ok := e.Cmd.(*command.Delegate); ok {
		return l.delegate(ctx, e, c.Dir)
	}
	res, err := l.cfg.Meta.Apply(ctx, e)
	for err == nil && res.Errno == state.ErrDelegated {
		if err = l.recallDelegations(ctx, e.Session, command.Paths(e.Cmd)...); err == nil {
			res, err = l.cfg.Meta.Apply(ctx, e)
		}
	}
	if err != nil {
		return nil, err
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	if res.Session != 0 {
		l.sessions.begin(res.Session, time.Now())
	}
	if res.TruncatePending {
		if err := l.data.truncate(ctx, res.Attr.Ino); err != nil {
			return nil, err
		}
	}
	if _, ends := e.Cmd.(*command.SessionEnd); ends {
		l.leases.dropSession(e.Session)
	}
	if err := l.awaitRecalls(ctx, e); err != nil {
		return nil, err
	}
	if res.Created {
		return &res, nil
	}
	if k := e.Cmd.Kind(); (k == command.KindCreate || k == command.KindOpenWrite) && l.mayHaveCapabilities(ctx, res.Attr.Ino) {
		res.Offset = 1
	}
	return &res, l.reconcileSize(ctx, &res.Attr, res.Layout)
}

// mayHaveCapabilities reports whether a file has a security.capability attribute. It errs towards
// true.
func (l *leader) mayHaveCapabilities(ctx context.Context, ino posix.Ino) bool {
	has, err := metadata.ReadLocal(ctx, l.cfg.Meta, func(s *state.State) bool {
		_, errno := s.GetXattr(command.At{Dir: ino}, true, &posix.Cred{}, posix.XattrCapability)
		return errno == 0
	})
	return has || err != nil
}

// lookup resolves a path, and optionally opens the file for reading and grants leases.
func (l *leader) lookup(ctx context.Context, r *wire.LookupRequest) (*wire.LookupReply, error) {
	if err := l.recallDelegations(ctx, r.Session, r.At); err != nil {
		return nil, err
	}
	var found state.InodeInfo
	var truncating bool
	err := l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		if r.Open {
			found, errno = s.Open(r.At, r.NoFollow, &r.Cred, r.Access, func(ino posix.Ino, linked bool) bool {
				return l.sessions.open(r.Session, ino, linked, time.Now())
			})
		} else {
			found, errno = s.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)
		}
		_, truncating = s.PendingTruncation(found.Attr.Ino)
		return errno
	})
	reply, err := l.leaseLookup(ctx, r, found, err)
	if err != nil {
		return nil, err
	}
	if truncating {
		if err := rpc.MayWait(ctx); err != nil {
			return nil, err
		}
		if err := l.data.truncate(ctx, found.Attr.Ino); err != nil {
			return nil, err
		}
	}
	return reply, l.reconcileSize(ctx, &reply.Attr, reply.Layout)
}

func (l *leader) readDir(ctx context.Context, r *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	if r.Limit <= 0 || r.Limit > maxDirEntries {
		r.Limit = maxDirEntries
	}
	if err := l.recallDelegations(ctx, r.Session, command.At{Dir: r.Dir}); err != nil {
		return nil, err
	}
	var page state.DirPage
	err := l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		page, errno = s.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
		return errno
	})
	if err != nil {
		return nil, err
	}
	reply := &wire.ReadDirReply{Entries: page.Entries, Attrs: page.Attrs, Parent: page.Parent, End: page.End}
	if err := l.leasePage(ctx, r, reply); err != nil {
		return nil, err
	}
	var g errgroup.Group
	g.SetLimit(maxParallelReconciles)
	for i := range reply.Attrs {
		if reply.Attrs[i].Writing {
			g.Go(func() error { return l.reconcileInode(ctx, &reply.Attrs[i]) })
		}
	}
	return reply, g.Wait()
}

func (l *leader) readXattr(ctx context.Context, r *wire.XattrRequest) (*wire.XattrReply, error) {
	if err := l.recallDelegations(ctx, r.Session, r.At); err != nil {
		return nil, err
	}
	reply := &wire.XattrReply{}
	return reply, l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		if r.Name == "" {
			reply.Names, errno = s.ListXattr(r.At, r.NoFollow, &r.Cred)
		} else {
			reply.Value, errno = s.GetXattr(r.At, r.NoFollow, &r.Cred, r.Name)
		}
		return errno
	})
}

func (l *leader) statFS(ctx context.Context, _ *wire.Empty) (*wire.StatFSReply, error) {
	reply := &wire.StatFSReply{Replicas: int(l.cfg.Layout().Replicas)}
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		reply.Inodes = int64(s.Inodes())
		return 0
	})
	if err == nil {
		reply.Bytes, reply.Free, err = l.cfg.Capacity()
	}
	return reply, err
}
