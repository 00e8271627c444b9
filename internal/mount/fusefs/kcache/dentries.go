package kcache

import (
	"context"
	"hash/maphash"
	"sync"
	"time"
)

const (
	maxDentries    = 1 << 19 // per generation
	generationTime = 10 * time.Second
	// contendedName is no valid name. Until it expires, its directory gets no dentries.
	contendedName = "/"
)

// Dentries records which positive and negative dentries the kernel may have cached. Invalidating a dentry
// blocks while its directory is locked, so recalls of uncached names skip that. Directories are node IDs.
type Dentries struct {
	conn *Conn
	seed maphash.Seed

	mu sync.Mutex
	// current and previous are two generations of expiry times, by name hash.
	current, previous map[uint64]time.Time
	rotated           time.Time                      // when current began
	inherited         time.Time                      // until then, the kernel may have any from before a hand-over
	mutations         map[uint64]int                 // in flight, by directory
	waiters           map[*context.CancelFunc]uint64 // the directories for which invalidations wait
}

// NewDentries returns an empty set of dentries.
func (c *Conn) NewDentries() *Dentries {
	return &Dentries{
		conn: c, seed: maphash.MakeSeed(), current: map[uint64]time.Time{},
		mutations: map[uint64]int{}, waiters: map[*context.CancelFunc]uint64{},
	}
}

func (d *Dentries) key(dir uint64, name string) uint64 {
	return maphash.Comparable(d.seed, struct {
		uint64
		string
	}{dir, name})
}

// Lend records a dentry and returns its cache timeout: the remaining lease or minTimeout, whichever is longer.
func (d *Dentries) Lend(dir uint64, name string, l Lease, minTimeout time.Duration) time.Duration {
	ttl := min(max(l.DentryTTL(), minTimeout), generationTime)
	if ttl == 0 {
		return 0
	}
	d.mu.Lock()
	now := time.Now()
	if now.Sub(d.rotated) > generationTime {
		d.current, d.previous, d.rotated = map[uint64]time.Time{}, d.current, now
	}
	tracked := len(d.current) < maxDentries && now.After(d.findLocked(d.key(dir, contendedName)))
	if tracked {
		d.current[d.key(dir, name)] = now.Add(ttl + expirySlack)
	}
	d.mu.Unlock()
	if !tracked {
		return minTimeout
	}
	// Check the lease again: a recall that ran before the name was recorded has revoked it.
	return max(min(l.DentryTTL(), generationTime), minTimeout)
}

// BeginMutation records that the kernel keeps a directory locked for a request that may wait for other
// mounts. The caller must call EndMutation before it responds.
func (d *Dentries) BeginMutation(dir uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mutations[dir]++
	for stop, awaited := range d.waiters {
		if awaited == dir {
			d.markContendedLocked(dir)
			(*stop)()
		}
	}
}

// EndMutation undoes BeginMutation.
func (d *Dentries) EndMutation(dir uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mutations[dir]--; d.mutations[dir] == 0 {
		delete(d.mutations, dir)
	}
}

// markContendedLocked suspends dentry caching in a directory that this mount and another modify at once. Only the
// dentries from before can then be stale.
func (d *Dentries) markContendedLocked(dir uint64) {
	d.current[d.key(dir, contendedName)] = time.Now().Add(generationTime)
}

// Invalidate returns once the kernel no longer caches a dentry, or as soon as this mount has a mutation of the
// directory in flight. That holds the directory's lock, and may be waiting for the mount that waits for us.
// The kernel then drops the dentry after the mutation.
func (d *Dentries) Invalidate(dir uint64, name string) {
	d.mu.Lock()
	expiry, mutating := d.expiryLocked(d.key(dir, name)), d.mutations[dir] > 0
	if mutating {
		d.markContendedLocked(dir)
	}
	if time.Until(expiry) <= 0 {
		d.mu.Unlock()
		return
	}
	ctx, stop := context.WithDeadline(context.Background(), expiry)
	defer stop()
	if d.waiters[&stop] = dir; mutating {
		stop()
	}
	d.mu.Unlock()
	_ = await(ctx, func() { d.conn.Notifier.EntryNotify(dir, name) }) // an expired dentry is as good as none
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.waiters, &stop)
}

// Size returns the tracker's capacity and its number of entries.
func (d *Dentries) Size() (limit, used int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return 2 * maxDentries, int64(len(d.current) + len(d.previous))
}

// expiryLocked returns the time by which the kernel's cached dentry will have expired.
func (d *Dentries) expiryLocked(key uint64) time.Time {
	return later(d.findLocked(key), d.inherited)
}

func (d *Dentries) findLocked(key uint64) time.Time {
	if t, ok := d.current[key]; ok {
		return t
	}
	return d.previous[key]
}

// lastExpiry returns the time by which all cached dentries will have expired.
func (d *Dentries) lastExpiry() time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	last := later(time.Now(), d.inherited)
	for _, generation := range []map[uint64]time.Time{d.current, d.previous} {
		for _, t := range generation {
			last = later(last, t)
		}
	}
	return last
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// Rename must be called before a rename. The kernel carries the old name's timeout over to the new
// name and, for RENAME_EXCHANGE, vice versa.
func (d *Dentries) Rename(fromDir uint64, from string, toDir uint64, to string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	a, b := d.key(fromDir, from), d.key(toDir, to)
	if until := later(d.expiryLocked(a), d.expiryLocked(b)); time.Now().Before(until) {
		d.current[a], d.current[b] = until, until
	}
}
