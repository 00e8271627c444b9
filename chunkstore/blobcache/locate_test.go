package blobcache

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// serveLocally connects a short-circuit client to c.
func serveLocally(t *testing.T, c *Cache) (*shortcircuit.Client, *shortcircuit.SharedState) {
	shared, err := shortcircuit.NewSharedState()
	if err != nil {
		t.Fatal(err)
	}
	shared.ExtendLease(time.Now().Add(time.Hour))
	c.cfg.OnEvict = func() { shared.Invalidate(shortcircuit.CachedBlobs) }

	instance := rand.Uint64()
	var server sync.WaitGroup
	server.Go(func() {
		open := func(_ placement.TargetID, file uint32) (*os.File, error) { return c.OpenFile(file) }
		if err := shortcircuit.Serve(t.Context(), instance, shared, zones.New(1), open); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(func() {
		server.Wait()
		c.cfg.OnEvict = nil
		_ = shared.Close()
	})

	for range 1000 {
		if client, err := shortcircuit.Dial(instance); err == nil {
			t.Cleanup(client.Close)
			return client, shared
		}
		time.Sleep(10 * time.Millisecond) // for the listener
	}
	t.Fatal("the server does not listen")
	return nil, nil
}

// Any range of any blob reads the same by its location, until an eviction makes that stale.
func TestShortCircuitReadsMatchTheBlob(t *testing.T) {
	c := newFull(t)
	c.Drop(data.Name)
	client, shared := serveLocally(t, c)
	random := rand.New(rand.NewPCG(1, 2))
	choose := func(limit int) int {
		n := random.IntN(limit + 1)
		return []int{n, n, n - n%blockBytes, n % blockBytes, limit}[random.IntN(5)]
	}

	for i := range byte(100) {
		key := Key{i, ^i, 3, 4}
		blob := newBlob(i)[:max(1, choose(blobBytes))]
		off := choose(len(blob) - 1)
		buf := bufpool.Get(max(1, choose(len(blob)-off)))
		base := random.IntN(3)
		if err := c.Put(data, key, blob); err != nil {
			t.Fatal(err)
		}

		stamp := shared.Stamp(shortcircuit.CachedBlobs)
		l := &chunkmeta.Location{Length: int64(base*blockBytes + len(blob))}
		if _, err := c.Locate(data, key, off, len(buf.B), uint32(base), l); err != nil {
			t.Fatal(err)
		}
		read := func() (int, error) {
			mode := shortcircuit.Mode{Once: i%2 == 0, Interruptible: true}
			at := int64(base*blockBytes + off)
			return client.Read(t.Context(), 0, shortcircuit.CachedBlobs, stamp, l, buf.B, at, mode)
		}
		if n, err := read(); err != nil || !bytes.Equal(buf.B[:n], blob[off:][:len(buf.B)]) {
			t.Fatalf("%d bytes at %d of %d: got %d, %v, or wrong data", len(buf.B), off, len(blob), n, err)
		}

		if i%8 == 7 {
			c.Drop(data.Name)
			if _, err := read(); !errors.Is(err, shortcircuit.ErrStale) {
				t.Fatalf("read after an eviction: %v", err)
			}
		}
		buf.Release()
	}
}
