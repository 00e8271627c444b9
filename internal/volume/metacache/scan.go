package metacache

import (
	"iter"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// With larger values, random reads are more often mistaken for a scan, and files are prefetched in vain.
const (
	scanGap  = 250 * time.Millisecond // between the reads of one scan
	maxSkips = 8                      // this many other inodes in a row end the search for a scan's next file
)

// RecordRead notes that a file is being read from its start. If that continues a scan of its directory,
// by name like grep -r or by inode number like cp -r, it returns up to limit files that will follow.
func (c *Cache) RecordRead(ino posix.Ino, limit int) (next []Inode) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	n := c.findAttr(ino, now)

	// A file with links in several directories has no scope, and so no single directory whose scan it could continue.
	if n == nil || n.scope == 0 {
		return nil
	}

	// The read is recorded even if the caller can prefetch nothing now, since it is evidence for the next. Keeping
	// the evidence in the files needs no state per process, and lets several scans run at once.
	n.readAt = now
	if limit == 0 {
		return nil
	}

	// An order maps a distance from this file to an inode. Only cached files are considered, since prefetching
	// needs their size and layout.
	byName := func(distance int) posix.Ino {
		dir := c.nodes[n.scope]
		i := int(n.index) + distance
		if dir != nil && dir.dir != nil && 0 <= i && i < len(dir.dir.sorted) {
			return dir.dir.sorted[i].Ino
		}
		return 0
	}
	byNumber := func(distance int) posix.Ino { return ino + posix.Ino(distance) }

	// Numbers come first. If f1, f2 and so on are read in the order of their creation, f10 to f19 match the order
	// by name too, which would then predict f2 instead of f20.
	for _, order := range []func(int) posix.Ino{byNumber, byName} {
		// n.index is stale if the directory has changed since it was sorted. It then leads to another inode.
		if order(0) != ino || !continuesScan(c.neighbors(n, order, -1, now), now) {
			continue
		}
		for o := range c.neighbors(n, order, 1, now) {
			next = append(next, o.Inode)
			if len(next) == limit {
				break
			}
		}
		break
	}
	return next
}

// continuesScan reports whether the two preceding files have just been read. One could be chance.
func continuesScan(preceding iter.Seq[*node], now time.Duration) bool {
	count := 0
	for n := range preceding {
		if n.readAt == 0 || now-n.readAt > scanGap {
			return false
		}
		count++
		if count == 2 {
			return true
		}
	}
	return false
}

// neighbors yields the nonempty files of n's directory that follow or, if step is -1, precede it.
func (c *Cache) neighbors(n *node, order func(distance int) posix.Ino, step int, now time.Duration) iter.Seq[*node] {
	return func(yield func(*node) bool) {
		for distance, skipped := step, 0; skipped < maxSkips; distance += step {
			o := c.findAttr(order(distance), now)
			skipped++
			if o == nil || o.scope != n.scope || !o.Attr.Mode.IsRegular() || o.Attr.Size == 0 {
				continue
			}
			skipped = 0
			if !yield(o) {
				return
			}
		}
	}
}
