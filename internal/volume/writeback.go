package volume

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/delegation"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/spans"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc/wire"
)

// EnableWriteBack lets writes return before they are stored, while no other client can tell. The
// caller must then call [Handle.Flush] before it closes a file.
func (v *Volume) EnableWriteBack() { v.buffers.Enabled.Store(true) }

// flushForSetMtime calls flushOrGroup for the file whose mtime cmd sets, if any. Size recovery and a resumed buffer
// would otherwise date its writes by when they were stored, which would override that mtime.
func flushForSetMtime(ctx context.Context, t *writeback.Table, cmd command.Command) error {
	if c, ok := cmd.(*command.SetAttr); ok && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
		return flushOrGroup(ctx, t.Find(c.At.Dir))
	}
	return nil
}

// flushOrGroup flushes b, which may be nil. If its file is small and the create is still queued, it may leave that
// to the queue. No other client can tell the difference: the data is stored before the file exists for them, and is
// dated as if it had been stored now.
func flushOrGroup(ctx context.Context, b *writeback.Buffer) error {
	if b == nil {
		return nil
	}
	if k := b.Sink.(*sink); k.by.Load().pending.StoreFirst(b, k.f.File) {
		return nil
	}
	return b.FlushInline(ctx)
}

// bufferFunc tries to buffer a write under a mutation, and reports whether it has.
type bufferFunc func(*mutation) bool

// prepareBuffering applies back-pressure to a write. It returns buffer, or nil if the write must go to the targets.
// It must precede the mutation, because it may wait for a flush.
func (h *Handle) prepareBuffering(ctx context.Context, flag int, buffer bufferFunc) (bufferFunc, error) {
	write := delegation.Write{
		Disabled:    !h.sessions.buffers.Enabled.Load(),
		Synchronous: flag&(syscall.O_DIRECT|syscall.O_DSYNC) != 0,
	}
	if write.Check() != delegation.Allowed {
		return nil, nil
	}
	if err := h.sessions.buffers.Throttle(ctx, h.attr.Ino); err != nil {
		return nil, err
	}
	return buffer, h.flushErrs.TakeForWrite()
}

// bufferWrite adds p to the file's buffer, or returns false if the caller must write it through.
// [delegation.Verdict] lists the conditions.
func (m *mutation) bufferWrite(ctx context.Context, by *opener, p []byte, off int64, appends bool) bool {
	// An idle mount lets its lease lapse, and may not buffer without one. Revalidate then takes an RPC, so first test
	// the conditions that would forbid buffering anyway.
	w := m.w
	write := delegation.Write{
		Off: off, Appends: appends, Failing: by.f.flushErrs.Failing.Load(), NoMemory: !w.buffers.HasRoom(len(p)),
	}
	if write.Check() != delegation.Allowed {
		return false
	}
	w.s.Revalidate(ctx)

	// The lock is held from the final verdict until the data is in the buffer. A recall thus either comes first and
	// changes the verdict, or finds the data when it flushes.
	w.mu.Lock()
	defer w.mu.Unlock()
	b, verdict := m.checkBufferingLocked(by.f, write)

	// The leader may be able to lift the verdict. The lock must not be held across that RPC, so everything is
	// checked again afterwards.
	if query, ok := w.state.BeginQuery(verdict, time.Now()); ok {
		w.mu.Unlock()
		w.querySharing(ctx, query)
		w.mu.Lock()
		b, verdict = m.checkBufferingLocked(by.f, write)
	}
	if verdict != delegation.Allowed {
		return false
	}

	// A buffer can outlive all handles, so it keeps the inode and the writer open itself until sink.Close.
	if b == nil {
		if !w.inodes.retain(by.f) { // the handle has just been closed
			return false
		}
		w.state.Retain() // cannot fail, since this call has retained it too
		k := &sink{f: by.f, session: w.s.ID, since: m.start.Grant.Since}
		k.by.Store(by)
		k.w.Store(w)
		b = w.buffers.Open(w.ino, w.layout.ChunkBytes, &by.f.flushErrs, k)
	}
	if !b.Add(p, off, w.state.EOF(), appends) {
		return false
	}

	// If the buffer has to resume, it acquires the delegation and clears privileges on behalf of its latest writer.
	b.Sink.(*sink).by.Store(by)

	// The write is about to return, so this client's stat, reads and readahead must reflect it from now on.
	end := off + int64(len(p))
	w.recordActivityLocked(off, end)
	w.state.Buffer(end, time.Now())
	by.f.size.extend(end, m.start.Grant.Generation)
	by.f.changes.Add(1)
	return true
}

