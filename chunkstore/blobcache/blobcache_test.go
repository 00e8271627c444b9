package blobcache

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/memstore"
)

const blobBytes = 1<<20 + 77

var data, listings = Group{Name: "a"}, Group{Name: "a", Priority: High}

func newBlob(i byte) []byte {
	p := make([]byte, blobBytes)
	_, _ = rand.NewChaCha8([32]byte{i}).Read(p)
	return p
}

// newFull returns a cache on a disk that has room for its ten blobs.
func newFull(t *testing.T) (c *Cache) {
	c = New(Config{Dir: t.TempDir(), Limit: func() int64 { return 1 << 40 }, Free: func(string) (_, _ int64, _ error) {
		return 10*storedBytes(blobBytes) - c.Bytes(), 0, nil
	}})
	t.Cleanup(func() {
		c.Drop("a")
		if c.Bytes() != 0 {
			t.Errorf("%d bytes are left after Drop", c.Bytes())
		}
	})
	for i := range byte(12) {
		if err := c.Put(data, Key{i}, newBlob(i)); (err == ErrFull) != (i >= 10) {
			t.Fatalf("Put(%d) = %v", i, err)
		}
	}
	return c
}

func TestReadRanges(t *testing.T) {
	c := newFull(t)
	for _, r := range [][2]int{{0, blobBytes}, {4096, 8192}, {1, 4096}, {4095, 2}, {blobBytes - 1, 1}, {1 << 20, 77}} {
		p := make([]byte, r[1])
		if size, err := c.Read(data, Key{3}, p, r[0]); err != nil || size != blobBytes ||
			!bytes.Equal(p, newBlob(3)[r[0]:][:r[1]]) {
			t.Errorf("Read(%v) = %d, %v, or wrong data", r, size, err)
		}
	}
}

func TestEvictionKeepsTheOldestAndListings(t *testing.T) {
	c := newFull(t)
	if err := c.Put(listings, Key{}, newBlob(0)); err != nil {
		t.Fatal(err)
	}
	c.Reclaim(8 * storedBytes(blobBytes))
	_, first := c.Stat(data, Key{0})
	_, listed := c.Stat(listings, Key{})
	if _, err := c.Read(data, Key{1}, make([]byte, 1), 0); err != ErrMiss || !first || !listed {
		t.Errorf("the second blob: %v; kept the first: %v, the listing: %v", err, first, listed)
	}
}

func TestLowPriorityTakesOnlyUnusedSpace(t *testing.T) {
	c := newFull(t)
	low := Group{Name: "b", Priority: Low}
	defer c.Drop(low.Name)
	c.stacks[data].used = time.Time{}
	if c.MakeRoom(low, blobBytes) {
		t.Error("an idle group has been displaced")
	}

	c.Drop(data.Name)
	for _, g := range []Group{low, data} {
		for i := range byte(10) {
			if err := c.Put(g, Key{i}, newBlob(i)); err != nil {
				t.Fatalf("Put(%v, %d) = %v", g, i, err)
			}
		}
	}
}

func TestCorruptBlobBecomesAMiss(t *testing.T) {
	c := newFull(t)
	if _, err := c.stacks[data].file.WriteAt(make([]byte, storedBytes(blobBytes)), 0); err != nil {
		t.Fatal(err)
	}
	for _, want := range []error{errCorrupt, ErrMiss} {
		if _, err := c.Read(data, Key{0}, make([]byte, 10), 5000); err != want {
			t.Errorf("Read = %v, want %v", err, want)
		}
	}
}

func TestOnlyUnreadBlobsYieldToDemand(t *testing.T) {
	for read, want := range map[byte]bool{0: true, 5: true, 9: false} {
		c, evicted := newFull(t), false
		for i := range byte(100) {
			if i < read { // as in a shuffled epoch
				if _, err := c.Read(data, Key{i}, make([]byte, 1), 0); err != nil {
					t.Fatal(err)
				}
			}
			evicted = evicted || c.NoteRefusal(data, blobBytes)
		}
		if evicted != want || c.MakeRoom(data, blobBytes) != want {
			t.Errorf("with %d of 10 blobs in use: evicted = %t", read, evicted)
		}
	}
}

func TestHotBlobIsServedFromMemory(t *testing.T) {
	c := newFull(t)
	memory := cache.New(memstore.New(0), 4*blobBytes)
	defer memory.Close()
	c.cfg.Memory = func() *cache.Store { return memory }
	expect := func(want []byte, off int) {
		t.Helper()
		p := make([]byte, blobBytes-off)
		if _, err := c.Read(data, Key{0}, p, off); err != nil || !bytes.Equal(p, want[off:]) {
			t.Fatalf("Read at %d: %v, or wrong data", off, err)
		}
	}
	expect(newBlob(0), 0)
	expect(newBlob(0), 0)
	if err := c.stacks[data].file.Truncate(0); err != nil {
		t.Fatal(err)
	}
	expect(newBlob(0), 5000)
	if _, err := c.Read(data, Key{1}, make([]byte, blobBytes), 0); err == nil || memory.Bytes() > 2*blobBytes {
		t.Errorf("read of a lost blob: %v, with %d bytes in memory", err, memory.Bytes())
	}

	c.Drop(data.Name)
	if err := c.Put(data, Key{0}, newBlob(1)); err != nil {
		t.Fatal(err)
	}
	expect(newBlob(1), 0)
}

func TestCacheCrossesNoEvictionThreshold(t *testing.T) {
	const percent = 10 << 30
	for free, want := range map[float64]float64{100: 16, 16: 15.5, 14: 11, 11: 10.5, 9: 4.5, 1: 0.5} {
		total := int64(100 * percent)
		c := New(Config{Limit: func() int64 { return total }, Free: func(string) (_, _ int64, _ error) {
			return int64(free * percent), total, nil
		}})
		if left := int64(free*percent) - c.measureRoom(0); left != int64(want*percent) {
			t.Errorf("of %v %%, the cache leaves %v %% free, want %v %%", free, float64(left)/percent, want)
		}
	}
}
