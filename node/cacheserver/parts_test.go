package cacheserver

import (
	"bytes"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/rpc/wire"
)

func TestCostOfPatterns(t *testing.T) {
	const size, kib = wire.SourceChunkBytes, 1 << 10
	stride := func(off, end, length, step int) (reads []span) {
		for ; off < end; off += step {
			reads = append(reads, span{off, off + length})
		}
		return reads
	}
	var shuffled []span
	for _, page := range rand.New(rand.NewPCG(1, 1)).Perm(size / 4096) {
		shuffled = append(shuffled, span{page * 4096, (page + 1) * 4096})
	}
	for name, tt := range map[string]struct {
		reads           []span
		requests, bytes int // at most
	}{
		"a header":           {[]span{{0, 16 * kib}}, 1, 256 * kib},
		"ten pages":          {shuffled[:10], 10, 384 * kib},
		"all pages":          {shuffled, 33, size},
		"a record":           {stride(1024*kib, 1536*kib, 128*kib, 128*kib), 3, 1024 * kib},
		"mount's readahead":  {stride(0, size, 256*kib, 256*kib), 1, size},
		"kernel's readahead": {stride(0, size, 128*kib, 128*kib), 2, size},
		"pages in order":     {stride(0, size, 4*kib, 4*kib), 3, size},
		"from the middle":    {stride(size/2, size, 128*kib, 128*kib), 5, size / 2},
	} {
		var d division
		for _, read := range tt.reads {
			d = d.extend(read, size)
		}
		fetched := 0
		for _, part := range d {
			fetched += part.length()
		}
		if len(d) > tt.requests || fetched > tt.bytes {
			t.Errorf("%s: %d requests for %d bytes, want at most %d for %d",
				name, len(d), fetched, tt.requests, tt.bytes)
		}
	}
}

// servedChunk is the second and last chunk of a file, for which a fetcher runs until the test ends.
type servedChunk struct {
	*fixture
	blob    wire.Blob
	data    []byte
	fetched atomic.Int64
}

func (f *fixture) serveChunk(size int64) *servedChunk {
	c := &servedChunk{fixture: f, data: make([]byte, size)}
	c.blob = wire.Blob{Path: "f", Size: wire.SourceChunkBytes + size, Off: wire.SourceChunkBytes, Len: size}
	_, _ = rand.NewChaCha8([32]byte{}).Read(c.data)
	go func() {
		for ctx := f.t.Context(); ctx.Err() == nil; {
			reply, _ := f.poll(ctx, &wire.PollFetchesRequest{Secret: secret, Fetcher: 1})
			for _, b := range reply.Blobs {
				c.fetched.Add(b.Len)
				f.supply(secret, b, string(c.data[b.Off-c.blob.Off:][:b.Len]))
			}
		}
	}()
	return c
}

// readAtRandom verifies a few concurrent reads.
func (c *servedChunk) readAtRandom(rng *rand.Rand) {
	var readers sync.WaitGroup
	for range 4 {
		off := rng.IntN(len(c.data)) * min(rng.IntN(10), 1)
		n := min(rng.IntN(1<<rng.IntN(20)), len(c.data)-off)
		readers.Go(func() {
			req := &wire.ReadSourceRequest{ID: secret.ID(), Blob: c.blob, Off: off, Len: n}
			_, buf, err := c.read(c.t.Context(), req, nil)
			if err == errEvicted { // by another reader's refusal
				_, buf, err = c.read(c.t.Context(), req, nil)
			}
			if err != nil || !bytes.Equal(buf.B, c.data[off:][:n]) {
				c.t.Errorf("%d bytes at %d of %d: %v, or wrong data", n, off, len(c.data), err)
				return
			}
			buf.Release()
		})
	}
	readers.Wait()
}

func (c *servedChunk) expectPrefetch(background, wantFull bool) {
	c.t.Helper()
	req := &wire.PrefetchRequest{ID: secret.ID(), Blob: c.blob, Background: background}
	reply, err := c.prefetch(c.t.Context(), req)
	if err != nil || reply.Full != wantFull {
		c.t.Errorf("prefetch: %+v, %v; want Full = %t", reply, err, wantFull)
	}
}

func TestEachByteIsFetchedOnce(t *testing.T) {
	for seed := range uint64(40) {
		runWithServer(t, func(f *fixture) {
			rng := rand.New(rand.NewPCG(seed, 0))
			c := f.serveChunk(1 + rng.Int64N(wire.SourceChunkBytes))
			f.limit.Store(1 << 30)
			for range rng.IntN(12) {
				c.readAtRandom(rng)
			}
			go c.expectPrefetch(true, false)
			c.readAtRandom(rng)
			synctest.Wait()
			c.readAtRandom(rng)
			if got := c.fetched.Load(); got != c.blob.Len {
				f.t.Errorf("seed %d: fetched %d bytes of %d", seed, got, c.blob.Len)
			}
		})
	}
}

func TestPartsSurviveFullCacheAndEviction(t *testing.T) {
	for seed := range uint64(10) {
		runWithServer(t, func(f *fixture) {
			rng := rand.New(rand.NewPCG(seed, 0))
			c := f.serveChunk(wire.SourceChunkBytes)
			for range 3 {
				f.limit.Store(1 << 30)
				c.readAtRandom(rng)
				f.limit.Store(0)
				c.readAtRandom(rng)
				f.cfg.Caches()[0].Reclaim(0)
				c.readAtRandom(rng)
				c.expectPrefetch(false, true)
			}
		})
	}
}

func TestOnlyTheBackgroundFillYieldsToDemand(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		c := f.serveChunk(100)
		a, _ := f.find(secret.ID(), nil)
		a.onDemand.Store(true)
		c.expectPrefetch(true, true)
		c.expectPrefetch(false, false)
		c.expectPrefetch(true, false)
	})
}

func TestFetcherWithoutShareGetsNoWork(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		req := &wire.PollFetchesRequest{Secret: secret, Fetcher: 2, Host: 7, Requests: 1}
		_, _ = f.poll(f.t.Context(), req)
		read := f.startRead(0)
		f.expectFetches(2, chunk)
		f.supply(secret, chunk, "abcdef")
		read("ab", nil)
	})
}
