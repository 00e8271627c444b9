package volume

import (
	"context"
	"errors"
	"math"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

const allOps = 1 << 30

// mutation is one attempt to modify a file's chunks under a write delegation.
type mutation struct {
	chunkio.Mutation
	w     *writer
	grant command.Grant
	epoch placement.Epoch // of the cluster map at the start
	eof   int64           // file size at the start; exact if the delegation is exclusive
}

// IsUnderLock implements [chunkio.Guard].
func (m *mutation) IsUnderLock() bool { return m.w.s.v.locks.InUse() }

// modify calls fn under a write delegation that satisfies need. If the delegation is revoked
// meanwhile, it calls fn again with a new one, and fn must resume after the part that it recorded.
// It first calls buffer, unless that is nil, and is done if that returns true. Otherwise it flushes earlier writes.
func (h *Handle) modify(
	ctx context.Context, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	weight := int64(1)
	if need.Append > 0 {
		weight = allOps
	}
	if err := h.binding.Load().s.EnsureLease(ctx); err != nil && err != route.ErrSessionEnded {
		return err
	}
	return h.withBinding(ctx, func(b *binding) error {
		w := b.w
		if !w.retain() {
			return ErrClosed
		}
		defer w.put()
		if err := w.ops.Acquire(ctx, weight); err != nil {
			return err
		}
		defer w.ops.Release(weight)
		return h.runMutation(ctx, w, need, buffer, fn)
	})
}

var errRevoked = errors.New("write delegation revoked")

func (h *Handle) runMutation(
	ctx context.Context, w *writer, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	for r := route.NewRetry(h.v.cfg.Timeout); ; buffer = nil {
		pending := h.v.buffers.Find(w.ino)
		if buffer == nil { // not within a mutation, for which the flush may have to wait
			if err := pending.Flush(ctx); err != nil {
				return err
			}
		}
		m, err := h.beginMutation(ctx, w, need)
		if err != nil {
			return err
		}
		if buffer != nil {
			if done := buffer(m); done || pending != nil {
				if m.end(nil); done {
					return nil
				}
				continue
			}
		}
		err = fn(m)
		m.limitOverwrites()
		if m.end(err); !IsErrno(err, wire.ErrFenced) {
			return err
		}
		if err := r.FollowRedirect(ctx, errRevoked); err != nil {
			return err
		}
	}
}

// beginMutation starts a mutation, acquiring a delegation and clearing privileges as necessary.
func (h *Handle) beginMutation(ctx context.Context, w *writer, need command.AcquireWrite) (m *mutation, err error) {
	for m = w.tryBegin(&need, nil); m == nil && err == nil; {
		m, err = h.acquireWrite(ctx, w, need)
	}
	if err != nil {
		return nil, err
	}
	if err := h.killPrivileges(ctx, w.s, h.cred); err != nil {
		m.end(nil)
		return nil, err
	}
	m.File = h.f.File
	return m, nil
}

// acquireWrite requests a delegation. It returns nil if that turns out not to satisfy need.
func (h *Handle) acquireWrite(ctx context.Context, w *writer, need command.AcquireWrite) (*mutation, error) {
	if err := h.pending.Wait(ctx); err != nil {
		return nil, err
	}
	if err := w.finishAbort(ctx); err != nil {
		return nil, err
	}
	select {
	case w.acquiring <- struct{}{}:
		defer func() { <-w.acquiring }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if m := w.tryBegin(&need, nil); m != nil {
		return m, nil
	}
	cmd := &command.AcquireWrite{Ino: w.ino, End: need.End, Append: need.Append, Resume: need.Resume}
	if need.Append > 0 {
		w.mu.Lock()
		cmd.Append, cmd.Share = w.appendRoomLocked(need.Append), need.Share && w.mayShareLocked(need.Append)
		if w.grant.ID > w.returned { // the leader may not know how far the file has grown
			cmd.End = w.eofLocked() + cmd.Append
		}
		w.mu.Unlock()
		if cmd.End < 0 {
			return nil, syscall.EFBIG
		}
		cmd.End = max(cmd.End, need.End)
	}
	res, err := w.s.MutateWithin(ctx, h.v.cfg.Timeout, h.cred, cmd)
	if errors.Is(err, route.ErrSessionEnded) {
		return nil, route.ErrSessionEnded // whether it was granted no longer matters
	} else if err != nil {
		return nil, err
	}
	if res.LostGrant != 0 {
		return nil, w.abandon(ctx, res.LostGrant, true)
	}
	h.f.setid.Store(res.Attr.Mode&setidBits != 0)
	h.f.hasCaps.Store(res.HasCaps)
	w.setOverQuota(res.OverQuota)
	if res.Revoked {
		w.hasReaders.Store(true)
	}
	return w.tryBegin(&need, &res.Result), nil
}

// tryBegin starts a mutation if the delegation satisfies need. granted, if not nil, is installed in
// the same step, so that a recall cannot take it away unused.
func (w *writer) tryBegin(need *command.AcquireWrite, granted *command.Result) *mutation {
	w.mu.Lock()
	defer w.mu.Unlock()
	if granted != nil {
		w.observeLocked(&granted.Attr)
		w.adoptLocked(granted.Grant)
	} else if need.Resume != 0 {
		return nil // only the leader can tell
	}
	g, eof := w.grant, w.eofLocked()
	permits := need.Append <= 0 || g.Exclusive
	if g.AppendOnly {
		permits = need.Share && w.mayShareLocked(need.Append)
	}
	fits := need.End <= g.Limit && (need.Append <= 0 || w.appendRoomLocked(need.Append) <= g.Limit-eof)
	if g.ID <= w.returned || w.aborted || !permits || !fits {
		return nil
	}
	w.active++
	// The last part of an append may take several attempts, so only finishPart ends a split one.
	if need.Append > 0 && w.appendRest > 0 && w.split == nil {
		w.split = &splitAppend{done: make(chan struct{})}
	}
	m := &mutation{w: w, grant: g, epoch: w.s.v.Cluster.View().Epoch, eof: eof}
	m.Token, m.Guard = g.Generation, m
	return m
}

// finishAbort returns once the leader knows of a failed mutation, if there was one.
func (w *writer) finishAbort(ctx context.Context) error {
	w.mu.Lock()
	aborted, id := w.aborted, w.grant.ID
	w.mu.Unlock()
	if !aborted {
		return nil
	}
	if err := w.drain(ctx, id); err != nil {
		return err
	}
	return w.s.Queue.Report(ctx, w)
}

// record makes a completed change of the bytes [off, end) visible in the file's attributes. If
// sparse is set, the range may contain holes. It returns false if the change must be repeated,
// because another call has learned of a power failure that may have undone it.
func (m *mutation) record(off, end int64, sparse bool) bool {
	w := m.w
	w.mu.Lock()
	defer w.mu.Unlock()
	ok := m.recordLocked(off, end, sparse)
	if ok && m.grant.Generation == w.grant.Generation {
		w.touchLocked()
	}
	return ok
}

// recordLocked is like record, but leaves the times alone.
func (m *mutation) recordLocked(off, end int64, sparse bool) bool {
	w := m.w
	if m.grant.ID <= w.abandoned {
		return false
	}
	if m.grant.Generation != w.grant.Generation {
		return true // size recovery has found it on the targets
	}
	w.unsynced.add(off, end, m.TakeOverwrites(), m.epoch)
	w.size, w.end = max(w.size, end), max(w.end, end)
	w.blocks.add(off, end, sparse)
	w.unreported, w.cleanAt = true, math.MaxUint64
	return true
}

// end finishes the mutation. A failed request may have left data past EOF or may still arrive, so
// the file is then fenced before this client writes to it again.
func (m *mutation) end(err error) {
	w := m.w
	w.mu.Lock()
	switch {
	case err == nil || IsErrno(err, wire.ErrChunkFull) || m.grant.Generation != w.grant.Generation:
	case IsErrno(err, wire.ErrFenced):
		w.returned = max(w.returned, w.grant.ID)
	case m.Sent.Load():
		w.aborted = true
		w.s.writers.aborts.Add(1)
	}
	if w.active--; w.active == 0 {
		w.notifyLocked()
	}
	abort := w.aborted && w.active == 0
	w.mu.Unlock()
	if abort {
		w.s.Queue.Add(w)
	}
}
