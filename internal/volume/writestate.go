package volume

import (
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// account is what this client has done to a file since the metadata last heard of it. Most files are written by one client,
// from their first byte on: then it knows all there is to tell, and the metadata need not ask the targets.
type account struct {
	mu      sync.Mutex
	version uint64 // the inode's, as last heard
	reach   int64  // behind the last byte written since the file was opened

	end    int64      // behind the last byte written and not reported
	mtime  posix.Time // of the last write not reported, 0 = none
	since  uint64     // version of the inode when the writes not reported began
	doubt  bool       // it changed between them, so that end may lie behind a truncation by another client
	blocks int64      // allocated and not reported
	used   spans      // allocated sectors, as far as known
	vague  bool       // allocation is not known
}

// begin fills an account with what the file was like when it was opened.
func (c *account) begin(f file, a *posix.Attr) {
	sectors := a.Size/sector + min(a.Size%sector, 1)
	c.version = a.Version
	c.vague = f.layout.ChunkBytes%sector != 0 || a.Blocks != sectors*sector/512
	c.used.add(0, sectors)
}

// learn takes note of a newer version of the inode.
func (c *account) learn(version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.version == 0 { // the file was written before it was made
		c.since = version
	}
	c.version = max(c.version, version)
}

// known returns the version that a write which begins now has to give to wrote.
func (c *account) known() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.version
}

// saw takes over the mtime that a lookup, asked for at the given time, has shown: the targets' clocks gave it.
func (c *account) saw(mtime, asked posix.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mtime != 0 && c.mtime <= asked {
		c.mtime = mtime
	}
}

// written returns how far this client's writes may reach.
func (c *account) written() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reach
}

// wrote notes a write of n bytes at off, begun when the inode had the given version.
func (c *account) wrote(off, n int64, version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mtime == 0 {
		c.since = version
	} else if c.since != version {
		c.doubt = true
		c.since = max(c.since, version)
	}
	c.mtime = posix.TimeOf(time.Now())
	c.end = max(c.end, off+n)
	c.reach = max(c.reach, off+n)
	if !c.vague {
		c.blocks += c.used.add(off/sector, (off+n+sector-1)/sector) * (sector / 512)
		c.vague = len(c.used) > maxSpans
	}
}

// reserved notes that the next write goes to off, where the metadata has made room for it. expected is where it would have
// gone if nobody else had changed the file.
func (c *account) reserved(version uint64, off, expected int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if off != expected {
		c.vague = true
	} else if c.since == c.version {
		c.since = version // the change was ours
	}
	c.version = max(c.version, version)
}

// cut notes that this client has set the file's size.
func (c *account) cut(size int64, version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.version = max(c.version, version)
	c.since = c.version
	if size == 0 {
		c.used, c.blocks, c.vague, c.doubt = nil, 0, false, false
	} else if size < c.reach {
		c.vague = true
	}
	c.end, c.reach = min(c.end, size), min(c.reach, size)
}

// freed notes that data was removed within the file, by a change begun when the inode had the given version.
func (c *account) freed(version uint64) {
	c.wrote(0, 0, version)
	c.guess()
}

// guess notes that it is not known what the file has allocated.
func (c *account) guess() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.vague = true
}

// take returns what is to be reported of the file, and forgets it.
func (c *account) take(ino posix.Ino) command.Written {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := command.Written{Ino: ino, End: c.end, Mtime: c.mtime, Blocks: c.blocks, Version: c.since}
	if c.mtime != 0 && (c.vague || c.doubt) {
		w.Blocks = -1
	}
	c.end, c.mtime, c.blocks, c.doubt = 0, 0, 0, false
	return w
}

// restore takes back what could not be reported. The targets know better by now.
func (c *account) restore(w command.Written) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.end, c.mtime = max(c.end, w.End), max(c.mtime, w.Mtime)
	c.doubt = c.mtime != 0
}

const maxSpans = 64 // a file with more written pieces is left to the targets to measure

// spans is a set of sectors as ranges [lo, hi), in order and apart.
type spans [][2]int64

// add adds a range and returns how many sectors are new.
func (s *spans) add(lo, hi int64) int64 {
	if lo >= hi {
		return 0
	}
	first, _ := slices.BinarySearchFunc(*s, lo, func(r [2]int64, lo int64) int {
		if r[1] < lo {
			return -1
		}
		return 1
	})
	added, last := hi-lo, first
	for ; last < len(*s) && (*s)[last][0] <= hi; last++ {
		r := (*s)[last]
		added -= max(min(hi, r[1])-max(lo, r[0]), 0)
	}
	if last > first {
		lo, hi = min(lo, (*s)[first][0]), max(hi, (*s)[last-1][1])
	}
	*s = slices.Replace(*s, first, last, [2]int64{lo, hi})
	return added
}
