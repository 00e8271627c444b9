package volume

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/delegation"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// allOps is the capacity of writer.ops, which serves as a read-write lock whose waits can be canceled. Any number above
// that of concurrent calls would do.
const allOps = 1 << 30

// mutation is one attempt to modify a file's chunks under a write delegation.
type mutation struct {
	chunkio.Mutation
	w     *writer
	start delegation.Mutation // its grant, and the file's size when it began
	epoch placement.Epoch     // of the cluster map when it began
}

// IsUnderLock implements [chunkio.Guard].
func (m *mutation) IsUnderLock() bool { return m.w.locks.InUse() }

// IsFenced implements [chunkio.Guard]. After a power failure, the leader fences the affected writers, but it does not
// know of a file whose create is still queued. Such a writer must stop by itself, or it could hide the hole that the
// failure has left. Its initial grant covers only the first chunk.
func (m *mutation) IsFenced() bool {
	w := m.w
	if w.createEpoch == 0 || m.start.Grant.ID != command.InitialGrant(w.layout).ID {
		return false
	}
	first := placement.Span{Ino: w.ino, Layout: w.layout, End: 1}
	return !w.Cluster.View().LostSince(first, w.createEpoch).IsEmpty()
}

// modify calls fn under a write delegation that satisfies need, after a flush of the file's buffered writes. If the
// delegation is revoked meanwhile, it calls fn again with a new one, and fn must resume after the part that it
// recorded.
//
// If buffer is not nil, it is tried first. If it takes the write, nothing is flushed and fn is not called.
//
// It must be called within withSpace if it stores data, and otherwise within withResident.
func (h *Handle) modify(
	ctx context.Context, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	// After a pause, the session may have expired and its locks passed on. Find that out before writing. withBinding
	// then moves to a new session, and checks the locks.
	if err := h.binding.Load().s.EnsureLease(ctx); err != nil && err != route.ErrSessionEnded {
		return err
	}
	return h.withBinding(ctx, func(b *binding) error { return b.w.runMutation(ctx, &h.opener, need, buffer, fn) })
}

var errRevoked = errors.New("write delegation revoked")

// runMutation is [Handle.modify] within one session.
func (w *writer) runMutation(
	ctx context.Context, by *opener, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	// Another goroutine may close the handle meanwhile, and the last close would end the delegation under us.
	if !w.retain() {
		return ErrClosed
	}
	defer w.put()

	// The delegation excludes only other clients. An append must also exclude this client's calls, any of which
	// could move the end of the file after it has picked its offset. The same goes for a read-modify-write.
	weight := int64(1)
	if need.ExcludesWrites() {
		weight = allOps
	}
	if err := w.ops.Acquire(ctx, weight); err != nil {
		return err
	}
	defer w.ops.Release(weight)

	// Only the first round may buffer. After it, fn may have stored a part of the write.
	for r := route.NewRetry(w.Cluster.Timeout); ; buffer = nil {
		// Earlier buffered writes must be stored first, or they would later overwrite this one. That must not happen
		// within a mutation: the flush may need a new grant, which waits until all mutations have ended.
		pending := w.buffers.Find(w.ino)
		if buffer == nil {
			if err := pending.Flush(ctx); err != nil {
				return err
			}
		}

		m, err := w.beginMutation(ctx, by, need)
		if err != nil {
			return err
		}
		if buffer != nil {
			if buffer(m) {
				m.end(nil)
				return nil
			}

			// The write must go to the targets after all, but we have skipped the flush. The next round makes up
			// for it.
			if pending != nil {
				m.end(nil)
				continue
			}
		}

		err = fn(m)

		// Unsynced overwrites are tracked in case of a power failure, and their number must stay bounded. Even a
		// call that has failed may have added some.
		m.limitOverwrites()
		m.end(err)

		// A fenced request is known not to have been applied, so it can be repeated under a new grant.
		if !IsErrno(err, wire.ErrFenced) {
			return err
		}
		if err := r.FollowRedirect(ctx, errRevoked); err != nil {
			return err
		}
	}
}

// beginMutation starts a mutation, acquiring a delegation and clearing privileges as necessary.
func (w *writer) beginMutation(ctx context.Context, by *opener, need command.AcquireWrite) (m *mutation, err error) {
	m = w.tryBegin(&need, nil)
	for m == nil {
		m, err = w.acquireWrite(ctx, by, need)
		if err != nil {
			return nil, err
		}
	}

	// Another client's chmod recalls the delegation, so only now are the cached setuid and setgid bits reliable.
	if err := by.f.killPrivileges(ctx, w.s, by.cred); err != nil {
		m.end(nil)
		return nil, err
	}
	m.File = by.f.File
	return m, nil
}

