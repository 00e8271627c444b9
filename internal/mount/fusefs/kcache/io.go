package kcache

import (
	"context"
	"fmt"
	"io"
	"os"
	"syscall"
	"time"
)

var errTruncated = fmt.Errorf("%w: the file was truncated during a read through the page cache", syscall.EIO)

// ReadPages serves a read that fills the page cache with len(buf) bytes at off. read fills buf, and returns io.EOF
// if the file ends first.
//
// The kernel lowers its size after a short read, but not if anything else updates the inode meanwhile. A read
// that ends below the size therefore fails.
func (n *Inode) ReadPages(r Request, buf []byte, off int64, read func() (int, error)) (int, error) {
	for {
		var before pageState
		n.editPages(func(p *pageState, _ instant) {
			p.InUse = true
			p.takeClip(off, int64(len(buf)))
			before = *p
		})
		count, err := read()
		if err != nil && err != io.EOF {
			return 0, err
		}
		end := off + int64(count)
		if count == len(buf) || n.admitPadding(r, end) {
			n.setBypassed(off, len(buf), false)
			n.recordTwins(off, int64(len(buf)), buf[:count], maxTwinBytes)
			return count, nil
		}
		if p := n.copyPages(); end < max(before.Size, before.nextSize) || end >= max(p.Size, p.nextSize) {
			n.Invalidate() // so that the next read learns the size
			return 0, errTruncated
		}
		// The file has grown since the read began.
	}
}

// admitPadding reports whether a read may be padded from offset end on, and if so records it.
func (n *Inode) admitPadding(r Request, end int64) (ok bool) {
	settled := n.copyPages() // the kernel may not have applied a size that is reported during the wait
	if settled.isShared(r.tid, n.conn.now()) {
		time.Sleep(settled.SettledAt - n.conn.now())
	}
	n.editPages(func(p *pageState, now instant) {
		// Without further requests, a doubt never ends. It must not fail page faults long afterwards.
		doubted := p.isDisturbed(r.began) && r.began < p.writersAfter+activeTime
		overtaken := r.began < p.notifyAfter && end < p.PadFrom // by a short read that leaves a larger size
		ok = end >= max(settled.Size, p.Size, p.nextSize) && !doubted && !overtaken
		if ok {
			p.addPadding(end)
			if p.Doubted {
				p.notifyAfter = now + grace
			}
			p.MinSize = min(p.MinSize, end)
			p.Threads.add(r.tid, now)
			if p.frozen != nil { // a cached write cannot evict it before the size grows
				p.writersAfter = max(p.writersAfter, now+grace)
			}
		}
	})
	return ok
}

// Write describes a write other than a writeback.
type Write struct {
	Request
	File    File
	Flags   int   // the file's current flags plus those of this call
	Offset  int64 // in bytes; for an append, the kernel's size
	Data    []byte
	IsPaged bool // the kernel has copied the data into pages, and may keep one locked until the response
}

// MayFreezeSize reports whether w may belong to a cached write(2) that extends the file, if only with a later request.
func (n *Inode) MayFreezeSize(w *Write) bool {
	end := w.Offset + int64(len(w.Data))
	mayContinue := end%PageSize == 0 && (w.Offset%PageSize != 0 || end-w.Offset >= n.conn.Kernel.MinSplitBytes())
	return w.IsPaged && (mayContinue || end > n.Size())
}

// BeginWrite must precede a write.
func (n *Inode) BeginWrite(ctx context.Context, w *Write) error {
	n.mu.Lock()
	n.pages.takeClip(w.Offset, int64(len(w.Data)))
	hasTwins := n.hasTwinsLocked()
	size := n.pages.Size
	n.mu.Unlock()
	switch {
	case w.IsPaged:
		// The kernel would keep stores past the former end. That page can be evicted unless the write has locked it.
		if hasTwins && size%PageSize != 0 && size/PageSize < w.Offset/PageSize {
			if err := n.evict(ctx, w.Request, size, 1); err != nil {
				return err
			}
		}
		n.setBypassed(w.Offset, len(w.Data), false)
		return n.patchTwins(ctx, w.Offset, w.Data)
	case hasTwins && n.mustEvictBypassed(): // earlier stores must not land on top of it
		if err := n.evict(ctx, w.Request, w.Offset, int64(len(w.Data))); err != nil {
			return err
		}
		n.setBypassed(w.Offset, len(w.Data), true)
	}
	return nil
}

// FinishWrite must precede the response to a write that has stored count bytes. complete means that it has not
// failed. If FinishWrite fails, so must the write.
func (n *Inode) FinishWrite(ctx context.Context, w *Write, count int, complete bool) error {
	time.Sleep(n.copyPages().writersAfter - n.conn.now())
	if !w.IsPaged && n.mustEvictBypassed() {
		if err := n.evict(ctx, w.Request, w.Offset, int64(len(w.Data))); err != nil {
			return err
		}
	}
	end := w.Offset + int64(count)
	mustEvict := false
	n.editPages(func(p *pageState, now instant) {
		mustEvict = p.InUse && !w.IsPaged && (p.exposesPadding(end) || p.resizing != nil && end > p.Size)
		if !mustEvict {
			n.recordWrite(w, end, complete, now)
		}
	})
	if !mustEvict {
		return nil
	}
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()
	time.Sleep(n.copyPages().writersAfter - n.conn.now()) // the last holder may have just lowered the size
	if err := n.grow(ctx, w.Request, growth{size: end}); err != nil {
		return err
	}
	n.editPages(func(_ *pageState, now instant) { n.recordWrite(w, end, complete, now) })
	return nil
}

func (n *Inode) recordWrite(w *Write, end int64, complete bool, now instant) {
	p := &n.pages
	if end >= p.Size && p.InUse && !w.IsPaged {
		p.appendedAt = now
	}
	p.raise(end, now)
	p.disturb(w.tid, now)
	// Direct I/O may complete out of order, and the kernel resets its size at an unknown time after the
	// response to an open with O_TRUNC.
	ordered := n.truncating == 0 || n.truncating == 1 && w.File.Flags()&os.O_TRUNC != 0
	if complete && ordered && w.Flags&syscall.O_DIRECT == 0 {
		p.MinSize = max(p.MinSize, end)
	}
	if !ordered && p.InUse {
		p.Unconfirmed = true
		p.SettledAt = now + grace
	}
}

// AbortWrite replaces FinishWrite if nothing was stored.
func (n *Inode) AbortWrite(w *Write) { n.setBypassed(w.Offset, len(w.Data), false) }

// mustEvictBypassed reports whether the kernel may keep pages that an uncached write bypasses. LMDB, for one, expects
// its mapping to show what it writes through a write-only descriptor.
func (n *Inode) mustEvictBypassed() bool { return !n.conn.Kernel.mapsUncached && n.copyPages().InUse }
