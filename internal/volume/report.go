package volume

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

const (
	reportDelay    = 10 * time.Millisecond // lets a burst of closes share one command
	maxReportFiles = 1024                  // files per command
)

// reportQueue holds the writers whose state must be sent to the leader. A single goroutine sends
// all reports, which keeps those of a file in order.
type reportQueue struct {
	wake   chan struct{}
	urgent chan struct{} // cuts the batching delay short

	aborts, abortsFlushed atomic.Int64 // failed mutations; those that flushAborts has waited for

	mu      sync.Mutex
	batches []*reportBatch // not yet sent, oldest first
	last    *reportBatch   // newest batch, sent or not
}

type reportBatch struct {
	writers []*writer
	done    chan struct{} // closed when the batch is committed
}

func newReportQueue() reportQueue {
	return reportQueue{wake: make(chan struct{}, 1), urgent: make(chan struct{}, 1)}
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// add returns a batch that will report the current or a later state of w.
func (q *reportQueue) add(w *writer) *reportBatch {
	q.mu.Lock()
	defer q.mu.Unlock()
	if w.queued == nil {
		if len(q.batches) == 0 || len(q.last.writers) == maxReportFiles {
			q.last = &reportBatch{done: make(chan struct{})}
			q.batches = append(q.batches, q.last)
		}
		w.queued, q.last.writers = q.last, append(q.last.writers, w)
		w.everQueued = true
		signal(q.wake)
	}
	return w.queued
}

// take returns the oldest unsent batch, or nil.
func (q *reportQueue) take() *reportBatch {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.batches) == 0 {
		return nil
	}
	b := q.batches[0]
	q.batches = q.batches[1:]
	for _, w := range b.writers {
		w.queued = nil
	}
	return b
}

// reportLoop sends queued reports until the session ends.
func (s *session) reportLoop() {
	for {
		select {
		case <-s.reports.wake:
		case <-s.ctx.Done():
			return
		}
		select {
		case <-time.After(reportDelay):
		case <-s.reports.urgent:
		}
		for b := s.reports.take(); b != nil; b = s.reports.take() {
			if err := s.sendReports(b); err != nil && s.ctx.Err() == nil {
				// The leader recovers the sizes when the session times out.
				s.v.log.Error("write report rejected; starting a new session", zap.Uint64("session", s.id), zap.Error(err))
				s.markExpired()
			}
		}
	}
}

// sendReports commits the reports of b, in as many commands as their size requires.
func (s *session) sendReports(b *reportBatch) error {
	var files []command.WriteReport
	ranges := 0
	for i, w := range b.writers {
		r := w.takeReport()
		for ; len(r.Overwrites) > command.MaxOverwrites; r.Overwrites = r.Overwrites[command.MaxOverwrites:] {
			if _, err := s.commitReports(command.WriteReport{Ino: r.Ino, Generation: r.Generation, Overwrites: r.Overwrites[:command.MaxOverwrites]}); err != nil {
				return err
			}
		}
		files, ranges = append(files, r), ranges+len(r.Unsynced)+len(r.Overwrites)
		if ranges < command.MaxOverwrites && i+1 < len(b.writers) {
			continue
		}
		version, err := s.commitReports(files...)
		if err != nil {
			return err
		}
		for j, w := range b.writers[i+1-len(files) : i+1] {
			w.finishReport(&files[j], version)
		}
		files, ranges = nil, 0
	}
	close(b.done)
	return nil
}

func (s *session) commitReports(files ...command.WriteReport) (version uint64, err error) {
	// Closes are not idempotent, so retry indefinitely with the same sequence number.
	res, err := s.mutateWithTimeout(s.ctx, forever, &posix.Cred{}, &command.ReportWrites{Files: files})
	return res.Attr.Version, err
}

// awaitBatch sends b without delay and waits for its commit. After a timeout or cancellation, b is
// still sent in the background.
func (s *session) awaitBatch(ctx context.Context, b *reportBatch) error {
	signal(s.reports.urgent)
	select {
	case <-b.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(s.v.cfg.Timeout):
		return &unavailableError{errors.New("write report timed out")}
	case <-s.ctx.Done():
		if s.v.ctx.Err() != nil {
			return ErrClosed
		}
		return errSessionEnded
	}
}

// awaitReports waits until all reports queued so far are committed.
func (s *session) awaitReports(ctx context.Context) error {
	s.reports.mu.Lock()
	last := s.reports.last
	s.reports.mu.Unlock()
	if last == nil {
		return nil
	}
	return s.awaitBatch(ctx, last)
}

// queueUnreported queues a report for every file with unreported writes.
func (s *session) queueUnreported() {
	for _, w := range s.writers.all() {
		if !w.isClean() {
			s.reports.add(w)
		}
	}
}

// flushAborts waits until the leader knows of failed writes. It precedes lock commands, because
// such a write could otherwise arrive after those of the lock's next holder.
func (s *session) flushAborts(ctx context.Context) error {
	n := s.reports.aborts.Load()
	if n == s.reports.abortsFlushed.Load() {
		return nil
	}
	for _, w := range s.writers.all() {
		if err := w.finishAbort(ctx); err != nil {
			return err
		}
	}
	storeMax(&s.reports.abortsFlushed, n)
	return nil
}
