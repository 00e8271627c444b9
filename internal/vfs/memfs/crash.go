package memfs

import (
	"io/fs"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"syscall"
)

// change is what one call did to directories. A crash keeps or undoes it as a whole.
type change []entry

type entry struct {
	dir  *inode
	name string
	to   *inode // nil when the name was removed
}

type key struct {
	dir  *inode
	name string
}

// commit carries out a change, which is durable once one of its directories is synced. f.mu is held.
func (f *FS) commit(c change) {
	for _, e := range c {
		old := e.dir.names[e.name]
		if e.to == nil {
			delete(e.dir.names, e.name)
		} else {
			e.dir.names[e.name] = e.to
			e.to.content.link(f, 1, 0)
		}
		if old != nil {
			old.content.link(f, -1, 0)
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
		if m := names(e.dir); e.to == nil {
			delete(m, e.name)
		} else {
			m[e.name] = e.to
		}
	}
}

// SyncDir makes the changes of names in directory name durable, with those before them that they rest on.
func (f *FS) SyncDir(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, err := f.walk(split(name))
	if err == nil && dir.names == nil {
		err = syscall.ENOTDIR
	}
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

// luck decides what survives of that which was not synced.
type luck struct{ *rand.Rand }

func (l luck) keep() bool { return l.Rand != nil && l.IntN(2) == 0 }

// part returns a part of n: all, nothing or something between.
func (l luck) part(n int64) int64 {
	switch {
	case n <= 0 || !l.keep():
		return 0
	case l.keep():
		return n
	}
	return l.Int64N(n)
}

// Crash returns the file system as it is found after a loss of power at this moment. f goes on undisturbed, so whoever
// still runs on it cannot touch what the next start reads, and many crashes can be taken from one run.
//
// All that was synced is there. Of the rest, seed 0 keeps nothing; any other seed keeps each sector of 4 KiB, each length
// and each change of a name with a chance of one half. Changes of one name survive in their order, a rename as a whole.
func (f *FS) Crash(seed uint64) *FS {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.still.Lock()
	defer f.still.Unlock()
	l := luck{}
	if seed != 0 {
		l.Rand = rand.New(rand.NewPCG(seed, 0))
	}
	after := New()
	after.limit.Store(f.limit.Load())
	after.root = after.restore(f.root, f.survivors(l), l)
	return after
}

// survivors returns the names left in each directory that has unsynced changes.
func (f *FS) survivors(l luck) map[*inode]map[string]*inode {
	left := map[*inode]map[string]*inode{}
	undone := map[key]bool{}
	for _, c := range f.journal {
		if c.touches(nil, undone) || !l.keep() {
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

// restore copies an inode and all below it as the crash leaves them.
func (f *FS) restore(n *inode, left map[*inode]map[string]*inode, l luck) *inode {
	c := &inode{perm: n.perm}
	if n.names == nil {
		m := n.content.crash(l)
		c.content.live = m
		c.content.durable = image{m.size, slices.Clone(m.sectors)}
		c.content.cut = math.MaxInt64
		c.content.held = m.allocated()
		c.content.links = 1
		f.used.Add(c.content.held)
		return c
	}
	names := left[n]
	if names == nil {
		names = n.durable
	}
	c.names = make(map[string]*inode, len(names))
	for _, name := range slices.Sorted(maps.Keys(names)) {
		c.names[name] = f.restore(names[name], left, l)
	}
	c.durable = maps.Clone(c.names)
	return c
}
