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

const (
	// evictTimeout ends a deadlock; see Inode.notify. It is long because it fails the call: an eviction also waits for
	// page reads and writeback that are merely held up by a failover.
	evictTimeout = time.Minute

	// peekTimeout bounds the read for a store that the caller does not depend on, since stat(2) must not wait for a
	// node that is down. It is far more than a healthy read takes, and expiry only postpones the store.
	peekTimeout = time.Second
)

// ErrOutdated means that the file has changed, or has been closed, since a getattr fetched its attributes.
// See [Inode.Revalidate].
var ErrOutdated = errors.New("the file has changed since its attributes were fetched")

var errEvictStalled = fmt.Errorf("%w: cached pages cannot be evicted, because their I/O has stalled", syscall.EIO)

// Size returns the size that was last reported to the kernel, in bytes.
func (n *Inode) Size() int64 { return n.copyPages().size.reported }

// MinSize returns a lower bound of the size that the kernel has during a write, in bytes.
func (n *Inode) MinSize() int64 { return n.copyPages().size.floor }

func (n *Inode) copyPages() pageState {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.pages
}

// editPages calls edit with n.mu held. It reads the clock under the lock, so that edits see the time in their order.
func (n *Inode) editPages(edit func(p *pageState, now instant)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	edit(&n.pages, n.conn.now())
}

// editAfterCeiling is like editPages, but first waits until the kernel has applied the response that has set the
// ceiling. It is for an edit that records a disturbance, which would make the kernel discard that response.
func (n *Inode) editAfterCeiling(edit func(p *pageState, now instant)) {
	// The test and the edit are one step, so that no short read is admitted in between. Afterwards, mayPad decides
	// by the recorded disturbance. The wait repeats only if the ceiling has fallen meanwhile.
	for {
		var delay time.Duration
		n.editPages(func(p *pageState, now instant) {
			delay = p.ceiling.appliedAt - now
			if delay <= 0 {
				edit(p, now)
			}
		})
		if delay <= 0 {
			return
		}
		time.Sleep(delay)
	}
}

// OfferSize returns the size for a lookup response, without blocking. While pages are in use, that is the
// previous one; the response must then have no timeout, which leaves the change to the next getattr.
func (n *Inode) OfferSize(r Request, size int64) int64 {
	n.editPages(func(p *pageState, now instant) {
		if p.inUse {
			size = p.size.reported
		}
		p.report(r, size, len(n.files) > 0, now)
	})
	return size
}

// PinSize is like OfferSize for a response that the kernel applies unconditionally.
func (n *Inode) PinSize(ctx context.Context, r Request, size int64) int64 {
	// Wait for a growth in progress. Otherwise we would respond with the old size, fuse_notify_store would raise
	// i_size, and fuse_do_setattr or fuse_iget would lower it again. The wait fails only if the caller is dying.
	if n.copyPages().inUse && n.lockResize(ctx) == nil {
		defer n.unlockResize()
	}
	n.editPages(func(p *pageState, now instant) {
		if p.inUse {
			size = p.size.reported
		}
		p.impose(r.tid, size, now)
	})
	return size
}

// FreezeSize must enclose a truncation, and a cached write, allocation or copy that extends the file. The kernel
// serializes those, and meanwhile ignores the size in responses and short reads (FUSE_I_SIZE_UNSTABLE).
func (n *Inode) FreezeSize() (thaw func()) {
	thawed := make(chan struct{})
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pages.size.frozen = true
	n.thawed = thawed

	return func() {
		// The end of the call advances attr_version, so the kernel also discards what has been requested until now.
		n.editPages(func(p *pageState, now instant) {
			p.size.frozen = false
			p.size.grewAt = now
		})
		close(thawed)
	}
}

