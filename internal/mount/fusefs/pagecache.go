package fusefs

import (
	"context"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// The kernel pads a short read with zeros, and readers copy from the page cache up to the cached
// size (i_size) without a lock. A mount therefore keeps that size at or below the start of any
// padding: it evicts padded pages before the size grows (this file), and lowers the size before it
// answers a read that ends below it (shrink.go). See docs/decisions/0014-order-size-and-pages.md.

// pageState describes the kernel's cached size and pages of a file. Sizes are in bytes.
type pageState struct {
	size    int64 // the kernel's size has reached this, so attributes up to it do not raise it
	maxSize int64 // upper bound of the kernel's size, including responses that are in flight
	padFrom int64 // lower bound of the padding in cached pages, if padded
	padded  bool  // a page that is cached or still in use may hold padding
	pads    int   // counts the additions of padding; never reset, so that equal counts mean no addition
	clipAt  int64 // if not 0, a dirty page may hold bytes stored past this former end of file

	contents contentStamp // no cached page is older than this
	access   accessStamp  // of the last attributes that the kernel was allowed to apply

	lastResize pendingResize
	stores     []*pendingStore // copied on write
	setter     *sizeSetter     // nil once its response is known to be applied

	shrinking chan struct{} // non-nil while growth must wait; closed afterwards
	shrinks   int           // counts the events that may have lowered the size
	helper    pendingResize // the process that is to apply a smaller size for shrinkKernelSize
	resyncing bool          // see startResync
	resyncPID uint32        // its helper process, once started

	// threads holds those that may be copying from a page, or zeroing one for attributes that they
	// received, and since when.
	threads map[uint32]time.Time
	readers recentThreads // that began a cached read

	updaters recentThreads // whose responses make the kernel discard the attributes in flight
	grown    bool          // attributes that the kernel may have discarded have raised the size
}

// recentThreads holds the last two different threads that did something.
type recentThreads [2]struct {
	tid uint32
	at  time.Time
}

func (r *recentThreads) add(tid uint32) {
	if r[0].tid != tid {
		r[1] = r[0]
	}
	r[0].tid, r[0].at = tid, time.Now()
}

// hasOther reports whether a thread other than tid may still be at it.
func (r *recentThreads) hasOther(tid uint32) bool {
	other := r[0]
	if other.tid == tid {
		other = r[1]
	}
	return time.Since(other.at) < stallTimeout
}

// contentStamp changes with a file's data. A writer can restore mtime, as cp -p does, so it includes the
// data version and, since that lacks unreported writes, the ctime of a file that is being written.
type contentStamp struct {
	size         int64
	mtime, ctime posix.Time
	version      uint64
}

func stampContents(a *posix.Attr) contentStamp {
	s := contentStamp{size: a.Size, mtime: a.Mtime, version: a.DataVersion}
	if a.Writing {
		s.ctime = a.Ctime
	}
	return s
}

type accessStamp struct {
	mode  uint32
	owner fuse.Owner
}

// pendingResize is a response that sets or raises the kernel's size whenever its thread next runs.
// Unlike the response to a lookup or getattr, it cannot be canceled.
type pendingResize struct {
	size int64
	tid  uint32
	sent time.Time
}

// pendingStore is a call of storeSize that is about to begin or in progress.
type pendingStore struct {
	size    int64
	shrinks int           // of the pageState, when it was committed
	tid     atomic.Uint32 // of the mount's thread, once known
}

const (
	maxTrackedThreads = 256 // per file
	// evictTimeout ends a deadlock: the read that has a page locked can be queued in the kernel
	// behind asynchronous writes that wait for the eviction.
	evictTimeout = time.Minute
)

// errGrowthStalled fails a call whose new size could make a cached read return zeros.
var errGrowthStalled = fmt.Errorf("%w: the cached pages of a growing file are still in use", syscall.EIO)

func (p *pageState) exposesPadding(size int64) bool { return p.padded && p.padFrom < size }

// addPadding records that a cached page may hold zeros from offset off on.
func (p *pageState) addPadding(off int64) {
	if !p.padded || off < p.padFrom {
		p.padded, p.padFrom = true, off
	}
	p.pads++
}

func (p *pageState) addThread(tid uint32) {
	if p.threads == nil || len(p.threads) >= maxTrackedThreads {
		p.threads = map[uint32]time.Time{}
	}
	p.threads[tid] = time.Now()
}

// addReader records that thread tid is about to copy from cached pages.
func (p *pageState) addReader(tid uint32) {
	p.addThread(tid)
	p.readers.add(tid)
}

// mayZeroUnderReader reports whether it is unsafe for thread tid to apply size. When the size
// changes, the kernel zeroes the rest of the new last page, even while a reader is copying it.
func (p *pageState) mayZeroUnderReader(size int64, tid uint32) bool {
	return size < p.maxSize && size%pageSize != 0 && p.readers.hasOther(tid)
}

// raiseMaxSize accounts for a response that may raise the kernel's size.
func (n *kernelInode) raiseMaxSize(size int64) {
	n.pages.maxSize = max(n.pages.maxSize, size)
	if !n.usesPageCache && n.pages.exposesPadding(size) {
		n.dataVersion, n.pages.padded = 0, false // the next open drops the pages
	}
}

// admitAttr reports whether thread tid may apply attributes, and if so records them. It must not
// when they enlarge a cached file, because the kernel raises the size before it evicts the pages.
func (f *FS) admitAttr(a *fuse.Attr, tid uint32) bool {
	admitted, size := true, int64(a.Size)
	f.editInode(posix.Ino(a.Ino), func(n *kernelInode) {
		p := &n.pages
		if n.usesPageCache {
			if admitted = size <= p.size && !p.exposesPadding(size) && !p.mayZeroUnderReader(size, tid); !admitted {
				return
			}
			p.addThread(tid)
		}
		n.raiseMaxSize(size)
		p.updaters.add(tid)
		p.grown = p.grown || size > max(p.size, n.minSize)
		p.size, p.access = size, accessStamp{a.Mode, a.Owner}
	})
	return admitted
}

// cancelAttrs makes the kernel ignore the attributes in all pending lookup and getattr responses
// for ino, except to fill in the result of stat(2). Evicting pages has the same effect.
func (f *FS) cancelAttrs(ino posix.Ino) { f.server.InodeNotify(f.nodeID(ino), -1, 0) }

// revalidatePages updates the kernel's pages and size for the response to a getattr. A reader
// cannot rely on the response itself, which any concurrent one may cancel.
func (f *FS) revalidatePages(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut, stamp contentStamp) error {
	ino, size := posix.Ino(in.NodeId), int64(out.Size)
	if f.answerHelper(in, out) {
		return nil
	}
	n := f.inode(ino)
	reading := in.Flags()&fuse.FUSE_GETATTR_FH != 0 // or seeking
	if reading && !n.usesPageCache {
		return f.prepareSeek(cancel, in, out)
	}
	if reading {
		defer f.editInode(ino, func(n *kernelInode) { n.pages.addReader(in.Pid) })
	}
	stale := reading && n.pages.contents != stamp
	if !stale && f.admitAttr(&out.Attr, in.Pid) {
		return nil
	}
	ctx, done := f.requestContext(cancel, in.Pid)
	defer done()
	if !reading && n.pages.access != (accessStamp{out.Mode, out.Owner}) {
		return f.forceAttr(ctx, in, out)
	}
	if reading && size < n.pages.maxSize && !isInRead(in.Pid) { // a read shrinks it when it gets there
		observed, err := f.shrinkToFileSize(ctx, ino, in.Pid)
		if err != nil || !observed && size < n.pages.size && f.admitAttr(&out.Attr, in.Pid) {
			return err
		}
	}
	if p := f.inode(ino).pages; !stale && size <= p.size && !p.exposesPadding(size) {
		f.cancelAttrs(ino)
		return nil
	}
	err := f.growCachedSize(ctx, ino, growth{size: size, tid: in.Pid, evictAll: true, store: &pendingStore{size: size}})
	if err == nil {
		f.editInode(ino, func(n *kernelInode) { n.pages.contents = stamp })
	}
	return err
}

// forceAttr lets the kernel apply attributes that admitAttr has refused, because a permission check
// needs them. Having no timeout, they send new readers to revalidatePages.
func (f *FS) forceAttr(ctx context.Context, in *fuse.GetAttrIn, out *fuse.AttrOut) error {
	out.SetTimeout(0)
	if err := f.awaitThreads(ctx, posix.Ino(in.NodeId), in.Pid); err != nil {
		return err
	}
	f.editInode(posix.Ino(in.NodeId), func(n *kernelInode) {
		size := int64(out.Size)
		n.markClip(n.pages.maxSize, size)
		n.raiseMaxSize(size)
		n.pages.addThread(in.Pid)
		n.pages.size, n.pages.access = min(n.pages.size, size), accessStamp{out.Mode, out.Owner}
	})
	return nil
}

// growth describes how the kernel's size is about to reach size.
type growth struct {
	size     int64
	tid      uint32        // the requesting thread
	evictAll bool          // evict even if no padding would be exposed
	noEvict  bool          // no page can be evicted before the response
	store    *pendingStore // if not nil, raise the size now
	responds bool          // the response will raise or set it
}

// growCachedSize prepares the page cache for a size. If it fails, the size must not grow.
func (f *FS) growCachedSize(ctx context.Context, ino posix.Ino, g growth) error {
	for {
		var before pageState
		var evict, done bool
		f.editInode(ino, func(n *kernelInode) {
			if before = n.pages; before.shrinking != nil && g.size > before.size {
				return
			}
			before.shrinking = nil
			n.raiseMaxSize(g.size)
			evict = n.usesPageCache && !g.noEvict && (g.evictAll || n.pages.exposesPadding(g.size))
			if !evict {
				n.pages.commitGrowth(g)
			}
		})
		if before.shrinking != nil {
			select {
			case <-before.shrinking:
				continue
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		if !evict {
			break
		}
		if s := before.setter; s != nil && !g.responds {
			if err := f.awaitSetter(ctx, ino, s, g.tid); err != nil {
				return err
			}
		}
		await := before.exposesPadding(g.size) || g.size > before.size
		if err := f.evictPages(ctx, ino, g, await); err != nil {
			return err
		}
		f.editInode(ino, func(n *kernelInode) {
			p := &n.pages
			if done = p.shrinks == before.shrinks && (p.shrinking == nil || g.size <= p.size); !done {
				return
			}
			if p.padFrom = max(p.padFrom, g.size); await && p.pads == before.pads {
				p.padded = false
			}
			p.commitGrowth(g)
		})
		if done || !f.isReferenced(ino) {
			break
		}
	}
	if g.store == nil {
		return nil
	}
	if f.runStore(ino, g.store); !g.responds {
		return nil
	}
	// A read may have lowered the size again while the store waited for its page.
	return f.growCachedSize(ctx, ino, growth{size: g.size, tid: g.tid, responds: true})
}

func (f *FS) runStore(ino posix.Ino, s *pendingStore) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	s.tid.Store(uint32(unix.Gettid()))
	f.storeSize(ino, s.size)
	f.editInode(ino, func(n *kernelInode) {
		p := &n.pages
		p.stores = slices.DeleteFunc(slices.Clone(p.stores), func(other *pendingStore) bool { return other == s })
		if !p.exposesPadding(s.size) && p.shrinking == nil && p.shrinks == s.shrinks {
			p.size = min(s.size, p.maxSize)
		}
	})
}

func (p *pageState) commitGrowth(g growth) {
	if g.store != nil {
		g.store.shrinks = p.shrinks
		p.stores = append(slices.Clip(p.stores), g.store)
	} else if g.responds {
		p.lastResize = pendingResize{g.size, g.tid, time.Now()}
	}
}

// evictPages drops a file's cached pages, after the kernel has written back the dirty ones up to
// its current size. If they may be padded, it also waits for threads that still use them.
func (f *FS) evictPages(ctx context.Context, ino posix.Ino, g growth, padded bool) error {
	if err := f.evictRange(ctx, ino, 0, 0); err != nil || !padded {
		return err
	}
	return f.awaitThreads(ctx, ino, g.tid)
}

// evictRange drops the pages of n bytes at off, or all from there on if n is 0.
func (f *FS) evictRange(ctx context.Context, ino posix.Ino, off, n int64) error {
	ctx, cancel := context.WithTimeoutCause(ctx, evictTimeout, errGrowthStalled)
	defer cancel()
	return awaitNotify(ctx, func() { f.server.InodeNotify(f.nodeID(ino), off, n) })
}

// evictBypassed drops the pages that an uncached write bypasses, if the kernel does not. LMDB, for one, expects
// its mapping to show what it writes through a write-only descriptor.
func (f *FS) evictBypassed(ctx context.Context, in *fuse.WriteIn) error {
	ino := posix.Ino(in.NodeId)
	if f.kernel.mapsUncached || !f.inode(ino).usesPageCache {
		return nil
	}
	return f.evictRange(ctx, ino, int64(in.Offset), int64(in.Size))
}

// awaitThreads waits until the recorded threads other than self are done with the file's pages. A
// reader that has found a page but not yet read the size is unaffected by an eviction.
func (f *FS) awaitThreads(ctx context.Context, ino posix.Ino, self uint32) error {
	var threads map[uint32]time.Time
	f.editInode(ino, func(n *kernelInode) { threads = maps.Clone(n.pages.threads) })
	for tid, since := range threads {
		returned := func() (again bool) {
			f.editInode(ino, func(n *kernelInode) { again = n.pages.threads[tid] != since })
			return again
		}
		if tid == self && tid != 0 {
			continue
		}
		last, err := awaitThread(ctx, tid, returned)
		switch {
		case err != nil:
			return err
		case last.mayAwaitResponse():
			delete(threads, tid) // it has yet to take a page, so it stays recorded
		case last.waitsForPage() || tid == 0: // 0 stands for any thread in another PID namespace
			f.warnOnce(ino, "cannot tell whether a reader of a growing file has finished; it"+maySeeZeros)
		}
	}
	f.editInode(ino, func(n *kernelInode) {
		maps.DeleteFunc(n.pages.threads, func(tid uint32, since time.Time) bool { return threads[tid] == since })
	})
	return nil
}

// beginWrite records a write other than a writeback.
func (f *FS) beginWrite(in *fuse.WriteIn) {
	ino := posix.Ino(in.NodeId)
	f.takeClip(ino, int64(in.Offset), int64(in.Size))
	f.editInode(ino, func(n *kernelInode) {
		n.pages.updaters.add(in.Pid)
		if r := &n.pages.lastResize; r.tid == in.Pid && r.tid != 0 {
			r.sent = time.Time{} // the thread has applied it
		}
	})
}

// prepareAllocation must precede a response that raises the size to end. The kernel would zero its pages
// from its cached size on, although they may hold other clients' appends. It raises that size first.
func (f *FS) prepareAllocation(ctx context.Context, node uint64, tid uint32, end int64) error {
	g := growth{size: end, tid: tid, responds: true}
	if n := f.inode(posix.Ino(node)); n.usesPageCache && end > n.pages.size {
		g.store = &pendingStore{size: end}
	}
	return f.growCachedSize(ctx, posix.Ino(node), g)
}

// markClip prepares for attributes that raise the size from at most old without a prior eviction. The
// kernel then writes back the former last page up to the new size, before it evicts it.
func (n *kernelInode) markClip(old, size int64) {
	if old = min(old, n.pages.maxSize); n.usesPageCache && size > old {
		n.pages.clipAt = old
	}
}

// takeClip returns and clears the file's clipAt if its page overlaps n bytes at off, or else 0.
func (f *FS) takeClip(ino posix.Ino, off, n int64) (clipAt int64) {
	f.editInode(ino, func(k *kernelInode) {
		at := k.pages.clipAt
		if page := at - at%pageSize; off < page+pageSize && page < off+n {
			clipAt, k.pages.clipAt = at, 0
		}
	})
	return clipAt
}
