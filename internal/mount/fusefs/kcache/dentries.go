package kcache

import (
	"hash/maphash"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// dentryTimeout is the longest time for which the kernel caches a dentry under a lease. A recall has to wait that
	// long if the kernel cannot drop the dentry; see [Dentries.Invalidate]. A shorter time costs more lookups, which
	// the mount serves from its own cache.
	dentryTimeout = wire.DentryLifetime / 2

	// wakeUpSlack is added to such a wait, because the kernel starts a timeout only when the calling thread has woken
	// up. It is shorter than expirySlack, because programs wait for it.
	wakeUpSlack = wire.DentryLifetime - dentryTimeout

	// maxJiffy is the kernel's clock tick with CONFIG_HZ=100. It rounds a timeout up to whole ticks, and may then
	// overrun it by one more.
	maxJiffy = 10 * time.Millisecond

	// maxDentries bounds a generation to some tens of MiB. Further names are not cached under a lease.
	maxDentries = 1 << 19

	// generationTime is the least time for which a record is kept, and the time for which a directory stays uncached
	// after contention. Waits for a timeout thus take about 2 % of the time in a directory that is always contended.
	generationTime = 100 * dentryTimeout

	// suspensionTime is for how long no name at all is cached after contention. Ranks that create and remove a tree
	// together would otherwise wait once in each of its directories. This limits such waits to a tenth of the time.
	suspensionTime = 10 * wire.DentryLifetime

	// The state of a directory is recorded as dentries with these names, which no file can have.
	//
	// anyName expires with the directory's last dentry. Until contendedSubdirs expires, its subdirectories are not
	// cached under a lease; contendedFiles does the same for all other names. They are separate because an uncached
	// subdirectory costs a lookup in every path walk through it.
	// lastRemoval is a copy of the dentry that this mount is removing; see [Dentries.BeginChange].
	anyName          = "/"
	lastRemoval      = "/removal"
	contendedSubdirs = "/subdirs"
	contendedFiles   = "/files"
)

// Dentries records which dentries the kernel may use without a lookup. Invalidating a dentry blocks while its
// directory is locked, so recalls of other names skip that. Directories are node IDs.
//
// Absent names are never cached in the kernel. They are the names that ranks race to create, and each such race would
// have to wait for a timeout.
type Dentries struct {
	conn      *Conn
	seed      maphash.Seed
	hasExited func(tid uint32) bool // replaced by tests

	mu                sync.Mutex
	current, previous map[uint64]dentry         // two generations, by name hash
	rotated           instant                   // when current began
	suspendedUntil    instant                   // see suspensionTime
	queues            map[uint64][]invalidation // by directory, while notify runs
	wakeUps           wakeUps
	loans             uint64 // how many have been recorded
}

type invalidation struct {
	name       string
	done       func()
	onlyIfLent bool // its sole purpose is to end a loan, which an earlier notification may have done
}

type dentry struct {
	expiry instant // without slack
	isDir  bool
	serial uint64 // of its latest loan
	tid    uint32 // with lastRemoval, the thread that removes it

	response   *dentryResponse // of its latest loan, or nil if that does not tell when the timeout begins
	earlierEnd instant         // covers the earlier loans, whose threads may wake up after that of the latest
}

// findEndLocked returns the time from which the kernel no longer uses the dentry without a lookup. That is earlier once
// its thread is known to have woken up. Otherwise hosts that remove files from one directory would wait for each other
// whenever one has used those files in the last second, and job.remove_hashed would take a third longer.
func (e dentry) findEndLocked() instant {
	end := e.expiry + expirySlack
	if e.response == nil {
		return end
	}
	latestLoanEnd := e.expiry + e.response.maxDelay() + 2*maxJiffy
	return min(end, max(e.earlierEnd, latestLoanEnd))
}

