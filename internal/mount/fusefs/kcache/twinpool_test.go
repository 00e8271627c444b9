package kcache

import (
	"bytes"
	"context"
	"maps"
	"math/rand/v2"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

// pageCache imitates the pages of a kernel before Linux 6.16. The pool's goroutine hands its calls to the test's, which
// chooses when they take effect.
type pageCache struct {
	*fixture
	*recorder
	calls        chan func()
	stored       map[int64][]byte // the file's pages, by offset like all the maps
	cached       map[int64][]byte
	dirty        map[int64]bool
	held, queued map[int64][]byte // copies for writeback; fuse_set_nowrite holds back the former
}

func (c *pageCache) call(f func()) fuse.Status {
	done := make(chan struct{})
	c.calls <- func() {
		f()
		close(done)
	}
	<-done
	return fuse.OK
}

// serveCall reports whether the pool was waiting for the kernel.
func (c *pageCache) serveCall() bool {
	synctest.Wait()
	select {
	case f := <-c.calls:
		f()
		return true
	default:
		return false
	}
}

func (c *pageCache) InodeNotify(_ uint64, off, n int64) fuse.Status {
	return c.call(func() {
		for at := off; at < off+n; at += PageSize {
			if c.dirty[at] {
				c.beginWriteback(at)
				c.finishWriteback(at)
			}
			delete(c.cached, at)
		}
	})
}

func (c *pageCache) EntryNotify(uint64, string) fuse.Status {
	return c.call(func() {
		maps.Copy(c.queued, c.held)
		clear(c.held)
	})
}

func (c *pageCache) awaitBackground(context.Context, uint64) error {
	c.call(func() {
		for at := range c.queued {
			c.finishWriteback(at)
		}
	})
	return nil
}

func (c *pageCache) beginWriteback(at int64) {
	c.finishWriteback(at)
	if c.dirty[at] {
		c.held[at] = bytes.Clone(c.cached[at])
		delete(c.dirty, at)
	}
}

func (c *pageCache) finishWriteback(at int64) {
	for _, copies := range []map[int64][]byte{c.held, c.queued} {
		if page := copies[at]; page != nil {
			delete(copies, at)
			expect(c.t, "writeback", c.WriteBack(at, page, func(edit func([]byte)) error {
				edit(c.stored[at])
				return nil
			}), nil)
		}
	}
}

func (c *pageCache) fault(at int64) []byte {
	if c.cached[at] == nil {
		c.finishWriteback(at)
		c.cached[at] = bytes.Clone(c.stored[at])
		_, err := c.ReadPages(c.conn.Begin(reader), int(PageSize), at, func() ([]byte, error) {
			return c.cached[at], nil
		})
		expect(c.t, "read", err, nil)
	}
	return c.cached[at]
}

// This host stores to even bytes and another to odd ones, while the pool spills and evicts.
func TestSmallPoolKeepsAllStores(t *testing.T) {
	for seed := range uint64(20) {
		withFile(t, "", func(t *testing.T, f *fixture) {
			t.Log("seed", seed)
			random := rand.New(rand.NewPCG(seed, 0))
			c := &pageCache{
				fixture: f, calls: make(chan func()), dirty: map[int64]bool{}, stored: map[int64][]byte{},
				cached: map[int64][]byte{}, held: map[int64][]byte{}, queued: map[int64][]byte{},
			}
			d, _ := f.open(writer, os.O_RDWR)
			f.conn.Notifier = c
			f.conn.AwaitBackground = c.awaitBackground
			f.conn.OpenSpillFile(t.TempDir())
			defer f.conn.CloseSpillFile()
			pool := f.conn.twins
			pool.limits = twinLimits{memory: 4 * PageSize, segments: 12, disk: random.Int64N(30) * PageSize}
			pool.limits.tmpfs = 1 << 30

			want := map[int64][]byte{}
			for range 1000 {
				at := random.Int64N(pool.limits.segments)*segmentBytes + random.Int64N(3)*PageSize
				if want[at] == nil {
					want[at] = bytes.Repeat([]byte{byte(random.IntN(2))}, int(PageSize))
					c.stored[at] = bytes.Clone(want[at])
				}
				i := PageSize - 2 - 2*random.Int64N(4)
				value := byte(random.IntN(3))
				switch random.IntN(5) {
				case 0:
					c.fault(at)[i] = value
					c.dirty[at] = true
					want[at][i] = value
				case 1:
					c.stored[at][i+1] = value
					want[at][i+1] = value
				case 2, 3:
					c.beginWriteback(at)
				case 4:
					c.serveCall()
				}
				synctest.Wait()
				expect(t, "memory is within its limit", pool.memory.Load() <= pool.limits.memory, true)
			}

			for at := range want {
				c.beginWriteback(at)
				c.finishWriteback(at)
				expect(t, "page has all stores", bytes.Equal(c.stored[at], want[at]), true)
			}
			for c.serveCall() {
			}
			used := pool.getUsageLocked()
			expect(t, "bytes are trimmed", used.bytes <= pool.limits.memory+pool.limits.disk, true)
			expect(t, "index is trimmed", used.segments <= pool.limits.segments/2+1, true)

			f.Close(d)
			synctest.Wait()
			expect(t, "usage after the close", pool.getUsageLocked(), twinUsage{})
			expect(t, "memory after the close", pool.memory.Load(), 0)
			expect(t, "bytes of free slots", int64(len(pool.spill.free))*segmentBytes, pool.spill.end)
		})
	}
}

// slowKernel calls evict for each eviction.
type slowKernel struct {
	*recorder
	evict func()
}

func (k slowKernel) InodeNotify(uint64, int64, int64) fuse.Status {
	k.evict()
	return fuse.OK
}

func TestEvictionFailsOnlyWithoutProgress(t *testing.T) {
	withFile(t, "data", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDWR)
		for version, tt := range []struct{ writeErr, want error }{{nil, nil}, {os.ErrClosed, errEvictStalled}} {
			f.conn.Notifier = slowKernel{f.kernel, func() {
				for range 10 {
					time.Sleep(evictTimeout / 3)
					_ = f.WriteBack(0, []byte("data"), func(func([]byte)) error { return tt.writeErr })
				}
			}}
			expect(t, "revalidation", f.RevalidateMapping(t.Context(), f.conn.Begin(reader), uint64(version)), tt.want)
		}
		time.Sleep(10 * evictTimeout)
	})
}

