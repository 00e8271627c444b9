package writeback

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// Table holds the files that have buffered writes. It is safe for concurrent use.
type Table struct {
	*environment
	Enabled atomic.Bool  // the caller buffers writes
	count   atomic.Int32 // len(files), readable without mu

	mu    sync.Mutex
	files map[posix.Ino]*Buffer
}

// environment is what the buffers of a table share.
type environment struct {
	bytes   atomic.Int64 // memory of all buffers
	limits  Limits
	tasks   *wait.Group
	timeout time.Duration
}

// NewTable returns an empty table. A flush that a call waits for fails after timeout without progress.
func NewTable(tasks *wait.Group, limits Limits, timeout time.Duration) *Table {
	shared := &environment{limits: limits, tasks: tasks, timeout: timeout}
	return &Table{environment: shared, files: map[posix.Ino]*Buffer{}}
}

// Find returns the buffer of ino, or nil.
func (t *Table) Find(ino posix.Ino) *Buffer {
	if t.count.Load() == 0 {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.files[ino]
}

// set installs the buffer of ino, or removes it if b is nil.
func (t *Table) set(ino posix.Ino, b *Buffer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.files[ino] = b
	if b == nil {
		delete(t.files, ino)
	}
	t.count.Store(int32(len(t.files)))
}

// List returns the files that have a buffer, in ascending order.
func (t *Table) List() []posix.Ino {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Sorted(maps.Keys(t.files))
}

// sealAll starts to flush all buffers and returns the last batch of each.
func (t *Table) sealAll() map[*Buffer]*writeBatch {
	// A buffer takes t.mu under its own lock when it retires, so t.mu must be released before sealing.
	t.mu.Lock()
	all := slices.Collect(maps.Values(t.files))
	t.mu.Unlock()
	last := map[*Buffer]*writeBatch{}
	for _, b := range all {
		last[b] = b.seal(false)
	}
	return last
}

// FlushAll is [Buffer.Flush] for all files.
func (t *Table) FlushAll(ctx context.Context) error {
	// Wait concurrently, so that the timeouts of several stuck buffers do not add up.
	var all errgroup.Group
	for b, last := range t.sealAll() {
		all.Go(func() error { return b.await(ctx, last) })
	}
	return all.Wait()
}

// FlushRange flushes a file if it has buffered writes to the bytes [off, end).
func (t *Table) FlushRange(ctx context.Context, ino posix.Ino, off, end int64) error {
	if b := t.Find(ino); b.overlaps(off, end) {
		return b.Flush(ctx)
	}
	return nil
}

// Drain waits until the writes so far are stored or discarded. Unlike a flush, it keeps them if that stalls, and
// returns [route.ErrUnavailable].
func (t *Table) Drain(ctx context.Context) error {
	for b, last := range t.sealAll() {
		if err := b.watch(ctx, last); err != nil {
			return err
		}
	}
	return nil
}

// Close ends write-back, and returns once all buffers are stored or discarded.
func (t *Table) Close() error {
	// A write that has just seen Enabled may still add to a buffer, so one flush is not enough.
	t.Enabled.Store(false)
	for !t.IsEmpty() {
		if err := t.FlushAll(t.tasks.Ctx); err != nil {
			return fmt.Errorf("flush buffered writes: %w", route.Unavailable(err))
		}
	}
	return nil
}

// Throttle applies back-pressure to a write to ino. It waits for no other file, whose nodes may be down.
func (t *Table) Throttle(ctx context.Context, ino posix.Ino) error {
	for {
		b := t.Find(ino)
		full := t.bytes.Load() >= t.limits.throttleBytes()

		// The memory is held by other files. Make them free it, but continue: at worst this write is not buffered.
		if b == nil && full {
			t.sealAll()
		}
		oldest := b.findBlocker(full)
		if oldest == nil {
			return nil
		}
		if err := b.await(ctx, oldest); err != nil {
			return err
		}
	}
}

// HasRoom reports whether n more bytes may be buffered.
func (t *Table) HasRoom(n int) bool { return t.bytes.Load()+int64(n) <= t.limits.Bytes }

// IsEmpty reports whether no file has a buffer.
func (t *Table) IsEmpty() bool { return t.count.Load() == 0 }

// flushError records that a file's buffered writes were discarded.
type flushError struct {
	err      error
	reported atomic.Bool // some call has returned it
}

// report returns the error, unless it is the one that the caller has seen.
func (e *flushError) report(seen *flushError) error {
	if e == seen {
		return nil
	}
	e.reported.Store(true)
	return e.err
}

// Errors holds the flush errors of one file, which outlast its buffers. The zero value has none.
type Errors struct {
	Failing atomic.Bool // set by a failure; the caller buffers nothing until a write has succeeded, and clears it
	latest  atomic.Pointer[flushError]
}

// Watch returns a function that reports whether writes have been discarded since this call.
func (e *Errors) Watch() (failed func() bool) {
	before := e.latest.Load()
	return func() bool { return e.latest.Load() != before }
}

// Cursor holds the last flush errors that a handle has returned, like Linux's errseq_t. Writes and fsync
// each return an error once. A close does not consume it, because it may be that of a child process.
type Cursor struct {
	file            *Errors
	written, synced atomic.Pointer[flushError]
}

// Open must precede the other methods. A write on the new handle returns no error from before the open. Its fsync
// does, unless some call has returned that error already.
func (c *Cursor) Open(file *Errors) {
	e := file.latest.Load()
	c.file = file
	c.written.Store(e)
	if e != nil && e.reported.Load() {
		c.synced.Store(e)
	}
}

// TakeForWrite returns the error that a write must return, if any.
func (c *Cursor) TakeForWrite() error {
	if e := c.file.latest.Load(); e != nil {
		return e.report(c.written.Swap(e))
	}
	return nil
}

// TakeForSync is like TakeForWrite for an fsync, after which no write returns the error.
func (c *Cursor) TakeForSync() error {
	if e := c.file.latest.Load(); e != nil {
		c.written.Store(e)
		return e.report(c.synced.Swap(e))
	}
	return nil
}

// Peek returns the error that the next fsync will.
func (c *Cursor) Peek() error {
	// In the other order, a concurrent fsync could make seen newer than the error, which would be returned again.
	seen := c.synced.Load()
	return c.file.latest.Load().report(seen)
}

// HasError reports whether Peek would return an error, which does not count as reporting it.
func (c *Cursor) HasError() bool { return c.file.latest.Load() != c.synced.Load() }
