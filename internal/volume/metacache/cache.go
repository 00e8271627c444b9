package metacache

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// An inode takes about 300 bytes, and each of its names about 80.
	bytesPerInode = 1 << 10
	namesPerInode = 8

	// The lower bound leaves room for all delegations and queued operations. The upper one exists because an eviction
	// locks the cache for a pass over all of it.
	minInodeLimit = 4 * MaxDelegations
	maxInodeLimit = 1 << 22

	// maxLag is for how long the times and size of a directory are used without CapRead. Users are promised a lag
	// of at most a second, and the rest of that second is for the changes that other mounts have queued.
	maxLag = 750 * time.Millisecond
)

// Cache is safe for concurrent use.
type Cache struct {
	start               time.Time // origin of the times below
	maxInodes, maxNames int

	mu          sync.Mutex
	term        uint64            // Raft term in which the contents were granted
	validUntil  time.Duration     // end of the lease
	lag         time.Duration     // maxLag, or 0
	usedAt      time.Duration     // last attempt to use the cache
	suspended   int               // mutations whose outcome is unknown
	removals    map[posix.Ino]int // unlinks and renames in flight, by directory; 0 if that is not known
	inFlight    []*inFlight       // at most two for each calling thread
	nodes       map[posix.Ino]*node
	names       int // in all directories
	delegations map[posix.Ino]*delegation
	shareUsedAt time.Duration // last mutation under any share
	credit      lookupCredit
	unsealed    unsealed
	ahead       lookahead

	partial        *state.Partial // reused by each call of Apply
	newestVersion  uint64         // see NewestVersion
	removedPrivate [64]posix.Ino  // see WasRemovedPrivate; a collision costs a commit

	// A response is stored only if what it describes has not changed since its request began. clock counts the
	// changes, and each of the other fields holds its value at the last event of one kind.
	clock      uint64
	resetAt    uint64          // all responses under way became void
	changedAt  byInode[uint64] // the inode was changed or revoked
	revokedAt  byInode[uint64] // one entry of a contended directory was revoked
	returnedAt byInode[uint64] // the directory's delegation or share ended
	releasedAt byName          // the reservation of the name ended
	droppedAt  byInode[uint64] // the directory was revoked together with its files

	kernelUntil time.Duration        // end of the last TTL that the kernel has been given
	loans       map[posix.Ino]*loans // by directory
	prunedAt    time.Duration        // see pruneLoans
}

// byInode holds a value that only grows for each inode, in constant space. Changes must be remembered for inodes
// that are not cached too, and a map would grow without bound. Inodes can share a value, which errs on the safe
// side: a response is not stored, or a wait is longer.
type byInode[T any] [4096]T

// of uses Fibonacci hashing (Knuth, TAOCP 6.4), whose top 12 bits index the table.
func (t *byInode[T]) of(ino posix.Ino) *T { return &t[uint64(ino)*0x9e3779b97f4a7c15>>52] }

// Inode is what a lookup returns.
type Inode struct {
	Attr   posix.Attr       // without the unreported writes of this client
	Layout placement.Layout // of a regular file
	Link   string           // symlink target; empty if it is not known
}

// node is a cached inode.
type node struct {
	Inode
	hasAttr   bool              // all attributes are valid; a directory's entries can be cached without them
	hasMode   bool              // mode, owner and extended attributes are valid, under CapAuth
	contended bool              // see isContended
	lagUntil  time.Duration     // until then, a directory's times and size may be used without hasAttr
	scope     posix.Ino         // see [posix.Attr.Scope]
	modeAt    time.Duration     // when hasMode last became true
	granted   uint64            // Cache.clock when it was last stored; see isValid
	xattrs    map[string][]byte // a nil value means that it is not set
	dir       *directory        // nil unless it is a directory

	allXattrs    bool        // a name that is not in xattrs is not set
	privateUnder *delegation // see isPrivate

	index  int32         // in its directory's sorted entries, unless those have changed
	readAt time.Duration // see [Cache.RecordRead]
}

// isContended reports whether n is a directory on which the leader has last refused CapRead. n may be nil.
func (n *node) isContended() bool { return n != nil && n.contended }

// New returns an empty cache, which is unusable until the first [Cache.Renew]. It may grow in proportion to the
// given bytes of memory.
func New(memory int64) *Cache {
	inodes := int(min(max(resources.Divide(memory).MetadataCache/bytesPerInode, minInodeLimit), maxInodeLimit))
	return &Cache{
		maxInodes: inodes, maxNames: namesPerInode * inodes, partial: state.NewPartial(),
		loans: map[posix.Ino]*loans{},
		start: time.Now(), lag: maxLag, unsealed: unsealed{names: map[command.At]bool{}, created: map[posix.Ino]bool{}},
		nodes: map[posix.Ino]*node{}, delegations: map[posix.Ino]*delegation{}, removals: map[posix.Ino]int{},
	}
}

