package kcache

import (
	"context"
	"hash/maphash"
	"sync"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
)

const (
	// maxDentries bounds a generation to some tens of MiB. It is a judgment; further names are not cached under a
	// lease.
	maxDentries = 1 << 19

	// generationTime is the least time for which a record is kept, and therefore also caps a leased timeout. It is
	// a judgment: less costs more lookups, and more keeps a directory uncached for longer after contention.
	generationTime = 10 * time.Second

	// Contention in a directory is recorded as a dentry with one of these names, which no file can have. Until
	// contendedSubdirs expires, its subdirectories are not cached under a lease; contendedName does the same for
	// all other names. They are separate because an uncached subdirectory costs a lookup in every path walk through
	// it.
	contendedSubdirs = "//"
	contendedName    = "/"

	// contentionPenalty is how much longer contendedSubdirs lasts after a recall that arrives during a local
	// mutation. It is a judgment, and short: ranks that create their directories at once must not pay with a lookup
	// in each later path walk. generationTime applies instead if the recall is for a cached subdirectory, or was
	// already waiting when the mutation began.
	contentionPenalty = 50 * time.Millisecond

	// maxQueueTime is how long an invalidation queues before it gets its own thread. With 20 ms, ranks that empty one
	// directory started such threads all the time.
	maxQueueTime = 100 * time.Millisecond
)

// Dentries records which positive and negative dentries the kernel may have cached. Invalidating a dentry
// blocks while its directory is locked, so recalls of uncached names skip that. Directories are node IDs.
type Dentries struct {
	conn *Conn
	seed maphash.Seed

	mu                sync.Mutex
	current, previous map[uint64]dentry              // two generations, by name hash
	rotated           instant                        // when current began
	mutations         map[uint64]int                 // in flight, by directory
	waiters           map[*context.CancelFunc]uint64 // the directories for which invalidations wait
	queues            map[uint64][]invalidation      // by directory, while notify runs
}

type invalidation struct {
	name   string
	done   func()
	queued instant
}

type dentry struct {
	expiry instant
	subdir uint64 // the directory that the kernel last found under this name, or 0
}

// NewDentries returns an empty set of dentries.
func (c *Conn) NewDentries() *Dentries {
	return &Dentries{
		conn: c, seed: maphash.MakeSeed(), current: map[uint64]dentry{},
		mutations: map[uint64]int{}, waiters: map[*context.CancelFunc]uint64{}, queues: map[uint64][]invalidation{},
	}
}

// key hashes a name, so that records have a fixed size. Collisions are not handled: with 64 bits, a random seed and
// about a million records, they are negligible.
func (d *Dentries) key(dir uint64, name string) uint64 {
	return maphash.Comparable(d.seed, struct {
		uint64
		string
	}{dir, name})
}

// Lend records a dentry and returns how long the kernel may cache it. That is the remaining lease, up to
// generationTime, but at least minTimeout. If the table is full or the directory is contended, it is just
// minTimeout, for which the user has accepted stale names. subdir is the directory that the dentry names, or 0.
func (d *Dentries) Lend(dir uint64, name string, subdir uint64, l Lease, minTimeout time.Duration) time.Duration {
	key := d.key(dir, name)
	ttl := min(max(l.DentryTTL(), minTimeout), generationTime)
	d.mu.Lock()
	defer d.mu.Unlock()

	// The kernel does not report when it drops a dentry. Discarding whole generations forgets the expired ones
	// without a scan or a timer. A record from just before one rotation is discarded by the next, so they must be
	// as far apart as the longest expiry, including its slack. Otherwise a recall could skip a live dentry.
	now := d.conn.now()
	if now-d.rotated > generationTime+expirySlack {
		d.previous = d.current
		d.current = map[uint64]dentry{}
		d.rotated = now
	}

	hasRoom := len(d.current) < maxDentries
	marker := contendedName
	if subdir != 0 {
		marker = contendedSubdirs
	}
	contended := now <= d.findLocked(d.key(dir, marker)).expiry

	// A dentry may be cached under a lease only if a recall can remove it: it must be on record, and its directory
	// must not keep being locked by our own mutations.
	if ttl == 0 || !hasRoom || contended {
		// FindSubdir needs the subdirectory all the same. A record that already names one is updated even in a full
		// table, or FindSubdir would return the wrong directory. The expiry stays, since an earlier loan may still
		// run.
		if old := d.findLocked(key); old.subdir != 0 || subdir != 0 && hasRoom {
			d.current[key] = dentry{old.expiry, subdir}
		}
		return minTimeout
	}

	// The kernel replaces the dentry's timeout with the one in this response, so the expiry is replaced too.
	d.current[key] = dentry{now + ttl + expirySlack, subdir}

	// A recall may have arrived between the first reading of the lease and our taking d.mu. It has found no record,
	// and so has invalidated nothing. But it has voided the lease, which is therefore read again.
	return max(min(l.DentryTTL(), generationTime), minTimeout)
}

// FindSubdir returns the directory that the kernel locks to remove or rename a dentry, or 0. Unlike the metadata
// cache, it still knows one that another client has just removed.
func (d *Dentries) FindSubdir(dir uint64, name string) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.findLocked(d.key(dir, name)).subdir
}

