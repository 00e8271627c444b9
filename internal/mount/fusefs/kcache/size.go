package kcache

import (
	"context"
	"errors"
	"fmt"
	"io"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// The kernel pads a short read with zeros, and readers copy from the page cache up to the cached size
// without a lock. That size must therefore stay at or below the start of any padding: padded pages are
// evicted before it grows, and a read that ends below it fails.
//
// The kernel also discards the attributes in a lookup or getattr response if anything else has updated the
// inode since the request began, including an eviction. The waiting call then uses the previous size.

const (
	// evictTimeout ends a deadlock: the read that has a page locked can be queued in the kernel
	// behind asynchronous writes that wait for the eviction.
	evictTimeout = time.Minute
	// peekTimeout bounds the read for a store that the caller does not depend on. stat(2) must not wait for a
	// node that is down.
	peekTimeout = time.Second
)

var errEvictStalled = fmt.Errorf("%w: the cached pages of a growing file are still in use", syscall.EIO)

// Size returns the size that was last reported to the kernel, in bytes.
func (n *Inode) Size() int64 { return n.copyPages().Size }

// MinSize returns a lower bound of the size that the kernel has during a write, in bytes.
func (n *Inode) MinSize() int64 { return n.copyPages().MinSize }

func (n *Inode) copyPages() pageState {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.pages
}

func (n *Inode) editPages(edit func(p *pageState, now instant)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	edit(&n.pages, n.conn.now())
}

// OfferSize returns the size for a lookup response, without blocking. While pages are in use, that is the
// previous one; the response must then have no timeout, which leaves the change to the next getattr.
func (n *Inode) OfferSize(r Request, size int64) int64 {
	n.editPages(func(p *pageState, now instant) {
		if p.InUse {
			size = p.Size
		}
		p.report(r, size, len(n.files) > 0, now)
	})
	return size
}

// PinSize is like OfferSize for a response that the kernel applies unconditionally.
func (n *Inode) PinSize(ctx context.Context, r Request, size int64) int64 {
	if n.copyPages().InUse && n.lockResize(ctx) == nil { // otherwise the caller is dying
		defer n.unlockResize()
	}
	n.editPages(func(p *pageState, now instant) {
		if p.InUse {
			size = p.Size
		}
		p.impose(r.tid, size, now)
	})
	return size
}

// FreezeSize must enclose a truncation, and a cached write, allocation or copy that extends the file. The kernel
// serializes those, and meanwhile ignores the size in responses and short reads (FUSE_I_SIZE_UNSTABLE).
func (n *Inode) FreezeSize() (thaw func()) {
	frozen := make(chan struct{})
	n.editPages(func(p *pageState, _ instant) { p.frozen = frozen })
	return func() {
		n.editPages(func(p *pageState, now instant) {
			p.frozen = nil
			p.grewAt = now
		})
		close(frozen)
	}
}

// Truncate must precede the response to a truncation.
func (n *Inode) Truncate(ctx context.Context, r Request, size int64) error {
	if !n.IsMappable() { // writeback is suspended, so evicting a dirty page would deadlock
		if err := n.Allocate(ctx, r, size); err != nil {
			return err
		}
	}
	n.editPages(func(p *pageState, now instant) {
		p.markClip(size)
		p.impose(r.tid, size, now)
	})
	return nil
}

// Allocate must precede a response other than to a write that raises the size to at least end. The kernel would
// zero its pages from its cached size on, although they may hold other clients' appends.
func (n *Inode) Allocate(ctx context.Context, r Request, end int64) error {
	if p := n.copyPages(); p.InUse && end > p.Size {
		if err := n.resize(ctx, r, growth{size: end, evict: true, store: true}); err != nil {
			return err
		}
	}
	n.editPages(func(p *pageState, now instant) {
		p.raise(end, now)
		p.disturb(r.tid, now)
	})
	return nil
}

// ConfirmSize makes sure that the kernel's size has reached that of f, which is being opened. Page faults
// do not ask for it. A smaller size is left to the next getattr.
func (n *Inode) ConfirmSize(ctx context.Context, r Request, f File, size int64) error {
	if size < n.Size() { // attr_timeout outlasts leases
		n.Invalidate()
	}
	lags := false
	n.editPages(func(p *pageState, now instant) { lags = p.mayLag(r.tid, now) || size > p.Size })
	if !lags {
		return nil
	}
	n.addFile(f) // there may be no other to read the last byte through
	defer n.Close(f)
	return n.resize(ctx, r, growth{size: size, store: true, required: true})
}

// Admit reports whether a getattr response can be sent as it is. If not, the caller must call Revalidate.
// reading means that the request is for a read or seek.
func (n *Inode) Admit(r Request, a *posix.Attr, reading bool) (ok bool) {
	n.editPages(func(p *pageState, now instant) {
		p.MinSize = min(p.MinSize, a.Size)
		if p.InUse && (p.resizing != nil || a.Size != p.Size || p.exposesPadding(a.Size) ||
			reading && (p.Contents != stampContents(a) || now < p.readersAfter)) {
			return
		}
		p.report(r, a.Size, len(n.files) > 0, now)
		ok = !(reading && p.mayLag(r.tid, now) || p.isDisturbed(now))
	})
	return ok
}

// Revalidate updates the kernel's pages and size for a getattr response, which must have no timeout.
func (n *Inode) Revalidate(ctx context.Context, r Request, a *posix.Attr, reading bool) error {
	if p := n.copyPages(); reading && p.frozen != nil && a.Size < p.Size { // the read would fail
		if err := wait.Closed(ctx, p.frozen); err != nil {
			return err
		}
	} else if reading {
		time.Sleep(p.readersAfter - n.conn.now())
	}
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()
	defer n.awaitQuiet()
	n.mu.Lock()
	p := n.pages
	checksAccess := !reading && n.attrs.accessPending
	if reading {
		n.pages.repeatBefore = 0
	}
	n.mu.Unlock()
	// Only the response can lower the size or change the mode, so no eviction may cancel it.
	repeats := reading && r.began < p.repeatBefore && a.Size == p.Size && !p.exposesPadding(a.Size)
	if p.InUse && (p.isShrunk(r, a.Size) || p.Doubted && repeats || checksAccess) {
		if mayLag := n.resizeByResponse(r, a); !mayLag || !reading {
			return nil
		}
	}
	stamp := stampContents(a)
	// An eviction leaves a read with the size that a writer has applied so far.
	if reading && p.Contents != stamp && p.Threads.hasOther(r.tid, p.appendedAt) {
		n.confirmAppend()
	}
	// While the size is in doubt, an open or stat evicts in place of the next read or seek, which can then lower it.
	g := growth{size: a.Size, evict: (reading || p.Doubted) && p.Contents != stamp, store: true, required: reading}
	err := n.grow(ctx, r, g)
	n.editPages(func(edited *pageState, now instant) {
		edited.MinSize = min(edited.MinSize, a.Size)
		edited.Threads.add(r.tid, now)
		if err == nil && p.InUse && (g.evict || a.Size > p.Size) {
			edited.Contents = stamp
		}
		if err == nil && p.Doubted && !reading {
			edited.repeatBefore = now + activeTime
		}
	})
	return err
}

// confirmAppend covers the time until a writer has applied its size: by a store if possible, or else by waiting.
func (n *Inode) confirmAppend() {
	var delay time.Duration
	n.editPages(func(p *pageState, now instant) {
		delay = p.appendedAt + grace - now
		if delay > 0 && !n.hasTwinsLocked() {
			p.Unconfirmed = true
			delay = 0
		}
	})
	time.Sleep(delay)
}

// awaitQuiet delays a response until the caller's next request can lower the kernel's size, if that is in doubt.
func (n *Inode) awaitQuiet() {
	var delay time.Duration
	n.editPages(func(p *pageState, now instant) {
		if p.Doubted {
			delay = p.DisturbedAt + grace - now
			p.writersAfter = now + 2*grace
		}
	})
	time.Sleep(delay)
}

// resizeByResponse leaves a change of size to the kernel, which zeroes part of a page and only then evicts them all.
// It reports whether the kernel may discard that and keep a smaller size, at which a read would end.
func (n *Inode) resizeByResponse(r Request, a *posix.Attr) (mayLag bool) {
	if a.Size != n.Size() {
		n.awaitOthers(r)
	}
	n.editPages(func(p *pageState, now instant) {
		if p.isShrunk(r, a.Size) {
			p.Contents, p.SettledAt, p.Unconfirmed = stampContents(a), now+grace, p.mayLag(r.tid, now)
			if n.twins != nil && len(n.files) > 1 { // a cached write freezes the size before its first request
				p.Threads.add(0, now)
			}
		}
		p.markClip(a.Size)
		p.report(r, a.Size, len(n.files) > 0, now)
		mayLag = n.needsStoreLocked(a.Size)
	})
	return mayLag
}

// lockResize takes the resize lock. It holds back new readers, whose getattr waits for it.
func (n *Inode) lockResize(ctx context.Context) error {
	for {
		var held chan struct{}
		n.editPages(func(p *pageState, _ instant) {
			held = p.resizing
			if held == nil {
				p.resizing = make(chan struct{})
			}
		})
		if held == nil {
			return nil
		}
		if err := wait.Closed(ctx, held); err != nil {
			return err
		}
	}
}

func (n *Inode) unlockResize() {
	n.editPages(func(p *pageState, _ instant) {
		close(p.resizing)
		p.resizing = nil
		p.nextSize = 0
	})
}

// awaitOthers gives other threads time to finish their calls, and reports whether there are any. The kernel
// does not tell when they have.
func (n *Inode) awaitOthers(r Request) bool {
	p := n.copyPages()
	if !p.isShared(r.tid, n.conn.now()) {
		return false
	}
	time.Sleep(grace)
	return true
}

// growth describes how the kernel's size is to reach size.
type growth struct {
	size     int64
	evict    bool // even if no padding would be exposed
	store    bool // raise the size now, instead of with the response to a write
	required bool // fail if that is not possible
}

func (n *Inode) resize(ctx context.Context, r Request, g growth) error {
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()
	return n.grow(ctx, r, g)
}

// grow needs the resize lock. If it fails, no response may raise the size.
func (n *Inode) grow(ctx context.Context, r Request, g growth) error {
	var before pageState
	var unsettled bool
	n.editPages(func(p *pageState, now instant) {
		before = *p
		unsettled = now < p.SettledAt || p.Doubted
		g.store = g.store && n.needsStoreLocked(g.size)
		// A store makes the kernel ignore the new mtime, so it would not evict the pages itself.
		g.evict = p.InUse && (g.evict || g.store || p.exposesPadding(g.size))
		if g.evict {
			p.Padded = p.Padded && !p.exposesPadding(g.size) // a reader may still hold the page
		}
		p.nextSize = g.size // no more padding below this
	})
	if unsettled && (g.evict || g.store) {
		n.awaitOthers(r)
	}
	if g.evict {
		if err := n.evict(ctx, r, 0, 0); err != nil {
			n.editPages(func(p *pageState, _ instant) { p.addPadding(0) })
			return err
		}
		// A reader that has found a page but not yet read the size is unaffected by an eviction.
		if before.Padded && g.size > before.Size && n.awaitOthers(r) && !g.store {
			n.editPages(func(p *pageState, now instant) { p.readersAfter = now + 3*grace })
		}
	}
	if g.store {
		return n.storeSize(ctx, r, g)
	}
	if g.size > before.Size {
		n.editPages(func(p *pageState, now instant) { p.raise(g.size, now) })
	}
	return nil
}

// needsStoreLocked reports whether the kernel's size may be below size. Otherwise a store could overwrite the last
// byte of a mapping.
func (n *Inode) needsStoreLocked(size int64) bool {
	p := &n.pages
	return size > p.Size || (size == p.Size || p.InUse) && size > 0 && p.Unconfirmed && !n.hasTwinsLocked()
}

// storeSize raises the kernel's size. FUSE offers only a store into the page cache for that, so it stores the
// file's last byte.
func (n *Inode) storeSize(ctx context.Context, r Request, g growth) error {
	peekCtx := ctx
	last := make([]byte, 1)
	if !g.required {
		var cancel func()
		peekCtx, cancel = context.WithTimeout(ctx, peekTimeout)
		defer cancel()
	}
	err := n.peek(peekCtx, last, g.size-1)
	if errors.Is(err, io.EOF) && g.evict && n.conn.Kernel.discardsResponses {
		return nil // the file was truncated, and the eviction keeps its former size from the kernel
	} else if err != nil {
		// The pages are gone, so later responses may raise the size.
		n.editPages(func(p *pageState, now instant) { p.report(r, g.size, len(n.files) > 0, now) })
		if !g.required || errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}
	err = n.notify(ctx, r, func() {
		needed := false // a write or truncation may have raised the size meanwhile
		n.editPages(func(*pageState, instant) { needed = n.needsStoreLocked(g.size) })
		if !needed {
			return
		}
		n.conn.Notifier.InodeNotifyStoreCache(n.node, g.size-1, last)
		n.conn.Notifier.InodeNotify(n.node, g.size-1, 1) // the byte may have changed since it was read
	})
	n.editPages(func(p *pageState, now instant) { p.raise(g.size, now) })
	return err
}

// evict drops the pages of length bytes at off, or all from there on if length is 0. The kernel first writes back
// the dirty ones, up to its current size.
func (n *Inode) evict(ctx context.Context, r Request, off, length int64) error {
	return n.notify(ctx, r, func() { n.conn.Notifier.InodeNotify(n.node, off, length) })
}

func (n *Inode) notify(ctx context.Context, r Request, send func()) error {
	ctx, cancel := context.WithTimeoutCause(ctx, evictTimeout, errEvictStalled)
	defer cancel()
	n.editPages(func(p *pageState, now instant) { p.disturb(r.tid, max(now, p.notifyAfter)) })
	time.Sleep(n.copyPages().notifyAfter - n.conn.now())
	return await(ctx, send)
}
