package fusefs

import (
	"hash/maphash"
	"maps"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

const (
	maxCachedDirs       = 256
	maxNamesPerDir      = 1 << 20
	maxCachedNames      = 1 << 22 // about 20 bytes each
	maxRecentCreates    = 64      // creates that can be replayed onto an in-flight getattr response
	delegationThreshold = 16      // synchronous creates between delegation requests
)

// dirCache caches the attributes and names of directories in which this mount creates files.
//
// Before each create, the kernel sends a GETATTR for the directory, which the previous create
// modified, and a LOOKUP for the new name. While the mount holds a lease on the directory, it sees
// every modification and can serve both requests locally.
type dirCache struct {
	mu            sync.Mutex
	dirs          map[posix.Ino]*cachedDir
	names         int    // total across all directories
	invalidations uint64 // invalidations not attributed to a cached directory
}

// cachedDir is one directory's state, guarded by dirCache.mu.
type cachedDir struct {
	creating int           // creates in flight
	expiry   time.Time     // of the lease
	ttl      time.Duration // duration of the lease when granted
	lease    volume.Lease

	attr          posix.Attr   // from the leader, updated by later local creates
	baseVersion   uint64       // version received from the leader; 0 if attr is invalid
	invalidations uint64       // mutations with an unknown effect on attr
	recent        []posix.Attr // the most recently created inodes
	creates       int          // total number of creates

	names      map[uint64]struct{} // name hashes; if complete, a superset of the existing names
	complete   bool
	tooLarge   bool   // too many names to cache
	delegation uint64 // delegation under which names is complete, or 0
	requesting bool   // a delegation request is in flight
	streak     int    // creates since the last delegation request
	misses     int    // negative lookups since the last listing
}

// fetchToken captures a directory's counters before a getattr RPC, to detect concurrent mutations.
type fetchToken struct {
	invalidations uint64
	creates       int
}

// getOrAdd returns the entry for a directory, creating it if necessary. It returns nil if the cache
// is full. c.mu must be held.
func (c *dirCache) getOrAdd(ino posix.Ino) *cachedDir {
	d := c.dirs[ino]
	if d != nil {
		return d
	}
	if len(c.dirs) >= maxCachedDirs {
		now := time.Now()
		maps.DeleteFunc(c.dirs, func(_ posix.Ino, d *cachedDir) bool {
			if d.creating > 0 || now.Before(d.expiry) {
				return false
			}
			c.invalidations += d.invalidations + 1 // a fetch may be in flight when it is added again
			c.names -= len(d.names)
			return true
		})
		if len(c.dirs) >= maxCachedDirs {
			return nil
		}
	}
	if c.dirs == nil {
		c.dirs = map[posix.Ino]*cachedDir{}
	}
	d = &cachedDir{names: map[uint64]struct{}{}}
	c.dirs[ino] = d
	return d
}

// beginCreate must be called before creating a name in a directory. Afterwards, call the returned
// function with the new entry's inode, or with nil if it may not have been created.
func (c *dirCache) beginCreate(ino posix.Ino, name string) func(*posix.Attr) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.getOrAdd(ino)
	if d == nil {
		c.invalidations++
		return func(*posix.Attr) { c.invalidateAttr(ino) }
	}
	d.creating++
	c.addName(d, name)
	return func(n *posix.Attr) {
		c.mu.Lock()
		defer c.mu.Unlock()
		d.creating--
		if n == nil {
			d.invalidateAttr()
			return
		}
		d.creates++
		d.streak++
		if d.recent = append(d.recent, *n); len(d.recent) > maxRecentCreates {
			d.recent = d.recent[1:]
		}
		d.applyCreate(n)
	}
}

// beginLink is like beginCreate for a hard link. It invalidates the directory's attributes, because
// the version of a file that is being written does not tell whether they already include the link.
func (c *dirCache) beginLink(ino posix.Ino, name string) func(*posix.Attr) {
	finish := c.beginCreate(ino, name)
	return func(*posix.Attr) { finish(nil) }
}

func (c *dirCache) addName(d *cachedDir, name string) {
	c.names -= len(d.names)
	if len(d.names) >= maxNamesPerDir || c.names+len(d.names) >= maxCachedNames {
		d.names, d.complete, d.tooLarge, d.delegation = nil, false, true, 0
	}
	if !d.tooLarge {
		d.names[maphash.String(nameSeed, name)] = struct{}{}
	}
	c.names += len(d.names)
}

var nameSeed = maphash.MakeSeed()

func (d *cachedDir) invalidateAttr() {
	d.invalidations++
	d.baseVersion = 0
}

// applyCreate updates the cached attributes for the creation of n, unless they already reflect it.
func (d *cachedDir) applyCreate(n *posix.Attr) {
	if d.baseVersion == 0 || n.Version <= d.baseVersion {
		return
	}
	d.attr.Size++
	if n.Mode.IsDir() {
		d.attr.Nlink++
	}
	if n.Version > d.attr.Version {
		d.attr.Mtime, d.attr.Ctime, d.attr.Version = n.Ctime, n.Ctime, n.Version
	}
}

