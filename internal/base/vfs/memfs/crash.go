package memfs

import (
	"io/fs"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
)

// change is the set of directory updates made by one call. It is atomic across a crash.
type change []entry

type entry struct {
	dir  *inode
	name string
	to   *inode // nil if the entry was removed
}

type key struct {
	dir  *inode
	name string
}

// commit applies c, which becomes durable when any of its directories is synced. The caller must
// hold f.mu.
func (f *FS) commit(c change) {
	for _, e := range c {
		old := e.dir.entries[e.name]
		if e.to == nil {
			delete(e.dir.entries, e.name)
		} else {
			e.dir.entries[e.name] = e.to
			e.to.content.addRefs(f, 1, 0)
		}
		if old != nil {
			old.content.addRefs(f, -1, 0)
		}
	}
	f.journal = append(f.journal, c)
}

func (c change) touches(dir *inode, keys map[key]bool) bool {
	return slices.ContainsFunc(c, func(e entry) bool { return e.dir == dir || keys[key{e.dir, e.name}] })
}

func (c change) mark(keys map[key]bool) {
	for _, e := range c {
		keys[key{e.dir, e.name}] = true
	}
}

func (c change) apply(names func(*inode) map[string]*inode) {
	for _, e := range c {
		m := names(e.dir)
		if e.to == nil {
			delete(m, e.name)
		} else {
			m[e.name] = e.to
		}
	}
}

// SyncDir makes the changes to a directory durable, along with earlier changes they depend on.
func (f *FS) SyncDir(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, err := f.walkDir(split(name))
	if err != nil {
		return &fs.PathError{Op: "sync", Path: name, Err: err}
	}
	var rest, synced []change
	keys := map[key]bool{}
	for _, c := range slices.Backward(f.journal) {
		if c.touches(dir, keys) {
			c.mark(keys)
			synced = append(synced, c)
		} else {
			rest = append(rest, c)
		}
	}
	for _, c := range slices.Backward(synced) {
		c.apply(func(d *inode) map[string]*inode { return d.durable })
	}
	slices.Reverse(rest)
	f.journal = rest
	return nil
}

// crashRand selects the unsynced changes that survive a crash. The zero value keeps none.
type crashRand struct{ *rand.Rand }

func (rnd crashRand) keep() bool { return rnd.Rand != nil && rnd.IntN(2) == 0 }

// portion returns 0, n, or a random value in between.
func (rnd crashRand) portion(n int64) int64 {
	switch {
	case n <= 0 || !rnd.keep():
		return 0
	case rnd.keep():
		return n
	}
	return rnd.Int64N(n)
}

// Crash returns a copy of the file system as it would be after a power loss now. f is unaffected,
// so goroutines still using it cannot disturb recovery, and one run can yield many crash images.
//
// All synced state survives. Seed 0 discards everything else. Any other seed keeps each unsynced 4
// KiB sector, size change and directory update with probability 1/2. Updates to the same entry
// survive in order, and renames are atomic.
func (f *FS) Crash(seed uint64) *FS {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.crashMu.Lock()
	defer f.crashMu.Unlock()
	rnd := crashRand{}
	if seed != 0 {
		rnd.Rand = rand.New(rand.NewPCG(seed, 0))
	}
	after := New()
	after.limit.Store(f.limit.Load())
	after.root = after.restore(f.root, f.survivingEntries(rnd), rnd)
	return after
}

// survivingEntries returns the post-crash entries of directories that keep an unsynced change.
func (f *FS) survivingEntries(rnd crashRand) map[*inode]map[string]*inode {
	left := map[*inode]map[string]*inode{}
	undone := map[key]bool{}
	for _, c := range f.journal {
		if c.touches(nil, undone) || !rnd.keep() {
			c.mark(undone)
			continue
		}
		c.apply(func(d *inode) map[string]*inode {
			if left[d] == nil {
				left[d] = maps.Clone(d.durable)
			}
			return left[d]
		})
	}
	return left
}

// restore returns a post-crash copy of the tree rooted at n.
func (f *FS) restore(n *inode, left map[*inode]map[string]*inode, rnd crashRand) *inode {
	c := &inode{perm: n.perm}
	if n.entries == nil {
		m := n.content.crash(rnd)
		c.content.live = m
		c.content.durable = image{m.size, slices.Clone(m.sectors)}
		c.content.minSize = math.MaxInt64
		c.content.reserved = m.allocated()
		c.content.links = 1
		f.used.Add(c.content.reserved)
		return c
	}
	names := left[n]
	if names == nil {
		names = n.durable
	}
	c.entries = make(map[string]*inode, len(names))
	for _, name := range slices.Sorted(maps.Keys(names)) {
		c.entries[name] = f.restore(names[name], left, rnd)
	}
	c.durable = maps.Clone(c.entries)
	return c
}
