package cache_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/memstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// slowStore returns what a chunk held a second ago, and counts the bytes.
type slowStore struct {
	chunkstore.Store
	bytes atomic.Int64
}

func (s *slowStore) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	n, err := s.Store.ReadAt(ctx, id, p, off)
	s.bytes.Add(int64(n))
	select {
	case <-time.After(time.Second):
		return n, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

func writeRandom(t *testing.T, s chunkstore.Store, seed byte, n int) {
	p := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(p)
	if err := s.WriteAt(t.Context(), chunkmeta.ID{}, chunkmeta.AtVersion(1), p, 0); err != nil {
		t.Fatal(err)
	}
}

// Two waves of hosts read a chunk. The second needs the disk only if the chunk does not fit into the cache.
func TestConcurrentReadsShareTheDisk(t *testing.T) {
	for limit, want := range map[int64]int64{chunkBytes: chunkBytes, 4096: 2 * chunkBytes} {
		synctest.Test(t, func(t *testing.T) {
			disk := &slowStore{Store: memstore.New(0)}
			s := cache.New(disk, limit)
			defer s.Close()
			writeRandom(t, s, 0, chunkBytes)
			for range 2 {
				var hosts sync.WaitGroup
				for range 16 {
					hosts.Go(func() {
						if _, err := s.ReadAt(t.Context(), chunkmeta.ID{}, make([]byte, chunkBytes), 0); err != nil {
							t.Error(err)
						}
					})
				}
				hosts.Wait()
			}
			if got := disk.bytes.Load(); got != want || s.Bytes() > limit {
				t.Errorf("limit %d: read %d bytes from disk, want %d; %d are cached", limit, got, want, s.Bytes())
			}
		})
	}
}

// Among writes and canceled reads, each read returns what the backing store held when it began.
func TestSharedReadsMatchTheStore(t *testing.T) {
	const span = 100 << 10
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			oracle := memstore.New(0)
			s := cache.New(&slowStore{Store: oracle}, 1+random.Int64N(span))
			defer s.Close()
			var readers sync.WaitGroup
			defer readers.Wait()
			for step := range byte(100) {
				// A follower of a canceled read starts over, and might then see a later write. Each seed therefore
				// has only one of the two.
				if step == 0 || seed%2 == 0 && random.IntN(10) == 0 {
					writeRandom(t, s, step, 1+random.IntN(span))
				}
				timeout := time.Hour
				if seed%2 == 1 && random.IntN(3) == 0 {
					timeout = time.Second / 2
				}
				off := random.Int64N(span)
				want := make([]byte, 1+random.IntN(span))
				wantN, wantErr := oracle.ReadAt(t.Context(), chunkmeta.ID{}, want, off)
				readers.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), timeout)
					defer cancel()
					got := make([]byte, len(want))
					defer clear(got) // no follower may still depend on it
					n, err := s.ReadAt(ctx, chunkmeta.ID{}, got, off)
					if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
						return
					}
					if !errors.Is(err, wantErr) || !bytes.Equal(got[:n], want[:wantN]) {
						t.Errorf("seed %d, step %d: %d, %v, or wrong data; want %d, %v",
							seed, step, n, err, wantN, wantErr)
					}
				})
				time.Sleep(time.Duration(1+random.IntN(100)) * time.Millisecond)
			}
		})
	}
}