// DisableLag keeps the cache from returning the times and size of a busy directory up to a second late.
func (c *Cache) DisableLag() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lag = 0
}

// MayLag reports whether DisableLag has not been called.
func (c *Cache) MayLag() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lag > 0
}

func (c *Cache) now() time.Duration { return time.Since(c.start) }

func (c *Cache) tick() uint64 {
	c.clock++
	return c.clock
}

// Renew records the reply to a renewal that was sent at the given time. The caller must have applied its
// revocations. A new term resets the cache, and Renew then returns the directories whose delegations that has
// ended. The lease of an earlier term is ignored.
func (c *Cache) Renew(sent time.Time, lease time.Duration, term uint64) (ended []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pruneLoans()
	if term > c.term {
		// A new leader does not know what we cache, and would never revoke it.
		c.term = term
		c.validUntil = 0
		ended = c.reset()
	}
	if term == c.term {
		c.validUntil = max(c.validUntil, sent.Sub(c.start)+lease)
	}
	return ended
}

// IdleTime returns for how long nothing has tried to use the cache.
func (c *Cache) IdleTime() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now() - c.usedAt
}

// Reset empties the cache and returns the directories whose delegations it has ended.
func (c *Cache) Reset() (ended []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reset()
}

func (c *Cache) reset() (ended []posix.Ino) {
	ended = slices.Collect(maps.Keys(c.delegations))
	c.nodes = map[posix.Ino]*node{}
	c.names = 0
	c.delegations = map[posix.Ino]*delegation{}
	c.resetAt = c.tick()
	return ended
}

// Suspend disables the cache until resume is called.
func (c *Cache) Suspend() (resume func()) { return c.count(func(delta int) { c.suspended += delta }) }

// BeginRemoval must precede a request that may remove the last link of a file in dir, or in any directory if that is
// 0. Until end is called, no such file is opened from the cache, since the leader could collect it first.
func (c *Cache) BeginRemoval(dir posix.Ino) (end func()) {
	return c.count(func(delta int) {
		c.removals[dir] += delta
		if c.removals[dir] == 0 {
			delete(c.removals, dir)
		}
	})
}

// count calls add(1) under the lock, and returns a function that likewise calls add(-1).
func (c *Cache) count(add func(delta int)) (undo func()) {
	addLocked := func(delta int) {
		c.mu.Lock()
		defer c.mu.Unlock()
		add(delta)
	}
	addLocked(1)
	return func() { addLocked(-1) }
}

// mayBeRemoved reports whether an unlink or rename in flight may remove the last link of n.
func (c *Cache) mayBeRemoved(n *node) bool {
	// The scope of a directory is itself, and a file with links in several directories has none. For those we
	// cannot tell which directory has the link, so any removal counts.
	if n.dir != nil || n.scope == 0 {
		return len(c.removals) > 0
	}
	return c.removals[n.scope]+c.removals[0] > 0
}

// isValid reports whether n was granted after its directory was last dropped. That lets a revocation drop all files
// of a directory in constant time.
func (c *Cache) isValid(n *node) bool { return n.granted >= *c.droppedAt.of(n.scope) }

// peek returns a node that has not been revoked, or nil. Unlike find, it ignores the lease and suspensions, so its
// result must not be served.
func (c *Cache) peek(ino posix.Ino) *node {
	if n := c.nodes[ino]; n != nil && c.isValid(n) {
		return n
	}
	return nil
}

// find returns a usable node, or nil.
func (c *Cache) find(ino posix.Ino, now time.Duration) *node {
	c.usedAt = now
	if now >= c.validUntil || c.suspended > 0 {
		return nil
	}
	return c.peek(ino)
}

// findAttr is like find for a node with attributes.
func (c *Cache) findAttr(ino posix.Ino, now time.Duration) *node {
	if n := c.find(ino, now); n != nil && n.hasAttr && !c.isInodeChanging(n) {
		return n
	}
	return nil
}

// findMode is like find for a node whose mode, owner and extended attributes are valid.
func (c *Cache) findMode(ino posix.Ino, now time.Duration) *node {
	if n := c.find(ino, now); n != nil && n.hasMode && !c.isInodeChanging(n) {
		return n
	}
	return nil
}

// lendAttr is like lend for attributes. It returns false if they are not usable.
func (c *Cache) lendAttr(n *node, now time.Duration) (time.Duration, bool) {
	switch {
	case n == nil, !n.hasAttr && now >= n.lagUntil, c.isInodeChanging(n):
		return 0, false
	case n.hasAttr:
		return c.lend(n, now), true
	}
	return min(c.lend(n, now), n.lagUntil-now), true
}