// beginUpdate is like beginCreate for other mutations of an inode, which may be a directory. It
// invalidates the attributes both before and after.
func (c *dirCache) beginUpdate(ino posix.Ino) func(*posix.Attr) {
	c.invalidateAttr(ino)
	return func(*posix.Attr) { c.invalidateAttr(ino) }
}

// beginMove is like beginUpdate for rename and rmdir. The affected inodes are known only by name,
// so all attributes are invalidated. name may appear in the directory to.
func (c *dirCache) beginMove(to posix.Ino, name string) func(*posix.Attr) {
	c.invalidateAllAttrs(to, name)
	return func(*posix.Attr) { c.invalidateAllAttrs(to, name) }
}

func (c *dirCache) invalidateAttr(ino posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.dirs[ino]; d != nil {
		d.invalidateAttr()
		return
	}
	c.invalidations++
}

func (c *dirCache) invalidateAllAttrs(to posix.Ino, name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.invalidations++
	for ino, d := range c.dirs {
		if d.invalidateAttr(); ino == to {
			c.addName(d, name)
		}
	}
}

// invalidateEntry invalidates a directory's attributes and records that name may now exist, after a
// recall or an async create.
func (c *dirCache) invalidateEntry(ino posix.Ino, name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.dirs[ino]; d != nil {
		d.invalidateAttr()
		c.addName(d, name)
	}
}

// leaseRemaining returns the remaining lease time, or 0 in its last quarter, to trigger renewal.
func (d *cachedDir) leaseRemaining() time.Duration {
	if ttl := time.Until(d.expiry); ttl > d.ttl/4 {
		return ttl
	}
	return 0
}

// getAttr returns a directory's cached attributes and their remaining validity, which is 0 on a
// miss.
func (c *dirCache) getAttr(ino posix.Ino) (posix.Attr, time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[ino]
	if d == nil || d.baseVersion == 0 {
		return posix.Attr{}, 0
	}
	return d.attr, d.leaseRemaining()
}

// isAbsent reports whether name is known not to exist in a directory. delegation identifies this
// mount's delegation for it, or is 0.
func (c *dirCache) isAbsent(ino posix.Ino, name string, delegation uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[ino]
	if d == nil || len(name) > posix.NameMax || (delegation == 0 || d.delegation != delegation) && (!d.complete || d.leaseRemaining() == 0) {
		return false
	}
	_, ok := d.names[maphash.String(nameSeed, name)] // a hash collision only costs an RPC
	return !ok
}

// beginDelegationRequest reports whether a directory has had enough creates to request a
// delegation. If so, the caller must call endDelegationRequest.
func (c *dirCache) beginDelegationRequest(ino posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[ino]
	if d == nil || d.requesting || d.tooLarge || d.streak < delegationThreshold {
		return false
	}
	d.requesting, d.streak = true, 0
	return true
}

func (c *dirCache) endDelegationRequest(ino posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.dirs[ino]; d != nil {
		d.requesting = false
	}
}

// recordMiss counts a negative lookup and reports whether to prefetch the directory's names. It
// does so after two misses, then with exponential backoff.
func (c *dirCache) recordMiss(ino posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[ino]
	if d == nil || d.complete || d.tooLarge {
		return false
	}
	d.misses++
	return d.misses > 1 && d.misses&(d.misses-1) == 0
}

// beginFetch must be called before fetching a directory's attributes from the leader.
func (c *dirCache) beginFetch(ino posix.Ino) fetchToken {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.dirs[ino]; d != nil {
		return fetchToken{c.invalidations + d.invalidations, d.creates}
	}
	return fetchToken{invalidations: c.invalidations}
}

// finishFetch stores the fetched attributes if the directory is cached.
func (c *dirCache) finishFetch(token fetchToken, a *posix.Attr, l *volume.Lease) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[a.Ino]
	if d == nil || !d.renewLease(l, l.AttrTTL()) || token.invalidations != c.invalidations+d.invalidations || d.creates-token.creates > len(d.recent) {
		return // the response may predate a concurrent mutation
	}
	d.attr, d.baseVersion = *a, a.Version
	for i := range d.recent {
		d.applyCreate(&d.recent[i])
	}
}

// renewLease extends the lease. If the previous one expired or belonged to another term or session,
// recalls may have been missed, and the cached state is invalidated.
func (d *cachedDir) renewLease(l *volume.Lease, ttl time.Duration) bool {
	if ttl == 0 {
		return false
	}
	now := time.Now()
	if now.After(d.expiry) || l.Session != d.lease.Session || l.Term != d.lease.Term {
		d.baseVersion, d.complete = 0, false
	}
	d.expiry, d.ttl, d.lease = now.Add(ttl), ttl, *l
	return true
}

// storeListing stores a directory's full listing, which was read under lease l and, if non-zero, a
// delegation.
func (c *dirCache) storeListing(ino posix.Ino, names []posix.Dirent, l *volume.Lease, delegation uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.dirs[ino]
	if d == nil {
		return
	}
	leased := d.renewLease(l, l.DentryTTL())
	if !leased && delegation == 0 {
		return
	}
	for i := range names {
		c.addName(d, names[i].Name)
	}
	d.complete, d.misses = leased && !d.tooLarge, 0
	if !d.tooLarge {
		d.delegation = delegation
	}
}
