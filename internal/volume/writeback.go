package volume

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc/wire"
)

// EnableWriteBack lets writes return before they are stored, while no other client can tell. The
// caller must then call [Handle.Flush] before it closes a file.
func (v *Volume) EnableWriteBack() { v.buffers.Enabled.Store(true) }

// flushForSetMtime flushes the file whose mtime cmd sets, if any. Size recovery and a resumed buffer
// both date a write by when it was stored, which would override that mtime.
func flushForSetMtime(ctx context.Context, t *writeback.Table, cmd command.Command) error {
	if c, ok := cmd.(*command.SetAttr); ok && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
		return t.Find(c.At.Dir).Flush(ctx)
	}
	return nil
}

// bufferFunc tries to buffer a write under a mutation, and reports whether it has.
type bufferFunc func(*mutation) bool

// prepareBuffering applies back-pressure to a write. It returns buffer, or nil if the write must go to
// the targets.
func (h *Handle) prepareBuffering(ctx context.Context, flag int, buffer bufferFunc) (bufferFunc, error) {
	if !h.sessions.buffers.Enabled.Load() || flag&(syscall.O_DIRECT|syscall.O_DSYNC) != 0 {
		return nil, nil
	}
	if err := h.sessions.buffers.Throttle(ctx, h.attr.Ino); err != nil {
		return nil, err
	}
	return buffer, h.flushErrs.TakeForWrite()
}

// bufferWrite adds p to the file's buffer, or returns false.
func (m *mutation) bufferWrite(ctx context.Context, by *opener, p []byte, off int64, appends bool) bool {
	w, t, end := m.w, m.w.buffers, off+int64(len(p))
	if by.f.flushErrs.Failing.Load() || !t.HasRoom(len(p)) {
		return false
	}
	w.requestBufferRight(ctx, off)
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.mayBufferLocked(off) || w.grant.Since != m.grant.Since || by.f.flushErrs.Failing.Load() || !t.Enabled.Load() {
		return false
	}
	if appends && off != w.eofLocked() { // a stranded buffer has resumed since m began
		return false
	}
	b := t.Find(w.ino)
	if b == nil {
		if !w.inodes.retain(by.f) { // the handle has just been closed
			return false
		}
		k := &sink{f: by.f, session: w.s.ID, since: w.grant.Since}
		k.by.Store(by)
		k.w.Store(w)
		w.handles++
		b = t.Open(w.ino, w.layout.ChunkBytes, &by.f.flushErrs, k)
	}
	k := b.Sink.(*sink)
	if k.w.Load() != w || k.since != w.grant.Since || !b.Add(p, off, w.eofLocked(), appends) {
		return false
	}
	k.by.Store(by)
	w.buffered = max(w.buffered, end)
	w.touchLocked()
	by.f.size.extend(end, w.grant.Generation)
	by.f.changes.Add(1)
	return true
}

// overlayBufferLocked adds the writes that w has buffered to a, which includes all others.
func (w *writer) overlayBufferLocked(a *posix.Attr) {
	b := w.buffers.Find(w.ino)
	if b == nil || b.Sink.(*sink).w.Load() != w {
		return
	}
	const blocksPerSector = chunkio.SectorBytes / 512
	allocated := slices.Clone(w.blocks.allocated)
	size := b.Visit(func(off, end int64) {
		a.Blocks += allocated.Add(off/chunkio.SectorBytes, chunkio.CountSectors(end)) * blocksPerSector
	})
	if size == 0 {
		return
	}
	a.Size = max(a.Size, size)
	if w.mtime != 0 {
		a.UpdateMtime(w.mtime)
	}
	a.Blocks = min(a.Blocks, chunkio.CountSectors(a.Size)*blocksPerSector)
}

// statFlushed fetches the size, and returns only once the targets have all data up to that size.
func (h *Handle) statFlushed(ctx context.Context) (posix.Attr, error) {
	for {
		failed := h.f.flushErrs.Watch()
		a, err := h.getAttr(ctx, sizeOnly)
		if err != nil {
			return a, err
		}
		if err := h.sessions.buffers.Find(h.attr.Ino).Flush(ctx); err != nil || !failed() {
			return a, err
		}
	}
}

