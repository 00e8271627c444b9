package metacache

import (
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// In a tree of small directories, a listing of each would still be about a request per file. So a mount that keeps
// entering directories which it has not cached lists others of the same subtree, many with one request.
//
// A host may read only a small part of a dataset, and must not make the leader list all of it. So each directory that
// a program enters earns creditPerDir, and only that is spent on guesses. Wrong guesses then cost in proportion to
// what is read, and right ones pay for the next. Costs are in entries of a listing.
const (
	// directoryCost is that of one more directory in a request, without its entries. It is an estimate.
	directoryCost = 8

	// creditPerDir is what an uncached directory costs a program that opens its files: the three lookups of
	// [Cache.CountMiss], and the request for the listing.
	creditPerDir = 4 * entriesPerLookup

	// A round needs the credit of 16 directories, twice what the eight ranks of a host have of their own. Some of them
	// must have been uncached, to show where to list.
	minCredit   = 16 * creditPerDir
	minColdDirs = 4

	// maxCredit bounds a round, for which a system call waits, to two full pages.
	maxCredit = 8192

	// maxDepth ends a walk toward the root, since stale entries can form a cycle. No path can have more components.
	maxDepth = posix.PathMax / 2
)

// lookahead is the state of [Cache.ListAhead].
type lookahead struct {
	credit  int
	cold    int       // uncached directories that were entered since the last round
	top     posix.Ino // their lowest common ancestor
	lastTop posix.Ino // that of the last round
	running bool
}

// walk records how far the subtree of a directory has been listed, so that no round searches it from the start.
type walk struct {
	begun bool
	left  []posix.Ino // once begun, the subdirectories whose subtrees are unfinished
}

// setAbove notes that n, which may be nil or a file, was found in dir.
func (n *node) setAbove(dir posix.Ino) {
	if n != nil && n.dir != nil {
		n.dir.above = dir
	}
}

func (c *Cache) recordUse(d *directory) {
	if !d.used {
		d.used = true
		c.ahead.credit = min(c.ahead.credit+creditPerDir, maxCredit)
	}
}

// ListAhead notes that a program has needed the leader to read in dir. If it is time to list other directories, it
// calls fetch, without the lock. That must store the pages, and return them, or nil after an error.
func (c *Cache) ListAhead(dir posix.Ino, fetch func(*wire.ReadDirsRequest) []wire.ReadDirReply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a := &c.ahead
	n := c.peek(dir)
	if n == nil || n.dir == nil || n.dir.used || n.contended {
		return
	}
	c.recordUse(n.dir)
	a.top = c.findCommonAncestor(dir, a.top)
	a.cold++
	if a.cold < minColdDirs || a.credit < minCredit || a.running {
		return
	}

	// In a random order, the directories span the whole dataset. In the order of a traversal, they span a subtree that
	// is nearly finished, and only together with the last round's do they show what comes next.
	tops := []posix.Ino{a.top, c.findCommonAncestor(a.top, a.lastTop)}

	// The round takes its credit with it. Other processes earn more while the lock is released, and spending that too
	// would keep this one's system call waiting for as long as they read.
	credit := a.credit
	*a = lookahead{lastTop: a.top, running: true}
	for len(tops) > 0 && credit > entriesPerLookup {
		// The sizes of the directories predict the cost. The limit holds even if they are out of date.
		plan := listPlan{credit: credit, Limit: credit}
		c.planListings(&plan, tops[0])
		if len(plan.Dirs) == 0 {
			tops = tops[1:]
			continue
		}

		c.mu.Unlock()
		pages := fetch(&plan.ReadDirsRequest)
		c.mu.Lock()

		credit -= entriesPerLookup
		if len(pages) == 0 {
			break
		}
		for i := range pages {
			credit -= directoryCost + len(pages[i].Entries)

			// Others are changing this directory, or we may not list it. Asking again would use up every round.
			if n := c.peek(plan.Dirs[i].Dir); n != nil && !pages[i].DirCaps.Has(wire.CapRead) {
				n.dir.walk = walk{begun: true}
			}
		}
	}
	a.credit = min(a.credit+credit, maxCredit)
	a.running = false
}

// findCommonAncestor returns the lowest directory that is known to contain both, or else dir.
func (c *Cache) findCommonAncestor(dir, other posix.Ino) posix.Ino {
	ours := c.listAncestors(dir)
	theirs := c.listAncestors(other)
	for i := 0; i < min(len(ours), len(theirs)) && ours[i] == theirs[i]; i++ {
		dir = ours[i]
	}
	return dir
}

// listAncestors returns the cached directories on the path to dir, from the highest to dir itself.
func (c *Cache) listAncestors(dir posix.Ino) (path []posix.Ino) {
	for n := c.nodes[dir]; n != nil && n.dir != nil && len(path) < maxDepth; n = c.nodes[dir] {
		path = append(path, dir)
		dir = n.dir.above
	}
	slices.Reverse(path)
	return path
}

// listPlan is a request that is being put together.
type listPlan struct {
	wire.ReadDirsRequest
	credit int
}

// planListings adds the directories at or below dir that have yet to be listed. It reports whether there are none.
func (c *Cache) planListings(p *listPlan, dir posix.Ino) (finished bool) {
	// As in CountMiss, a listing that fills most of the cache would evict itself. The leader imports no directory
	// for a guess.
	n := c.peek(dir)
	if n == nil || n.dir == nil || n.contended || n.Attr.Released || n.Attr.Size > int64(c.maxInodes/2) {
		return true
	}
	d := n.dir
	if !d.walk.begun && !d.complete {
		p.Dirs = append(p.Dirs, wire.ReadDirRequest{Dir: dir, After: d.listedTo, Attrs: true})
		p.credit -= directoryCost + int(n.Attr.Size)
		return false
	}

	// The order is that of our listings, which a traversal follows.
	if !d.walk.begun {
		d.walk.begun = true
		c.sortEntries(d)
		for _, e := range d.sorted {
			if e.Type.IsDir() {
				d.walk.left = append(d.walk.left, e.Ino)
			}
		}
	}

	// The list is taken out for the descent, so that a cycle finds this directory finished. The unfinished ones then go
	// back in front of those that were not reached, which takes no time in proportion to the latter.
	left := d.walk.left
	d.walk.left = nil
	var unfinished []posix.Ino
	reached := 0
	for ; reached < len(left) && p.credit > 0 && len(p.Dirs) < wire.MaxReadDirs; reached++ {
		if !c.planListings(p, left[reached]) {
			unfinished = append(unfinished, left[reached])
		}
	}
	d.walk.left = left[reached-len(unfinished):]
	copy(d.walk.left, unfinished)
	return len(d.walk.left) == 0
}
