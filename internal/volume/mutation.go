package volume

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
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
func (m *mutation) IsUnderLock() bool { return m.w.locks.InUse() }

// modify calls fn under a write delegation that satisfies need. If the delegation is revoked
// meanwhile, it calls fn again with a new one, and fn must resume after the part that it recorded.
// It first calls buffer, unless that is nil, and is done if that returns true. Otherwise it flushes earlier writes.
func (h *Handle) modify(
	ctx context.Context, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	if err := h.binding.Load().s.EnsureLease(ctx); err != nil && err != route.ErrSessionEnded {
		return err
	}
	return h.withBinding(ctx, func(b *binding) error { return b.w.runMutation(ctx, &h.opener, need, buffer, fn) })
}

var errRevoked = errors.New("write delegation revoked")

func (w *writer) runMutation(
	ctx context.Context, by *opener, need command.AcquireWrite, buffer bufferFunc, fn func(*mutation) error,
) error {
	weight := int64(1)
	if need.Append > 0 {
		weight = allOps
	}
	if !w.retain() {
		return ErrClosed
	}
	defer w.put()
	if err := w.ops.Acquire(ctx, weight); err != nil {
		return err
	}
	defer w.ops.Release(weight)
	for r := route.NewRetry(w.Cluster.Timeout); ; buffer = nil {
		pending := w.buffers.Find(w.ino)
		if buffer == nil { // not within a mutation, for which the flush may have to wait
			if err := pending.Flush(ctx); err != nil {
				return err
			}
		}
		m, err := w.beginMutation(ctx, by, need)
		if err != nil {
			return err
		}
		if buffer != nil {
			if done := buffer(m); done || pending != nil {
				m.end(nil)
				if done {
					return nil
				}
				continue
			}
		}
		err = fn(m)
		m.limitOverwrites()
		m.end(err)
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
	for m = w.tryBegin(&need, nil); m == nil && err == nil; {
		m, err = w.acquireWrite(ctx, by, need)
	}
	if err != nil {
		return nil, err
	}
	if err := by.f.killPrivileges(ctx, w.s, by.cred); err != nil {
		m.end(nil)
		return nil, err
	}
	m.File = by.f.File
	return m, nil
}

// acquireWrite requests a delegation. It returns nil if that turns out not to satisfy need.
func (w *writer) acquireWrite(ctx context.Context, by *opener, need command.AcquireWrite) (*mutation, error) {
	if err := by.pending.Wait(ctx); err != nil {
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
	res, err := w.s.MutateWithin(ctx, w.Cluster.Timeout, by.cred, cmd)
	if errors.Is(err, route.ErrSessionEnded) {
		return nil, route.ErrSessionEnded // whether it was granted no longer matters
	} else if err != nil {
		return nil, err
	}
	if res.LostGrant != 0 {
		return nil, w.abandon(ctx, res.LostGrant, true)
	}
	by.f.setid.Store(res.Attr.Mode&setidBits != 0)
	by.f.hasCaps.Store(res.HasCaps)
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
	g := w.grant
	eof := w.eofLocked()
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
	m := &mutation{w: w, grant: g, epoch: w.Cluster.View().Epoch, eof: eof}
	m.Token, m.Guard = g.Generation, m
	return m
}

// finishAbort returns once the leader knows of a failed mutation, if there was one.
func (w *writer) finishAbort(ctx context.Context) error {
	w.mu.Lock()
	aborted := w.aborted
	id := w.grant.ID
	w.mu.Unlock()
	if !aborted {
		return nil
	}
	if err := w.drain(ctx, id); err != nil {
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
	w.size = max(w.size, end)
	w.end = max(w.end, end)
	w.blocks.add(off, end, sparse)
	w.unreported = true
	w.cleanAt = math.MaxUint64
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
		w.aborts.Add(1)
	}
	w.active--
	if w.active == 0 {
		w.notifyLocked()
	}
	abort := w.aborted && w.active == 0
	w.mu.Unlock()
	if abort {
		w.s.Queue.Add(w)
	}
}

// maxRecallDelay is how long a recall waits for the remaining parts of an append. It is well below the
// time after which the leader revokes the delegation.
const maxRecallDelay = 2 * time.Second

// splitAppend is an append whose remaining parts may still arrive.
type splitAppend struct {
	done     chan struct{} // closed when it ends
	recalled uint64        // ID of the grant to return when it ends
}

// appendRoomLocked returns how far past EOF the delegation must reach for an append of n bytes.
func (w *writer) appendRoomLocked(n int64) int64 {
	if w.split == nil {
		return n + w.appendRest
	}
	return n
}

// finishPart follows the append that has set appendRest.
func (w *writer) finishPart() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.appendRest == 0 {
		w.endSplitLocked()
	}
	w.appendRest = 0
}

func (w *writer) endSplitLocked() {
	if w.split != nil {
		w.returned = max(w.returned, w.split.recalled)
		close(w.split.done)
		w.split = nil
	}
}

// stopMutations keeps new mutations from using the grants up to id. If patient is set, it first
// lets a split append finish.
func (w *writer) stopMutations(id uint64, patient bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	split := w.split
	if split != nil && patient {
		split.recalled = max(split.recalled, id)
		w.mu.Unlock()
		_ = wait.Within(context.Background(), split.done, maxRecallDelay)
		w.mu.Lock()
	}
	w.returned = max(w.returned, id)
	if w.split == split {
		w.endSplitLocked()
	}
}

// EndAppend declares that no write(2) to ino is in progress, so that recalls need not be deferred.
func (v *Volume) EndAppend(ino posix.Ino) {
	if s := v.current.Load(); s != nil {
		if w, _ := s.writers.find(ino, 0); w != nil {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.endSplitLocked()
		}
	}
}

// AppendWithFlags is like Append with the flags of [Handle.WriteWithFlags]. If FUSE may have split the call, rest
// bounds the bytes that follow p; the file then stays exclusive until a part without a rest. Calls for one file must
// not overlap.
func (h *Handle) AppendWithFlags(ctx context.Context, flag int, p []byte, rest int64) (int64, int, error) {
	w := h.binding.Load().w
	w.mu.Lock()
	w.appendRest = rest
	w.mu.Unlock()
	defer w.finishPart()
	return h.append(ctx, flag, p, rest == 0)
}

// A client keeps sharing a file's end until it has made minAlone appends, and contestTime has passed, without another
// one's. Only an exclusive delegation lets it buffer.
const (
	minAlone    = 16
	contestTime = time.Second
)

// mayShareLocked reports whether an append of n bytes should use an append-only delegation.
func (w *writer) mayShareLocked(n int64) bool {
	chunk := int64(w.layout.ChunkBytes)
	usable := w.grant.ID > w.returned
	switch {
	case n > min(chunk-w.eofLocked()%chunk, chunkio.MaxPiece), w.split != nil, usable && w.grant.Exclusive:
		return false
	case usable && w.grant.AppendOnly:
		return w.alone < minAlone || time.Since(w.contested) < contestTime
	}
	return true // the leader grants an exclusive one if the file has no other writer
}

// append writes p at the end of the file and returns its offset.
func (m *mutation) append(ctx context.Context, p []byte) (int64, error) {
	if !m.grant.AppendOnly {
		return m.eof, m.WriteAtEOF(ctx, p, m.eof)
	}
	off, err := m.AppendAtHead(ctx, p, m.eof)
	if err != nil {
		return 0, err
	}
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	m.w.alone++
	if off != m.eof {
		m.w.contested = time.Now()
		m.w.alone = 0
	}
	return off, nil
}

// unsyncedWrites holds the writes that the leader must verify if their chains lose power. They are
// sent with the next write report. It is guarded by writer.mu.
type unsyncedWrites struct {
	ranges chunkio.Spans   // to be checked for holes
	since  placement.Epoch // cluster map epoch before the oldest uncommitted write; 0 if there is none
	end    int64           // highest offset changed since then
	count  uint64          // of all writes

	overwrites []command.Overwrite // oldest first
	overwrote  bool                // there has been one since that epoch, even if it is being reported
	dropped    int                 // number of overwrites that preceded them
}

func (u *unsyncedWrites) add(off, end int64, overwrites []command.Overwrite, epoch placement.Epoch) {
	u.count++
	if u.since == 0 || epoch < u.since {
		u.since = epoch
	}
	u.ranges.Add(off, end)
	if len(u.ranges) > maxSpans {
		u.ranges = append(u.ranges[:0], [2]int64{u.ranges[0][0], u.ranges[len(u.ranges)-1][1]})
	}
	u.end = max(u.end, end)
	u.overwrites = append(u.overwrites, overwrites...)
	for _, o := range overwrites {
		u.end = max(u.end, o.End)
		u.overwrote = true
	}
}

func (u *unsyncedWrites) take() (ranges []command.Range, overwrites []command.Overwrite) {
	for _, r := range u.ranges {
		ranges = append(ranges, command.Range{Off: r[0], End: r[1]})
	}
	u.ranges = u.ranges[:0]
	overwrites = u.overwrites
	u.dropOverwrites(len(overwrites))
	return ranges, overwrites
}

// dropOverwrites forgets the n oldest overwrites, if n is positive.
func (u *unsyncedWrites) dropOverwrites(n int) {
	if n > 0 {
		u.overwrites = append([]command.Overwrite(nil), u.overwrites[n:]...)
		u.dropped += n
	}
}

func (u *unsyncedWrites) reset() {
	u.dropOverwrites(len(u.overwrites))
	u.ranges = u.ranges[:0]
	u.since = 0
	u.end = 0
	u.overwrote = false
}

// mayHaveLostLocked reports whether a power failure may have undone unreported writes past off.
func (w *writer) mayHaveLostLocked(off int64) bool {
	span := placement.Span{Ino: w.ino, Layout: w.layout, Off: off, End: w.unsynced.end}
	return w.unsynced.since != 0 && !w.Cluster.View().LostSince(span, w.unsynced.since).IsEmpty()
}

// beginSync must be called before the file's chains are flushed, and its result after they have been.
// That spares the leader the tracking of writes that are already durable. w may be nil.
func (w *writer) beginSync() (finish func()) {
	if w == nil {
		return func() {}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	u := &w.unsynced
	count := u.count
	overwrites := u.dropped + len(u.overwrites)
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		switch {
		case w.mayHaveLostLocked(0):
		case u.count == count:
			u.reset()
		default:
			u.dropOverwrites(overwrites - u.dropped)
		}
	}
}

// limitOverwrites bounds the memory for a file's unsynced overwrites. A background flush makes them
// obsolete without involving Raft. If that falls behind, as it does on a dead node, they are reported.
func (m *mutation) limitOverwrites() {
	w := m.w
	dirty := m.File.Dirty
	w.mu.Lock()
	n := len(w.unsynced.overwrites)
	w.mu.Unlock()
	if n >= 2*command.MaxOverwrites {
		w.s.Queue.Add(w)
	}
	if n < command.MaxOverwrites || w.flushing.Swap(true) {
		return
	}
	w.tasks.Go(func() {
		defer w.flushing.Store(false)
		var seenLosses atomic.Uint64 // not the handle's, whose next fsync must still report a loss
		seenLosses.Store(dirty.Losses())
		finish := w.beginSync()
		if dirty.Flush(w.s.Ctx, &seenLosses) == nil {
			finish()
		}
	})
}

// abandon reports the writes under the grants up to id, which a power failure has ended. Mutations in progress cannot
// be waited for, since they may be waiting for the caller. With force they are repeated. Otherwise they are left
// alone, because an append cannot be repeated, and the leader asks again.
func (w *writer) abandon(ctx context.Context, id uint64, force bool) error {
	w.mu.Lock()
	if force || w.active == 0 {
		w.returned = max(w.returned, id)
		w.abandoned = max(w.abandoned, id)
	}
	w.mu.Unlock()
	return w.s.Queue.Report(ctx, w)
}

// IsFenced reports whether m uses the initial grant of an async create although the file's
// first chunk has lost power since. Targets cannot fence a file whose create is not committed.
func (m *mutation) IsFenced() bool {
	w := m.w
	if w.createEpoch == 0 || m.grant.ID != command.InitialGrant(w.layout).ID {
		return false
	}
	first := placement.Span{Ino: w.ino, Layout: w.layout, End: 1}
	return !w.Cluster.View().LostSince(first, w.createEpoch).IsEmpty()
}

var errUnreportedLost = fmt.Errorf("session expired and its unsynced writes were lost in a power failure: %w",
	syscall.ESTALE)

// checkUnreported returns an error if w, the writer of an expired session, may have lost data that the
// cluster does not know of. Zeros or old data would silently take its place. w may be nil.
func (ss *sessions) checkUnreported(ctx context.Context, w *writer) error {
	if w == nil || w.isClean() {
		return nil
	}
	a, err := ss.getSize(ctx, w.ino)
	if err != nil {
		return err
	}
	if err := ss.RenewMap(ctx); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	from := a.Size                                   // the fence has verified all before it but overwrites
	if w.unsynced.overwrote || w.buffered > w.size { // buffered writes count toward a.Size
		from = 0
	}
	if w.mayHaveLostLocked(from) {
		return errUnreportedLost
	}
	return nil
}
