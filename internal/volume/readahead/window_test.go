package readahead

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/volume/route"
)

const (
	page, request, mib = 4 << 10, 128 << 10, 1 << 20
	roundTrip          = time.Millisecond
)

// server holds a file whose pages begin with their offset plus the version.
type server struct {
	File
	t            *testing.T
	pool         *Pool
	version      atomic.Uint64
	calls, bytes atomic.Int64
	fail         func(off int64) error // may be nil
}

func withServer(t *testing.T, test func(*testing.T, *server)) {
	synctest.Test(t, func(t *testing.T) {
		s := &server{t: t, pool: &Pool{Limits: smallHost, Tasks: wait.NewGroup()}}
		s.File = File{Read: s.serve, Size: 128*mib + page, ChunkBytes: 4 * mib}
		test(t, s)
		time.Sleep(3 * idleTime)
		s.pool.Tasks.Stop()()
		if s.pool.bytes.Load() != 0 || s.pool.windows.Load() != 0 {
			t.Errorf("%d idle windows hold %d bytes", s.pool.windows.Load(), s.pool.bytes.Load())
		}
	})
}

func (s *server) serve(_ context.Context, p []byte, off int64) (int, error) {
	s.calls.Add(1)
	s.bytes.Add(int64(len(p)))
	defer time.Sleep(roundTrip)
	for i := 0; i < len(p); i += page {
		if s.fail != nil {
			if err := s.fail(off + int64(i)); err != nil {
				return i, err
			}
		}
		binary.LittleEndian.PutUint64(p[i:], uint64(off)+uint64(i)+s.version.Load())
	}
	return len(p), nil
}

// scan reads and checks a range in the kernel's request size.
func (s *server) scan(w *Window, off, end int64) (err error) {
	for buf := make([]byte, request); off < end && err == nil; off += request {
		p, n := buf[:min(request, end-off)], 0
		if w.Observe(s.pool, off, len(p)) {
			n, err = w.Read(s.t.Context(), s.pool, &s.File, p, off, nil)
		}
		for i := 0; i < n; i += page {
			if got := binary.LittleEndian.Uint64(p[i:]); got != uint64(off)+uint64(i)+s.version.Load() {
				s.t.Errorf("offset %d has %d", off+int64(i), got)
				break
			}
		}
		if n < len(p) && err == nil {
			_, err = s.serve(s.t.Context(), p[n:], off+int64(n))
		}
	}
	return err
}

func TestSequentialReaderGetsWholeChunks(t *testing.T) {
	for _, swapped := range []int64{0, request} {
		withServer(t, func(t *testing.T, s *server) {
			w, start := &Window{}, time.Now()
			for off := int64(0); off < 128*mib; off += request {
				_ = s.scan(w, off^swapped, off^swapped+request)
			}
			if waits := time.Since(start) / roundTrip; s.calls.Load() > 60 || s.bytes.Load() != s.Size || waits > 24 {
				t.Errorf("1024 reads cost %d calls, %d bytes and %d waits", s.calls.Load(), s.bytes.Load(), waits)
			}
		})
	}
}

// Each request takes a round trip, so only more of them in flight can make a reader faster.
func TestThroughputGrowsWithTheHost(t *testing.T) {
	measure := func(cpus int, memory int64) (elapsed time.Duration) {
		withServer(t, func(_ *testing.T, s *server) {
			s.pool.Limits = ChooseLimits(cpus, memory)
			s.Size = 1024 * mib
			start := time.Now()
			_ = s.scan(&Window{}, 0, s.Size)
			elapsed = time.Since(start)
		})
		return elapsed
	}
	small := measure(2, 1<<40)
	large := measure(32, 1<<40)
	limited := measure(32, 1<<30)
	if 2*large > small || limited <= small {
		t.Errorf("2 CPUs take %v, 32 take %v, and %v with little memory", small, large, limited)
	}
}

// Readers of any pattern get the right bytes, and none from before a write that had completed when they began.
func TestReadersBesideAWriter(t *testing.T) {
	for seed := range uint64(8) {
		withServer(t, func(t *testing.T, s *server) {
			s.Size = 32 * mib
			s.ChunkBytes = []int64{4 * mib, 25 * page}[seed%2]
			var threads sync.WaitGroup
			var w Window
			patterns := []pattern{sequential(request), sequential(75 * page), mapTensors, records(page, mib, request)}
			for i, generate := range patterns {
				r := rand.New(rand.NewPCG(seed, uint64(i)))
				threads.Go(func() {
					buf := make([]byte, mib)
					for _, read := range generate(r, s.Size) {
						if r.IntN(200) == 0 {
							s.version.Add(1)
						}
						if err := s.checkRead(&w, buf[:read.length()], read.off); err != nil {
							t.Errorf("seed %d: %v", seed, err)
							return
						}
					}
				})
			}
			threads.Wait()
		})
	}
}

// checkRead reads like a mount that is descheduled between its steps.
func (s *server) checkRead(w *Window, p []byte, off int64) error {
	if !w.Observe(s.pool, off, len(p)) {
		return nil
	}
	f := s.File
	f.Version.Committed = s.version.Load()
	time.Sleep(roundTrip / 8)
	var loan Loan
	n, err := w.Read(s.t.Context(), s.pool, &f, p, off, &loan)
	defer loan.Buffer.Release()
	if loan.Data != nil {
		p = loan.Data
	}
	time.Sleep(roundTrip / 4)
	for i := 0; i < n; i += page {
		at := uint64(off) + uint64(i)
		version := binary.LittleEndian.Uint64(p[i:]) - at
		if version < f.Version.Committed || version > s.version.Load() {
			return fmt.Errorf("offset %d has version %d, want %d", at, version, f.Version.Committed)
		}
	}
	return err
}

