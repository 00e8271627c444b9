package writeback

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/spans"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/tier"
)

const (
	ino        = 7
	chunkBytes = 8 << 10
)

// fault decides the fate of one request.
type fault struct {
	applied bool
	err     error
}

var faults = []fault{
	{true, nil},
	{false, wire.ErrFenced},
	{false, route.Unavailable(nil)},
	{true, route.Unavailable(nil)},
	{false, route.ErrSessionEnded},
	{false, syscall.ENOSPC},
}

// file is a Sink and its Attempts. It stores a file in memory.
type file struct {
	table  *Table
	errs   Errors
	cursor Cursor

	state     sync.Mutex // guards the rest
	stored    []byte     // what the targets have, also past the size
	size      int64      // what has been recorded
	requests  []chunkio.Write
	faults    []fault
	revoked   bool
	overtaken bool // Resume fails
	stuck     bool // requests wait until they are canceled
	attempts  int  // not ended
	buffers   int  // not closed
}

func newFile(t interface{ Cleanup(func()) }) *file {
	tasks := wait.NewGroup()
	t.Cleanup(func() { tasks.Stop()() })
	f := &file{table: NewTable(tasks, ChooseLimits(2, 8<<30), time.Minute)}
	f.cursor.Open(&f.errs)
	return f
}

func (f *file) locked(fn func()) {
	f.state.Lock()
	defer f.state.Unlock()
	fn()
}

func (f *file) Begin() (a Attempt) {
	f.locked(func() {
		if !f.revoked {
			a, f.attempts = f, f.attempts+1
		}
	})
	return a
}

func (f *file) Resume(context.Context, int64) (a Attempt, err error) {
	f.locked(func() {
		err = syscall.EIO
		if !f.overtaken {
			a, err, f.revoked, f.attempts = f, nil, false, f.attempts+1
		}
	})
	return a, err
}

// Unwrap is needed only for groups, which package volume tests on a cluster.
func (f *file) Unwrap() *chunkio.Mutation { return nil }

func (f *file) WriteChunk(ctx context.Context, w chunkio.Write) error {
	next, stuck := faults[0], false
	f.locked(func() {
		if len(f.faults) > 0 {
			next, f.faults = f.faults[0], f.faults[1:]
		}
		stuck = f.stuck
		if stuck || !next.applied {
			return
		}
		f.requests = append(f.requests, w)
		body := slices.Concat(w.Body...)
		for _, r := range w.Ranges {
			if uint64(r.Off/chunkBytes) != w.Index || uint64((r.End-1)/chunkBytes) != w.Index {
				panic(fmt.Sprintf("%+v is not in chunk %d", r, w.Index))
			}
			f.stored, body = writeAt(f.stored, body[:r.End-r.Off], r.Off), body[r.End-r.Off:]
		}
	})
	if stuck {
		return wait.Closed(ctx, nil)
	}
	return next.err
}

func (f *file) Record(s spans.Set) bool {
	f.locked(func() { f.size = max(f.size, s[len(s)-1][1]) })
	return true
}

func (f *file) End(error) { f.locked(func() { f.attempts-- }) }
func (f *file) Close()    { f.locked(func() { f.buffers-- }) }

func (f *file) Discard(error) {
	f.locked(func() { f.stored = f.stored[:f.size] })
}

// countUnreported returns 1 if no call has returned the file's last error, and otherwise 0.
func (f *file) countUnreported() int {
	if e := f.errs.latest.Load(); e != nil && !e.reported.Load() {
		return 1
	}
	return 0
}

// add buffers a write to a file of eof bytes, as package volume does.
func (f *file) add(p []byte, off, eof int64, appends bool) bool {
	b := f.table.Find(ino)
	if f.errs.Failing.Load() {
		return false
	}
	if b == nil {
		b = f.table.Open(ino, chunkBytes, &f.errs, f)
		f.locked(func() { f.buffers++ })
	}
	return b.Add(p, off, eof, appends)
}

func writeAt(data, p []byte, off int64) []byte {
	data = append(data, make([]byte, max(int(off)+len(p)-len(data), 0))...)
	copy(data[off:], p)
	return data
}

// model is what an application has written to a file.
type model struct {
	*file
	want, flushed []byte // now, and at the last flush
	fatal         bool   // a failure has been injected that retries cannot overcome
	writes        byte
}

