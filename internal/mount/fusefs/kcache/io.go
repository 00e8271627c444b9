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

// ReadPages serves a read that fills the page cache with size bytes at off. read returns the data, and io.EOF
// if the file ends first.
//
// The kernel pads a short read with zeros and lowers its size, but skips the latter if anything else updates the inode
// meanwhile. A read that ends below the size therefore fails, rather than risk that zeros are taken for data.
func (n *Inode) ReadPages(r Request, size int, off int64, read func() ([]byte, error)) (int, error) {
	for {
		n.mu.Lock()

		// A mapping fills the page cache even through an uncached descriptor, so Open may not have set inUse.
		n.pages.inUse = true

		// A page that is being read has been evicted, along with any stores past a former end of file. It needs no
		// clipping any more.
		n.pages.takeClip(off, int64(size))

		sizeBefore := n.pages.size.highest()
		n.mu.Unlock()

		data, err := read()
		if err != nil && err != io.EOF {
			return 0, err
		}

		count := len(data)
		end := off + int64(count)
		if count == size || n.admitPadding(r, end) {
			// The kernel has finished any writeback of these pages before it reads them again.
			n.setBypassed(off, size, false)

			// The twins must exist before the response, after which a program can modify the pages.
			n.recordTwins(off, int64(size), data, fromRead)
			return count, nil
		}

		// If the file has merely grown during the read, another attempt finds the new data. Otherwise it has been
		// truncated. Only a getattr can then lower i_size reliably, so make the application's next read send one.
		grown := sizeBefore <= end && end < n.copyPages().size.highest()
		if !grown {
			n.Invalidate()
			return 0, errTruncated
		}
	}
}

// admitPadding reports whether a read may be padded from offset end on, and if so records it.
func (n *Inode) admitPadding(r Request, end int64) (ok bool) {
	// Another thread may have been sent a smaller size, but not have reached i_size_write in fuse_do_setattr or
	// fuse_change_attributes. fuse_read_update_size cannot be relied on to lower i_size in its place, so filemap_read
	// would copy our padding up to the old size.
	settled := n.copyPages()
	if settled.isShared(r.tid, n.conn.now()) {
		n.conn.sleepUntil(settled.size.settledAt)
	}

	// This read must not overtake another response that lowers i_size. Reads that have waited wake up together, so that
	// is tested in the same step as the decision. The wait repeats only if the ceiling has fallen meanwhile.
	for {
		var delay time.Duration
		n.editPages(func(p *pageState, now instant) {
			// A smaller size that was reported during a wait may not have been applied either. So the read must also
			// reach the size from before the waits.
			ok = end >= settled.size.reported && p.mayPad(r, end)
			delay = p.ceiling.appliedAt - now
			if ok && delay <= 0 {
				p.recordPadding(r.tid, end, now)
			}
		})
		if !ok || delay <= 0 {
			return ok
		}
		time.Sleep(delay)
	}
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
	// fuse_perform_write freezes the size for the whole call. fuse_fill_write_pages splits that only at a page
	// boundary: after a partial first page, or when the request is full.
	end := w.Offset + int64(len(w.Data))
	isFull := end-w.Offset >= n.conn.Kernel.MinSplitBytes()
	mayContinue := end%PageSize == 0 && (w.Offset%PageSize != 0 || isFull)
	return w.IsPaged && (mayContinue || end > n.Size())
}

