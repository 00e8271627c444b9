package kcache

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// grace is the time allowed for a thread to apply a response, or to finish copying from a page.
	grace = 20 * time.Millisecond
	// activeTime is how long after its last request a thread counts as using a file.
	activeTime = time.Second
)

// pageState describes the size (i_size) and pages that the kernel has cached of a file. Sizes are in bytes.
type pageState struct {
	inUse       bool         // an open file may have cached pages
	dataVersion uint64       // one more than the DataVersion of the pages that an open may keep, or 0
	lockVersion uint64       // inode version at which a lock last evicted the pages
	contents    contentStamp // no cached page is older than this

	size        int64   // as last reported to the kernel
	minSize     int64   // the kernel's size is at least this when it begins a write
	unconfirmed bool    // only a response that the kernel may discard has raised size
	doubted     bool    // the kernel may have discarded the response that has lowered it
	grewAt      instant // when size was last raised

	padded  bool  // a cached page may hold zeros in place of data that is appended later
	padFrom int64 // lower bound of that padding
	clipAt  int64 // if not 0, a dirty page may hold bytes stored past this former end of file

	resizing chan struct{} // non-nil while the resize lock is held; closed afterwards
	nextSize int64         // that its holder is about to report, or 0

	threads      recentThreads
	disturbedAt  instant // when the kernel last had a reason to discard a smaller size
	settledAt    instant // until then, a response that sets the size may be in flight
	writersAfter instant // until then, writers wait so that the kernel accepts a smaller size
	readersAfter instant // until then, readers wait so that a writer makes progress
}

// recentThreads holds the last two different threads that received a response.
type recentThreads [2]struct {
	tid uint32
	at  instant
}

func (r *recentThreads) add(tid uint32, now instant) {
	if r[0].tid != tid {
		r[1] = r[0]
	}
	r[0].tid, r[0].at = tid, now
}

// hasOther reports whether a thread that may differ from tid has received one since the given time.
func (r *recentThreads) hasOther(tid uint32, since instant) bool {
	if r[0].tid == tid && tid != 0 {
		return r[1].at >= since
	}
	return r[0].at >= since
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

func (p *pageState) exposesPadding(size int64) bool { return p.padded && p.padFrom < size }

// addPadding records that a cached page may hold zeros from offset off on.
func (p *pageState) addPadding(off int64) {
	if !p.padded || off < p.padFrom {
		p.padded, p.padFrom = true, off
	}
}

// isShared reports whether a thread other than tid may be using the file.
func (p *pageState) isShared(tid uint32, now instant) bool {
	return p.threads.hasOther(tid, now-activeTime)
}

// mayLag reports whether the kernel may have discarded the reported size. It has not if thread tid, which has
// just asked for the attributes, is alone with the file.
func (p *pageState) mayLag(tid uint32, now instant) bool {
	p.unconfirmed = p.unconfirmed && p.isShared(tid, now)
	return p.unconfirmed
}

// disturb records a write or notification on behalf of thread tid.
func (p *pageState) disturb(tid uint32, now instant) {
	p.disturbedAt = now
	p.threads.add(tid, now)
}

// isShrunk reports whether a size that was fetched for r is smaller and not merely older than the reported one.
// The kernel discards an older one.
func (p *pageState) isShrunk(r Request, size int64) bool { return size < p.size && r.began >= p.grewAt }

// isDisturbed reports whether the kernel may have a larger size, and discard the response to a request that it has
// made at the given time.
func (p *pageState) isDisturbed(at instant) bool { return p.doubted && at < p.disturbedAt+grace }

// report records a size in a response that the kernel may discard. isOpen means that the file may have writers.
//
// No notification lowers the kernel's size. If another thread may have spoiled the response that does, writes
// therefore pause until the next one, as in a getattr for open and another for SEEK_END.
func (p *pageState) report(r Request, size int64, isOpen bool, now instant) {
	if p.doubted {
		p.doubted, p.settledAt = p.isDisturbed(r.began) || size < p.size, now+grace
	}
	if size > p.size {
		p.raise(size, now)
		p.unconfirmed = true
	} else if p.isShrunk(r, size) {
		if p.size = size; isOpen && p.isShared(r.tid, now) {
			p.doubted, p.disturbedAt = true, now
		}
	}
	if p.doubted {
		p.writersAfter = now + 2*grace
	}
	p.minSize = min(p.minSize, size)
	p.threads.add(r.tid, now)
}

// raise records that the kernel's size is sure to reach size.
func (p *pageState) raise(size int64, now instant) {
	if size >= p.size {
		p.size, p.grewAt, p.unconfirmed = size, now, false
	}
	if !p.inUse && p.exposesPadding(size) {
		p.dataVersion, p.padded = 0, false // the next open drops the pages
	}
}

// impose records a size in a response that the kernel applies whenever thread tid next runs.
func (p *pageState) impose(tid uint32, size int64, now instant) {
	if size > p.size {
		p.raise(size, now)
	}
	p.size, p.minSize, p.unconfirmed, p.doubted = size, min(p.minSize, size), false, false
	if p.threads.add(tid, now); p.inUse {
		p.settledAt = now + grace
	}
}

// markClip prepares for attributes that raise the size without a prior eviction. The kernel then writes back
// the former last page up to the new size, before it evicts it.
func (p *pageState) markClip(size int64) {
	if p.inUse && size > p.size {
		p.clipAt = p.size
	}
}

// takeClip returns and clears clipAt if its page overlaps n bytes at off, or else 0.
func (p *pageState) takeClip(off, n int64) (clipAt int64) {
	if page := p.clipAt - p.clipAt%PageSize; off < page+PageSize && page < off+n {
		clipAt, p.clipAt = p.clipAt, 0
	}
	return clipAt
}
