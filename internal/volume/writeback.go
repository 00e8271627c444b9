package volume

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// Limits on buffered writes, in bytes of memory. See docs/decisions/0017-data-write-back.md.
const (
	maxBufferedBytes = 64 << 20 // per volume; further writes are not buffered
	throttleBytes    = 56 << 20 // per volume; further writes wait for their file's buffer
	maxFileBytes     = 32 << 20 // likewise, per file
)

// bufferTable holds the files that have buffered writes.
type bufferTable struct {
	enabled    atomic.Bool  // see Volume.EnableWriteBack
	bytes      atomic.Int64 // memory of all buffers
	count      atomic.Int32 // len(files), readable without mu
	unreported atomic.Int64 // flush errors that no call has returned

	mu    sync.Mutex
	files map[posix.Ino]*writeBuffer
}

// EnableWriteBack lets writes return before they are stored, while no other client can tell. The
// caller must then call [Handle.Flush] before it closes a file.
func (v *Volume) EnableWriteBack() { v.buffers.enabled.Store(true) }

// find returns the buffer of ino, or nil.
func (t *bufferTable) find(ino posix.Ino) *writeBuffer {
	if t.count.Load() == 0 {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.files[ino]
}

// set installs the buffer of ino, or removes it if b is nil.
func (t *bufferTable) set(ino posix.Ino, b *writeBuffer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if setKey(&t.files, ino, b); b == nil {
		delete(t.files, ino)
	}
	t.count.Store(int32(len(t.files)))
}

// sealAll starts to flush all buffers and returns the last batch of each.
func (t *bufferTable) sealAll() map[*writeBuffer]*writeBatch {
	t.mu.Lock()
	all := slices.Collect(maps.Values(t.files))
	t.mu.Unlock()
	last := map[*writeBuffer]*writeBatch{}
	for _, b := range all {
		last[b] = b.seal(false)
	}
	return last
}

// flushAll is [writeBuffer.flush] for all files.
func (t *bufferTable) flushAll(ctx context.Context) error {
	var all errgroup.Group
	for b, last := range t.sealAll() {
		all.Go(func() error { return b.await(ctx, last) })
	}
	return all.Wait()
}

// flushForSetMtime flushes the file whose mtime cmd sets, if any. Size recovery and a resumed buffer
// both date a write by when it was stored, which would override that mtime.
func (t *bufferTable) flushForSetMtime(ctx context.Context, cmd command.Command) error {
	if c, ok := cmd.(*command.SetAttr); ok && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
		return t.find(c.At.Dir).flush(ctx)
	}
	return nil
}

// closeBuffers ends write-back, and returns once all buffers are stored or discarded.
func (v *Volume) closeBuffers() error {
	v.buffers.enabled.Store(false)
	for v.buffers.count.Load() > 0 {
		if err := v.buffers.flushAll(v.tasks.Ctx); err != nil {
			return fmt.Errorf("flush buffered writes: %w", route.Unavailable(err))
		}
	}
	return nil
}

// bufferFunc tries to buffer a write under a mutation, and reports whether it has.
type bufferFunc func(*mutation) bool

// prepareBuffering applies back-pressure to a write. It returns buffer, or nil if the write must go to
// the targets.
func (h *Handle) prepareBuffering(ctx context.Context, flag int, buffer bufferFunc) (bufferFunc, error) {
	t := &h.v.buffers
	if !t.enabled.Load() || flag&(syscall.O_DIRECT|syscall.O_DSYNC) != 0 {
		return nil, nil
	}
	for {
		b, full := t.find(h.attr.Ino), t.bytes.Load() >= throttleBytes
		if b == nil && full {
			t.sealAll() // but do not wait for other files, whose nodes may be down
		}
		oldest := b.findBlocker(full)
		if oldest == nil {
			return buffer, h.takeWriteError()
		}
		if err := b.await(ctx, oldest); err != nil {
			return nil, err
		}
	}
}

// bufferWrite adds p to the file's buffer, or returns false.
func (h *Handle) bufferWrite(ctx context.Context, m *mutation, p []byte, off int64, appends bool) bool {
	w, t, end := m.w, &h.v.buffers, off+int64(len(p))
	if h.f.failing.Load() || t.bytes.Load()+int64(len(p)) > maxBufferedBytes {
		return false
	}
	w.requestBufferRight(ctx, off)
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.mayBufferLocked(off) || w.grant.Since != m.grant.Since || h.f.failing.Load() || !t.enabled.Load() {
		return false
	}
	if appends && off != w.eofLocked() { // a stranded buffer has resumed since m began
		return false
	}
	b := t.find(w.ino)
	if b == nil {
		if b = h.v.installBufferLocked(h, w); b == nil {
			return false
		}
	}
	if !b.addLocked(h, w, p, off, appends) {
		return false
	}
	w.buffered = max(w.buffered, end)
	w.touchLocked()
	h.f.size.extend(end, w.grant.Generation)
	h.f.changes.Add(1)
	return true
}