// acquireWrite requests a delegation and begins a mutation under it. It returns nil without an error if the caller
// must try again.
func (w *writer) acquireWrite(ctx context.Context, by *opener, need command.AcquireWrite) (*mutation, error) {
	// The leader must first know of the file, whose create may be queued, and of a failed mutation. Without the
	// latter, it would grant the same generation again, which we must not use.
	if err := by.pending.Wait(ctx); err != nil {
		return nil, err
	}
	if err := w.finishAbort(ctx); err != nil {
		return nil, err
	}

	// Each request costs a Raft commit. Concurrent writes take turns, and most then find that the grant of the first
	// covers them too.
	select {
	case w.acquiring <- struct{}{}:
		defer func() { <-w.acquiring }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if m := w.tryBegin(&need, nil); m != nil {
		return m, nil
	}

	w.mu.Lock()
	cmd, err := w.state.Request(&need, time.Now())
	w.mu.Unlock()
	if err != nil {
		return nil, err
	}
	res, err := w.s.MutateWithin(ctx, w.Cluster.Timeout, by.cred, cmd)
	switch {
	case errors.Is(err, route.ErrSessionEnded):
		// A wrapped error means that the command may have been applied, and keeps withBinding from retrying. But a
		// grant ends with its session, so here that does not matter.
		return nil, route.ErrSessionEnded
	case err != nil:
		return nil, err
	case res.LostGrant != 0:
		// A power failure has ended the last grant. We get no other until we have reported what we wrote under it.
		w.update(func() { w.state.Abandon(res.LostGrant) })
		return nil, w.s.Queue.Report(ctx, w)
	}

	// Others may have changed these while we had no delegation. Update them before any write can use the grant.
	by.f.setid.Store(res.Attr.Mode&setidBits != 0)
	by.f.hasCaps.Store(res.HasCaps)
	w.setOverQuota(res.OverQuota)

	// The leader has had to revoke other clients' caches of the file, so they will probably read it again.
	if res.Revoked {
		w.update(w.state.RecordReaders)
	}
	return w.tryBegin(&need, &res.Result), nil
}

// tryBegin starts a mutation if the delegation satisfies need, and otherwise returns nil. granted, if not nil, is
// installed under the same hold of the lock, so that a recall cannot take it away unused.
func (w *writer) tryBegin(need *command.AcquireWrite, granted *command.Result) (m *mutation) {
	if need.Resume != 0 && granted == nil {
		return nil // even if we have a grant, only the leader knows whether others have written since the revocation
	}
	w.apply(func() (actions delegation.Actions) {
		now := time.Now()
		if granted != nil {
			w.state.Observe(&granted.Attr)
			actions = w.state.Grant(granted.Grant, now)
		}
		if start, ok := w.state.Begin(need, now); ok {
			m = &mutation{w: w, start: start, epoch: w.Cluster.View().Epoch}
			m.Token = start.Grant.Generation
			m.Guard = m
		}
		return actions
	})
	return m
}

// finishAbort returns once the leader knows of a failed mutation, if there was one.
func (w *writer) finishAbort(ctx context.Context) error {
	w.mu.Lock()
	phase := w.state.Phase()
	id := w.state.Latest().ID
	w.mu.Unlock()
	if phase != delegation.Failed {
		return nil
	}

	// A report carries the abort only if no mutation is in progress.
	if err := w.await(ctx, func() bool { return w.state.IsDrained(id) }); err != nil {
		return err
	}
	return w.s.Queue.Report(ctx, w)
}

// store writes p at offset off of f, and returns the length of the prefix that it has recorded.
func (m *mutation) store(ctx context.Context, f *inode, p []byte, off int64) (int, error) {
	n, err := m.WriteAt(ctx, p, off, false)
	if n > 0 {
		if !m.record(off, off+int64(n), false) {
			return 0, wire.ErrFenced
		}
		f.recordWrite(m, off+int64(n))
	}
	return n, err
}

// record makes a completed change of the bytes [off, end) visible in the file's attributes. If
// sparse is set, the range may contain holes. It returns false if the change must be repeated,
// because another call has learned of a power failure that may have undone it.
func (m *mutation) record(off, end int64, sparse bool) bool {
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	m.w.recordActivityLocked(off, end)
	return m.recordLocked(delegation.Change{Off: off, End: end, Sparse: sparse})
}

// recordPunch is like record, for a punch. hole is empty if the punch has failed.
func (m *mutation) recordPunch(hole command.Range) bool {
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	m.w.recordActivityLocked(0, 0)
	return m.recordLocked(delegation.Change{Sparse: true, Punched: hole})
}

func (m *mutation) recordLocked(c delegation.Change) bool {
	c.Overwrites = m.TakeOverwrites()
	c.Epoch = m.epoch
	c.Time = m.AppendTime
	return m.w.state.Record(m.start, c, time.Now())
}

// end finishes the mutation, whose result is err.
func (m *mutation) end(err error) {
	// An error needs an abort only if a request may have changed a chunk. A mutation that has sent none is settled.
	outcome := delegation.Settled
	switch {
	case err == nil:
	case IsErrno(err, wire.ErrChunkFull): // the head has refused the whole record
	case IsErrno(err, wire.ErrFenced):
		outcome = delegation.Fenced
	case m.Sent.Load():
		outcome = delegation.Uncertain
	}
	m.w.apply(func() delegation.Actions { return m.w.state.End(m.start, outcome) })
}

// EndAppend declares that no write(2) to ino is in progress, so that recalls need not be deferred.
func (v *Volume) EndAppend(ino posix.Ino) {
	if s := v.current.Load(); s != nil {
		if w, _ := s.writers.find(ino, 0); w != nil {
			w.apply(w.state.EndSplit)
		}
	}
}

// AppendWithFlags is like Append with the flags of [Handle.WriteWithFlags]. If FUSE may have split the call, rest
// bounds the bytes that follow p; the file then stays exclusive until a part without a rest. Calls for one file must
// not overlap.
func (h *Handle) AppendWithFlags(ctx context.Context, flag int, p []byte, rest int64) (int64, int, error) {
	return h.append(ctx, flag, p, &rest)
}

// append writes p at the end of the file and returns its offset.
func (m *mutation) append(ctx context.Context, p []byte) (int64, error) {
	if !m.start.Grant.AppendOnly {
		return m.start.EOF, m.WriteAtEOF(ctx, p, m.start.EOF)
	}
	off, err := m.AppendAtHead(ctx, p, m.start.EOF)
	if err != nil {
		return 0, err
	}
	m.w.update(func() { m.w.state.RecordSharedAppend(m.start, off, time.Now()) })
	return off, nil
}

// beginSync must be called before the file's chains are flushed, and its result after they have been.
// That spares the leader the tracking of writes that are already durable. w may be nil.
func (w *writer) beginSync() (finish func()) {
	if w == nil {
		return func() {}
	}
	point := locked(w, w.state.BeginSync)
	return func() {
		w.update(func() { w.state.FinishSync(point, w.Cluster.View()) })
	}
}

// limitOverwrites starts the background flush that [delegation.Delegation.LimitOverwrites] may ask for, unless one is
// running.
func (m *mutation) limitOverwrites() {
	w := m.w
	var mustSync bool
	w.apply(func() (actions delegation.Actions) {
		mustSync, actions = w.state.LimitOverwrites()
		return actions
	})
	if !mustSync || w.syncing.Swap(true) {
		return
	}

	dirty := m.File.Dirty
	w.tasks.Go(func() {
		defer w.syncing.Store(false)

		// A loss is reported once for each counter. With the handle's, this flush would swallow the error that the
		// application's next fsync must return.
		var seenLosses atomic.Uint64
		seenLosses.Store(dirty.Losses())
		finish := w.beginSync()
		if dirty.Flush(w.s.Ctx, &seenLosses) == nil {
			finish()
		}
	})
}

var errUnreportedLost = fmt.Errorf("session expired and its unsynced writes were lost in a power failure: %w",
	syscall.ESTALE)

// checkUnreported returns an error if w, the writer of an expired session, may have lost data that the
// cluster does not know of. Zeros or old data would silently take its place. w may be nil.
func (ss *sessions) checkUnreported(ctx context.Context, w *writer) error {
	if w == nil || w.isClean() {
		return nil
	}

	// The query waits for size recovery. The map must be fetched after it, to show every power failure that may have
	// shortened the recovered size.
	a, err := ss.getSize(ctx, w.ino)
	if err != nil {
		return err
	}
	return ss.checkPowerFailures(ctx, w, a.Size)
}

// checkPowerFailures completes checkUnreported for a file that the leader has verified up to size bytes.
func (ss *sessions) checkPowerFailures(ctx context.Context, w *writer, size int64) error {
	if err := ss.RenewMap(ctx); err != nil {
		return err
	}
	if locked(w, func() bool { return w.state.MayHaveLostUnnoticed(w.Cluster.View(), size) }) {
		return errUnreportedLost
	}
	return nil
}
