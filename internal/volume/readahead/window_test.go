package readahead

import (
	"context"
	"encoding/binary"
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
		s := &server{t: t, pool: &Pool{Tasks: wait.NewGroup()}}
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
		if w.Observe(off, len(p)) {
			n, err = w.Read(s.t.Context(), s.pool, &s.File, p, off)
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

func TestRandomReadsWasteLittle(t *testing.T) {
	for size, limit := range map[int64]float64{page: 1, mib: 1.02, 4 * mib: 1.4, 32 * mib: 1.4} {
		withServer(t, func(t *testing.T, s *server) {
			w, random := &Window{}, rand.New(rand.NewPCG(1, 2))
			s.Size = 1 << 40
			for range 20 {
				off := random.Int64N(1<<20) * page
				_ = s.scan(w, off, off+size)
			}
			if ratio := float64(s.bytes.Load()) / float64(20*size); ratio > limit {
				t.Errorf("reads of %d bytes fetch %.2f times as much", size, ratio)
			}
		})
	}
}

func TestStridedReadsWasteNothing(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		w := &Window{}
		for off := int64(0); off < 64*mib; off += 2 * request {
			_ = s.scan(w, off, off+request)
		}
		if s.bytes.Load() != 32*mib {
			t.Errorf("reading 32 MiB has fetched %d bytes", s.bytes.Load())
		}
	})
}

func TestOutdatedBlocksAreDiscarded(t *testing.T) {
	for _, change := range []func(*server){
		func(s *server) { s.Version[1]++ },
		func(s *server) { s.MaxAge = time.Second },
	} {
		withServer(t, func(_ *testing.T, s *server) {
			w := &Window{}
			_ = s.scan(w, 0, 8*mib)
			time.Sleep(time.Second + roundTrip)
			s.version.Add(1)
			change(s)
			_ = s.scan(w, 8*mib, 32*mib)
		})
	}
}

func TestReadersShareThePool(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		windows := make([]Window, 100)
		for i := range windows {
			_ = s.scan(&windows[i], 0, 8*mib)
			if s.pool.bytes.Load() > PoolBytes {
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
				w.Discard()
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