// overlayBufferLocked adds the writes that w has buffered to a, which includes all others.
func (w *writer) overlayBufferLocked(a *posix.Attr) {
	b := w.s.v.buffers.find(w.ino)
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.w != w || len(b.batches) == 0 {
		return
	}
	if a.Size = max(a.Size, b.endLocked()); w.mtime != 0 {
		a.UpdateMtime(w.mtime)
	}
	allocated := slices.Clone(w.blocks.allocated)
	for _, batch := range b.batches {
		for _, s := range batch.spans {
			a.Blocks += allocated.Add(s[0]/chunkio.SectorBytes, chunkio.CountSectors(s[1])) * (chunkio.SectorBytes / 512)
		}
	}
	a.Blocks = min(a.Blocks, chunkio.CountSectors(a.Size)*(chunkio.SectorBytes/512))
}

// overlayStranded adds the size of the writes that a session before s has buffered to a.
func (t *bufferTable) overlayStranded(s *session, a *posix.Attr) {
	if b := t.find(a.Ino); b != nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.w.s != s {
			a.Size, a.Writing = max(a.Size, b.endLocked()), true
		}
	}
}

// statFlushed is like stat, but returns only once the targets have all data up to that size.
func (h *Handle) statFlushed(ctx context.Context) (posix.Attr, error) {
	for {
		failure := h.f.flushErr.Load()
		a, err := h.stat(ctx)
		if err != nil {
			return a, err
		}
		if err := h.v.buffers.find(h.attr.Ino).flush(ctx); err != nil || h.f.flushErr.Load() == failure {
			return a, err
		}
	}
}

// flushError records that a file's buffered writes were discarded.
type flushError struct {
	err      error
	reported atomic.Bool // some call has returned it
}

// flushErrorCursors holds the last flush errors that a handle has returned, like Linux's errseq_t.
// Writes and fsync each return an error once. A close does not consume it, because it may be that of a
// child process.
type flushErrorCursors struct{ written, synced atomic.Pointer[flushError] }

// skipReported keeps a new handle from returning an error that another one has returned.
func (c *flushErrorCursors) skipReported(f *inode) {
	e := f.flushErr.Load()
	if c.written.Store(e); e != nil && e.reported.Load() {
		c.synced.Store(e)
	}
}

func (h *Handle) reportFlushError(e, seen *flushError) error {
	if e == seen {
		return nil
	}
	if !e.reported.Swap(true) {
		h.v.buffers.unreported.Add(-1)
	}
	return e.err
}

func (h *Handle) takeWriteError() error {
	e := h.f.flushErr.Load()
	if e == nil {
		return nil
	}
	return h.reportFlushError(e, h.flushErrs.written.Swap(e))
}

func (h *Handle) takeSyncError() error {
	e := h.f.flushErr.Load()
	if e == nil {
		return nil
	}
	h.flushErrs.written.Store(e)
	return h.reportFlushError(e, h.flushErrs.synced.Swap(e))
}

func (h *Handle) peekFlushError() error {
	if h.f == nil || !h.writable() {
		return nil
	}
	seen := h.flushErrs.synced.Load()
	return h.reportFlushError(h.f.flushErr.Load(), seen)
}

// NeedsFlush reports whether [Handle.Flush] has anything to do.
func (h *Handle) NeedsFlush() bool {
	return h.f != nil && h.writable() &&
		(h.v.buffers.find(h.attr.Ino) != nil || h.f.flushErr.Load() != h.flushErrs.synced.Load() ||
			h.binding.Load().w.mustPublish())
}

// Flush stores the file's buffered writes, if h is writable. It returns an error if any were discarded
// and [Handle.Sync] has not reported that. If ctx ends first, the flush continues in the background.
func (h *Handle) Flush(ctx context.Context) error {
	if !h.NeedsFlush() {
		return nil
	}
	if err := h.v.buffers.find(h.attr.Ino).flush(ctx); err != nil {
		return err
	}
	if w := h.binding.Load().w; w.mustPublish() {
		w.publish(ctx)
	}
	return h.peekFlushError()
}

// flushRange flushes a file if it has buffered writes to the bytes [off, end).
func (t *bufferTable) flushRange(ctx context.Context, ino posix.Ino, off, end int64) error {
	if b := t.find(ino); b.overlaps(off, end) {
		return b.flush(ctx)
	}
	return nil
}
