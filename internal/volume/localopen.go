package volume

import (
	"context"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// OpenCached is like [Volume.Open] for an inode, without an RPC. It returns nil if the caller must use
// that. cred need not have the supplementary groups.
//
// Many programs open files with O_RDWR only to read them. Such a handle therefore starts as a reader, and
// the caller must call [Handle.PrepareWrite] before each modification.
func (v *Volume) OpenCached(ctx context.Context, cred *posix.Cred, ino posix.Ino, flag int) *Handle {
	s := v.findCachingSession()
	h := &Handle{v: v, cred: cred, flag: flag, account: v.Usage.Find(ctx, cred, command.At{Dir: ino})}
	// The leader must know of a restricted client's open file before that can be unlinked.
	if s == nil || v.identity.IsRestricted() || flag&os.O_TRUNC != 0 || h.account.IsLimited() {
		return nil
	}
	s.Revalidate(ctx)
	accounted, start := h.account.BeginUnlimited(), s.writers.clock.Load()
	b := &binding{s: s}
	if w, _ := s.writers.find(ino, 0); h.writable() && w != nil && w.retain() {
		b.w, b.borrowed = w, true
	} else if h.writable() && flag&(syscall.O_ACCMODE|os.O_APPEND) != os.O_RDWR {
		return nil
	}
	var in metacache.Inode
	ok := s.Cache.Open(ino, func(cached *metacache.Inode) bool {
		if in = *cached; !h.mayOpen(&in.Attr) {
			return false
		}
		if b.w == nil {
			s.Opens.AddLocal(ino)
		}
		return true
	})
	if !ok && b.w == nil {
		return nil
	}
	if _, current := s.overlay(&in.Attr, start); !ok || !current {
		b.close(ino)
		return nil
	}
	h.attr = in.Attr
	h.binding.Store(b)
	if in.Attr.Mode.IsRegular() {
		h.attach(in.Layout, &in.Attr)
	}
	if b.w != nil {
		s.lingering.recordOpen(b.w)
	}
	accounted.End(0, 0, nil)
	return h
}

// MustPrepareWrite reports whether [Handle.PrepareWrite] has anything to do.
func (h *Handle) MustPrepareWrite() bool { return h.writable() && h.binding.Load().w == nil }

// PrepareWrite registers a handle for which [Handle.MustPrepareWrite] has returned true as a writer.
func (h *Handle) PrepareWrite(ctx context.Context) error {
	return h.withBinding(ctx, func(old *binding) error {
		if old.w != nil {
			return nil
		}
		// The open has checked the permissions, and keeps the file alive.
		next, res, err := old.s.openWriter(ctx, &posix.Cred{},
			&command.OpenWrite{At: command.At{Dir: h.attr.Ino}, Held: true})
		if err != nil {
			return err
		}
		h.f.updateAttr(&res.Attr)
		h.f.hasCaps.Store(res.HasCaps)
		old.s.lingering.recordOpen(next.w)
		h.rebind.Lock()
		defer h.rebind.Unlock()
		if h.closed.Load() || !h.binding.CompareAndSwap(old, next) {
			next.close(h.attr.Ino)
			return route.ErrSessionEnded // makes withBinding look again
		}
		old.close(h.attr.Ino)
		return nil
	})
}

// mayOpen reports whether the leader would certainly open an inode with these attributes.
func (h *Handle) mayOpen(a *posix.Attr) bool {
	var want posix.Mode
	switch {
	case h.flag&fmodeExec != 0:
		want = posix.X
	case h.readable():
		want = posix.R
	}
	if h.writable() {
		if want |= posix.W; a.HasXattrs { // it may have capabilities
			return false
		}
	}
	isPlain := a.Mode.IsRegular() && h.flag&syscall.O_DIRECTORY == 0 || a.Mode.IsDir() && !h.writable()
	return isPlain && h.cred.SurelyHasAccess(a, want)
}

// lingerTime is how long a file that is opened for writing repeatedly stays open on the leader.
const lingerTime = 500 * time.Millisecond

// lingerTable keeps such files open, so that [Volume.OpenCached] can open them again.
type lingerTable struct {
	mu     sync.Mutex
	recent [256]recentOpen         // by hash of the inode
	timers map[*writer]*time.Timer // each holds a reference to its writer
}

type recentOpen struct {
	ino posix.Ino
	at  time.Time
}

// recordOpen keeps the file of a mount open if it has been opened for writing a moment ago too. It must be called
// while the new handle of w is open.
func (t *lingerTable) recordOpen(w *writer) {
	if !w.s.IsCaching() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	last, now := &t.recent[w.ino%posix.Ino(len(t.recent))], time.Now()
	repeated := last.ino == w.ino && now.Sub(last.at) < lingerTime
	*last = recentOpen{w.ino, now}
	if timer := t.timers[w]; timer != nil {
		timer.Reset(lingerTime)
	} else if repeated && w.retain() {
		t.timers[w] = time.AfterFunc(lingerTime, func() { t.release(w) })
	}
}

// release stops keeping a file open, or all if only is nil.
func (t *lingerTable) release(only *writer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for w, timer := range t.timers {
		if only == nil || w == only {
			timer.Stop()
			delete(t.timers, w)
			w.put()
		}
	}
}