// NewDentries returns an empty set of dentries.
func (c *Conn) NewDentries() *Dentries {
	return &Dentries{
		conn: c, seed: maphash.MakeSeed(), current: map[uint64]dentry{}, queues: map[uint64][]invalidation{},
		wakeUps:   newWakeUps(),
		hasExited: func(tid uint32) bool { return syscall.Kill(int(tid), 0) == syscall.ESRCH },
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

// contentionKey returns the key of the record that suspends the caching of one kind of name in dir.
func (d *Dentries) contentionKey(dir uint64, isDir bool) uint64 {
	if isDir {
		return d.key(dir, contendedSubdirs)
	}
	return d.key(dir, contendedFiles)
}

// Lend records a dentry and returns how long the kernel may cache it. That is the remaining lease, up to
// dentryTimeout, but at least minTimeout. If the table is full or the directory is contended, it is just
// minTimeout, for which the user has accepted stale names.
// All dentries of one request r must be in the same directory.
func (d *Dentries) Lend(
	r Request, dir uint64, name string, isDir bool, l Lease, minTimeout time.Duration,
) time.Duration {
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
		d.wakeUps.prune(now)
	}

	// A recall first voids the lease, and then looks for a record under d.mu. As we read the lease under that lock,
	// either we see it voided, or the recall sees our record.
	ttl := max(min(l.DentryTTL(), dentryTimeout), minTimeout)
	contended := now <= max(d.suspendedUntil, d.findLocked(d.contentionKey(dir, isDir)).expiry)
	if ttl == 0 || len(d.current) >= maxDentries || contended {
		return minTimeout
	}
	response := d.wakeUps.record(r, dir, now)

	// The kernel moves a directory's dentry to the name that another host has given it. A late thread can then still
	// give it the timeout of a loan of its former name.
	if isDir {
		response = nil
	}
	d.extendLocked(dir, name, dentry{expiry: now + min(ttl, generationTime), isDir: isDir, response: response})
	return ttl
}

// extendLocked records a loan. It never shortens one, since concurrent responses can be applied in any order.
func (d *Dentries) extendLocked(dir uint64, name string, loan dentry) {
	d.loans++
	for _, key := range [...]uint64{d.key(dir, name), d.key(dir, anyName)} {
		earlier := d.findLocked(key)
		d.current[key] = dentry{
			expiry: max(earlier.expiry, loan.expiry), isDir: loan.isDir, serial: d.loans,
			response: loan.response, earlierEnd: earlier.findEndLocked(),
		}
	}
}

// IsCached reports whether the kernel may still use a dentry without a lookup.
func (d *Dentries) IsCached(dir uint64, name string) bool {
	_, isUsable := d.findLoan(dir, name)
	return isUsable
}

// findLoan returns the record of a dentry, and whether the kernel may still use that without a lookup.
func (d *Dentries) findLoan(dir uint64, name string) (loan dentry, isUsable bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	loan = d.findLocked(d.key(dir, name))
	return loan, d.conn.now() < loan.findEndLocked()
}

// Invalidate returns once the kernel no longer uses a dentry without a lookup, unless the user has configured a longer
// timeout.
//
// fuse_reverse_inval_entry takes the directory's lock, which the kernel holds during our own requests. If two mounts
// each remove a name that the other has cached, each request waits for the other mount's invalidation, which waits for
// that lock. Acknowledging the recall early would let programs here use a name that is gone. So the dentry's timeout
// ends the cycle.
func (d *Dentries) Invalidate(dir uint64, name string) {
	d.notifyAndWait(dir, invalidation{name: name, onlyIfLent: true})
}

// notifyAndWait queues a notification, whose field done it sets, and waits for that or for the timeout of the name's
// record. It does nothing if that record has expired.
func (d *Dentries) notifyAndWait(dir uint64, next invalidation) {
	// The record is read only once, because any notification can erase it.
	loan, isUsable := d.findLoan(dir, next.name)
	if !isUsable {
		return
	}

	dropped := make(chan struct{})
	next.done = func() { close(dropped) }
	d.enqueue(dir, next)

	// Even a dentry that is past its expiry gets a moment for its notification, since its timeout may have started very
	// late. In a directory that is known to be locked, that would only delay each of many names in turn.
	now := d.conn.now()
	contention := d.contentionKey(dir, loan.isDir)
	left := min(loan.expiry-now, dentryTimeout)
	if d.find(contention).expiry < now {
		left = max(left, 0)
	}

	select {
	case <-dropped:
	case <-time.After(left + wakeUpSlack):
		d.mu.Lock()
		defer d.mu.Unlock()
		d.current[contention] = dentry{expiry: d.conn.now() + generationTime}
		d.suspendedUntil = d.conn.now() + suspensionTime
	}
}

// AwaitExpiry returns once all dentries that have been lent in dir under a lease have expired.
func (d *Dentries) AwaitExpiry(dir uint64) {
	expiry := min(d.find(d.key(dir, anyName)).expiry, d.conn.now()+dentryTimeout)
	d.conn.sleepUntil(expiry + wakeUpSlack)
}

// AwaitFinalExpiry is like [Dentries.AwaitExpiry], but allows for threads that wake up very late. It is for dentries
// that no notification will ever correct, since another mount is about to change the directory without telling us.
func (d *Dentries) AwaitFinalExpiry(dir uint64) {
	// The programs that have built a tree have usually exited by the time that another host takes it over.
	d.mu.Lock()
	for _, tid := range d.wakeUps.listThreads(dir) {
		if d.hasExited(tid) {
			d.wakeUps.finish(tid, d.conn.now())
		}
	}
	hasThreads := len(d.wakeUps.listThreads(dir)) > 0
	d.mu.Unlock()

	// Busy threads prove during this wait that they have woken up, which shortens the next.
	if hasThreads {
		d.AwaitExpiry(dir)
	}
	d.mu.Lock()
	latest := d.wakeUps.findLatest(dir)
	d.mu.Unlock()
	d.conn.sleepUntil(latest + dentryTimeout + maxJiffy)
}

// Drop makes the kernel drop a dentry, in the background, and then calls done. By then, each system call that has held
// the directory's lock at the time of this call has released it. An empty name drops nothing, and only waits for those.
func (d *Dentries) Drop(dir uint64, name string, done func()) {
	if name == "" {
		name = anyName
	}
	d.enqueue(dir, invalidation{name: name, done: done})
}

func (d *Dentries) enqueue(dir uint64, next invalidation) {
	d.mu.Lock()
	defer d.mu.Unlock()
	queue, running := d.queues[dir]
	d.queues[dir] = append(queue, next)
	if !running {
		go d.notify(dir) // ends on unmount at the latest
	}
}

// notify empties the queue of dir. Each notification takes the directory's lock, so more threads would only block.
func (d *Dentries) notify(dir uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for len(d.queues[dir]) > 0 {
		next := d.queues[dir][0]
		d.queues[dir] = d.queues[dir][1:]
		key := d.key(dir, next.name)
		loan := d.findLocked(key)
		isLoan := loan.serial != 0 && !strings.HasPrefix(next.name, "/")
		if isLoan || !next.onlyIfLent {
			d.mu.Unlock()
			d.conn.Notifier.EntryNotify(dir, next.name)
			d.mu.Lock()
		}

		// The loan has ended, unless a newer one has been added. If its record stayed, another host's creation of the
		// name would cause a needless notification. That can be late and hit the new dentry, and getcwd would then
		// fail in a directory that exists. The records of the directory's own state are not dentries, and stay.
		if isLoan && d.findLocked(key) == loan {
			d.current[key] = dentry{}
		}

		// The callback takes other locks.
		d.mu.Unlock()
		next.done()
		d.mu.Lock()
	}
	delete(d.queues, dir)
}

// Size returns the tracker's capacity and its number of entries.
func (d *Dentries) Size() (limit, used int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return 2 * maxDentries, int64(len(d.current) + len(d.previous))
}

func (d *Dentries) find(key uint64) dentry {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.findLocked(key)
}

func (d *Dentries) findLocked(key uint64) dentry {
	if e, ok := d.current[key]; ok {
		return e
	}
	return d.previous[key]
}

// BeginChange must precede a request r that changes an entry of dir, and so holds the directory's lock. name is the
// entry that it removes, or empty. That entry must not be lent until the request has been served.
func (d *Dentries) BeginChange(r Request, dir uint64, name string) {
	d.mu.Lock()
	defer d.mu.Unlock()

	// The previous change has released the lock, so its record is replaced.
	loan := d.findLocked(d.key(dir, name))
	loan.tid = r.tid
	d.current[d.key(dir, lastRemoval)] = loan
}

// BeginLookup should precede a lookup in dir that waits for the leader. It may hold the directory's lock, behind which
// AwaitRemoval would wait although the thread's previous system call has completed.
func (d *Dentries) BeginLookup(r Request, dir uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if key := d.key(dir, lastRemoval); r.tid != unknownThread && d.findLocked(key).tid == r.tid {
		d.current[key] = dentry{}
	}
}

// AwaitRemoval returns once the kernel no longer uses the names that this mount has begun to remove from dir.
func (d *Dentries) AwaitRemoval(dir uint64) {
	// The kernel has no dentry of that name, so the notification only waits for the directory's lock. It must be sent
	// although it ends no loan. Otherwise the leader could show another host that the name is gone, while the removing
	// thread has not woken up yet, and processes here still find the name.
	d.notifyAndWait(dir, invalidation{name: lastRemoval})
}

// BeginRename is BeginChange for a rename.
func (d *Dentries) BeginRename(r Request, fromDir uint64, from string, toDir uint64, to string) {
	// The kernel carries the old name's timeout over to the new name and, for RENAME_EXCHANGE, vice versa. A recall of
	// either name can arrive before the rename has been served, and must not take it for uncached.
	d.mu.Lock()
	loan := d.findLocked(d.key(fromDir, from))
	loan.expiry = max(loan.expiry, d.findLocked(d.key(toDir, to)).expiry)
	loan.response = nil // the timeout may stem from a loan of either name
	if d.conn.now() < loan.findEndLocked() {
		d.extendLocked(fromDir, from, loan)
		d.extendLocked(toDir, to, loan)

		// A thread that has yet to apply its lookup would start the timeout in the other directory.
		if fromDir != toDir {
			d.wakeUps.record(Request{tid: unknownThread}, fromDir, d.conn.now())
			d.wakeUps.record(Request{tid: unknownThread}, toDir, d.conn.now())
		}
	}
	d.mu.Unlock()

	d.BeginChange(r, fromDir, from)
	d.BeginChange(r, toDir, to)
}