func (m *model) write(t *rapid.T) {
	eof := int64(len(m.want))
	kind, off := rapid.SampledFrom([]string{"append", "continue", "anywhere"}).Draw(t, "kind"), eof
	if kind == "anywhere" {
		off = rapid.Int64Range(0, eof+2*chunkBytes).Draw(t, "off")
	}
	p := make([]byte, rapid.IntRange(1, 3*chunkBytes).Draw(t, "n"))
	m.writes++
	for i := range p {
		p[i] = m.writes + byte(i%251)
	}
	if m.add(p, off, eof, kind == "append") {
		m.want = writeAt(m.want, p, off)
	} else {
		m.flush(t)
	}
}

// flush checks that the file has all writes, or else that exactly one fsync says otherwise.
func (m *model) flush(t *rapid.T) {
	if err := m.table.FlushAll(context.Background()); err != nil {
		t.Fatal(err)
	}
	m.state.Lock()
	defer m.state.Unlock()
	if err := m.cursor.TakeForSync(); err != nil {
		if !m.fatal || !m.errs.Failing.Swap(false) || m.cursor.TakeForSync() != nil || int(m.size) < len(m.flushed) {
			t.Fatalf("%v; fatal = %t, size %d after %d", err, m.fatal, m.size, len(m.flushed))
		}
		m.want = slices.Clone(m.stored)
	}
	if int(m.size) != len(m.want) || !bytes.Equal(m.stored, m.want) {
		t.Fatalf("%d bytes are recorded and %d stored, want %d; or they differ", m.size, len(m.stored), len(m.want))
	}
	if tb := m.table; !tb.IsEmpty() || tb.bytes.Load() != 0 || m.countUnreported() != 0 || m.attempts != 0 {
		t.Fatalf("left: %d bytes, %d errors, %d attempts", tb.bytes.Load(), m.countUnreported(), m.attempts)
	}
	m.flushed, m.faults, m.overtaken, m.fatal = slices.Clone(m.want), nil, false, false
}

func TestBufferMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rapid.SyncTest(t, func(t *rapid.T) {
			m := &model{file: newFile(t)}
			t.Repeat(map[string]func(*rapid.T){
				"write":       m.write,
				"write again": m.write,
				"flush":       m.flush,
				"close": func(t *rapid.T) {
					if err := m.table.Find(ino).FlushInline(context.Background()); err != nil {
						t.Fatal(err)
					}
				},
				"start flush": func(*rapid.T) { m.table.Find(ino).StartFlush() },
				"pause":       func(*rapid.T) { time.Sleep(maxBufferAge * 2 / 3) },
				"fault": func(t *rapid.T) {
					next := rapid.SampledFrom(faults).Draw(t, "fault")
					m.locked(func() { m.faults = append(m.faults, next) })
					m.fatal = m.fatal || next.err == syscall.ENOSPC
				},
				"revoke": func(t *rapid.T) {
					overtaken := rapid.IntRange(0, 4).Draw(t, "overtaken") == 4
					m.locked(func() { m.revoked, m.overtaken, m.fatal = true, overtaken, m.fatal || overtaken })
				},
			})
			m.flush(t)
			synctest.Wait()
			if m.buffers != 0 {
				t.Fatalf("%d buffers were not closed", m.buffers)
			}
		})
	})
}

// Size recovery keeps an out-of-order request only if no gap precedes it. So the one in-order request must come last,
// and be the first of an append, or the last of writes with holes between them.
func TestOrderOfRequests(t *testing.T) {
	for _, tt := range []struct {
		name    string
		offs    []int64
		appends bool
		last    uint64
	}{
		{"append", []int64{0}, true, 0},
		{"holes", []int64{0, 5 * chunkBytes}, false, 7},
	} {
		f := newFile(t)
		for _, off := range tt.offs {
			f.add(make([]byte, 3*chunkBytes), off, 0, tt.appends)
		}
		if err := f.table.FlushAll(t.Context()); err != nil || len(f.requests) != 3*len(tt.offs) {
			t.Fatalf("%s: %v after %d requests", tt.name, err, len(f.requests))
		}
		for i, w := range f.requests {
			if last := i == len(f.requests)-1; w.OutOfOrder == last || (w.Index == tt.last) != last {
				t.Errorf("%s: request %d is for chunk %d, out of order: %t", tt.name, i, w.Index, w.OutOfOrder)
			}
		}
	}
}

