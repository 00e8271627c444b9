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
	sectorBytes = 4096
	maxFile     = 64 << 30
)

type sector [sectorBytes]byte

var zeros sector

// image is a state of a file. A nil sector is a hole.
type image struct {
	size    int64
	sectors []*sector
}

// content is what a file holds. A sector is shared by live and durable until it is written again.
type content struct {
	mu             sync.RWMutex
	live, durable  image
	dirty          map[int]struct{} // sectors written since the last sync
	cut            int64            // the least size since the last sync
	held           int64            // bytes taken from the disk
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
		p, err = p[:left], io.EOF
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

// writeAt stores p sector by sector, so that a full disk takes the beginning of it.
func (c *content) writeAt(f *FS, p []byte, off int64) (n int, err error) {
	if off+int64(len(p)) > maxFile {
		return 0, syscall.EFBIG
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for n < len(p) {
		at := off + int64(n)
		s, err := c.own(f, int(at/sectorBytes))
		if err != nil {
			return n, err
		}
		n += copy(s[at%sectorBytes:], p[n:])
		c.live.size = max(c.live.size, off+int64(n))
	}
	return n, nil
}

// own returns sector i for writing.
func (c *content) own(f *FS, i int) (*sector, error) {
	if err := c.allocate(f, i, i+1); err != nil {
		return nil, err
	}
	if _, mine := c.dirty[i]; !mine {
		s := *c.live.sectors[i]
		c.live.sectors[i] = &s
		if c.dirty == nil {
			c.dirty = map[int]struct{}{}
		}
		c.dirty[i] = struct{}{}
	}
	return c.live.sectors[i], nil
}

// allocate gives every hole among the sectors from..to a place on the disk, or none of them.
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
	c.held += holes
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
	if off+n > maxFile {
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

func (c *content) truncate(f *FS, size int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if size < c.live.size {
		before := c.live.allocated()
		c.live.truncate(size)
		maps.DeleteFunc(c.dirty, func(i int, _ struct{}) bool { return i >= sectorsOf(size) })
		freed := before - c.live.allocated()
		c.held -= freed
		_ = f.reserve(-freed)
		c.cut = min(c.cut, size)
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

// truncate drops what lies beyond size.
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

// sync makes the length and the sectors from..to durable.
func (c *content) sync(from, to int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cut < c.durable.size {
		c.durable.truncate(c.cut)
	}
	c.durable.size = c.live.size
	c.durable.grow(len(c.live.sectors))
	for i := range c.dirty {
		if from <= i && i < to {
			c.durable.sectors[i] = c.live.sectors[i]
			delete(c.dirty, i)
		}
	}
	c.cut = math.MaxInt64
}

// forget does what the kernel does when it could not write pages back: they pass for clean and never reach the disk.
func (c *content) forget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dirty = nil
}

// crash returns what a loss of power leaves: the synced state, and what came after it where luck has it.
func (c *content) crash(l luck) image {
	m := image{c.durable.size, slices.Clone(c.durable.sectors)}
	end := len(c.live.sectors)
	if c.cut < m.size && !l.keep() {
		end = min(end, sectorsOf(c.cut)) // it was never cut, so nothing was written in the place of what the cut removed
	} else {
		m.truncate(min(c.cut, m.size))
		m.size += l.part(c.live.size - m.size)
	}
	m.grow(end)
	for i, s := range c.live.sectors[:end] {
		if _, dirty := c.dirty[i]; dirty && l.keep() {
			written := *s
			m.sectors[i] = &written
		} else if s != nil && m.sectors[i] == nil {
			m.sectors[i] = &zeros // an allocation lasts
		}
	}
	m.truncate(m.size)
	return m
}

func (c *content) link(f *FS, links, handles int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.links += links
	c.handles += handles
	if c.links == 0 && c.handles == 0 {
		_ = f.reserve(-c.held)
		c.held = 0
	}
}
