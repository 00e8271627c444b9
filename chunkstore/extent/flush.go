package extent

import (
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/failpoint"
)

var (
	beforeFlush = failpoint.New("chunk.flush.before")
	afterFlush  = failpoint.New("chunk.flush.after")
)

// flusher lets all who wait for a flush share the next one.
type flusher struct {
	running sync.Mutex // held during a flush
	mu      sync.Mutex
	next    *round // not begun
}

type round struct {
	done chan struct{}
	err  error
}

// share runs flush, or waits for a run of it that begins after share was called.
func (f *flusher) share(ctx context.Context, flush func() error) error {
	f.mu.Lock()
	r := f.next
	mine := r == nil
	if mine {
		r = &round{done: make(chan struct{})}
		f.next = r
	}
	f.mu.Unlock()
	if mine {
		f.running.Lock()
		f.mu.Lock()
		f.next = nil
		f.mu.Unlock()
		r.err = flush()
		f.running.Unlock()
		close(r.done)
	}
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// flush makes durable what was answered before it began. The data and the log are flushed at the same time: a record may become
// durable before its data, so a start after a loss of power checks the data of all records behind the last mark. A mark is
// written after the flush and is durable after the next one; only then are the replaced sectors used again, so what has to be
// checked is still there. s.flusher.running is held.
func (s *Store) flush() error {
	resting := s.rest.seal()
	end, last, err := s.log.state()
	if err != nil || last <= s.flushed && !resting {
		return err
	}
	start := time.Now()
	s.written.Store(0)
	if err := s.flushFiles(); err != nil {
		return s.log.stop(err)
	}
	s.metrics.flushes.Observe(time.Since(start).Seconds())
	if last > s.flushed {
		if err := s.log.append(&record{Kind: kindMark, Flushed: end}, true); err != nil {
			return err
		}
		s.flushed = end
		s.witness.Note(end)
	}
	s.space.release(s.rest.ripe())
	return nil
}

// settle makes everything durable, the last mark included, so that a start has nothing to check.
func (s *Store) settle() error {
	s.flusher.running.Lock()
	defer s.flusher.running.Unlock()
	if err := s.flush(); err != nil {
		return err
	}
	if err := s.log.file.Sync(); err != nil {
		return s.log.stop(err)
	}
	s.witness.Keep()
	return nil
}

func (s *Store) flushFiles() error {
	if err := beforeFlush.Pass(); err != nil {
		return err
	}
	var g errgroup.Group
	for _, d := range *s.space.files.Load() {
		if d.dirty.Swap(false) {
			g.Go(d.Sync)
		}
	}
	if err := errors.Join(s.log.file.Sync(), g.Wait()); err != nil {
		return err
	}
	return afterFlush.Pass()
}