// NeedsFlush reports whether [Handle.Flush] has anything to do.
func (h *Handle) NeedsFlush() bool {
	return h.writable() &&
		(h.sessions.buffers.Find(h.attr.Ino) != nil || h.flushErrs.HasError() ||
			h.binding.Load().w.mustPublish())
}

// Flush stores the file's buffered writes, if h is writable. It returns an error if any were discarded
// and [Handle.Sync] has not reported that. If ctx ends first, the flush continues in the background.
func (h *Handle) Flush(ctx context.Context) error {
	if !h.NeedsFlush() {
		return nil
	}
	if err := h.sessions.buffers.Find(h.attr.Ino).FlushForClose(ctx); err != nil {
		return err
	}
	if w := h.binding.Load().w; w.mustPublish() {
		w.publish(ctx)
	}
	return h.flushErrs.Peek()
}

var errOvertaken = fmt.Errorf("%w: the write delegation was revoked, and another client has modified the file since",
	syscall.EIO)

// sink implements [writeback.Sink], and keeps the file open. After a revocation it resumes under a new delegation,
// provided that no other client has modified the file or taken a lock of this one.
type sink struct {
	f       *inode                 // retained
	session uint64                 // in which the writes were made
	by      atomic.Pointer[opener] // of the last write
	w       atomic.Pointer[writer] // retained; replaced if its session expires
	since   uint64                 // Grant.Since of w's delegation; written by Resume under w.mu
}

func (k *sink) Lock()   { k.w.Load().mu.Lock() }
func (k *sink) Unlock() { k.w.Load().mu.Unlock() }

func (k *sink) Begin() writeback.Attempt {
	m := k.w.Load().tryBegin(&command.AcquireWrite{}, nil)
	if m == nil {
		return nil
	}
	if m.grant.Since != k.since || m.w.s.Ended() {
		m.end(nil)
		return nil
	}
	m.File = k.f.File
	m.Patient = true
	return batchMutation{m}
}

func (k *sink) Resume(ctx context.Context, end int64) (writeback.Attempt, error) {
	by := k.by.Load()
	w := k.w.Load()
	if w.s.Ended() {
		next, err := w.reopen(ctx, w.ino, w)
		if err != nil {
			return nil, err
		}
		defer next.close(w.ino)
		if err := w.locks.AwaitReclaim(ctx, next.s.Session); err != nil {
			return nil, err
		}
		if w.locks.LostSince(k.session) {
			return nil, locks.ErrLost
		}
		next.w.retain()
		w.release(0)
		w = next.w
		k.w.Store(w)
	}
	m, err := w.beginMutation(ctx, by, command.AcquireWrite{End: end, Append: 1, Resume: k.since})
	if IsErrno(err, command.ErrModified) {
		return nil, errOvertaken
	} else if err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffered = end
	k.since = m.grant.Since
	m.Patient = true
	w.touchLocked()
	return batchMutation{m}, nil
}

func (k *sink) Discard() {
	k.w.Load().buffered = 0
	k.f.size.set(0, 0)
	k.f.changes.Add(1)
}

func (k *sink) Close() {
	w := k.w.Load()
	w.inodes.put(k.f)
	w.put()
}

// batchMutation implements [writeback.Attempt].
type batchMutation struct{ *mutation }

func (m batchMutation) Record(stored chunkio.Spans) bool {
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	for _, s := range stored {
		if !m.recordLocked(s[0], s[1], false) {
			return false
		}
		m.w.Data.WrittenBytes.Add(uint64(s[1] - s[0]))
	}
	return true
}

func (m batchMutation) End(err error) {
	m.end(err)
	if err == nil {
		m.limitOverwrites()
	}
}

const (
	// sharingBackoff is how long a file that other clients use is written through.
	sharingBackoff = time.Second
	// flushingInterval is how often the leader hears of a flush that delays a recall, and
	// maxRecallFlush for how long. After that it may revoke the delegation.
	flushingInterval = 500 * time.Millisecond
	maxRecallFlush   = 30 * time.Second
)

// bufferScope says which writes may be buffered without hiding them from other clients.
type bufferScope uint8

const (
	bufferNothing bufferScope = iota
	bufferGrowth              // writes at or past EOF, where readers recall the delegation
	bufferAll                 // no other client has the file open
)