// checkBufferingLocked completes write with what can change at any time. It returns the file's buffer, if it has one,
// and the verdict.
func (m *mutation) checkBufferingLocked(f *inode, write delegation.Write) (*writeback.Buffer, delegation.Verdict) {
	w := m.w
	b := w.buffers.Find(w.ino)
	if b != nil {
		k := b.Sink.(*sink)

		// The buffer may belong to the writer of an expired session, or to a delegation that has been revoked.
		write.Stranded = k.w.Load() != w || k.since != w.state.Latest().Since
	}

	// A buffer that is discarded sets Failing before it leaves the table, and we read the two in the opposite
	// order. So we see at least one of them, and never start a new buffer behind the lost writes.
	write.Failing = f.flushErrs.Failing.Load()
	write.Disabled = !w.buffers.Enabled.Load() || w.s.IsPreparedForSnapshot()
	write.InformedSince, write.Informed = w.s.InformedSince()
	return b, w.state.CheckBuffering(m.start, &write, time.Now())
}

// querySharing asks the leader who else has the file open. Without a prompt response, the write is written through.
func (w *writer) querySharing(ctx context.Context, query delegation.Query) {
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	defer cancel()
	reply, err := route.CallLeader(ctx, w.Cluster, wire.Sharing, &wire.WriterRequest{Session: w.s.ID, Ino: w.ino})
	if err == nil {
		w.update(func() { w.state.FinishQuery(query, delegation.Sharing(*reply)) })
	}
}

// readBuffered fills a prefix of p from the file's buffered writes. It returns 0 if the caller must flush those and
// read from the targets. Assemblers and linkers keep reading back what they write, which cost a build 20 requests per
// file.
func (h *Handle) readBuffered(p []byte, off int64) int {
	// Buffered writes can still fail, as on a full disk. A writer learns of that from its close, but a mere reader
	// would never know that it has seen data which the file does not have.
	b := h.sessions.buffers.Find(h.attr.Ino)
	if b == nil || !h.writable() || h.flag&syscall.O_DIRECT != 0 {
		return 0
	}

	// Cached attributes of the grant's generation prove that the grant has not been revoked, so that no other client
	// can have written since.
	e, isCached := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
	k := b.Sink.(*sink)
	w := k.w.Load()
	w.mu.Lock()
	defer w.mu.Unlock()
	grant := w.state.Latest()
	isCurrent := isCached && e.Attr.Generation == grant.Generation && k.w.Load() == w && k.since == grant.Since

	// Another thread's unbuffered write may have passed the buffer, into what looks like a hole there.
	if !isCurrent || !w.state.IsExclusive() || w.state.StoredSize() > off {
		return 0
	}
	n := b.ReadAt(p, off)
	h.sessions.Data.ReadBytes.Add(uint64(n))
	return n
}

// statFlushed fetches the size, and returns only once the targets have all data up to that size.
func (h *Handle) statFlushed(ctx context.Context) (posix.Attr, error) {
	for {
		// The size includes buffered writes, so the flush must follow it. If that discards them, the size is too large.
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
			h.binding.Load().w.shouldPublish())
}

// Flush stores the file's buffered writes, if h is writable. It returns an error if any were discarded
// and [Handle.Sync] has not reported that. If ctx ends first, the flush continues in the background.
// The data of a file whose create is queued may be stored later, but before that create is committed.
func (h *Handle) Flush(ctx context.Context) error {
	if !h.NeedsFlush() {
		return nil
	}
	if err := flushOrGroup(ctx, h.sessions.buffers.Find(h.attr.Ino)); err != nil {
		return err
	}
	if w := h.binding.Load().w; w.shouldPublish() {
		w.publish(ctx)
	}
	return h.flushErrs.Peek()
}

var errOvertaken = fmt.Errorf("%w: the write delegation was revoked, and another client has modified the file since",
	syscall.EIO)

