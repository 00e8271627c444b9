package node

import (
	"context"
	"errors"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Limits of a page of a directory.
const (
	pageEntries  = 4096
	settleAtOnce = 64 // files of one page whose targets are asked at the same time
)

// handleMetadata answers the methods about the namespace. Only the leader does.
func (n *Node) handleMetadata(s *rpc.Server) {
	command.Kinds(func(k command.Kind, client bool) {
		if client {
			rpc.Handle(s, wire.Mutate(k), n.mutate)
		}
	})
	rpc.Handle(s, wire.Lookup, n.lookup, rpc.Eager)
	rpc.Handle(s, wire.ReadDir, n.readDir, rpc.Eager)
	rpc.Handle(s, wire.Xattr, n.xattr, rpc.Eager)
	rpc.Handle(s, wire.StatFS, n.statFS, rpc.Eager)
	rpc.Handle(s, wire.KeepAlive, n.keepAlive, rpc.Inline)
	rpc.Handle(s, wire.FindLock, n.findLock, rpc.Eager)
	rpc.Handle(s, wire.AwaitLock, n.awaitLock, rpc.Waits)
	rpc.Handle(s, wire.Recalls, n.recalls, rpc.Waits)
	rpc.Handle(s, wire.Recalled, n.recalled, rpc.Inline)
}

// view runs fn on the newest state, or tells the caller who has it.
func (n *Node) view(ctx context.Context, fn func(*state.State) syscall.Errno) error {
	var errno syscall.Errno
	err := n.meta.View(ctx, metadata.Linearizable, func(s *state.State) error {
		errno = fn(s)
		return nil
	})
	if err != nil {
		return err
	}
	if errno != 0 {
		return errno
	}
	return nil
}

func (n *Node) mutate(ctx context.Context, e *command.Entry) (*command.Result, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	if m, ok := e.Cmd.(*command.Lock); ok {
		return n.lock(ctx, e, m)
	}
	if r, ok := e.Cmd.(*command.Reserve); ok {
		if err := n.stampEnd(ctx, r); err != nil {
			return nil, err
		}
	}
	if err := n.checkQuota(ctx, e); err != nil {
		return nil, err
	}
	if c, ok := e.Cmd.(*command.Claim); ok {
		return n.claim(ctx, e, c.Dir)
	}
	res, err := n.meta.Apply(ctx, e)
	for err == nil && res.Errno == state.ErrClaimed {
		if err = n.awaitClaims(ctx, e.Session, command.Files(e.Cmd)...); err == nil {
			res, err = n.meta.Apply(ctx, e)
		}
	}
	if err != nil {
		return nil, err
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	if res.Session != 0 {
		n.sessions.begin(res.Session, time.Now())
	}
	if res.Trim {
		if err := n.trim(ctx, res.Attr.Ino); err != nil {
			return nil, err
		}
	}
	if _, ends := e.Cmd.(*command.SessionEnd); ends {
		n.leases.forget(e.Session)
	}
	if err := n.awaitRecalls(ctx, e); err != nil {
		return nil, err
	}
	if res.Created {
		return &res, nil
	}
	if k := e.Cmd.Kind(); (k == command.KindCreate || k == command.KindOpenWrite) && n.capable(ctx, res.Attr.Ino) {
		res.Offset = 1
	}
	return &res, n.settle(ctx, &res.Attr, res.Layout)
}

// capable reports whether a file may have capabilities.
func (n *Node) capable(ctx context.Context, ino posix.Ino) bool {
	has, err := look(ctx, n, func(s *state.State) bool {
		_, errno := s.GetXattr(command.At{Dir: ino}, true, &posix.Cred{}, posix.XattrCapability)
		return errno == 0
	})
	return has || err != nil
}

func (n *Node) lookup(ctx context.Context, r *wire.LookupRequest) (*wire.LookupReply, error) {
	if r.Cached {
		if err := rpc.MayWait(ctx); err != nil {
			return nil, err
		}
		return n.meta.Cached(ctx, r, func(ctx context.Context) (*wire.LookupReply, error) { return n.lookupAtLeader(ctx, *r) })
	}
	if err := n.awaitClaims(ctx, r.Session, r.At); err != nil {
		return nil, err
	}
	var found state.Found
	var trimming bool
	err := n.view(ctx, func(s *state.State) (errno syscall.Errno) {
		if r.Open {
			found, errno = s.Open(r.At, r.NoFollow, &r.Cred, r.Access, func(ino posix.Ino, named bool) bool {
				return n.sessions.open(r.Session, ino, named, time.Now())
			})
		} else {
			found, errno = s.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)
		}
		_, trimming = s.Trimming(found.Attr.Ino)
		return errno
	})
	reply, err := n.leaseFound(ctx, r, found, err)
	if err != nil {
		return nil, err
	}
	if trimming {
		if err := rpc.MayWait(ctx); err != nil {
			return nil, err
		}
		if err := n.trim(ctx, found.Attr.Ino); err != nil {
			return nil, err
		}
	}
	return reply, n.settle(ctx, &reply.Attr, reply.Layout)
}

// lookupAtLeader asks the leader, which may be this node, on behalf of a client that is content with cached answers.
func (n *Node) lookupAtLeader(ctx context.Context, r wire.LookupRequest) (*wire.LookupReply, error) {
	r.Cached = false
	if n.meta.IsLeader() {
		return n.lookup(ctx, &r)
	}
	_, leader := n.meta.Leader()
	if leader == "" {
		return nil, wire.NotLeader("")
	}
	return rpc.Call(ctx, n.rpc, leader, wire.Lookup, &r)
}

func (n *Node) readDir(ctx context.Context, r *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	if r.Limit <= 0 || r.Limit > pageEntries {
		r.Limit = pageEntries
	}
	if err := n.awaitClaims(ctx, r.Session, command.At{Dir: r.Dir}); err != nil {
		return nil, err
	}
	var page state.Page
	err := n.view(ctx, func(s *state.State) (errno syscall.Errno) {
		page, errno = s.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
		return errno
	})
	if err != nil {
		return nil, err
	}
	reply := &wire.ReadDirReply{Entries: page.Entries, Attrs: page.Attrs, Parent: page.Parent, End: page.End}
	if err := n.leasePage(ctx, r, reply); err != nil {
		return nil, err
	}
	var g errgroup.Group
	g.SetLimit(settleAtOnce)
	for i := range reply.Attrs {
		if reply.Attrs[i].Writing {
			g.Go(func() error { return n.settleIno(ctx, &reply.Attrs[i]) })
		}
	}
	return reply, g.Wait()
}

func (n *Node) xattr(ctx context.Context, r *wire.XattrRequest) (*wire.XattrReply, error) {
	if err := n.awaitClaims(ctx, r.Session, r.At); err != nil {
		return nil, err
	}
	reply := &wire.XattrReply{}
	return reply, n.view(ctx, func(s *state.State) (errno syscall.Errno) {
		if r.Name == "" {
			reply.Names, errno = s.ListXattr(r.At, r.NoFollow, &r.Cred)
		} else {
			reply.Value, errno = s.GetXattr(r.At, r.NoFollow, &r.Cred, r.Name)
		}
		return errno
	})
}

func (n *Node) statFS(ctx context.Context, _ *wire.Empty) (*wire.StatFSReply, error) {
	reply := &wire.StatFSReply{Replicas: int(n.layout().Replicas)}
	err := n.view(ctx, func(s *state.State) syscall.Errno {
		reply.Inodes = int64(s.Inodes())
		return 0
	})
	for _, node := range n.meta.Map().Nodes {
		h, up := n.alive(node.ID)
		for _, t := range h.targets {
			if up && t.Fault == "" {
				reply.Bytes += t.Bytes
				reply.Free += max(t.Bytes-t.Used, 0)
			}
		}
	}
	return reply, err
}

func (n *Node) keepAlive(ctx context.Context, r *wire.KeepAliveRequest) (*wire.KeepAliveReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	if known, err := look(ctx, n, func(s *state.State) bool { return s.HasSession(r.Session) }); err != nil {
		return nil, err
	} else if !known {
		return nil, wire.Fail(syscall.ESTALE)
	}
	reply := n.sessions.renew(r, time.Now())
	reply.Epoch = n.meta.Map().Epoch
	reply.Limits = n.hearUses(ctx, r)
	return reply, nil
}

// stampEnd tells a reservation where the file's data ends, when that is not known from reservations alone.
func (n *Node) stampEnd(ctx context.Context, r *command.Reserve) error {
	r.End = 0
	var l placement.Layout
	err := n.view(ctx, func(s *state.State) syscall.Errno {
		if !s.Overhangs(r.Ino) {
			return 0
		}
		found, errno := s.Lookup(command.At{Dir: r.Ino}, true, &posix.Cred{}, 0)
		l = found.Layout
		return errno
	})
	if err != nil || l.ChunkBytes == 0 {
		return err
	}
	w, err := n.measure(ctx, r.Ino, l)
	r.End = w.End
	return err
}

// settle replaces size, blocks and times of a file that is being written by what its chunks say.
func (n *Node) settle(ctx context.Context, a *posix.Attr, l placement.Layout) error {
	for a.Writing && a.Mode.IsRegular() && l.ChunkBytes != 0 {
		w, err := n.measure(ctx, a.Ino, l)
		if err != nil {
			return err
		}
		w.Version = a.Version
		settled := false
		err = n.view(ctx, func(s *state.State) (errno syscall.Errno) {
			if *a, settled = s.Settled(&w); settled {
				return 0
			}
			// The file was changed while the targets were asked.
			found, errno := s.Lookup(command.At{Dir: w.Ino}, true, &posix.Cred{}, 0)
			*a, l = found.Attr, found.Layout
			return errno
		})
		if err != nil || settled {
			return err
		}
	}
	return nil
}

// settleIno is settle for attributes that come without a layout.
func (n *Node) settleIno(ctx context.Context, a *posix.Attr) error {
	var found state.Found
	err := n.view(ctx, func(s *state.State) (errno syscall.Errno) {
		found, errno = s.Lookup(command.At{Dir: a.Ino}, true, &posix.Cred{}, 0)
		return errno
	})
	if errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.ESTALE) {
		return nil // removed meanwhile: the page shows it as it was
	}
	if err != nil {
		return err
	}
	*a = found.Attr
	return n.settle(ctx, a, found.Layout)
}