func TestReopeningForEachTensorWastesLittle(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		const tensors, size = 16, 8 * mib
		for _, i := range rand.New(rand.NewPCG(1, 2)).Perm(tensors) {
			var w Window
			w.Open(s.pool, 1)
			_ = s.scan(&w, int64(i)*size, int64(i+1)*size)
			w.Close(s.pool, 1)
		}
		if s.bytes.Load() > (tensors+1)*size || s.calls.Load() > 16*tensors {
			t.Errorf("%d MiB cost %d calls and %d MiB", tensors*size/mib, s.calls.Load(), s.bytes.Load()/mib)
		}
	})
}

func TestOutdatedBlocksAreDiscarded(t *testing.T) {
	for _, change := range []func(*server){
		func(s *server) { s.Version.Committed++ },
		func(s *server) { s.Version.Local++ },
		func(*server) { time.Sleep(time.Second) },
	} {
		withServer(t, func(_ *testing.T, s *server) {
			w := &Window{}
			s.Version.MaxAge = time.Second
			_ = s.scan(w, 0, 8*mib)
			time.Sleep(roundTrip)
			s.version.Add(1)
			change(s)
			_ = s.scan(w, 8*mib, 32*mib)
		})
	}
}

func TestWindowFollowsTheNodesSpeed(t *testing.T) {
	// Each request has a goroutine, so those that start together can reach the node in any order. A few virtual
	// nanoseconds decide that order.
	for seed := range uint64(4) {
		delays := rand.New(rand.NewPCG(seed, 0)).Perm(64 * mib / minBlockBytes)
		withServer(t, func(t *testing.T, s *server) {
			s.pool.Limits = ChooseLimits(100, 1<<40)
			var mu sync.Mutex
			var longest time.Duration
			drained := time.Now()

			// The node sends the first half of the file at 1 MiB/s.
			s.Read = func(ctx context.Context, p []byte, off int64) (int, error) {
				if off < 64*mib {
					time.Sleep(time.Duration(delays[off/minBlockBytes]))
					mu.Lock()
					delay := max(time.Until(drained), 0) + time.Duration(len(p))*time.Second/mib
					drained = time.Now().Add(delay)
					longest = max(longest, delay)
					mu.Unlock()
					time.Sleep(delay)
				}
				return s.serve(ctx, p, off)
			}
			var w Window
			_ = s.scan(&w, 0, 64*mib)
			start := time.Now()
			_ = s.scan(&w, 64*mib, s.Size)
			if waits := time.Since(start) / roundTrip; longest > 2*maxQueueTime || waits > 10 {
				t.Errorf("seed %d: a block took %v, and the fast half %d round trips", seed, longest, waits)
			}
		})
	}
}

func TestLateReaderDoesNotInheritATimeout(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		const timeout = time.Second
		s.Read = func(context.Context, []byte, int64) (int, error) {
			time.Sleep(timeout)
			return 0, route.ErrUnavailable
		}
		var w Window
		_ = s.scan(&w, 0, minReadsFromStart*request)
		time.Sleep(timeout - 2*roundTrip)
		if err := s.scan(&w, minReadsFromStart*request, (minReadsFromStart+1)*request); err != nil {
			t.Errorf("a read that waited for one round trip failed: %v", err)
		}
	})
}

func TestSlowReaderLeavesOthersTheirBlocks(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		s.Version.MaxAge = time.Second
		var w Window
		_ = s.scan(&w, 0, mib)
		time.Sleep(s.Version.MaxAge)
		_ = s.scan(&w, 64*mib, 80*mib)
		_ = s.scan(&w, mib, mib+request)
		if n, err := w.Read(t.Context(), s.pool, &s.File, make([]byte, request), 80*mib, nil); n != request {
			t.Errorf("the fast reader found %d bytes: %v", n, err)
		}
	})
}

func TestReadersShareThePool(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		windows := make([]Window, 100)
		for i := range windows {
			_ = s.scan(&windows[i], 0, 8*mib)
			if s.pool.bytes.Load() > s.pool.PoolBytes {
				t.Fatalf("%d windows hold %d bytes", i+1, s.pool.bytes.Load())
			}
		}
	})
}

func TestThreadsShareAWindow(t *testing.T) {
	withServer(t, func(_ *testing.T, s *server) {
		var threads sync.WaitGroup
		w := &Window{}
		for i := range int64(4) {
			threads.Go(func() {
				_ = s.scan(w, 0, (i+1)*16*mib)
				w.Close(s.pool, 1)
			})
		}
		threads.Wait()
	})
}

func TestFailureStaysInItsRange(t *testing.T) {
	const bad, timeout = 33 * mib, 30 * time.Second
	for cause, chunk := range map[error]int64{syscall.EIO: 4 * mib, route.ErrUnavailable: request} {
		withServer(t, func(t *testing.T, s *server) {
			s.ChunkBytes, s.fail = chunk, func(off int64) error {
				if off != bad {
					return nil
				}
				if cause == route.ErrUnavailable {
					time.Sleep(timeout)
				}
				return cause
			}
			w, start := &Window{}, time.Now()
			if err := s.scan(w, 0, bad); err != nil || time.Since(start) > time.Second {
				t.Errorf("before the failure: %v after %v", err, time.Since(start))
			}
			if err := s.scan(w, bad, bad+request); err != cause || time.Since(start) > timeout+time.Second {
				t.Errorf("got %v after %v, want %v", err, time.Since(start), cause)
			}
			if err := s.scan(w, bad+request, s.Size); err != nil {
				t.Errorf("after the failure: %v", err)
			}
		})
	}
}
