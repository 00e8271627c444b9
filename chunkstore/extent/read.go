package extent

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
)

// partSectors is the least that is worth a goroutine of its own, to overlap transfers with checksums.
const partSectors = 1 << 20 / sectorBytes

// sight is what a reader needs to know of a chunk: where the sectors it wants lie and what they must be.
type sight struct {
	length int64
	runs   []run
	sums   []uint32          // of the sectors of runs, in order
	pages  []*bufpool.Buffer // of the staged runs, in order
}

// look returns the sight of a range that is cut to the chunk's length, and false when the chunk does not exist. The caller
// releases it.
func (s *Store) look(c *chunk, off, n int64) (v sight, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	v.length = c.length
	if end := min(off+n, c.length); off < end {
		v.runs = c.between(nil, uint32(off/sectorBytes), uint32(sectorsOf(end)))
	}
	for _, r := range v.runs {
		v.sums = append(v.sums, c.sums[r.first-c.base:r.end()-c.base]...)
		if r.staged() {
			v.pages = append(v.pages, s.stage.slot(r).page.Retain())
		}
	}
	return v, c.exists
}

func (v *sight) release() {
	for _, p := range v.pages {
		p.Release()
	}
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkstore.ID, p []byte, off int64) (int, error) {
	if err := check(ctx, "read", id, off, int64(len(p))); err != nil {
		return 0, err
	}
	defer s.rest.leave(s.rest.enter())
	c := s.index.get(id)
	if c == nil {
		return 0, fail("read", id, chunkstore.ErrNotFound)
	}
	sight, ok := s.look(c, off, int64(len(p)))
	defer sight.release()
	if !ok {
		return 0, fail("read", id, chunkstore.ErrNotFound)
	}
	n := int(min(int64(len(p)), max(0, sight.length-off)))
	if good, err := s.read(id, p[:n], off, &sight); err != nil {
		clear(p[good:])
		return good, fail("read", id, err)
	}
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// read fills p and returns how many bytes of it are good.
func (s *Store) read(id chunkstore.ID, p []byte, off int64, v *sight) (int, error) {
	if len(v.runs) == 0 {
		clear(p)
		return len(p), nil
	}
	m := newImage(p, off)
	defer m.release()
	m.clearHoles(v.runs, uint32(sectorsOf(off+int64(len(p)))))
	m.copyPages(v)
	damage, err := s.receive(id, &m, v)
	if err != nil {
		return 0, err
	}
	outside, inside := m.behind(p, off)
	copy(outside, inside)
	if damage != nil {
		return int(max(0, damage.Range.Off-off)), damage
	}
	return len(p), nil
}

// receive reads an image from the disk and returns the first damaged range, or nil. It checks the parts of a large one while
// others are still on their way.
func (s *Store) receive(id chunkstore.ID, m *image, v *sight) (*chunkstore.DamageError, error) {
	parts := v.split()
	if len(parts) == 1 {
		return s.receivePart(id, m, v)
	}
	damage := make([]*chunkstore.DamageError, len(parts))
	var g errgroup.Group
	for i := range parts {
		g.Go(func() (err error) {
			damage[i], err = s.receivePart(id, m, &parts[i])
			return err
		})
	}
	err := g.Wait()
	for _, d := range damage {
		if d != nil {
			return d, err
		}
	}
	return nil, err
}

func (s *Store) receivePart(id chunkstore.ID, m *image, v *sight) (*chunkstore.DamageError, error) {
	if list := m.transfers(s.space, v.runs, false); len(list) > 0 {
		err := s.driver.do(list)
		if errors.Is(err, syscall.EIO) { // some of it cannot be read: as good as damaged
			from, to := int64(v.runs[0].first)*sectorBytes, int64(v.runs[len(v.runs)-1].end())*sectorBytes
			return &chunkstore.DamageError{ID: id, Range: chunkstore.Extent{Off: from, Len: to - from}}, nil
		}
		if err != nil {
			return nil, err
		}
	}
	return m.verify(id, v), nil
}

// split cuts what is to be read into parts of partSectors or a little more.
func (v *sight) split() []sight {
	if len(v.sums) < 2*partSectors {
		return []sight{*v}
	}
	var parts []sight
	begin, at := 0, 0 // in v.sums, of the part at hand
	for _, r := range v.runs {
		for r.count > 0 {
			if begin == at {
				parts = append(parts, sight{})
			}
			part, piece := &parts[len(parts)-1], r.cut(r.first, r.first+partSectors)
			at += int(piece.count)
			part.runs, part.sums = append(part.runs, piece), v.sums[begin:at]
			if at-begin >= partSectors && len(v.sums)-at >= partSectors {
				begin = at
			}
			r = r.cut(piece.end(), r.end())
		}
	}
	return parts
}

// copyPages fills the sectors that are staged.
func (m *image) copyPages(v *sight) {
	pages := v.pages
	for _, r := range v.runs {
		if r.staged() {
			copy(m.sector(r.first), pages[0].B)
			pages = pages[1:]
		}
	}
}

// clearHoles zeroes the sectors up to end that no run covers.
func (m *image) clearHoles(runs []run, end uint32) {
	at := m.first
	for _, r := range append(runs[:len(runs):len(runs)], run{first: end}) {
		for ; at < r.first; at++ {
			clear(m.sector(at))
		}
		at = r.end()
	}
}

// verify compares what was read with its checksums and returns the first damaged range, or nil.
func (m *image) verify(id chunkstore.ID, v *sight) *chunkstore.DamageError {
	var damage *chunkstore.DamageError
	sums := v.sums
	for _, r := range v.runs {
		for i := r.first; i < r.end(); i++ {
			at := int64(i) * sectorBytes
			good := crc32.Checksum(m.sector(i), castagnoli) == sums[i-r.first]
			if damage != nil && (good || damage.Range.Off+damage.Range.Len != at) {
				return damage
			}
			if !good && damage == nil {
				damage = &chunkstore.DamageError{ID: id, Range: chunkstore.Extent{Off: at}}
			}
			if !good {
				damage.Range.Len += sectorBytes
			}
		}
		sums = sums[r.count:]
	}
	return damage
}

// Stat implements [chunkstore.Store].
func (s *Store) Stat(ctx context.Context, id chunkstore.ID) (info chunkstore.Info, err error) {
	if err := check(ctx, "stat", id, 0, 0); err != nil {
		return info, err
	}
	err = s.visit(id, func(id chunkstore.ID, c *chunk) error {
		info = c.info(id)
		return nil
	})
	return info, err
}

// visit calls fn with the chunk's lock held, or returns ErrNotFound.
func (s *Store) visit(id chunkstore.ID, fn func(chunkstore.ID, *chunk) error) error {
	found := false
	if c := s.index.get(id); c != nil {
		_ = c.visit(id, func(id chunkstore.ID, c *chunk) error {
			found = true
			return fn(id, c)
		})
	}
	if !found {
		return fail("look up", id, chunkstore.ErrNotFound)
	}
	return nil
}

// Walk implements [chunkstore.Store]. fn may use the store.
func (s *Store) Walk(ctx context.Context, after chunkstore.ID, fn func(chunkstore.Info) error) error {
	// Most walks are over one small file.
	for from, n := successor(after), 2; from != after; from, n = successor(after), min(8*n, pageChunks) {
		page := s.index.page(from, n)
		for _, e := range page {
			if err := ctx.Err(); err != nil {
				return err
			}
			var info chunkstore.Info
			found := false
			_ = e.chunk.visit(e.id, func(id chunkstore.ID, c *chunk) error {
				info, found = c.info(id), true
				return nil
			})
			if !found {
				continue
			}
			if err := fn(info); err != nil {
				return err
			}
		}
		if len(page) < n {
			break
		}
		after = page[len(page)-1].id
	}
	return ctx.Err()
}

// Extents implements [chunkstore.Store].
func (s *Store) Extents(ctx context.Context, id chunkstore.ID, off, n int64) (list []chunkstore.Extent, err error) {
	if err := check(ctx, "map", id, off, n); err != nil {
		return nil, err
	}
	err = s.visit(id, func(_ chunkstore.ID, c *chunk) error {
		end := min(off+n, c.length)
		if off >= end {
			return nil
		}
		for _, r := range c.between(nil, uint32(off/sectorBytes), uint32(sectorsOf(end))) {
			from, to := max(off, int64(r.first)*sectorBytes), min(end, int64(r.end())*sectorBytes)
			if l := len(list); l > 0 && list[l-1].Off+list[l-1].Len == from {
				list[l-1].Len += to - from
			} else {
				list = append(list, chunkstore.Extent{Off: from, Len: to - from})
			}
		}
		return nil
	})
	return list, err
}

// check refuses an operation whose context has ended or whose range no chunk can have.
func check(ctx context.Context, op string, id chunkstore.ID, off, n int64) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := chunkstore.CheckRange(off, n); err != nil {
		return fail(op, id, err)
	}
	return nil
}

func fail(op string, id chunkstore.ID, err error) error {
	return fmt.Errorf("%s chunk %s: %w", op, id, err)
}
