package volume

import (
	"context"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

const (
	reportDelay    = 10 * time.Millisecond // lets a burst of closes share one command
	maxReportFiles = 1024                  // files per command
)

// reportQueue holds a session's unsent write reports. A write report gives the leader the size,
// block count and mtime of a file, usually when it is closed.
type reportQueue struct {
	mu       sync.Mutex
	queue    []command.WriteReport
	inFlight []command.WriteReport // the batch being sent
	wake     chan struct{}
	send     chan struct{} // semaphore: one sender at a time
}

func newReportQueue() reportQueue {
	return reportQueue{wake: make(chan struct{}, 1), send: make(chan struct{}, 1)}
}

func (r *reportQueue) add(w ...command.WriteReport) {
	r.mu.Lock()
	r.queue = append(r.queue, w...)
	r.mu.Unlock()
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

func (r *reportQueue) take() []command.WriteReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := min(len(r.queue), maxReportFiles)
	w := r.queue[:n:n]
	if r.queue = r.queue[n:]; len(r.queue) == 0 {
		r.queue = nil
	}
	r.inFlight = w
	return w
}

// adoptMtime is writeState.adoptMtime for the file's queued reports. It returns false if one of
// them is already in flight.
func (r *reportQueue) adoptMtime(a *posix.Attr, sentAt posix.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := range r.inFlight {
		if r.inFlight[i].Ino == a.Ino && r.inFlight[i].Mtime != 0 {
			return false
		}
	}
	for i := range r.queue {
		if w := &r.queue[i]; w.Ino == a.Ino && w.Mtime != 0 && w.Mtime <= sentAt {
			w.Mtime = a.Mtime
		}
	}
	return true
}

// reportLoop sends queued reports after a short batching delay, until the session ends.
func (s *session) reportLoop() {
	for {
		select {
		case <-s.reports.wake:
		case <-s.ctx.Done():
			return
		}
		select {
		case <-time.After(reportDelay):
		case <-s.ctx.Done():
			return
		}
		if err := s.flushReports(); err != nil && s.ctx.Err() == nil {
			s.v.log.Warn("write report failed; file sizes will be reconciled from the targets", zap.Uint64("session", s.id), zap.Error(err))
		}
	}
}

// flushReports sends all queued reports. It retries until the leader responds or the session ends.
func (s *session) flushReports() error {
	select {
	case s.reports.send <- struct{}{}:
		defer func() { <-s.reports.send }()
	case <-s.ctx.Done():
		return errSessionEnded
	}
	for {
		files := s.reports.take()
		if len(files) == 0 {
			return nil
		}
		// Reports are not idempotent, so retry indefinitely with the same sequence number.
		if _, err := s.mutateWithTimeout(s.ctx, forever, &posix.Cred{}, &command.ReportWrites{Files: files}); err != nil {
			return err
		}
	}
}

// awaitReports runs flushReports but stops waiting when ctx is done or the timeout expires. The
// flush then continues in the background.
func (s *session) awaitReports(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, s.v.cfg.Timeout)
	defer cancel()
	done := make(chan error, 1)
	if !s.v.spawn(func() { done <- s.flushReports() }) {
		return ErrClosed
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
