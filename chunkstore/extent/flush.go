package extent

import (
	"context"
	"errors"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/failpoint"
)

var (
	beforeFlush = failpoint.New("chunk.flush.before")
	afterFlush  = failpoint.New("chunk.flush.after")
)

// groupCommit lets concurrent callers share one flush.
type groupCommit struct {
	running sync.Mutex // held during a flush
	mu      sync.Mutex
	next    *flushRound // the round that new callers join; not started yet
}

type flushRound struct {
	done chan struct{}
	err  error
}

// do returns the result of a flush that starts after the call. The first caller of a round runs it,
// and the others wait.
func (g *groupCommit) do(ctx context.Context, flush func() error) error {
	g.mu.Lock()
	r := g.next
	leader := r == nil
	if leader {
		r = &flushRound{done: make(chan struct{})}
		g.next = r
	}
	g.mu.Unlock()
	if leader {
		// A flush that is already running may have started before the caller's write, so it does not count. Callers
		// join this round while it waits for that one, and the round is closed before its own flush starts. The
		// leader ignores ctx, because the others depend on it.
		g.running.Lock()
		g.mu.Lock()
		g.next = nil
		g.mu.Unlock()
		r.err = flush()
		g.running.Unlock()
		close(r.done)
	}
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// makeDurable joins a flush. It succeeds even if the journal has no room for the flush mark, without which
// recovery merely verifies more.
func (s *Store) makeDurable(ctx context.Context) error {
	err := s.flusher.do(ctx, s.flush)
	if errors.Is(err, syscall.ENOSPC) && !errors.Is(err, chunkstore.ErrFailed) {
		return nil
	}
	return err
}

// flush makes all previously acknowledged mutations durable. s.flusher.running must be held.
//
// Data and journal are synced in parallel, so a record may become durable before its data. After
// power loss, recovery therefore verifies the data of every record past the last flush mark. The
// mark is appended after this flush and becomes durable with the next one. Replaced sectors are
// reused only then, so the data that recovery verifies is never overwritten.
func (s *Store) flush() error {
	// Seal before reading the journal's end, so that this flush covers every record that replaced those sectors.
	// They need two flushes to become free, which is why even an idle store flushes while some are pending.
	pendingFrees := s.deferred.sealBatch()
	end, last, err := s.journal.state()
	if err != nil || last <= s.flushed && !pendingFrees {
		return err
	}
	start := time.Now()

	// The count that triggers an early flush is reset first, so that writes during this flush count toward the
	// next.
	s.written.Store(0)

	// After a failed fsync, Linux marks the pages clean, and a retry would succeed without writing them. So the
	// failure is permanent.
	if err := s.flushFiles(); err != nil {
		return s.journal.fail(err)
	}

	// A completed flush proves that the disk responds; see CountTransfers.
	s.transfers.Add(1)
	s.flushSeconds.Observe(time.Since(start).Seconds())

	// A flush that ran only for pending frees has nothing new to mark. The mark may use the journal's reserve,
	// because a full disk gets sectors back only through flushes.
	if last > s.flushed {
		if err := s.journal.append(&record{Kind: kindFlushMark, Flushed: end}, true); err != nil {
			return err
		}
		s.flushed = end
		s.durableMarker.Set(end)
	}
	s.deferred.releaseTo(s.alloc)
	return nil
}

// flushWithMark flushes and then syncs the flush mark too, leaving nothing for recovery to verify.
func (s *Store) flushWithMark() error {
	s.flusher.running.Lock()
	defer s.flusher.running.Unlock()
	if err := s.flush(); err != nil {
		return err
	}
	if err := s.journal.file.Sync(); err != nil {
		return s.journal.fail(err)
	}
	s.durableMarker.Sync()
	return nil
}

func (s *Store) flushFiles() error {
	if err := beforeFlush.Pass(); err != nil {
		return err
	}
	var g errgroup.Group
	for _, d := range *s.alloc.files.Load() {
		// The flag is cleared before the sync. Clearing it afterwards would lose a write that completes in between.
		if d.dirty.Swap(false) {
			g.Go(d.Sync)
		}
	}
	if err := errors.Join(s.journal.file.Sync(), g.Wait()); err != nil {
		return err
	}
	return afterFlush.Pass()
}
