package volume

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// binding is a handle's registration in one session.
type binding struct {
	s *sessionState
	w *writer // nil for a read-only handle
	// borrowed means that the leader does not count this handle, which retains w instead.
	borrowed bool
}

var errUnlinked = fmt.Errorf("session expired and the file was deleted: %w", syscall.ESTALE)

// close ends the registration of a handle of ino.
func (b *binding) close(ino posix.Ino) {
	switch {
	case b.w == nil:
		b.s.Opens.Remove(ino)
	case b.borrowed && (b.w.release(0) || !b.w.isClean()), !b.borrowed && b.w.release(1):
		b.w.queueClose()
	}
}

// bind returns the handle's binding. If its session has expired, bind reopens the file in a new one,
// unless the file was deleted.
func (h *Handle) bind(ctx context.Context) (*binding, error) {
	for {
		old := h.binding.Load()
		switch {
		case h.closed.Load():
			return nil, ErrClosed
		case !old.s.Ended():
			return old, nil
		}
		next, err := h.reopen(ctx, old.w)
		if err != nil {
			return nil, err
		}
		h.rebind.Lock()
		if h.closed.Load() || !h.binding.CompareAndSwap(old, next) {
			next.close(h.attr.Ino)
		}
		h.rebind.Unlock()
	}
}

// reopen returns a new binding in the current session. old is the file's writer in an expired one, or nil
// for a reader.
func (h *Handle) reopen(ctx context.Context, old *writer) (next *binding, err error) {
	err = h.v.withSession(ctx, func(s *sessionState) (err error) {
		next, err = s.reclaim(ctx, h.attr.Ino, old != nil)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := old.checkUnreported(ctx); err != nil {
		next.close(h.attr.Ino)
		return nil, err
	}
	return next, nil
}

// reclaim reopens ino. Permissions were checked by the original open.
func (s *sessionState) reclaim(ctx context.Context, ino posix.Ino, write bool) (*binding, error) {
	at := command.At{Dir: ino}
	if write {
		b, _, err := s.openWriter(ctx, &posix.Cred{}, &command.OpenWrite{At: at, Reclaim: true})
		return b, err
	}
	r, err := s.openReader(ctx, &wire.LookupRequest{At: at})
	if err != nil {
		return nil, err
	}
	if r.Attr.Nlink == 0 { // a former leader may have collected its chunks
		s.Opens.Remove(ino)
		return nil, errUnlinked
	}
	return &binding{s: s}, nil
}

// withBinding calls fn, and again in a new session if it returns route.ErrSessionEnded. It fails
// instead if the caller has lost a lock.
func (h *Handle) withBinding(ctx context.Context, fn func(*binding) error) error {
	for {
		b, err := h.bind(ctx)
		if err != nil {
			return err
		}
		if err := h.v.locks.Check(ctx, b.s.Session, h); err != nil {
			return err
		}
		if err = fn(b); err != route.ErrSessionEnded {
			return err
		}
	}
}

// openWriter applies a command that opens a file for writing.
func (s *sessionState) openWriter(
	ctx context.Context, cred *posix.Cred, cmd command.Command,
) (*binding, command.Result, error) {
	s.Stream.Start()
	start := s.writers.clock.Load()
	reply, err := s.MutateWithin(ctx, s.v.cfg.Timeout, cred, cmd)
	res := reply.Result
	if err != nil {
		return nil, res, err
	}
	if !res.Attr.Mode.IsRegular() {
		return nil, res, syscall.ENXIO
	}
	b := &binding{s: s, w: s.writers.add(s, &res, start)}
	if _, outdated := s.writers.find(b.w.ino, start); outdated {
		s.Cache.Invalidate(b.w.ino, "") // the close of an earlier writer may have been applied to newer attributes
	}
	if reply.Revoked {
		b.w.hasReaders.Store(true)
	}
	if _, ok := s.overlay(&res.Attr, start); !ok && !res.Created {
		if res.Attr, err = s.v.getSize(ctx, res.Attr.Ino); err != nil {
			b.close(b.w.ino)
			return nil, res, err
		}
	}
	return b, res, nil
}

// openReader looks a file up and pins it until Opens.Remove is called.
func (s *sessionState) openReader(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	open := s.Opens.BeginOpen()
	defer s.Opens.EndOpen(open)
	req.Open, req.OpenSeq, req.Session, req.AttrOptions = true, open.Seq, s.ID, sizeOnly
	r, _, err := s.v.lookup(ctx, req)
	if errors.Is(err, syscall.ESTALE) && !s.CheckAlive(ctx) {
		return nil, route.ErrSessionEnded
	}
	if err == nil {
		s.Opens.Add(r.Attr.Ino, open)
	}
	return r, err
}