func TestTrimWarnsAndFreesEarly(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.node = 77
		f.open(writer, os.O_RDWR)
		for i := range int64(10) {
			f.recordTwins(i*segmentBytes, PageSize, nil, fromRead)
		}
		proceed := make(chan struct{})
		defer close(proceed)
		f.conn.Notifier = slowKernel{f.kernel, func() { <-proceed }}
		f.conn.AwaitBackground = func(context.Context, uint64) error { return nil }
		core, logs := observer.New(zap.WarnLevel)
		pool := f.conn.twins
		pool.log = zap.New(core)
		pool.limits.segments = 0

		go pool.trim()
		proceed <- struct{}{}
		synctest.Wait()
		expect(t, "segments after one eviction", pool.getUsageLocked().segments, 9)
		expect(t, "warnings", logs.FilterMessageSnippet("RDMA").FilterField(zap.Uint64("ino", 2)).Len(), 1)
	})
}

func TestTmpfsHasBoundedShare(t *testing.T) {
	limits := twinLimits{disk: 80, tmpfs: 20}
	expect(t, "target in a small tmpfs", limits.chooseTarget(spillSpace{free: 20, isMemory: true}).bytes, 5)
	expect(t, "target in a large tmpfs", limits.chooseTarget(spillSpace{free: 80, isMemory: true}).bytes, 10)
}

func TestSpillHasHardLimit(t *testing.T) {
	limits := twinLimits{tmpfs: 20}
	for space, want := range map[spillSpace]bool{
		{used: 49, free: 51}:                 true,
		{used: 50, free: 50}:                 false,
		{used: 19, free: 81, isMemory: true}: true,
		{used: 20, free: 80, isMemory: true}: false,
		{used: 5, free: 5, isMemory: true}:   false,
	} {
		if got := limits.maySpill(space, 1); got != want {
			t.Errorf("maySpill(%+v) = %t, want %t", space, got, want)
		}
	}
}