// lendEntry is like lend for an entry of dir. When a capability is revoked although the name has not changed, we
// wait for the dentry's TTL to end, since invalidating it would disturb the processes that use it. So a dentry gets
// no TTL if the capability behind it may soon be revoked.
func (c *Cache) lendEntry(dir *node, e entry, now time.Duration) time.Duration {
	// Only a change of this very name revokes CapName. An absent name, or one that is known only from a listing, is
	// cached under the directory's CapRead.
	if !e.named {
		return 0
	}
	return c.lend(dir, now)
}

// TTLs says how long the kernel may cache a dentry and attributes.
type TTLs struct{ Name, Attr time.Duration }

// Lookup returns the entry name of directory ino or, if name is empty, that inode itself. Attr.Ino is 0
// if the entry does not exist.
func (c *Cache) Lookup(ino posix.Ino, name string) (_ Inode, ttl TTLs, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	if name != "" {
		if c.isEntryChanging(ino, name) {
			return Inode{}, TTLs{}, false
		}

		// A reserved name is known even without the listing, since no other client can change it. But the recall of
		// a share does not reach the kernel, so such a name gets no TTL. If the cache is unusable, as without a
		// lease, dir is nil and findEntry reports a miss.
		dir := c.find(ino, now)
		e, known := c.findReserved(command.At{Dir: ino, Path: name})
		if !known || dir == nil {
			e, known = dir.findEntry(name)
			if !known {
				return Inode{}, TTLs{}, false
			}
			ttl.Name = c.lendEntry(dir, e, now)
			c.recordUse(dir.dir)
		}
		ino = e.ino
		if ino == 0 {
			return Inode{}, ttl, true
		}
	}

	// The kernel needs attributes with each entry. They are revoked apart from the name, so a known name can still
	// be a miss.
	n := c.find(ino, now)
	ttl.Attr, ok = c.lendAttr(n, now)
	if !ok {
		return Inode{}, TTLs{}, false
	}
	return n.Inode, ttl, true
}

// Open calls open with a cached inode and returns its result, or false on a miss. An invalidation of the
// inode waits for open, which must not use the cache.
func (c *Cache) Open(ino posix.Ino, open func(*Inode) bool) bool {
	// open records the handle under the lock. A revocation thus either comes first and causes a miss, or finds the
	// handle and reports it to the leader before it is acknowledged.
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(ino, c.now())

	// A directory is opened without its size and times, which would take a recall of all shares. SQLite opens its
	// directory for each transaction.
	return n != nil && (n.hasAttr || n.isContended()) && !c.mayBeRemoved(n) && open(&n.Inode)
}

// Update lets edit change an inode's cached attributes, if there are any, and discards them if it
// returns false. edit must not use the cache.
func (c *Cache) Update(ino posix.Ino, edit func(*posix.Attr) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.nodes[ino]; n != nil && n.hasAttr && edit(&n.Attr) {
		// A response that is under way predates the edit, and must not replace it.
		*c.changedAt.of(ino) = c.tick()
	} else {
		c.invalidate(ino, "")
	}
}

// TouchAtime applies [posix.Attr.UpdateAtime] to a cached inode.
func (c *Cache) TouchAtime(ino posix.Ino, t posix.Time, strict bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.nodes[ino]; n != nil {
		n.Attr.UpdateAtime(t, strict)
	}
}

// Invalidate discards the attributes of ino and, if name is set, that entry of the directory.
func (c *Cache) Invalidate(ino posix.Ino, name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.invalidate(ino, name)
}

func (c *Cache) invalidate(ino posix.Ino, name string) {
	// A command of ours on a reserved name ends the reservation at the leader.
	c.release(command.At{Dir: ino, Path: name})
	if name == "" {
		c.drop(ino, "", wire.CapAuth)
	} else {
		c.drop(ino, name, 0)
	}
}

// drop discards what [wire.Revocation] describes.
func (c *Cache) drop(ino posix.Ino, name string, take wire.Caps) {
	// This is recorded even if nothing is cached, since a response with the old state may be under way.
	*c.changedAt.of(ino) = c.tick()
	n := c.nodes[ino]
	if n == nil {
		return
	}

	// Any change affects the times. Mode and owner are kept if possible, so that permission checks need no RPC
	// while a file is being written or a directory filled.
	n.hasAttr = false
	n.lagUntil = 0
	if take.Has(wire.CapAuth) {
		n.hasMode = false
		n.xattrs = nil
		n.allXattrs = false
	}

	// A file's node is useless without its mode. A directory's stays, because its entries are under other
	// capabilities than its attributes.
	switch {
	case n.dir == nil && !n.hasMode:
		delete(c.nodes, ino)
	case n.dir == nil:
	case take.Has(wire.CapRead):
		c.dropListing(n.dir)
	case name != "":
		c.setEntry(n.dir, name, unknownEntry)
		n.dir.changed = c.now()
	default:
		n.dir.parent = 0 // it may have been moved
	}
}

