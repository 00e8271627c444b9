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
	InUse       bool         // an open file may have cached pages
	DataVersion uint64       // one more than the DataVersion of the pages that an open may keep, or 0
	LockVersion uint64       // inode version at which a lock last evicted the pages
	Contents    contentStamp // no cached page is older than this

	Size        int64   // as last reported to the kernel
	MinSize     int64   // the kernel's size is at least this when it begins a write
	Unconfirmed bool    // the kernel may have discarded or undone what has raised size
	Doubted     bool    // the kernel may have discarded the response that has lowered it
	grewAt      instant // when size was last raised or frozen
	appendedAt  instant // when the response to a write has last raised it

	Padded  bool  // a cached page may hold zeros in place of data that is appended later
	PadFrom int64 // lower bound of that padding
	ClipAt  int64 // if not 0, a dirty page may hold bytes stored past this former end of file

	frozen   chan struct{} // non-nil while the kernel ignores smaller sizes; closed afterwards
	resizing chan struct{} // non-nil while the resize lock is held; closed afterwards
	nextSize int64         // that its holder is about to report, or 0

	Threads      recentThreads
	DisturbedAt  instant // when the kernel last had a reason to discard a smaller size
	SettledAt    instant // until then, a response that sets the size may be in flight
	writersAfter instant // until then, writers wait so that the kernel accepts a smaller size
	repeatBefore instant // until then, the next read or seek is offered that size again
	notifyAfter  instant // until then, a notification could keep a short read from lowering it
	readersAfter instant // until then, readers wait so that a writer makes progress
}

// recentThreads holds the last two different threads that received a response.
type recentThreads [2]struct {
	TID uint32
	At  instant
}

func (r *recentThreads) add(tid uint32, now instant) {
	if r[0].TID != tid {
		r[1] = r[0]
	}
	r[0].TID = tid
	r[0].At = now
}

// hasOther reports whether a thread that may differ from tid has received one since the given time.
func (r *recentThreads) hasOther(tid uint32, since instant) bool {
	if r[0].TID == tid && tid != 0 {
		return r[1].At >= since
	}
	return r[0].At >= since
}

// contentStamp changes with a file's data. A writer can restore mtime, as cp -p does, so it includes the
// data version and, since that lacks unreported writes, the ctime of a file that is being written.
type contentStamp struct {
	Size         int64
	Mtime, Ctime posix.Time
	Version      uint64
}

func stampContents(a *posix.Attr) contentStamp {
	s := contentStamp{Size: a.Size, Mtime: a.Mtime, Version: a.DataVersion}
	if a.Writing {
		s.Ctime = a.Ctime
	}
	return s
}

func (p *pageState) exposesPadding(size int64) bool { return p.Padded && p.PadFrom < size }

// addPadding records that a cached page may hold zeros from offset off on.
func (p *pageState) addPadding(off int64) {
	if !p.Padded || off < p.PadFrom {
		p.Padded = true
		p.PadFrom = off
	}
}

// isShared reports whether a thread other than tid may be using the file.
func (p *pageState) isShared(tid uint32, now instant) bool {
	return p.Threads.hasOther(tid, now-activeTime)
}

// mayLag reports whether the kernel may have discarded the reported size. It has not if thread tid, which has
// just asked for the attributes, is alone with the file.
func (p *pageState) mayLag(tid uint32, now instant) bool {
	p.Unconfirmed = p.Unconfirmed && p.isShared(tid, now)
	return p.Unconfirmed
}

// disturb records a write or notification on behalf of thread tid.
func (p *pageState) disturb(tid uint32, now instant) {
	p.DisturbedAt = now
	p.Threads.add(tid, now)
}

// isShrunk reports whether a size that was fetched for r is smaller and not merely older than the reported one.
// The kernel discards an older one, and any while its size is frozen.
func (p *pageState) isShrunk(r Request, size int64) bool {
	return size < p.Size && r.began >= p.grewAt && p.frozen == nil
}

// isDisturbed reports whether the kernel may have a larger size, and discard the response to a request that it has
// made at the given time.
func (p *pageState) isDisturbed(at instant) bool {
	return p.Doubted && (at < p.DisturbedAt+grace || p.frozen != nil)
}

// report records a size in a response that the kernel may discard. isOpen means that the file may have writers.
//
// No notification lowers the kernel's size. If another thread may have spoiled the response that does, writes
// therefore pause until the next one, as in a getattr for open and another for SEEK_END.
func (p *pageState) report(r Request, size int64, isOpen bool, now instant) {
	if p.Doubted {
		p.Doubted = p.isDisturbed(r.began) || size < p.Size
		p.SettledAt = now + grace
	}
	if size > p.Size {
		p.raise(size, now)
		p.Unconfirmed = true
	} else if p.isShrunk(r, size) {
		p.Size = size
		if isOpen && p.isShared(r.tid, r.began) {
			p.Doubted = true
			p.DisturbedAt = now
			p.repeatBefore = now + activeTime
		}
	}
	if p.Doubted {
		p.writersAfter = now + 2*grace
	}
	p.MinSize = min(p.MinSize, size)
	p.Threads.add(r.tid, now)
}

// raise records that the kernel's size is sure to reach size.
func (p *pageState) raise(size int64, now instant) {
	if size >= p.Size {
		p.Size = size
		p.grewAt = now
		p.Unconfirmed = false
	}
	if !p.InUse && p.exposesPadding(size) {
		p.DataVersion = 0
		p.Padded = false // the next open drops the pages
	}
}

// impose records a size in a response that the kernel applies whenever thread tid next runs.
func (p *pageState) impose(tid uint32, size int64, now instant) {
	if size > p.Size {
		p.raise(size, now)
	}
	p.Size = size
	p.MinSize = min(p.MinSize, size)
	p.Unconfirmed = false
	p.Doubted = false
	p.Threads.add(tid, now)
	if p.InUse {
		p.SettledAt = now + grace
	}
}

// markClip prepares for attributes that raise the size without a prior eviction. The kernel then writes back
// the former last page up to the new size, before it evicts it.
func (p *pageState) markClip(size int64) {
	if p.InUse && size > p.Size {
		p.ClipAt = p.Size
	}
}

// takeClip returns and clears ClipAt if its page overlaps n bytes at off, or else 0.
func (p *pageState) takeClip(off, n int64) (clipAt int64) {
	if page := p.ClipAt - p.ClipAt%PageSize; off < page+PageSize && page < off+n {
		clipAt = p.ClipAt
		p.ClipAt = 0
	}
	return clipAt
}
