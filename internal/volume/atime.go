package volume

import (
	"context"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

// pendingAtimes holds a session's unreported access times. They are sent to the leader about once a
// second, and until then are applied to the attributes this client returns.
type pendingAtimes struct {
	mu     sync.Mutex
	last   map[posix.Ino]posix.Time // time of each inode's latest read
	strict bool                     // see Volume.strictAtime
}

// EnableStrictAtime makes every read update the access time, instead of following relatime rules.
func (v *Volume) EnableStrictAtime() { v.strictAtime.Store(true) }

// TouchAtime records a read of a file, directory or symbolic link, following relatime rules. a
// holds recent attributes of the inode.
func (v *Volume) TouchAtime(a posix.Attr) {
	now := posix.TimeOf(time.Now())
	s := v.session.current.Load()
	if s == nil || v.cfg.NoAtime || !a.UpdateAtime(now, v.strictAtime.Load()) {
		return
	}
	s.cache.TouchAtime(a.Ino, now, v.strictAtime.Load())
	s.atimes.mu.Lock()
	defer s.atimes.mu.Unlock()
	setKey(&s.atimes.last, a.Ino, now)
	s.atimes.strict = v.strictAtime.Load()
}

// touchAtime calls TouchAtime on the first read, and again after each local modification.
func (h *Handle) touchAtime() {
	changes := h.f.changes.Load()
	if h.flag&syscall.O_NOATIME != 0 || h.lastRead.Swap(changes+1) == changes+1 && !h.v.strictAtime.Load() {
		return
	}
	a := h.attr
	if changes > 0 {
		a.Atime = a.Mtime
	}
	h.v.TouchAtime(a)
}

// applyTo updates a with the inode's unreported access time, if any.
func (r *pendingAtimes) applyTo(a *posix.Attr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if t, ok := r.last[a.Ino]; ok {
		a.UpdateAtime(t, r.strict)
	}
}

func (r *pendingAtimes) list() (files []command.Access) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for ino, t := range r.last {
		if files = append(files, command.Access{Ino: ino, Time: t}); len(files) == maxReportFiles {
			break
		}
	}
	return files
}

func (r *pendingAtimes) markReported(files []command.Access) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range files {
		if r.last[f.Ino] == f.Time {
			delete(r.last, f.Ino)
		}
	}
}

// flushAtimes sends all pending access times to the leader.
func (s *session) flushAtimes(ctx context.Context) error {
	for {
		files := s.atimes.list()
		if len(files) == 0 {
			return nil
		}
		update := &command.UpdateAtimes{Files: files, Strict: s.v.strictAtime.Load()}
		if _, err := s.mutate(ctx, &posix.Cred{}, update); err != nil {
			return err
		}
		s.atimes.markReported(files)
	}
}

// atimeLoop flushes access times periodically until the session ends.
func (s *session) atimeLoop() {
	for wait.Sleep(s.ctx, sessionTick) == nil {
		if err := s.flushAtimes(s.ctx); err != nil && s.ctx.Err() == nil {
			s.v.Cluster.Log.Debug("atime update failed; will retry", zap.Uint64("session", s.id), zap.Error(err))
		}
	}
}