// Truncate must precede the response to a truncation.
func (n *Inode) Truncate(ctx context.Context, r Request, size int64) error {
	// fuse_do_setattr has suspended writeback (fuse_set_nowrite) until this response. The eviction of a dirty page
	// would wait for its writeback in fuse_launder_folio forever, so a file that may have one grows without an
	// eviction.
	if !n.IsMappable() {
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

// Allocate must precede a response that raises the size to at least end, such as that to a fallocate or copy.
// Writes use FinishWrite instead. It evicts the pages, because the kernel would zero them from its cached size on,
// although other clients may have appended data there.
func (n *Inode) Allocate(ctx context.Context, r Request, end int64) error {
	if p := n.copyPages(); p.inUse && end > p.size.reported {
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

// ConfirmSize makes sure that the kernel's size has reached that of f, which is being opened. The response to an open
// carries no size, and filemap_fault raises SIGBUS beyond i_size without asking.
func (n *Inode) ConfirmSize(ctx context.Context, r Request, f File, size int64) error {
	// Only a getattr can lower the size. With attr_timeout, the kernel keeps attributes without a lease, so no recall
	// has made it send one.
	if size < n.Size() {
		n.Invalidate()
	}

	var lags bool
	n.editPages(func(p *pageState, now instant) {
		p.confirmIfAlone(r.tid, now)
		lags = p.size.unconfirmed || size > p.size.reported
	})
	if !lags {
		return nil
	}

	// The store reads the last byte through an open file, and there may be none yet.
	n.addFile(f)
	defer n.Close(f)
	return n.resize(ctx, r, growth{size: size, store: true, required: true})
}

// Admit reports whether a getattr response can be sent as it is. If not, the caller must call Revalidate.
// reading means that the request is for a read or seek.
func (n *Inode) Admit(r Request, a *posix.Attr, reading bool) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.pages.admit(r, a, reading, len(n.files) > 0, n.conn.now())
}

// Revalidate updates the kernel's pages and size for a getattr response, which must have no timeout.
//
// It has to choose between two means, because any notification makes the kernel discard that response. A smaller size
// or a new mode can travel only in the response. A larger size or new data needs an eviction first.
//
// After [ErrOutdated], the caller must fetch the attributes again, and start over with [Request.Refetch].
func (n *Inode) Revalidate(ctx context.Context, r Request, a *posix.Attr, reading bool) error {
	// This precedes the resize lock, which the writer or truncation that we wait for may need.
	if reading {
		if err := n.awaitReadersTurn(ctx, a.Size); err != nil {
			return err
		}
	}
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()
	defer n.awaitQuiet() // with the lock still held, so that no other getattr evicts meanwhile

	// While this request was slow, another has brought the pages up to a later version. Going back would take an
	// eviction now and another for the next request, and each could make the kernel discard a smaller size.
	if r.mayRefetch() && n.copyPages().contents.isNewerThan(a) {
		return ErrOutdated
	}

	n.mu.Lock()
	before := n.pages

	// A read or seek checks no permissions, so only other callers depend on a new mode or owner.
	checksAccess := !reading && n.attrs.accessPending

	// If the kernel may have discarded a smaller size, one read or seek gets that size again without an eviction,
	// which would make the kernel discard it once more. Beside a busy local writer the pages are always stale, so
	// SEEK_END would otherwise never see a truncation. The accepted cost is that this call evicts nothing even if
	// the data has changed at the same size. It therefore uses up the offer, which the copy above still has, and
	// the next read evicts.
	if reading {
		n.pages.shrink.repeatBefore = 0
	}
	n.mu.Unlock()

	// Send no notification if the response must not be discarded, because i_size would stay too large or
	// fuse_permission would check the previous mode. The exception is a read for which i_size may be below the
	// file's size. It would end early, and so still needs the store.
	if before.inUse && (before.lowersSize(r, a.Size, reading) || checksAccess) {
		mayLag := n.resizeByResponse(r, a)
		if !mayLag || !reading {
			return nil
		}
	}

	stale := before.isStale(a)

	// Another thread's append may have been answered, but not yet have raised i_size. Our eviction makes the kernel
	// discard this response, so the read would end before the appended data. The caller's own append has been
	// applied by the time that it reads.
	if reading && stale && before.threads.hasOther(r.tid, before.size.appendedAt) {
		n.confirmAppend()
	}

	// Stale pages normally stay until a read needs them. While the size is in doubt, an open or stat evicts them in
	// advance, so that the read or seek that follows needs no eviction, and its response can lower i_size.
	g := growth{size: a.Size, evict: stale && (reading || before.shrink.uncertain), store: true, required: reading}
	err := n.grow(ctx, r, g)

	n.editPages(func(p *pageState, now instant) {
		if errors.Is(err, ErrOutdated) && !p.withdrawSize(r, a.Size, len(n.files) > 0, now) {
			err = nil
		}

		// These two are recorded even after an error. A floor that is too low or one thread too many only makes
		// later decisions more cautious.
		p.size.floor = min(p.size.floor, a.Size)
		p.threads.add(r.tid, now)
		if err != nil {
			return // the pages still count as stale, so the next read tries again
		}

		// In both of these cases grow has evicted the pages, so none is older than a.
		if before.inUse && (g.evict || a.Size > before.size.reported) {
			p.contents.stamp = stampContents(a)
		}

		// The pages are now up to date, so the next read or seek can be offered the uncertain size without an
		// eviction.
		if before.shrink.uncertain && !reading {
			p.shrink.repeatBefore = now + activeTime
		}
	})
	return err
}

// awaitReadersTurn delays the getattr with which fuse_cache_read_iter begins a read. size is the file's.
func (n *Inode) awaitReadersTurn(ctx context.Context, size int64) error {
	n.mu.Lock()
	p := n.pages
	thawed := n.thawed
	n.mu.Unlock()

	// fuse_do_setattr or fuse_perform_write has set FUSE_I_SIZE_UNSTABLE, so fuse_change_attributes would ignore the
	// smaller size. filemap_read would then ask for a page that ends below i_size, and we would have to fail it.
	if p.size.frozen && size < p.size.reported {
		return wait.Closed(ctx, thawed)
	}

	// This wait is for fairness. filemap_read would fetch and pad the last page again at once, so the next append would
	// again have to evict it and wait before fuse_write_update_attr. tail -f would allow only one append per grace.
	n.conn.sleepUntil(p.holds.readers)
	return nil
}

// confirmAppend precedes an eviction for a read, if another thread may have just appended.
func (n *Inode) confirmAppend() {
	// The append has been answered and counts as reported, but its thread has not reached fuse_write_update_attr. Our
	// eviction makes fuse_change_attributes discard the reader's response, so filemap_read would stop at the old
	// i_size.
	//
	// Marking the size as unconfirmed makes the growth store it. That is better than waiting with the resize lock,
	// which holds up the writer too, but a store could overwrite a byte of a writable mapping.
	var delay time.Duration
	n.editPages(func(p *pageState, now instant) {
		delay = p.size.appendedAt + grace - now
		if delay > 0 && !n.hasTwinsLocked() {
			p.size.unconfirmed = true
			delay = 0
		}
	})
	time.Sleep(delay)
}

// awaitQuiet delays a response until the caller's next request can lower the kernel's size, if that is in doubt.
func (n *Inode) awaitQuiet() {
	// The caller would sample attr_version in fuse_do_getattr or fuse_do_readpage, a writer that we have already
	// answered would then advance it in fuse_write_update_attr, and the smaller size would be discarded once more. So
	// let those writers finish, and hold back further ones.
	var delay time.Duration
	n.editPages(func(p *pageState, now instant) {
		if p.shrink.uncertain {
			delay = p.shrink.disturbedAt + grace - now
			p.holds.writers = now + writerHold
		}
	})
	time.Sleep(delay)
}

// resizeByResponse leaves a change of size to the kernel. It reports whether the kernel may discard that and keep a
// smaller size, at which a read would end. The caller holds the resize lock.
func (n *Inode) resizeByResponse(r Request, a *posix.Attr) (mayLag bool) {
	// fuse_change_attributes sets i_size, has truncate_pagecache zero the rest of the last page in place, and only
	// then evicts. A thread in filemap_read would copy those zeros if it has read the old, larger size, or the old
	// padding if it reads the new, larger one.
	if a.Size != n.Size() {
		n.awaitOthers(r)
	}

	n.editPages(func(p *pageState, now instant) {
		if p.isShrunk(r, a.Size) {
			p.contents.stamp = stampContents(a) // the kernel drops all pages when a response changes i_size
			p.size.settledAt = now + grace
			p.confirmIfAlone(r.tid, now)

			// fuse_perform_write freezes the size before it sends its first request. If another descriptor could be in
			// a cached write, assume a thread that we have not seen yet, so that report marks the size as uncertain.
			if n.twins != nil && len(n.files) > 1 {
				p.threads.add(unknownThread, now)
			}
		}

		// The size can also have grown, if we are here for a new mode. No eviction has prepared the last page for
		// that.
		p.markClip(a.Size)
		p.report(r, a.Size, len(n.files) > 0, now)
		mayLag = p.needsStore(a.Size, n.hasTwinsLocked())
	})
	return mayLag
}

// lockResize takes the resize lock. That keeps new readers out of filemap_read, because fuse_cache_read_iter first
// sends a getattr, which waits here. It is no sync.Mutex, since the wait must end if the caller is killed.
func (n *Inode) lockResize(ctx context.Context) error {
	for {
		n.mu.Lock()
		if !n.pages.size.resizing {
			n.pages.size.resizing = true
			n.resized = make(chan struct{})
			n.mu.Unlock()
			return nil
		}
		resized := n.resized
		n.mu.Unlock()

		if err := wait.Closed(ctx, resized); err != nil {
			return err
		}
	}
}

func (n *Inode) unlockResize() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pages.size.resizing = false
	n.pages.size.next = 0
	close(n.resized)
}

// awaitOthers gives other threads time to finish their calls, and reports whether there are any. The kernel
// does not tell when they have. Each caller says which step of theirs it waits for.
func (n *Inode) awaitOthers(r Request) bool {
	p := n.copyPages()
	if !p.isShared(r.tid, n.conn.now()) {
		return false
	}
	time.Sleep(grace)
	return true
}

func (n *Inode) resize(ctx context.Context, r Request, g growth) error {
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()

	// An outdated size does not matter here. The response to an open carries no size, and the other callers record
	// the size that their own operation has set.
	if err := n.grow(ctx, r, g); !errors.Is(err, ErrOutdated) {
		return err
	}
	return nil
}

// grow makes it safe for i_size to reach g.size, and raises it if g says so. The caller holds the resize lock. If grow
// fails, no response may raise the size.
func (n *Inode) grow(ctx context.Context, r Request, g growth) error {
	var plan growthPlan
	var oldSize int64
	n.editPages(func(p *pageState, now instant) {
		oldSize = p.size.reported
		plan = p.planGrowth(g, n.hasTwinsLocked(), now)
		p.beginGrowth(g.size, plan)
	})

	// Another thread may have yet to apply a size. If it is in fuse_do_setattr or fuse_finish_open, it would undo our
	// store, and truncate_pagecache would zero a page under the readers. If it is in fuse_do_getattr, our notification
	// would make fuse_change_attributes discard a smaller size.
	if plan.awaitResponses {
		n.awaitOthers(r)
	}

	// The padded pages must be gone before i_size passes their padding. After a failure we do not know which remain, so
	// assume padding everywhere, which makes the next attempt evict again.
	if plan.evict {
		if err := n.evict(ctx, r, 0, 0); err != nil {
			n.editPages(func(p *pageState, _ instant) { p.padding.add(0) })
			return err
		}
	}

	// A thread in filemap_read may be between filemap_get_pages and i_size_read. Its reference keeps the evicted
	// page intact, so with the new size it would copy the padding.
	if plan.awaitReaders {
		waited := n.awaitOthers(r)

		// A growth without a store is for a write. The writer has waited for the readers, so they now pause for it;
		// see awaitReadersTurn.
		if waited && !plan.store {
			n.editPages(func(p *pageState, now instant) { p.holds.readers = now + readerHold })
		}
	}

	if plan.store {
		return n.storeSize(ctx, r, g, plan.evict)
	}

	// The caller's own response raises i_size. The test keeps an unchanged size from counting as a growth, after
	// which a concurrent truncation would be taken for an outdated size.
	if g.size > oldSize {
		n.editPages(func(p *pageState, now instant) { p.raise(g.size, now) })
	}
	return nil
}

// storeSize raises i_size in a way that the kernel cannot discard. FUSE offers only a store into the page cache for
// that (fuse_notify_store), so it stores the file's last byte. evicted means that the pages were evicted for r.
func (n *Inode) storeSize(ctx context.Context, r Request, g growth, evicted bool) error {
	// Once a response has carried the size, a file that may be mapped gets no store for it; see needsStore. But our
	// eviction can make the kernel discard that response, and the next read would then end early. So the store for
	// such a file cannot be postponed, and even a stat has to wait for it.
	isLastChance := evicted && n.IsMappable()

	// A reader can see the stored byte, so it has to be the real one.
	peekCtx := ctx
	if !g.required && !isLastChance {
		var cancel func()
		peekCtx, cancel = context.WithTimeout(ctx, peekTimeout)
		defer cancel()
	}
	last := make([]byte, 1)
	err := n.peek(peekCtx, last, g.size-1)

	// The file has been truncated since its size was fetched, or is no longer open.
	if errors.Is(err, io.EOF) && evicted {
		return ErrOutdated
	}

	// An error carries no size, so i_size stays as it is, and the next call tries again.
	if isLastChance && err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	// The byte cannot be read, so there is no store. No padding is left to expose, and responses may carry the size
	// from now on. But the kernel may discard them, and a caller that depends on i_size must fail rather than see
	// the file end early. io.EOF is no such failure: the file has become shorter, or is no longer open.
	if err != nil {
		n.editPages(func(p *pageState, now instant) { p.report(r, g.size, len(n.files) > 0, now) })
		if !g.required || errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}

	err = n.notify(ctx, r, func() {
		// A cached write or a truncation can have raised the size meanwhile, without the resize lock. The last byte may
		// then be mapped and modified already, and the store would overwrite it.
		n.mu.Lock()
		needed := n.pages.needsStore(g.size, n.hasTwinsLocked())
		n.mu.Unlock()
		if !needed {
			return
		}

		// If the byte is all that its page has of the file, the kernel does not read that page before it maps it.
		if g.size%PageSize == 1 && n.HasTwins() {
			n.recordTwins(g.size-1, 1, last, fromRead)
		}

		// The stored page is evicted again at once, since the byte may have changed after we read it. The size
		// stays.
		n.conn.Notifier.InodeNotifyStoreCache(n.node, g.size-1, last)
		n.conn.Notifier.InodeNotify(n.node, g.size-1, 1)
	})

	// The size is recorded even after an error, since a notification for which we have stopped waiting still
	// completes.
	n.editPages(func(p *pageState, now instant) { p.raise(g.size, now) })
	return err
}

// evict drops the pages of length bytes at off, or all from there on if length is 0. The kernel first writes back
// the dirty ones, up to its current size.
func (n *Inode) evict(ctx context.Context, r Request, off, length int64) error {
	return n.notify(ctx, r, func() { n.conn.Notifier.InodeNotify(n.node, off, length) })
}

// notify calls send, which evicts or stores pages.
func (n *Inode) notify(ctx context.Context, r Request, send func()) error {
	// invalidate_inode_pages2_range locks each page. fuse_readahead keeps pages locked while its request waits for a
	// background slot, and all slots can be taken by asynchronous writes that wait for this eviction. Only giving up
	// breaks that cycle.
	ctx, cancel := n.conn.WithStallTimeout(ctx, evictTimeout, errEvictStalled)
	defer cancel()

	// A short read may be on its way to fuse_read_update_size to lower i_size. If fuse_reverse_inval_inode advanced
	// attr_version first, i_size would stay, and filemap_read would copy the padding.
	n.editAfterCeiling(func(p *pageState, now instant) { p.disturb(r.tid, now) })
	return await(ctx, send)
}
