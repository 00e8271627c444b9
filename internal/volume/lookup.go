package volume

import (
	"cmp"
	"context"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lookup resolves req.At and returns the inode's attributes. Use Open to keep an inode alive after
// it is unlinked.
func (v *Volume) Lookup(ctx context.Context, req *wire.LookupRequest) (r *wire.LookupReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, req.At).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()
	if v.cfg.Cached && !req.Open {
		cachedReq := *req
		cachedReq.Cached = true
		attemptCtx, cancel := route.WithAttemptTimeout(ctx)
		resp, err := rpc.Call(attemptCtx, v.Cluster.RPC, v.Cluster.Seeds[0], wire.Lookup, &cachedReq)
		cancel()
		if err == nil || route.Classify(err) == route.Final {
			return resp, err
		}
	}
	r, _, err = v.lookup(ctx, req)
	return r, err
}

// Getattr returns an inode's current attributes from the leader. It ignores Config.Cached.
func (v *Volume) Getattr(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return v.getAttr(ctx, ino, wire.AttrOptions{Exact: true})
}

// sizeOnly requests the attributes that I/O depends on.
var sizeOnly = wire.AttrOptions{Exact: true, SkipBlocks: true}

func (v *Volume) getSize(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return v.getAttr(ctx, ino, sizeOnly)
}

func (v *Volume) getAttr(ctx context.Context, ino posix.Ino, want wire.AttrOptions) (posix.Attr, error) {
	r, _, err := v.lookup(ctx, &wire.LookupRequest{At: command.At{Dir: ino}, AttrOptions: want})
	if err != nil {
		return posix.Attr{}, err
	}
	return r.Attr, nil
}

// lookup returns the leader's attributes, completed by this client's unreported state. If req asks for
// capabilities, it caches them.
func (v *Volume) lookup(
	ctx context.Context, req *wire.LookupRequest,
) (r *wire.LookupReply, ttl metacache.TTLs, err error) {
	s := v.session.current.Load()
	if s == nil {
		r, err = route.CallLeader(ctx, v.Cluster, wire.Lookup, req)
		return r, ttl, err
	}
	req.Session = cmp.Or(req.Session, s.ID)
	req.Held = req.Session == s.ID && req.At.Path == "" && s.Opens.Has(req.At.Dir)
	retries := route.NewRetry(v.cfg.Timeout)
	for refetched, flush := false, req.At.Dir; ; {
		ticket, pending, err := s.PrepareQuery(ctx, flush)
		if err != nil {
			return nil, ttl, err
		}
		start := s.writers.clock.Load()
		if r, err = route.CallLeader(ctx, v.Cluster, wire.Lookup, req); err != nil {
			return nil, ttl, err
		}
		if err := v.Cluster.CatchUp(ctx, r.Epoch); err != nil {
			if err := retries.Wait(ctx, err); err != nil {
				return nil, ttl, err
			}
			continue
		}
		if ino := r.Attr.Ino; ino != 0 && ino != flush && pending.Changes(ino) { // a modified subdirectory
			in, _, ok := s.Cache.Lookup(ino, "")
			if !ok && flush != 0 {
				flush = 0
				continue
			}
			if r.Caps &= wire.CapName; ok {
				r.Attr = in.Attr
			}
		}
		if req.Grant && req.Session == s.ID {
			ttl = s.Cache.PutLookup(ticket, req.At, r)
		}
		switch countTo, ok := s.overlay(&r.Attr, start); {
		case !ok && !refetched:
			refetched = true
		case countTo > 0 && !req.SkipBlocks && req.CountBlocksTo == 0:
			req.CountBlocksTo = countTo
		default:
			return r, ttl, nil
		}
	}
}

// ReadDir returns one page of directory entries from the leader.
func (v *Volume) ReadDir(ctx context.Context, req *wire.ReadDirRequest) (r *wire.ReadDirReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, command.At{Dir: req.Dir}).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()
	r, err = route.CallLeader(ctx, v.Cluster, wire.ReadDir, req)
	if err != nil {
		return nil, err
	}
	n := len(r.Attrs)
	if req.Attrs && n != len(r.Entries) || req.Session != 0 && (len(r.Layouts) != n || len(r.Caps) != n) {
		return nil, fmt.Errorf("read directory %d: %d attributes for %d entries: %w",
			req.Dir, len(r.Attrs), len(r.Entries), syscall.EIO)
	}
	return r, nil
}

// Xattr returns the value of an extended attribute, or all attribute names if req.Name is empty. The
// result is read-only.
func (v *Volume) Xattr(ctx context.Context, req *wire.XattrRequest) (r *wire.XattrReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, req.At).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()
	s := v.session.current.Load()
	if s == nil {
		return route.CallLeader(ctx, v.Cluster, wire.Xattr, req)
	}
	ticket, _, err := s.PrepareQuery(ctx, req.At.Dir)
	if req.Session = s.ID; err != nil {
		return nil, err
	}
	r, err = route.CallLeader(ctx, v.Cluster, wire.Xattr, req)
	if req.At.Path != "" || req.Name == "" {
		return r, err
	}
	if err == nil {
		s.Cache.PutXattr(ticket, req.At.Dir, req.Name, append([]byte{}, r.Value...))
	} else if IsErrno(err, syscall.ENODATA) && !posix.IsTrustedXattr(req.Name) { // those are hidden from some
		s.Cache.PutXattr(ticket, req.At.Dir, req.Name, nil)
	}
	return r, err
}
