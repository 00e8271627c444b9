package kcache

import (
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// grace is the time allowed for a thread to wake up and apply a response, or to finish copying from a page. It is a
	// few scheduler time slices. With less, a preempted reader on a busy host sees zeros more often. With more, each
	// change of size stalls the threads that share the file for longer.
	grace = 20 * time.Millisecond

	// writerHold is how long writes pause for a smaller size: one grace for the writes that have been answered to
	// reach fuse_write_update_attr, and one for the undisturbed request that then lowers i_size.
	writerHold = 2 * grace

	// readerHold is how long readers pause after an append has waited a grace for them, which leaves the writer three
	// quarters of the time.
	readerHold = 3 * grace

	// activeTime is how long after its last request a thread counts as using a file. It is far above grace because
	// reads of cached pages send no requests. With much more, programs that use a file one after the other would wait
	// for threads that have long finished.
	activeTime = time.Second
)

// pageState is what the mount knows about the size (i_size) and the pages that the kernel has cached of a file. It is
// a plain value: its methods take the time as an argument, and neither lock nor wait. Sizes are in bytes.
type pageState struct {
	// inUse is set from the first cached open or page read until the last close. While it is clear, no thread can be
	// copying from a page, so the size can change without an eviction.
	inUse bool

	// wasWriteLocked is set from the first exclusive lock until the last close.
	wasWriteLocked bool

	size     sizeState
	shrink   shrinkState
	ceiling  ceiling
	padding  padding
	contents contentState
	holds    holds
	threads  recentThreads

	// clipAt, unless it is 0, is a former end of file that i_size has passed without a prior eviction. A dirty page
	// may hold stores beyond it, which must not reach the file.
	clipAt int64
}

// sizeState tracks i_size. Once the responses in flight have been applied, i_size equals reported, except that it may
// be smaller while unconfirmed is set, and larger while shrinkState.uncertain is. Both can be set at once.
type sizeState struct {
	reported    int64 // the size that the kernel was last given
	unconfirmed bool  // the kernel may have discarded or undone what has raised reported
	floor       int64 // i_size is at least this when the kernel begins a write

	frozen   bool  // a request is being served for which the kernel may have set FUSE_I_SIZE_UNSTABLE
	resizing bool  // the resize lock is held
	next     int64 // the size that the lock's holder is about to report, or 0; no padding may start below it

	grewAt     instant // the last growth or thaw; a smaller size that was fetched before it is merely out of date
	appendedAt instant // the last response to an uncached write that reached the end of a file in use
	settledAt  instant // until then, a thread may have yet to apply a response that sets i_size
}

// shrinkState tracks a smaller size on its way into the kernel.
type shrinkState struct {
	// uncertain means that the kernel may have discarded the response that has lowered the size. It stays set until a
	// response is undisturbed, or of a kind that the kernel always applies.
	uncertain bool

	// disturbedAt is the last response or notification that advances attr_version, which happens within a grace.
	disturbedAt instant

	// repeatBefore is the time until which one read or seek is offered the smaller size again, without an eviction.
	repeatBefore instant
}

// ceiling is an upper bound on i_size, which an undisturbed response has set or is about to set. It orders the
// responses that lower an uncertain size. A short read of a page beyond the end of the file lowers i_size only to the
// start of that page, and still disturbs the other requests. The kernel applies responses in the order in which their
// threads wake up, so only one such response may be in flight at a time. Writes and notifications wait for it too.
type ceiling struct {
	exists    bool
	size      int64
	appliedAt instant // the bound holds from then on
}

// lower records a response that leaves i_size at size or below.
func (c *ceiling) lower(size int64, now instant) {
	if !c.exists || size < c.size {
		*c = ceiling{exists: true, size: size, appliedAt: now + grace}
	}
}

// overtakes reports whether the kernel may apply the response that has set the ceiling while request r is in flight.
// The kernel would then discard the smaller size in the response to r, and leave i_size at the ceiling.
func (c ceiling) overtakes(r Request, size int64) bool {
	return c.exists && size < c.size && r.began < c.appliedAt
}

// padding describes the zeros that short reads have left in place of data that may be appended later.
type padding struct {
	exists bool  // a page that is cached, or that a reader still holds, may be padded
	from   int64 // no padding starts below this offset
}

// contentState tells how recent the data in the cached pages is.
type contentState struct {
	stamp       contentStamp // no cached page is older than this
	openVersion uint64       // one more than the DataVersion at which an open may keep the pages; 0 if it may not
	lockVersion uint64       // the inode version at which taking a lock last evicted the pages
}

// isNewerThan reports whether the cached pages are of a later committed version than the file that a describes.
func (c contentState) isNewerThan(a *posix.Attr) bool { return c.stamp.version > a.DataVersion }

