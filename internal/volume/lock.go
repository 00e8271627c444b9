package volume

import (
	"context"
	"syscall"

	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lock takes, changes or releases a lock on the file; l's Ino is filled in. When others are in the way it returns EAGAIN, or with
// wait stands in their queue until ctx ends; EDEADLK says that they wait for this owner. A session's locks end with it.
func (h *Handle) Lock(ctx context.Context, l command.Lock, wait bool) error {
	l.Ino = h.attr.Ino
	for first := true; ; first = false {
		if err := h.Check(ctx); err != nil {
			return err
		}
		// A signal must not leave open whether the lock was taken: only waiting ends with ctx.
		_, err := h.s.mutate(context.WithoutCancel(ctx), h.cred, &l)
		if !IsErrno(err, syscall.EBUSY) {
			return err
		}
		if drop := l; first && l.Flock && l.Type == command.WriteLock { // as Linux does, or two readers who both want to write would wait for ever
			drop.Type = command.Unlock
			if err := h.Lock(ctx, drop, false); err != nil {
				return err
			}
		}
		if !wait {
			return syscall.EAGAIN
		}
		if _, err = CallLeader(ctx, h.v, wire.AwaitLock, &wire.LockRequest{Session: h.s.id, Lock: l}); err != nil {
			return ToErrno(err)
		}
	}
}

// FindLock returns a lock that keeps l from being taken, and whether it is this client's. Its Type is command.Unlock when there is
// none.
func (h *Handle) FindLock(ctx context.Context, l command.Lock) (_ command.Lock, ours bool, _ error) {
	if err := h.Check(ctx); err != nil {
		return command.Lock{}, false, err
	}
	l.Ino = h.attr.Ino
	r, err := CallLeader(ctx, h.v, wire.FindLock, &wire.LockRequest{Session: h.s.id, Lock: l})
	if err != nil {
		return command.Lock{}, false, ToErrno(err)
	}
	return r.Lock, r.Session == h.s.id, nil
}