var errReleasedWithout = fmt.Errorf("%w: the session expired, and the file was released without its buffered writes",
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

func (k *sink) Begin() writeback.Attempt {
	// The need is empty, because each write was checked against the grant's limit when it was buffered.
	m := k.w.Load().tryBegin(&command.AcquireWrite{}, nil)
	if m == nil {
		return nil
	}

	// A grant that another call has obtained after a revocation will not do. Other clients may have written in between,
	// and our older data would overwrite theirs.
	if m.start.Grant.Since != k.since || m.w.s.Ended() {
		m.end(nil)
		return nil
	}
	m.File = k.f.File
	m.Patient = true // the writes have been acknowledged, so only a call that waits for them may give up
	return batchMutation{m}
}

func (k *sink) Resume(ctx context.Context, end int64) (writeback.Attempt, error) {
	by := k.by.Load()
	w := k.w.Load()
	if w.s.Ended() {
		// All handles may be closed by now, so the buffer reopens the file itself.
		next, err := w.reopen(ctx, w.ino, w)
		if err != nil {
			return nil, err
		}
		defer next.close(w.ino)

		// The writes may have been made under a lock on any file. If another client has held that lock since, it has
		// seen the file without them, and they must not appear afterwards.
		if err := w.locks.AwaitReclaim(ctx, next.s.Session); err != nil {
			return nil, err
		}
		if w.locks.LostSince(k.session) {
			return nil, locks.ErrLost
		}

		// Move the buffer's reference to the new writer. retain cannot fail, because next keeps the file open.
		next.w.retain()
		k.w.Store(next.w)

		// A write that still finds the old writer in k.w reads k.since under that writer's lock. apply takes that
		// lock after the switch, and so waits for such a write before we change k.since under the new writer's. The
		// old session can report nothing any more, so all actions but Wake are dropped.
		w.apply(func() delegation.Actions { return w.state.Release() & delegation.Wake })
		w = next.w
	}

	// Buffering needs an exclusive grant. The Resume field makes the leader refuse the grant if the data may have
	// changed since the revocation, because our older writes would then overwrite newer ones.
	m, err := w.beginMutation(ctx, by, command.AcquireWrite{End: end, Exclusive: true, Resume: k.since})
	switch {
	case IsErrno(err, command.ErrModified):
		return nil, errOvertaken
	case IsErrno(err, command.ErrReleased):
		// A flush must not fetch, which can wait for a snapshot that waits for the flush. Nor may it keep this errno:
		// the next write would take it for a reason to fetch and retry, and then succeed behind a hole.
		return nil, errReleasedWithout
	case err != nil:
		return nil, err
	}

	// As in Begin, the writes have been acknowledged, so their requests must outlast an outage.
	m.Patient = true

	// Both change together, so that a write which may join the buffer also sees the end of the file behind it.
	w.update(func() {
		k.since = m.start.Grant.Since
		w.state.ResumeBuffer(end, time.Now())
	})
	return batchMutation{m}, nil
}

func (k *sink) Discard(cause error) {
	w := k.w.Load()
	w.Losses.Record(command.At{Dir: w.ino}, losses.BufferedWrites, cause)

	// A snapshot's recall waits for the buffer and then for a report, so it cannot end before the leader knows of the
	// loss. If the session has expired, that has made the file a suspect already.
	w.apply(func() delegation.Actions {
		w.state.DiscardBuffer()
		w.discarded = k.since
		return delegation.QueueReport
	})

	// The file shrinks without a new generation, so the cached size is no longer a lower bound.
	k.f.size.set(0, 0, false)
	k.f.changes.Add(1)
}

func (k *sink) Close() {
	w := k.w.Load()
	w.inodes.put(k.f)
	w.put()
}

// batchMutation implements [writeback.Attempt].
type batchMutation struct{ *mutation }

func (m batchMutation) Unwrap() *chunkio.Mutation { return &m.Mutation }

func (m batchMutation) Record(stored spans.Set) bool {
	// The lock is held for all ranges, so that a report has all of the batch or none.
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	for _, s := range stored {
		if !m.recordLocked(delegation.Change{Off: s[0], End: s[1], Buffered: true}) {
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
	// flushingInterval is how often the leader hears of a flush that delays a recall. Each message restarts its recall
	// timeout, which thus survives one or two that are lost.
	flushingInterval = timing.RecallTimeout / 8
	// maxRecallFlush is how long a flush may keep another client waiting. With much less, the failure of a chunk server
	// would strand the buffer before its chains have been repaired.
	maxRecallFlush = 30 * time.Second
)

// flushForRecall flushes the file's buffer. It waits for a stranded one only if resume is set; see
// [delegation.FlushUnlessStranded].
func (w *writer) flushForRecall(ctx context.Context, resume bool) error {
	// Buffer.Flush would discard the writes if it stalled. Another client's impatience is no reason to lose them.
	b := w.buffers.Find(w.ino)
	flushed := b.StartFlush()
	if flushed == nil {
		return nil
	}

	start := time.Now()
	for resume || !b.IsStranded() {
		if err := wait.Within(ctx, flushed, flushingInterval); err != wait.ErrTimeout {
			return err
		}
		if time.Since(start) > maxRecallFlush {
			return errors.New("buffered writes are stuck")
		}
		w.extendRecall(ctx)
	}
	return nil
}

// extendRecall restarts the timeout of the file's recalls. The leader cannot tell slow writes from a dead client, and
// would revoke the delegation.
func (w *writer) extendRecall(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	defer cancel()
	_, _ = w.s.Stream.Call(ctx, &wire.StreamRequest{Flushing: w.ino}) // a revocation is safe too
}