// holds are the times until which something must wait. The function that waits gives the kernel's sequence.
type holds struct {
	writers instant // responses to writes; see Inode.awaitWriterHold
	readers instant // the getattr of a read or seek; see Inode.awaitReadersTurn
}

// recentThreads holds the last two different threads that received a response, the latest first. Two suffice to tell
// whether there is any besides a given one.
type recentThreads [2]struct {
	tid uint32
	at  instant
}

// unknownThread is the ID that the kernel sends for a caller in another PID namespace. It counts as different from
// every thread, including itself.
const unknownThread = 0

func (r *recentThreads) add(tid uint32, now instant) {
	if r[0].tid != tid {
		r[1] = r[0]
	}
	r[0].tid, r[0].at = tid, now
}

// hasOther reports whether a thread that may differ from tid has received a response since the given time.
func (r *recentThreads) hasOther(tid uint32, since instant) bool {
	if r[0].tid == tid && tid != unknownThread {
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

// isExposedBy reports whether readers could take padding for data if i_size were size.
func (p padding) isExposedBy(size int64) bool { return p.exists && p.from < size }

// add records that a cached page may hold zeros from offset off on.
func (p *padding) add(off int64) {
	if !p.exists || off < p.from {
		*p = padding{exists: true, from: off}
	}
}

// highest returns the size that the kernel has been given or is about to be given, whichever is larger.
func (s sizeState) highest() int64 { return max(s.reported, s.next) }

// isShared reports whether a thread other than tid may be using the file.
func (p *pageState) isShared(tid uint32, now instant) bool {
	return p.threads.hasOther(tid, now-activeTime)
}

// isStale reports whether the cached pages may be older than the file that a describes.
func (p *pageState) isStale(a *posix.Attr) bool { return p.contents.stamp != stampContents(a) }

// isShrunk reports whether the kernel would lower i_size to a size that was fetched for r. It does not if the file
// has grown since r began, in which case the size is merely out of date, or while i_size is frozen.
func (p *pageState) isShrunk(r Request, size int64) bool {
	return size < p.size.reported && r.began >= p.size.grewAt && !p.size.frozen
}

// isDisturbed reports whether the kernel may have a larger size, and discard the response to a request that it has
// made at the given time.
func (p *pageState) isDisturbed(at instant) bool {
	return p.shrink.uncertain && (at < p.shrink.disturbedAt+grace || p.size.frozen)
}

// needsStore reports whether i_size is to be raised to size by a store of the last byte. mapped means that the pages
// may be mapped writable.
func (p *pageState) needsStore(size int64, mapped bool) bool {
	if size > p.size.reported {
		return true
	}

	// i_size may or may not have reached size. If it has, a program may have modified the last byte through a mapping,
	// and the store would overwrite that. So a mere suspicion justifies a store only if there can be no such mapping.
	mayLag := p.size.unconfirmed && (size == p.size.reported || p.inUse)
	return mayLag && size > 0 && !mapped
}

// confirmIfAlone ends the suspicion that i_size lags if thread tid, which has just asked for the attributes, is alone
// with the file: nothing can then have disturbed that response.
func (p *pageState) confirmIfAlone(tid uint32, now instant) {
	if !p.isShared(tid, now) {
		p.size.unconfirmed = false
	}
}

// disturb records a write or notification on behalf of thread tid.
func (p *pageState) disturb(tid uint32, now instant) {
	p.shrink.disturbedAt = now
	p.threads.add(tid, now)
}

// report records a size in a response that the kernel may discard. isOpen means that the file may have writers.
func (p *pageState) report(r Request, size int64, isOpen bool, now instant) {
	// This response is another chance to lower i_size. It ends the uncertainty unless it is disturbed as well, or the
	// size has fallen further.
	if p.shrink.uncertain {
		p.shrink.uncertain = p.isDisturbed(r.began) || p.ceiling.overtakes(r, size) || size < p.size.reported
		p.size.settledAt = now + grace

		// With the uncertainty ended, the mount does not offer this size again. A short read that the kernel applied
		// first would make it discard the size for good, so the ceiling makes short reads wait for this response.
		if !p.shrink.uncertain {
			p.ceiling.lower(size, now)
		}
	}

	switch {
	case size > p.size.reported:
		p.raise(size, now)

		// If the response is discarded, i_size lags. This flag makes the next read check for that; see admit.
		p.size.unconfirmed = true
	case p.isShrunk(r, size):
		// Another thread's write or getattr can advance attr_version before this thread reaches
		// fuse_change_attributes. A thread that is alone cannot disturb itself.
		p.size.reported = size
		if isOpen && p.isShared(r.tid, r.began) {
			p.shrink = shrinkState{uncertain: true, disturbedAt: now, repeatBefore: now + activeTime}
		}
	}

	// No notification lowers i_size, and a busy writer would disturb every response. So writes pause until the caller's
	// next request, such as the getattr for SEEK_END that follows the one for open.
	if p.shrink.uncertain {
		p.holds.writers = now + writerHold
	}

	// The kernel may or may not apply this response, so the lower bound on i_size can fall here, but never rise. An
	// append below that bound is refused, so it must not be too high.
	p.size.floor = min(p.size.floor, size)
	p.threads.add(r.tid, now)
}

// withdrawSize handles a getattr that has evicted the pages for a larger size, and then found that size outdated. It
// reports whether the getattr must start over. Otherwise it records the size, which the response is going to carry.
//
// Such a response does harm on every kernel. If the kernel discards it, a read or seek goes by a size from before the
// growth. If the kernel may apply it, the mount has to count it as reported, and then takes the true size in the
// requests that are waiting for an outdated one.
func (p *pageState) withdrawSize(r Request, size int64, isOpen bool, now instant) (refetch bool) {
	if !r.mayRefetch() {
		p.report(r, size, isOpen, now)
		return false
	}

	// The eviction has disturbed this request, so the next attempt must not count on its thread being alone.
	p.threads.add(unknownThread, now)
	return true
}

// raise records that i_size is sure to reach size.
func (p *pageState) raise(size int64, now instant) {
	if size >= p.size.reported {
		p.size.reported = size
		p.size.unconfirmed = false
		p.size.grewAt = now
	}
	if size > p.ceiling.size {
		p.ceiling = ceiling{}
	}

	// The pages of a closed file stay cached, but have no readers. It is enough that the next open drops them.
	if !p.inUse && p.padding.isExposedBy(size) {
		p.contents.openVersion = 0
		p.padding.exists = false
	}
}

// impose records a size in a response that the kernel applies whenever thread tid next runs.
func (p *pageState) impose(tid uint32, size int64, now instant) {
	if size > p.size.reported {
		p.raise(size, now)
	}

	// Until the thread runs, i_size may still be too large. Short reads must wait for that, since without the
	// uncertainty they are no longer checked for disturbances. A size that is certain sets no ceiling, or a series of
	// truncations would hold up writes and recalls for as long as it lasts.
	if p.shrink.uncertain {
		p.ceiling.lower(size, now)
	}

	p.size.reported = size
	p.size.floor = min(p.size.floor, size)
	p.size.unconfirmed = false
	p.shrink.uncertain = false
	p.threads.add(tid, now)
	if p.inUse {
		p.size.settledAt = now + grace
	}
}

// recordTruncatingOpen records the response to an open with O_TRUNC, after which fuse_finish_open sets i_size to 0.
func (p *pageState) recordTruncatingOpen(tid uint32, now instant) {
	p.impose(tid, 0, now)

	// That function does not take the inode lock. Another thread whose append has just been answered can thus reach
	// fuse_write_update_attr afterwards, and restore the size from before the truncation.
	if p.inUse && now < p.size.grewAt+grace && p.threads.hasOther(tid, now-grace) {
		p.ceiling = ceiling{}
		p.shrink.uncertain = true
		p.shrink.disturbedAt = now
		p.holds.writers = now + writerHold
	}
}

// admit reports whether a getattr response can be sent without a notification or a wait, and records it if the pages
// allow that. reading means that the request is for a read or seek.
func (p *pageState) admit(r Request, a *posix.Attr, reading, isOpen bool, now instant) bool {
	p.size.floor = min(p.size.floor, a.Size)

	// Any response can move i_size under other threads' reads, but stale data matters only to a caller that reads.
	affectsSize := p.size.resizing || a.Size != p.size.reported || p.padding.isExposedBy(a.Size)
	affectsReader := reading && (p.isStale(a) || now < p.holds.readers)
	if p.inUse && (affectsSize || affectsReader) {
		return false
	}
	p.report(r, a.Size, isOpen, now)

	// stat(2) returns the response itself. A read or seek uses i_size, which stays behind if the response is discarded.
	if reading {
		p.confirmIfAlone(r.tid, now)
		if p.size.unconfirmed {
			return false
		}
	}
	return !p.isDisturbed(now)
}

// lowersSize reports whether the response to a getattr is needed to lower i_size, so that no eviction may disturb it:
// the size is newly smaller, or this is the one read or seek for which an uncertain size is repeated.
func (p *pageState) lowersSize(r Request, size int64, reading bool) bool {
	mayRepeat := reading && p.shrink.uncertain && r.began < p.shrink.repeatBefore
	unchanged := size == p.size.reported && !p.padding.isExposedBy(size)
	return p.isShrunk(r, size) || mayRepeat && unchanged
}

// growth describes how i_size is to reach size.
type growth struct {
	size     int64
	evict    bool // even if no padding would be exposed
	store    bool // raise the size now, instead of with the response to a write
	required bool // fail if the store is not possible
}

// growthPlan lists the steps of a growth in their order. Inode.grow performs and explains them.
type growthPlan struct {
	awaitResponses bool
	evict          bool
	awaitReaders   bool
	store          bool
}

// planGrowth returns the steps that g needs. mapped means that the pages may be mapped writable.
func (p *pageState) planGrowth(g growth, mapped bool, now instant) (plan growthPlan) {
	plan.store = g.store && p.needsStore(g.size, mapped)

	// A store needs an eviction even without padding. It disturbs the response, so fuse_change_attributes does not see
	// the new size and mtime for which it would have dropped the stale pages itself.
	plan.evict = p.inUse && (g.evict || plan.store || p.padding.isExposedBy(g.size))

	unsettled := now < p.size.settledAt || p.shrink.uncertain
	plan.awaitResponses = unsettled && (plan.evict || plan.store)
	plan.awaitReaders = plan.evict && p.padding.exists && g.size > p.size.reported
	return plan
}

// beginGrowth records that the plan for size is about to be performed.
func (p *pageState) beginGrowth(size int64, plan growthPlan) {
	// A page read in flight could otherwise bring back the padding between the eviction and the growth.
	p.size.next = size

	// Padding at or above size stays on record although its page is evicted. A reader may still hold that page, and the
	// growth that does expose it must wait for that reader.
	if plan.evict && p.padding.isExposedBy(size) {
		p.padding.exists = false
	}
}

// mayPad reports whether the page read r may end short at offset end, that is, whether i_size will be at most end
// when filemap_read next looks at it.
func (p *pageState) mayPad(r Request, end int64) bool {
	// If the kernel has discarded a smaller size, only this read can lower i_size, and only if it is undisturbed. But
	// page faults send no getattr that would end the uncertainty, so it must not fail them long afterwards.
	uncertain := p.isDisturbed(r.began) && r.began < p.holds.writers+activeTime

	return end >= p.size.highest() && !uncertain && !p.ceiling.overtakes(r, end)
}

// recordPadding records a page read of thread tid that ends short at offset end.
func (p *pageState) recordPadding(tid uint32, end int64, now instant) {
	p.padding.add(end)
	p.size.floor = min(p.size.floor, end)
	p.threads.add(tid, now)

	// The read may be what lowers i_size, so it must reach fuse_read_update_size undisturbed.
	if p.shrink.uncertain {
		p.ceiling.lower(end, now)
	}

	// A cached write may be about to raise i_size over this padding. It cannot evict, so it waits for the reader.
	if p.size.frozen {
		p.holds.writers = max(p.holds.writers, now+grace)
	}
}

// mustResizeFor reports whether the response to w, which ends at offset end, needs the resize lock: it would raise
// i_size over padding, or while the lock's holder is still waiting for readers. A cached write never takes the lock,
// because an eviction would wait for the page that the kernel keeps locked until this response.
func (p *pageState) mustResizeFor(w *Write, end int64) bool {
	overtakesResize := p.size.resizing && end > p.size.reported
	return p.inUse && !w.IsPaged && (p.padding.isExposedBy(end) || overtakesResize)
}

// recordWrite records the response to w, which ends at offset end. complete means that it has not failed. mayBeReset
// means that an open with O_TRUNC may set i_size to 0 after the kernel has applied the response.
func (p *pageState) recordWrite(w *Write, end int64, complete, mayBeReset bool, now instant) {
	if end >= p.size.reported && p.inUse && !w.IsPaged {
		p.size.appendedAt = now
	}
	p.raise(end, now)
	p.disturb(w.tid, now)

	// An append below the floor is refused, so the floor may rise only if the next write is certain to see this size.
	// Direct I/O can be asynchronous, and then completes in any order.
	if complete && !mayBeReset && w.Flags&syscall.O_DIRECT == 0 {
		p.size.floor = max(p.size.floor, end)
	}
	if mayBeReset && p.inUse {
		p.size.unconfirmed = true
		p.size.settledAt = now + grace
	}
}

// markClip prepares for attributes that raise the size without a prior eviction. The kernel then writes back
// the former last page up to the new size, before it evicts it.
func (p *pageState) markClip(size int64) {
	if p.inUse && size > p.size.reported {
		p.clipAt = p.size.reported
	}
}

// takeClip returns and clears clipAt if its page overlaps n bytes at off. Otherwise it returns 0.
func (p *pageState) takeClip(off, n int64) (clipAt int64) {
	if page := p.clipAt - p.clipAt%PageSize; off < page+PageSize && page < off+n {
		clipAt = p.clipAt
		p.clipAt = 0
	}
	return clipAt
}