// Revoke applies a revocation of cached state. The caller must invalidate the kernel's copy of the attributes and
// the name in r. If r takes CapChildren, the same goes for all names of the directory and for [Cache.ListLentFiles],
// and the kernel may keep further files until the returned time, unless that is zero.
func (c *Cache) Revoke(r *wire.Revocation) (kernelExpiry time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.Take.Has(wire.CapChildren) {
		// Files are dropped by the directory under which they are cached. If a rename of ours is in flight, it may
		// have moved any file into this directory, and we would keep it under its former one. So all files go, and
		// all responses under way.
		if c.removals[r.Ino]+c.removals[0] > 0 {
			c.evict(func(n *node) bool { return n.dir == nil })
			c.resetAt = c.tick()
		}

		// One timestamp invalidates all files of the directory without a search for them; see isValid.
		*c.droppedAt.of(r.Ino) = c.tick()
		if l := c.loans[r.Ino]; l != nil && l.unlistedUntil != 0 {
			return c.start.Add(l.unlistedUntil)
		}
		return time.Time{}
	}

	// The attributes of a contended directory may lag anyway. Dropping them for each changed name would make every
	// path walk through it an RPC.
	if n := c.nodes[r.Ino]; r.Name != "" && r.Take == 0 && n.isContended() {
		// Unlike changedAt, which drop sets, revokedAt does not void what a response under way says of the
		// directory's mode. In a busy directory, hardly any of those would arrive in time.
		*c.revokedAt.of(r.Ino) = c.tick()
		n.dir.changed = c.now()
		c.setEntry(n.dir, r.Name, unknownEntry)
		return time.Time{}
	}

	c.drop(r.Ino, r.Name, r.Take)
	return time.Time{}
}

// Evict applies the revocation of a range of inodes. Like [Cache.Reset], it returns the directories whose delegations
// it has ended, and the kernel may keep what is dropped until [Cache.KernelExpiry].
func (c *Cache) Evict(r *wire.Revocation) (ended []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Any response under way may lead into the range.
	c.resetAt = c.tick()

	// A delegation outside the range stays. What it loses below is looked up again, as after evictIfFull.
	for dir, d := range c.delegations {
		if r.Evicts(dir) || d.share != nil && d.share.leadsInto(r) {
			c.endDelegation(dir)
			ended = append(ended, dir)
		}
	}

	// As in Revoke, a rename of ours may have moved any file into one of the directories.
	moving := false
	for dir := range c.removals {
		moving = moving || dir == 0 || r.Evicts(dir)
	}

	for ino, n := range c.nodes {
		if r.Evicts(ino) || r.Evicts(n.scope) || moving && n.dir == nil {
			delete(c.nodes, ino)
			if n.dir != nil {
				c.names -= len(n.dir.entries)
			}
			continue
		}
		if n.dir == nil {
			continue
		}

		// A name is cached under CapName on the inode that it leads to, so the leader would no longer revoke these.
		n.dir.walk = walk{}
		for name, e := range n.dir.entries {
			if e.named && r.Evicts(e.ino) {
				c.setEntry(n.dir, name, unknownEntry)
			}
		}
	}
	return ended
}

// add inserts an empty node, in place of any earlier one.
func (c *Cache) add(ino posix.Ino, isDir bool) *node {
	if old := c.nodes[ino]; old != nil && old.dir != nil {
		c.names -= len(old.dir.entries)
	}
	n := &node{modeAt: c.now(), granted: c.clock}
	if isDir {
		n.scope = ino
		n.dir = &directory{}
	}
	c.nodes[ino] = n
	return n
}

// evictIfFull evicts nodes if the cache is full: invalid ones first, and then arbitrary ones.
func (c *Cache) evictIfFull() {
	if len(c.nodes) < c.maxInodes && c.names < c.maxNames {
		return
	}

	// Each pass scans the whole cache, so it frees a quarter to make that rare. Delegated directories go last:
	// without their entries, each create there would need a flush of the queue and a lookup.
	c.evict(func(n *node) bool { return !c.isValid(n) })
	for _, keepDelegated := range []bool{true, false} {
		c.evict(func(n *node) bool {
			if n.dir != nil && keepDelegated && c.delegations[n.scope] != nil {
				return false
			}
			return len(c.nodes) > c.maxInodes*3/4 || n.dir != nil && c.names > c.maxNames*3/4
		})
	}
}

func (c *Cache) evict(match func(*node) bool) {
	maps.DeleteFunc(c.nodes, func(_ posix.Ino, n *node) bool {
		if !match(n) {
			if n.dir != nil {
				n.dir.walk = walk{} // what is below it may have to be listed again
			}
			return false
		}
		if n.dir != nil {
			c.names -= len(n.dir.entries)
		}
		return true
	})
}