// BeginMutation records that the kernel keeps directories locked for a request that may wait for other
// mounts. The caller must call end before it responds.
func (d *Dentries) BeginMutation(dirs ...uint64) (end func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, dir := range dirs {
		d.mutations[dir]++
	}

	// An invalidation that is already waiting is now stuck behind this request. Release it, for the reason given in
	// Invalidate. That leaves a stale dentry, which may be a subdirectory's. Waiters do not record that, so the
	// full penalty applies.
	for stop, dir := range d.waiters {
		if d.mutations[dir] > 0 {
			d.markContendedLocked(dir, generationTime)
			(*stop)()
		}
	}
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		for _, dir := range dirs {
			d.mutations[dir]--
			if d.mutations[dir] == 0 {
				delete(d.mutations, dir)
			}
		}
	}
}

// markContendedLocked suspends dentry caching in a directory that this mount and another modify at once. Invalidate
// cannot wait there, and this limits the stale dentries to those that were cached before. The penalties for
// subdirectories add up, to at most generationTime.
func (d *Dentries) markContendedLocked(dir uint64, subdirPenalty time.Duration) {
	key := d.key(dir, contendedSubdirs)
	now := d.conn.now()
	d.current[d.key(dir, contendedName)] = dentry{expiry: now + generationTime}
	d.current[key] = dentry{expiry: min(max(d.findLocked(key).expiry, now)+subdirPenalty, now+generationTime)}
}

// Invalidate returns once the kernel no longer caches a dentry, or as soon as this mount has a mutation of the
// directory in flight. Such a mutation holds the directory's lock, and may be waiting for the mount that waits for
// us. In that case the kernel drops the dentry only after the mutation.
func (d *Dentries) Invalidate(dir uint64, name string) {
	d.mu.Lock()
	left, mutating := d.recordRecallLocked(dir, name)
	if left <= 0 {
		d.mu.Unlock()
		return
	}

	// fuse_reverse_inval_entry takes the directory's inode lock, which do_unlinkat and the like hold until we
	// respond to them. If two mounts each modify the directory, each mutation waits for the other mount's
	// invalidation, which waits for that lock. So the notification is sent by another goroutine, and we stop
	// waiting for it if there is a local mutation.
	ctx, stop := context.WithTimeout(context.Background(), left)
	defer stop()
	d.waiters[&stop] = dir
	if mutating {
		// Only the wait is skipped. The notification is still queued, or the dentry would stay until it expires.
		stop()
	}
	queue, running := d.queues[dir]
	d.queues[dir] = append(queue, invalidation{name, stop, d.conn.now()})
	if !running {
		go d.notify(dir) // ends on unmount at the latest
	}
	d.mu.Unlock()

	// Until the notification is done, fuse_dentry_revalidate accepts the dentry without asking. It also stops doing
	// so when the dentry expires, which bounds the wait.
	<-ctx.Done()
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.waiters, &stop)
}

// notify empties the queue of dir. Each notification takes the directory's lock, so more threads would only block.
func (d *Dentries) notify(dir uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for len(d.queues[dir]) > 0 {
		next := d.queues[dir][0]
		d.queues[dir] = d.queues[dir][1:]
		send := func() {
			d.conn.Notifier.EntryNotify(dir, next.name)
			next.done()
		}

		// Sent one by one, each notification lines up for that lock behind the latest local mutations, and the
		// queue can fall ever further behind. Overdue ones therefore wait for the lock together.
		if d.conn.now()-next.queued > maxQueueTime {
			go send()
			continue
		}
		d.mu.Unlock()
		send()
		d.mu.Lock()
	}
	delete(d.queues, dir)
}

// TryInvalidate is like Invalidate, but returns false if the kernel may have the dentry.
func (d *Dentries) TryInvalidate(dir uint64, name string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.findLocked(d.key(dir, name)).expiry > d.conn.now() {
		return false
	}
	d.recordRecallLocked(dir, name)
	return true
}

// recordRecallLocked returns for how long the kernel may still use a dentry, and whether a local mutation has its
// directory locked. If so, it marks the directory as contended.
func (d *Dentries) recordRecallLocked(dir uint64, name string) (left time.Duration, mutating bool) {
	cached := d.findLocked(d.key(dir, name))
	left = cached.expiry - d.conn.now()
	mutating = d.mutations[dir] > 0
	if mutating && left > 0 && cached.subdir != 0 {
		d.markContendedLocked(dir, generationTime)
	} else if mutating {
		d.markContendedLocked(dir, contentionPenalty)
	}
	return left, mutating
}

// Size returns the tracker's capacity and its number of entries.
func (d *Dentries) Size() (limit, used int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return 2 * maxDentries, int64(len(d.current) + len(d.previous))
}

func (d *Dentries) findLocked(key uint64) dentry {
	if e, ok := d.current[key]; ok {
		return e
	}
	return d.previous[key]
}

// Rename calls rename, which must serve the kernel's request, and updates the records of both names. The kernel
// carries the old name's timeout over to the new name and, for RENAME_EXCHANGE, vice versa.
func (d *Dentries) Rename(fromDir uint64, from string, toDir uint64, to string, rename func() fuse.Status) fuse.Status {
	a := d.key(fromDir, from)
	b := d.key(toDir, to)

	// A recall of either name can arrive before rename returns. Both get the later expiry in advance, or that
	// recall would take the new name for uncached.
	d.mu.Lock()
	source := d.findLocked(a)
	target := d.findLocked(b)
	if until := max(source.expiry, target.expiry); d.conn.now() < until {
		d.current[a], d.current[b] = dentry{until, source.subdir}, dentry{until, target.subdir}
	}
	d.mu.Unlock()

	status := rename()

	// The kernel moves its dentries without a new lookup, so the records for FindSubdir must follow.
	if status.Ok() && source.subdir != target.subdir {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.current[a] = dentry{d.findLocked(a).expiry, target.subdir}
		d.current[b] = dentry{d.findLocked(b).expiry, source.subdir}
	}
	return status
}
