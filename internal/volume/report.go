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
	reportDelay = 10 * time.Millisecond // lets the files of one burst share a command
	reportFiles = 1024                  // in one command
)

// reports are what a session still has to tell of files that it has closed.
type reports struct {
	mu     sync.Mutex
	queue  []command.Written
	leaves []command.Written // on their way
	wake   chan struct{}
	send   chan struct{} // holds a token while someone sends
}

func newReports() reports {
	return reports{wake: make(chan struct{}, 1), send: make(chan struct{}, 1)}
}

func (r *reports) add(w ...command.Written) {
	r.mu.Lock()
	r.queue = append(r.queue, w...)
	r.mu.Unlock()
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

func (r *reports) take() []command.Written {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := min(len(r.queue), reportFiles)
	w := r.queue[:n:n]
	if r.queue = r.queue[n:]; len(r.queue) == 0 {
		r.queue = nil
	}
	r.leaves = w
	return w
}

// saw has the reports of a file say the mtime that a lookup, asked for at the given time, has shown. It returns false when a
// report has left already.
func (r *reports) saw(a *posix.Attr, asked posix.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := range r.leaves {
		if r.leaves[i].Ino == a.Ino && r.leaves[i].Mtime != 0 {
			return false
		}
	}
	for i := range r.queue {
		if w := &r.queue[i]; w.Ino == a.Ino && w.Mtime != 0 && w.Mtime <= asked {
			w.Mtime = a.Mtime
		}
	}
	return true
}

// report sends what is queued, some moments after it came, until the session ends.
func (s *session) report() {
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
		if err := s.flush(); err != nil && s.ctx.Err() == nil {
			s.v.log.Warn("written files not reported", zap.Uint64("session", s.id), zap.Error(err))
		}
	}
}

// flush returns when everything queued before has been reported, or the session has ended.
func (s *session) flush() error {
	select {
	case s.reports.send <- struct{}{}:
		defer func() { <-s.reports.send }()
	case <-s.ctx.Done():
		return errEnded
	}
	for {
		files := s.reports.take()
		if len(files) == 0 {
			return nil
		}
		// With a new number it would act twice: the same one is sent until it is answered or the session over.
		if _, err := s.mutateFor(s.ctx, forever, &posix.Cred{}, &command.Report{Files: files}); err != nil {
			return err
		}
	}
}

// awaitReports is flush for a caller who does not wait for ever. What is under way goes on without him.
func (s *session) awaitReports(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, s.v.cfg.Timeout)
	defer cancel()
	done := make(chan error, 1)
	if !s.v.start(func() { done <- s.flush() }) {
		return ErrClosed
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
