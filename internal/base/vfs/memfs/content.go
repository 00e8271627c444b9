package memfs

import (
	"io"
	"maps"
	"math"
	"slices"
	"sync"
	"syscall"
)

const (
	sectorBytes  = 4096
	maxFileBytes = 64 << 30
)

type sector [sectorBytes]byte

var zeros sector

// image is one version of a file's data. A nil sector is a hole.
type image struct {
	size    int64
	sectors []*sector
}

// content is the data of a file. live and durable share sectors copy-on-write.
type content struct {
	mu             sync.RWMutex
	live, durable  image
	dirty          map[int]struct{} // sectors written since the last sync
	minSize        int64            // smallest size since the last sync
	reserved       int64            // bytes charged against the capacity
	links, handles int
}

func sectorsOf(n int64) int { return int((n + sectorBytes - 1) / sectorBytes) }

func (c *content) size() int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.live.size
}

func (c *content) readAt(p []byte, off int64) (int, error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if off >= c.live.size {
		return 0, io.EOF
	}
	var err error
	if left := c.live.size - off; int64(len(p)) > left {
		p = p[:left]
		err = io.EOF
	}
	for n := 0; n < len(p); {
		at := off + int64(n)
		n += copy(p[n:], c.live.sector(int(at / sectorBytes))[at%sectorBytes:])
	}
	return len(p), err
}

// sector returns sector i for reading.
func (m *image) sector(i int) *sector {
	if i < len(m.sectors) && m.sectors[i] != nil {
		return m.sectors[i]
	}
	return &zeros
}

// writeAt writes p sector by sector, so that a full disk causes a short write.
func (c *content) writeAt(f *FS, p []byte, off int64) (n int, err error) {
	if off+int64(len(p)) > maxFileBytes {
		return 0, syscall.EFBIG
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for n < len(p) {
		at := off + int64(n)
		s, err := c.writableSector(f, int(at/sectorBytes))
		if err != nil {
			return n, err
		}
		n += copy(s[at%sectorBytes:], p[n:])
		c.live.size = max(c.live.size, off+int64(n))
	}
	return n, nil
}

// writableSector returns sector i, copying it first if it is shared.
func (c *content) writableSector(f *FS, i int) (*sector, error) {
	if err := c.allocate(f, i, i+1); err != nil {
		return nil, err
	}
	if _, dirty := c.dirty[i]; !dirty {
		s := *c.live.sectors[i]
		c.live.sectors[i] = &s
		if c.dirty == nil {
			c.dirty = map[int]struct{}{}
		}
		c.dirty[i] = struct{}{}
	}
	return c.live.sectors[i], nil
}

// allocate reserves space for all holes in sectors [from, to), or for none.
func (c *content) allocate(f *FS, from, to int) error {
	c.live.grow(to)
	var holes int64
	for _, s := range c.live.sectors[from:to] {
		if s == nil {
			holes += sectorBytes
		}
	}
	if holes == 0 {
		return nil
	}
	if err := f.reserve(holes); err != nil {
		return err
	}
	c.reserved += holes
	for i, s := range c.live.sectors[from:to] {
		if s == nil {
			c.live.sectors[from+i] = &zeros
		}
	}
	return nil
}

func (m *image) grow(sectors int) {
	if more := sectors - len(m.sectors); more > 0 {
		m.sectors = append(m.sectors, make([]*sector, more)...)
	}
}

func (c *content) preallocate(f *FS, off, n int64) error {
	if off+n > maxFileBytes {
		return syscall.EFBIG
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.allocate(f, int(off/sectorBytes), sectorsOf(off+n)); err != nil {
		return err
	}
	c.live.size = max(c.live.size, off+n)
	return nil
}

// punch frees the sectors [from, to). That is durable at once, the worst case for data that recovery still needs.
func (c *content) punch(f *FS, from, to int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := from; i < min(to, len(c.live.sectors)); i++ {
		if c.live.sectors[i] != nil {
			c.reserved -= sectorBytes
			_ = f.reserve(-sectorBytes)
		}
		c.live.sectors[i] = nil
		delete(c.dirty, i)
		if i < len(c.durable.sectors) {
			c.durable.sectors[i] = nil
		}
	}
}

func (c *content) truncate(f *FS, size int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if size < c.live.size {
		before := c.live.allocated()
		c.live.truncate(size)
		maps.DeleteFunc(c.dirty, func(i int, _ struct{}) bool { return i >= sectorsOf(size) })
		freed := before - c.live.allocated()
		c.reserved -= freed
		_ = f.reserve(-freed)
		c.minSize = min(c.minSize, size)
	}
	c.live.size = size
}

func (m *image) allocated() (bytes int64) {
	for _, s := range m.sectors {
		if s != nil {
			bytes += sectorBytes
		}
	}
	return bytes
}

// truncate discards the data beyond size.
func (m *image) truncate(size int64) {
	m.size = min(m.size, size)
	if n := sectorsOf(size); n <= len(m.sectors) {
		clear(m.sectors[n:])
		m.sectors = m.sectors[:n]
		if in := size % sectorBytes; in != 0 && m.sectors[n-1] != nil {
			s := *m.sectors[n-1]
			clear(s[in:])
			m.sectors[n-1] = &s
		}
	}
}

// sync makes the size and sectors [from, to) durable.
func (c *content) sync(from, to int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.minSize < c.durable.size {
		c.durable.truncate(c.minSize)
	}
	c.durable.size = c.live.size
	c.durable.grow(len(c.live.sectors))
	for i := range c.dirty {
		if from <= i && i < to {
			c.durable.sectors[i] = c.live.sectors[i]
			delete(c.dirty, i)
		}
	}
	c.minSize = math.MaxInt64
}

// markClean mimics Linux after a writeback error: dirty pages are marked clean but never written.
func (c *content) markClean() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dirty = nil
}

// crash returns the data after a power loss: the synced state plus a random subset of later
// changes.
func (c *content) crash(rnd crashRand) image {
	m := image{c.durable.size, slices.Clone(c.durable.sectors)}
	end := len(c.live.sectors)
	if c.minSize < m.size && !rnd.keep() {
		end = min(end, sectorsOf(c.minSize)) // the truncate was lost, and so were later writes beyond it
	} else {
		m.truncate(min(c.minSize, m.size))
		m.size += rnd.portion(c.live.size - m.size)
	}
	m.grow(end)
	for i, s := range c.live.sectors[:end] {
		if _, dirty := c.dirty[i]; dirty && rnd.keep() {
			written := *s
			m.sectors[i] = &written
		} else if s != nil && m.sectors[i] == nil {
			m.sectors[i] = &zeros // allocations survive
		}
	}
	m.truncate(m.size)
	return m
}

func (c *content) addRefs(f *FS, links, handles int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.links += links
	c.handles += handles
	if c.links == 0 && c.handles == 0 {
		_ = f.reserve(-c.reserved)
		c.reserved = 0
	}
}
