package volume

import (
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// writeState tracks this client's writes to a file since they were last reported to the metadata
// leader. Most files have a single writer that starts at offset 0. That writer knows the exact size
// and block count, so the leader does not have to query the targets.
type writeState struct {
	mu      sync.Mutex
	version uint64 // latest known inode version
	maxEnd  int64  // highest end offset written since the file was opened

	end           int64      // highest end offset of the unreported writes
	mtime         posix.Time // time of the last unreported write; 0 if there is none
	baseVersion   uint64     // inode version when the unreported writes began
	raced         bool       // the version changed between writes, so end may predate a remote truncate
	blocks        int64      // 512-byte blocks allocated but not yet reported
	allocated     spans      // sectors known to be allocated
	blocksUnknown bool       // the block count must come from the targets
}

// init initializes the state from the file's attributes at open.
func (c *writeState) init(f file, a *posix.Attr) {
	sectors := a.Size/sector + min(a.Size%sector, 1)
	c.version = a.Version
	c.blocksUnknown = f.layout.ChunkBytes%sector != 0 || a.Blocks != sectors*sector/512
	c.allocated.add(0, sectors)
}

// observeVersion records an inode version if it is newer than the known one.
func (c *writeState) observeVersion(version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.version == 0 { // written before its async create committed
		c.baseVersion = version
	}
	c.version = max(c.version, version)
}

// currentVersion returns the version that a write starting now must pass to recordWrite.
func (c *writeState) currentVersion() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.version
}

// adoptMtime replaces the unreported mtime with the one returned by a lookup sent at sentAt, which
// came from the targets' clocks. It has no effect if the file was written since.
func (c *writeState) adoptMtime(mtime, sentAt posix.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mtime != 0 && c.mtime <= sentAt {
		c.mtime = mtime
	}
}

// maxWritten returns an upper bound on the end offset of this client's writes.
func (c *writeState) maxWritten() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.maxEnd
}

// recordWrite records a write of n bytes at off that started at the given inode version.
func (c *writeState) recordWrite(off, n int64, version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mtime == 0 {
		c.baseVersion = version
	} else if c.baseVersion != version {
		c.raced = true
		c.baseVersion = max(c.baseVersion, version)
	}
	c.mtime = posix.TimeOf(time.Now())
	c.end = max(c.end, off+n)
	c.maxEnd = max(c.maxEnd, off+n)
	if !c.blocksUnknown {
		c.blocks += c.allocated.add(off/sector, (off+n+sector-1)/sector) * (sector / 512)
		c.blocksUnknown = len(c.allocated) > maxSpans
	}
}

// recordReservation records that the leader reserved space for an append at off. expected is the
// offset the append would have had if no other client had changed the file.
func (c *writeState) recordReservation(version uint64, off, expected int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if off != expected {
		c.blocksUnknown = true
	} else if c.baseVersion == c.version {
		c.baseVersion = version // this client caused the version change
	}
	c.version = max(c.version, version)
}

// recordTruncate records that this client set the file size.
func (c *writeState) recordTruncate(size int64, version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.version = max(c.version, version)
	c.baseVersion = c.version
	if size == 0 {
		c.allocated, c.blocks, c.blocksUnknown, c.raced = nil, 0, false, false
	} else if size < c.maxEnd {
		c.blocksUnknown = true
	}
	c.end, c.maxEnd = min(c.end, size), min(c.maxEnd, size)
}

// recordPunch records a hole punch that started at the given inode version.
func (c *writeState) recordPunch(version uint64) {
	c.recordWrite(0, 0, version)
	c.invalidateBlocks()
}

// invalidateBlocks marks the block count as unknown.
func (c *writeState) invalidateBlocks() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.blocksUnknown = true
}

// take returns the unreported state and resets it.
func (c *writeState) take(ino posix.Ino) command.WriteReport {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := command.WriteReport{Ino: ino, End: c.end, Mtime: c.mtime, Blocks: c.blocks, Version: c.baseVersion}
	if c.mtime != 0 && (c.blocksUnknown || c.raced) {
		w.Blocks = -1
	}
	c.end, c.mtime, c.blocks, c.raced = 0, 0, 0, false
	return w
}

// restore puts back the state from a failed report. It may be stale by now, so the next report
// makes the leader query the targets.
func (c *writeState) restore(w command.WriteReport) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.end, c.mtime = max(c.end, w.End), max(c.mtime, w.Mtime)
	c.raced = c.mtime != 0
}

const maxSpans = 64 // more fragmented files get their block count from the targets

// spans is a set of sectors, stored as sorted, non-adjacent ranges [lo, hi).
type spans [][2]int64

// add inserts [lo, hi) and returns the number of sectors that were not already in the set.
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