// bufferRight is a writer's permission to buffer under its exclusive delegation. Every recall ends
// it. It is guarded by writer.mu.
type bufferRight struct {
	scope     bufferScope
	asOf      time.Time // the delegation was not revoked before this
	recalls   uint64    // received so far
	recalling int       // being served
	recalled  time.Time // start of the last one
	pausedTo  time.Time // no write is buffered until then
	askedAt   time.Time // start of the last request to the leader
}

// reset starts the right that comes with a new delegation.
func (r *bufferRight) reset(g command.Grant) {
	r.scope = bufferNothing
	r.asOf = time.Now()
	if g.Exclusive && !g.OtherWriters {
		r.scope = bufferGrowth
	}
}

// mayBufferLocked reports whether a write at off may be buffered.
func (w *writer) mayBufferLocked(off int64) bool {
	r := &w.right
	scope := r.scope
	asOf := r.asOf
	if w.createEpoch != 0 && r.recalls == 0 && w.grant.Since == command.InitialGrant(w.layout).Since {
		scope = bufferAll // nobody has looked at the file since its async create
	} else if r.askedAt.Before(asOf) {
		asOf = asOf.Add(-route.AttemptTimeout) // the response with the grant may have been under way that long
	}
	inScope := scope == bufferAll || scope == bufferGrowth && off >= w.eofLocked()
	return inScope && w.isUndisturbedLocked() && w.s.IsSureOfDelegation(asOf)
}

func (w *writer) isUndisturbedLocked() bool {
	return w.grant.Exclusive && w.grant.ID > w.returned && !w.aborted && w.right.recalling == 0 &&
		time.Now().After(w.right.pausedTo)
}

// requestBufferRight asks the leader for the right to buffer a write at off, if that is necessary and
// may succeed.
func (w *writer) requestBufferRight(ctx context.Context, off int64) {
	w.s.Revalidate(ctx)
	w.mu.Lock()
	defer w.mu.Unlock()
	r := &w.right
	if w.mayBufferLocked(off) {
		return
	}
	start := time.Now()
	recalls := r.recalls
	if !w.isUndisturbedLocked() || start.Sub(r.askedAt) < sharingBackoff || !w.s.IsSureOfDelegation(start) {
		return
	}
	r.scope = bufferNothing
	r.askedAt = start
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	reply, err := route.CallLeader(ctx, w.Cluster, wire.Sharing, &wire.WriterRequest{Session: w.s.ID, Ino: w.ino})
	cancel()
	w.mu.Lock()
	if err != nil || r.recalls != recalls || reply.Since != w.grant.Since || reply.Writers {
		return
	}
	r.scope = bufferAll
	r.asOf = start
	if reply.Readers {
		r.scope = bufferGrowth
	}
}

// suspendBuffering ends the right to buffer before a report. The caller must call finish after it.
// While recalls are frequent, a buffer would only delay them.
func (w *writer) suspendBuffering(recalled bool) (finish func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	r := &w.right
	now := time.Now()
	if recalled {
		if now.Sub(r.recalled) < sharingBackoff {
			r.pausedTo = now.Add(sharingBackoff)
		}
		r.recalled = now
	}
	r.recalls++
	r.recalling++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		r.recalling--
		r.scope = bufferNothing
	}
}

// flushForRecall flushes the file's buffer, and keeps the leader from revoking the delegation
// meanwhile. A stranded buffer cannot hold up the return of a delegation, because its request for a new
// one queues behind the command that waits for this recall.
func (w *writer) flushForRecall(ctx context.Context, reportOnly bool) error {
	b := w.buffers.Find(w.ino)
	flushed := b.StartFlush()
	if flushed == nil {
		return nil
	}
	for start := time.Now(); reportOnly || !b.IsStranded(); {
		if err := wait.Within(ctx, flushed, flushingInterval); err != wait.ErrTimeout {
			return err
		}
		if time.Since(start) > maxRecallFlush {
			return errors.New("buffered writes are stuck")
		}
		callCtx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
		_, _ = w.s.Stream.Call(callCtx, &wire.StreamRequest{Flushing: w.ino}) // repeated anyway
		cancel()
	}
	return nil
}
