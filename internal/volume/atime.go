package volume

import (
	"context"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// reads are the inodes that a session has read, with the last time. The cluster is told about once a second; until it knows, this client's
// own answers show it.
type reads struct {
	mu   sync.Mutex
	last map[posix.Ino]posix.Time
}

// HasRead notes that a file, directory or symbolic link was read which had the attributes a a short time ago.
func (v *Volume) HasRead(a posix.Attr) {
	now := posix.TimeOf(time.Now())
	s := v.session.current.Load()
	if s == nil || v.cfg.NoAtime || !a.Read(now) {
		return
	}
	s.promises.read(a.Ino, now)
	s.reads.mu.Lock()
	defer s.reads.mu.Unlock()
	if s.reads.last == nil {
		s.reads.last = map[posix.Ino]posix.Time{}
	}
	s.reads.last[a.Ino] = now
}

// noteRead is HasRead for an open file: once, and again after a change by this client.
func (h *Handle) noteRead() {
	changes := h.f.changes.Load()
	if h.flag&syscall.O_NOATIME != 0 || h.read.Swap(changes+1) == changes+1 {
		return
	}
	a := h.attr
	if changes > 0 {
		a.Atime = a.Mtime
	}
	h.v.HasRead(a)
}

// show adds what the cluster has not heard yet.
func (r *reads) show(a *posix.Attr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if t, ok := r.last[a.Ino]; ok {
		a.Read(t)
	}
}

func (r *reads) list() (files []command.Access) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for ino, t := range r.last {
		if files = append(files, command.Access{Ino: ino, Time: t}); len(files) == reportFiles {
			break
		}
	}
	return files
}

func (r *reads) told(files []command.Access) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range files {
		if r.last[f.Ino] == f.Time {
			delete(r.last, f.Ino)
		}
	}
}

// tellReads tells the cluster what was read.
func (s *session) tellReads(ctx context.Context) error {
	for {
		files := s.reads.list()
		if len(files) == 0 {
			return nil
		}
		if _, err := s.mutate(ctx, &posix.Cred{}, &command.Accessed{Files: files}); err != nil {
			return err
		}
		s.reads.told(files)
	}
}

// keepTelling does so until the session ends.
func (s *session) keepTelling() {
	t := time.NewTicker(tick)
	defer t.Stop()
	for {
		select {
		case <-t.C:
		case <-s.ctx.Done():
			return
		}
		if err := s.tellReads(s.ctx); err != nil && s.ctx.Err() == nil {
			s.v.log.Debug("times of access not reported", zap.Uint64("session", s.id), zap.Error(err))
		}
	}
}
