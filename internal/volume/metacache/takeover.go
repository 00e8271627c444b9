package metacache

import (
	"cmp"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// When a tree passes from one mount to another, its directories are returned and requested in batches. This file makes
// the guesses for that, which affect only speed.

// EndIdleBelow ends the exclusive delegations below top that have seen no mutation for the given time, and returns
// their directories. A client that needs top is likely to descend into those.
func (c *Cache) EndIdleBelow(top posix.Ino, idle time.Duration) (ended []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.isExclusive(top) {
		return nil
	}
	now := c.now()
	for dir, d := range c.delegations {
		if d.share == nil && now-d.lastUsed > idle && c.isBelow(dir, top) {
			c.endDelegation(dir)
			ended = append(ended, dir)
		}
	}
	return ended
}

// isBelow reports whether dir was last seen somewhere below top.
func (c *Cache) isBelow(dir, top posix.Ino) bool {
	for range maxDepth {
		n := c.nodes[dir]
		if n == nil || n.dir == nil || dir == posix.RootIno {
			break
		}
		dir = cmp.Or(n.dir.parent, n.dir.above)
		if dir == top {
			return true
		}
	}
	return false
}

// removal is the progress of what may be the recursive removal of a directory.
type removal struct {
	left    []posix.Ino // the subdirectories that have not been planned, in the order of their names
	planned int         // subdirectories that have been planned
	removed int         // subdirectories that have been removed
}

// removalGrowth is how many subdirectories a batch plans for each that has been removed. Like readahead it starts
// small, because each wrong guess takes a directory out of other mounts' caches.
const removalGrowth = 4

// RecordRmdir notes that a subdirectory of dir has been removed, and returns those that a recursive removal would
// need next. It returns none unless dir has been listed: rm -r a/b ends with an rmdir in a,
// but neither lists a nor removes b's siblings.
func (c *Cache) RecordRmdir(dir posix.Ino) (next []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.peek(dir)
	if !c.isExclusive(dir) || n == nil || !n.dir.complete {
		return nil
	}

	// The order is fixed at the first rmdir, since each removal discards the sorted list. It is the order of our
	// listings, which rm -r follows.
	d := c.delegations[dir]
	if d.removal == nil {
		d.removal = &removal{left: c.listUndelegatedSubdirs(n.dir)}
	}
	r := d.removal
	r.removed++
	if r.removed <= r.planned {
		return nil
	}
	count := min(removalGrowth*r.removed, command.MaxDelegateMany, len(r.left))
	next = r.left[:count]
	r.left = r.left[count:]
	r.planned += count
	return next
}

func (c *Cache) listUndelegatedSubdirs(d *directory) (subdirs []posix.Ino) {
	c.sortEntries(d)
	for _, e := range d.sorted {
		if e.Type.IsDir() && c.delegations[e.Ino] == nil {
			subdirs = append(subdirs, e.Ino)
		}
	}
	return subdirs
}

// PlanListings returns the requests for those of dirs whose entries are not all known.
func (c *Cache) PlanListings(dirs []posix.Ino) *wire.ReadDirsRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	req := &wire.ReadDirsRequest{Limit: maxCredit}
	for _, dir := range dirs {
		if n := c.peek(dir); n != nil && (!n.dir.complete || n.dir.parent == 0) {
			req.Dirs = append(req.Dirs, wire.ReadDirRequest{Dir: dir, Attrs: true})
		}
	}
	return req
}

// ListUndelegatedSubdirs returns the known subdirectories of dirs that are not delegated to this session.
func (c *Cache) ListUndelegatedSubdirs(dirs []posix.Ino) (subdirs []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, dir := range dirs {
		if n := c.peek(dir); n != nil {
			subdirs = append(subdirs, c.listUndelegatedSubdirs(n.dir)...)
		}
	}
	return subdirs
}