// Whatever the sizes of a stream's writes, no chunk is sent in parts.
func TestStreamIsSentInWholeChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(tier.Seed(t), 0))
		want := make([]byte, 3*streamBatchBytes)
		for i := range want {
			want[i] = byte(i % 251)
		}

		f := newFile(t)
		for off := 0; off < len(want); {
			end := min(off+1+random.IntN(streamBatchBytes/2), len(want))
			f.add(want[off:end], int64(off), int64(off), false)
			synctest.Wait()
			off = end
		}
		if err := f.table.FlushAll(t.Context()); err != nil || !bytes.Equal(f.stored, want) {
			t.Fatalf("wrong data was stored, or the flush failed: %v", err)
		}
		if chunks := len(want) / chunkBytes; len(f.requests) != chunks {
			t.Errorf("%d requests for %d chunks", len(f.requests), chunks)
		}
	})
}

// Drain keeps a buffer that is stuck. A flush discards it, so that the call can fail.
func TestStuckBuffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFile(t)
		f.stuck = true
		f.add([]byte("x"), 0, 0, false)
		if err := f.table.Drain(t.Context()); !errors.Is(err, route.ErrUnavailable) || f.table.IsEmpty() {
			t.Errorf("Drain = %v, and the table is empty: %t", err, f.table.IsEmpty())
		}
		if err := f.table.FlushAll(t.Context()); err != nil || f.countUnreported() != 1 {
			t.Errorf("FlushAll = %v with %d errors to report, want 1", err, f.countUnreported())
		}
		var before, after Cursor // opened before and after the error has been reported
		before.Open(&f.errs)
		c := &f.cursor
		got := []error{c.TakeForWrite(), c.TakeForWrite(), c.Peek(), c.TakeForSync(), c.Peek(), before.TakeForSync()}
		after.Open(&f.errs)
		lost := errFlushTimeout
		if want := []error{lost, nil, lost, lost, nil, lost}; !slices.Equal(got, want) || after.HasError() {
			t.Errorf("errors = %v, want %v; a new handle has one: %t", got, want, after.HasError())
		}
	})
}

// The last batch may be stored between a writer's Find and its Add. Nothing would flush the buffer again.
func TestRetiredBufferRefusesWrites(t *testing.T) {
	f := newFile(t)
	b := f.table.Open(ino, chunkBytes, &f.errs, f)
	b.Add([]byte("x"), 0, 0, false)
	if err := b.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	if b.Add([]byte("y"), 1, 1, false) {
		t.Error("a buffer that has left its table has accepted a write")
	}
}

// discardHook is a Sink that calls a function for Discard.
type discardHook struct {
	*file
	fn func()
}

func (h discardHook) Discard(error) { h.fn() }

// Until the sink knows that the file has shrunk, writes must find the buffer, and be refused by it.
func TestDiscardPrecedesRemoval(t *testing.T) {
	f := newFile(t)
	f.faults = []fault{{false, syscall.ENOSPC}}
	guarded := false
	b := f.table.Open(ino, chunkBytes, &f.errs, discardHook{f, func() {
		b := f.table.Find(ino)
		guarded = f.errs.Failing.Load() && b != nil && b.StartFlush() != nil && !b.Add([]byte("y"), 1, 1, true)
	}})
	b.Add([]byte("x"), 0, 0, false)
	if err := b.Flush(t.Context()); err != nil || !guarded {
		t.Errorf("Flush = %v, and writes were held back during the discard: %t", err, guarded)
	}
}

// The sink drops its cached size only once, so a stat from then on must not find the lost writes.
func TestDiscardedWritesHaveNoSize(t *testing.T) {
	f := newFile(t)
	f.faults = []fault{{false, syscall.ENOSPC}}
	hidden := false
	b := f.table.Open(ino, chunkBytes, &f.errs, discardHook{f, func() {
		b := f.table.Find(ino)
		ranges, size := b.ListRanges()
		hidden = len(ranges) == 0 && size == 0 && b.FileSize() == 0
	}})
	b.Add([]byte("x"), 0, 0, false)
	if err := b.Flush(t.Context()); err != nil || !hidden {
		t.Errorf("Flush = %v, and the writes were hidden during the discard: %t", err, hidden)
	}
}