// measure asks all targets what they serve of a file. One that was away may still hold what was cut off meanwhile.
func (n *Node) measure(ctx context.Context, ino posix.Ino, l placement.Layout) (command.Written, error) {
	if err := rpc.MayWait(ctx); err != nil {
		return command.Written{}, err
	}
	m := n.meta.Map()
	replies := make([]*wire.FileExtentReply, len(m.Targets))
	g, ctx := errgroup.WithContext(ctx)
	for i, t := range m.Targets {
		if m.Needs(t.ID, l.Replicas) {
			g.Go(func() (err error) {
				replies[i], err = callTarget(ctx, n, m, t.ID, wire.FileExtent, &wire.FileExtentRequest{Target: t.ID, Ino: ino, Ignore: m.Unserved(t.ID, l.Replicas)})
				return err
			})
		}
	}
	if err := g.Wait(); err != nil {
		return command.Written{}, wire.Busy("size of inode %d: %v", ino, err)
	}
	if n.meta.Map().Epoch != m.Epoch { // chunks may have gone from where they were counted
		return command.Written{}, wire.Busy("size of inode %d: the cluster map has changed", ino)
	}
	w := command.Written{Ino: ino}
	for _, r := range replies {
		if r != nil && r.Chunks > 0 {
			w.End = max(w.End, int64(r.Last.ID.Index)*int64(l.ChunkBytes)+r.Last.Length)
			w.Blocks += r.Bytes / 512
			w.Mtime = max(w.Mtime, r.Mtime)
		}
	}
	w.Blocks /= int64(l.Replicas)
	return w, nil
}

// callTarget calls the node that holds a target.
func callTarget[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](ctx context.Context, n *Node, m *placement.Map, t placement.TargetID, method wire.Method[Req, Resp], r *Req) (*Resp, error) {
	return rpc.Call[Req, Resp, PQ, PS](ctx, n.rpc, m.Addr(t), method, r)
}