// BeginWrite must precede a write. It orders the write after earlier stores to a mapping of the file.
func (n *Inode) BeginWrite(ctx context.Context, w *Write) error {
	// Clipping the page of this write would discard its bytes past the former end of file, so the mark is dropped.
	n.mu.Lock()
	n.pages.takeClip(w.Offset, int64(len(w.Data)))
	hasTwins := n.hasTwinsLocked()
	size := n.pages.size.reported
	n.mu.Unlock()

	switch {
	case w.IsPaged:
		// A program can store past the end of the file within its last page. Once this write has raised i_size, those
		// bytes would be written back where the file must have zeros. So evict that page while writeback still stops
		// at the old size, unless it belongs to this write, for which fuse_fill_write_pages may keep it locked.
		skipsLastPage := size%PageSize != 0 && size/PageSize < w.Offset/PageSize
		if hasTwins && skipsLastPage {
			if err := n.evict(ctx, w.Request, size, 1); err != nil {
				return err
			}
		}

		// This write goes through the page, which is thus current in this range, so WriteBack must no longer skip
		// it.
		n.setBypassed(w.Offset, len(w.Data), false)
		return n.patchTwins(w.Offset, w.Data)

	case hasTwins && n.mustEvictBypassed():
		// Earlier stores to this range would be written back later, on top of the write. The eviction flushes them,
		// except those whose writeback has already begun. Marking the range makes WriteBack skip these.
		if err := n.evict(ctx, w.Request, w.Offset, int64(len(w.Data))); err != nil {
			return err
		}
		n.setBypassed(w.Offset, len(w.Data), true)
	}
	return nil
}

// FinishWrite must precede the response to a write that has stored count bytes. complete means that it has not
// failed. If FinishWrite fails, so must the write, since its response would raise i_size over padding or leave stale
// pages.
func (n *Inode) FinishWrite(ctx context.Context, w *Write, count int, complete bool) error {
	n.awaitWriterHold()

	// An eviction in BeginWrite is not enough: a reader may have cached the old data again during the write.
	if !w.IsPaged && n.mustEvictBypassed() {
		if err := n.evict(ctx, w.Request, w.Offset, int64(len(w.Data))); err != nil {
			return err
		}
	}

	// Most writes expose no padding. They are checked and recorded in one step, so that no short read can be admitted
	// at the old size in between.
	end := w.Offset + int64(count)
	var mustResize bool
	n.editAfterCeiling(func(p *pageState, now instant) {
		mustResize = p.mustResizeFor(w, end)
		if !mustResize {
			p.recordWrite(w, end, complete, n.mayResetSizeLocked(w), now)
		}
	})
	if !mustResize {
		return nil
	}

	// fuse_write_update_attr raises i_size as soon as we respond, so the padding must go first, and no store is
	// needed.
	if err := n.lockResize(ctx); err != nil {
		return err
	}
	defer n.unlockResize()

	// The lock's previous holder may have just lowered the size, and so have begun another hold.
	n.awaitWriterHold()
	if err := n.grow(ctx, w.Request, growth{size: end}); err != nil {
		return err
	}
	n.editAfterCeiling(func(p *pageState, now instant) {
		p.recordWrite(w, end, complete, n.mayResetSizeLocked(w), now)
	})
	return nil
}

// awaitWriterHold delays the response to a write, and with it fuse_write_update_attr, which can do harm in two ways:
//
//   - Another thread has sampled attr_version for a request that is to lower i_size. The write advances the version,
//     and fuse_change_attributes or fuse_read_update_size leaves i_size too large.
//   - The page into which fuse_perform_write has copied its data was evicted and read again, with padding. The write
//     raises i_size before that reader's filemap_read has looked at it.
func (n *Inode) awaitWriterHold() {
	p := n.copyPages()
	n.conn.sleepUntil(max(p.holds.writers, p.ceiling.appliedAt))
}

// mayResetSizeLocked reports whether an open with O_TRUNC may still set i_size to 0 after w. The kernel does that at an
// unknown time after the response to the open. Only a write through that very descriptor proves that it is over.
func (n *Inode) mayResetSizeLocked(w *Write) bool {
	ordered := n.truncating == 0 || n.truncating == 1 && w.File.Flags()&os.O_TRUNC != 0
	return !ordered
}

// AbortWrite replaces FinishWrite if nothing was stored.
func (n *Inode) AbortWrite(w *Write) { n.setBypassed(w.Offset, len(w.Data), false) }

// mustEvictBypassed reports whether the kernel may keep pages that an uncached write bypasses. LMDB, for one, expects
// its mapping to show what it writes through a write-only descriptor.
func (n *Inode) mustEvictBypassed() bool { return !n.conn.Kernel.mapsUncached && n.copyPages().inUse }
