package cache_test

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/memstore"
	"github.com/benchfs/benchfs/chunkstore/storetest"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

func TestStore(t *testing.T) {
	for name, size := range map[string]int64{"large": 64 << 20, "small": 48 << 10, "off": 0} {
		t.Run(name, func(t *testing.T) {
			storetest.Run(t, storetest.Harness{Open: func(_ testing.TB, maxBytes int64) chunkstore.Store {
				return cache.New(memstore.New(maxBytes), size)
			}})
		})
	}
}

// countingStore counts the reads that reach the backing store.
type countingStore struct {
	chunkstore.Store
	reads atomic.Int64
}

func (s *countingStore) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	s.reads.Add(1)
	return s.Store.ReadAt(ctx, id, p, off)
}

const chunkBytes = 1 << 20

// fixture is a cache with capacity for four chunks in front of a store holding twenty.
type fixture struct {
	*testing.T
	*cache.Store
	backing *countingStore
}

func newFixture(t *testing.T) fixture {
	t.Helper()
	backing := &countingStore{Store: memstore.New(0)}
	f := fixture{t, cache.New(backing, 4*chunkBytes), backing}
	t.Cleanup(func() {
		if err := f.Close(); err != nil || f.Bytes() != 0 {
			t.Errorf("close: %v; %d bytes still cached", err, f.Bytes())
		}
	})
	for i := range 20 {
		if err := f.WriteAt(t.Context(), chunkmeta.ID{Index: uint64(i)}, chunkmeta.AtVersion(1),
			bytes.Repeat([]byte{byte(i)}, chunkBytes), 0); err != nil {
			t.Fatal(err)
		}
	}
	return f
}

// read reads chunk i in 64 KiB blocks and returns the number of cache misses.
func (f fixture) read(i int) int64 {
	f.Helper()
	before, p := f.backing.reads.Load(), make([]byte, 64<<10)
	for off := int64(0); off < chunkBytes; off += int64(len(p)) {
		if n, err := f.ReadAt(f.Context(), chunkmeta.ID{Index: uint64(i)}, p, off); n != len(p) || err != nil ||
			p[0] != byte(i) {
			f.Fatalf("ReadAt(%d, %d) = %d, %v, first byte %d", i, off, n, err, p[0])
		}
	}
	return f.backing.reads.Load() - before
}

// warm has chunk i admitted.
func (f fixture) warm(i int) {
	f.Helper()
	f.read(i)
	f.read(i)
}

func TestScanResistance(t *testing.T) {
	f := newFixture(t)
	for i := range 4 {
		f.warm(i)
	}
	for i := range 4 {
		if n := f.read(i); n != 0 {
			t.Errorf("%d cache misses on chunk %d, which fits in the cache", n, i)
		}
	}
	for i := 4; i < 20; i++ {
		f.read(i)
	}
	for i := range 4 {
		if n := f.read(i); n != 0 {
			t.Errorf("scan evicted %d blocks of chunk %d", n, i)
		}
	}
}

func TestAdmitsNewWorkingSet(t *testing.T) {
	f := newFixture(t)
	for i := range 4 {
		f.warm(i)
	}
	for range 3 {
		f.read(10)
	}
	if n := f.read(10); n != 0 {
		t.Errorf("%d cache misses on a repeatedly read chunk", n)
	}
	if f.Bytes() > 4*chunkBytes {
		t.Errorf("%d bytes cached, limit %d", f.Bytes(), 4*chunkBytes)
	}
	f.Resize(chunkBytes)
	if f.Bytes() > chunkBytes {
		t.Errorf("%d bytes cached after shrinking to %d", f.Bytes(), chunkBytes)
	}
}

// TestWriteInvalidatesOnlyItsPages overwrites one byte of a cached chunk and expects a single miss.
func TestWriteInvalidatesOnlyItsPages(t *testing.T) {
	f := newFixture(t)
	f.warm(1)
	if err := f.WriteAt(t.Context(), chunkmeta.ID{Index: 1}, chunkmeta.AtVersion(2), []byte{1},
		chunkBytes/2); err != nil {
		t.Fatal(err)
	}
	if n := f.read(1); n != 1 {
		t.Errorf("%d cache misses after overwriting one page, want 1", n)
	}
}

func TestSmallChunkIsCachedOnWrite(t *testing.T) {
	backing := &countingStore{Store: memstore.New(0)}
	s := cache.New(backing, chunkBytes)
	defer s.Close()
	small, id := bytes.Repeat([]byte{7}, 3901), chunkmeta.ID{Ino: 1}
	for version := range uint64(2) {
		small[0] = byte(version)
		if err := s.WriteAt(t.Context(), id, chunkmeta.AtVersion(version+1), small, 0); err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(small))
		if n, err := s.ReadAt(t.Context(), id, got, 0); n != len(small) || err != nil || !bytes.Equal(got, small) {
			t.Fatalf("ReadAt = %d, %v, first byte %d", n, err, got[0])
		}
	}
	if n := backing.reads.Load(); n > 0 {
		t.Errorf("%d cache misses on a freshly written small chunk", n)
	}
}

// racingStore calls a hook after its first write is applied but before that write returns.
type racingStore struct {
	chunkstore.Store
	hook func()
}

func (s *racingStore) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	if fn := s.hook; fn != nil {
		s.hook = nil
		defer fn()
	}
	return s.Store.WriteAt(ctx, id, stamp, p, off)
}

func TestSupersededWriteIsNotCached(t *testing.T) {
	backing, id := &racingStore{Store: memstore.New(0)}, chunkmeta.ID{Ino: 1}
	s := cache.New(backing, chunkBytes)
	defer s.Close()
	write := func(text string) {
		if err := s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), []byte(text), 0); err != nil {
			t.Fatal(err)
		}
	}
	backing.hook = func() { write("new") }
	write("old")
	got := make([]byte, 3)
	if _, err := s.ReadAt(t.Context(), id, got, 0); err != nil || string(got) != "new" {
		t.Errorf("read %q, %v", got, err)
	}
}

func TestSampleIsCachedAtItsFirstRead(t *testing.T) {
	f := newFixture(t)
	id := chunkmeta.ID{Ino: 2}
	sample := make([]byte, 256<<10)
	if err := f.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), sample, 0); err != nil {
		t.Fatal(err)
	}
	if _, err := f.ReadAt(t.Context(), id, sample, 0); err != nil || f.Bytes() != int64(len(sample)) {
		t.Errorf("read: %v; %d bytes are cached, want %d", err, f.Bytes(), len(sample))
	}
}

func TestLargeChunkIsCachedOnlyIfRepeated(t *testing.T) {
	f := newFixture(t)
	const readBytes = 4 << 10
	for i, want := range []int64{0, readBytes} {
		_, err := f.ReadAt(t.Context(), chunkmeta.ID{}, make([]byte, readBytes), 0)
		if err != nil || f.Bytes() != want {
			t.Errorf("read %d: %v; %d bytes are cached, want %d", i+1, err, f.Bytes(), want)
		}
	}
}
