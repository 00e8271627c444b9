package extent

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// partSectors is the smallest I/O worth a separate goroutine to overlap it with checksumming.
const partSectors = 1 << 20 / sectorBytes

// chunkVersion identifies the contents of a chunk.
type chunkVersion struct {
	id      chunkmeta.ID
	version uint64
}

// readPlan is a snapshot of the locations and checksums of the sectors to read.
type readPlan struct {
	version uint64
	length  int64
	runs    []run
	sums    []uint32          // one per sector of runs, in order
	pages   []*bufpool.Buffer // one per staged run, in order

	spilled  []spilledSums // parts of sums that are not loaded yet
	uncached bool          // load them and the data with direct I/O
	popular  bool          // read the data through the page cache; see package readhistory
}

// planRead returns the plan for n bytes at off, clipped to the chunk's length. ok is false if the
// chunk is nil or does not exist. The caller must release the plan.
func (s *Store) planRead(c *chunk, off, n int64) (plan readPlan, ok bool) {
	return c.planRead(off, n, s.staging.findPage)
}

// planRead is [Store.planRead] for a chunk whose staged sectors findPage returns.
func (c *chunk) planRead(off, n int64, findPage func(run) *bufpool.Buffer) (plan readPlan, ok bool) {
	if !c.lockIfPresent() {
		return plan, false
	}
	defer c.mu.Unlock()
	plan.version = c.version
	plan.length = c.length
	end := min(off+n, c.length)
	if off >= end {
		return plan, true
	}

	// Locations and checksums are copied under one lock, so that they describe the same version of the chunk, and
	// the I/O needs no lock. Spilled checksums leave gaps in sums, which loadSums fills later.
	first := uint32(off / sectorBytes)
	last := uint32(sectorsOf(end))
	plan.runs = c.appendRunsIn(nil, first, last)
	plan.sums = make([]uint32, c.countAllocatedLocked(first, last))
	resident := c.sums[c.countSumsBefore(first):]
	sums := plan.sums
	for _, r := range plan.runs {
		if r.spilled {
			c.planSpilled(&plan, r, sums)
		}
		resident = resident[copy(sums, resident[:r.countResident()]):]
		sums = sums[r.count:]
		if r.staged() {
			// A write may free the slot as soon as we unlock. The reference keeps its page from being reused.
			plan.pages = append(plan.pages, findPage(r).Retain())
		}
	}
	return plan, true
}

func (plan *readPlan) release() {
	for _, p := range plan.pages {
		p.Release()
	}
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	return s.read(ctx, id, p, off, false)
}

// Uncached returns a view of s for scrubbing. Its reads bypass the page cache for checksum blocks too,
// where an intact copy would hide corruption on disk.
func (s *Store) Uncached() chunkstore.Store { return uncachedStore{s} }

type uncachedStore struct{ *Store }

// ReadAt implements [chunkstore.Store].
func (s uncachedStore) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	return s.read(ctx, id, p, off, true)
}

var beforeRead = failpoint.New("disk.extent.before-read")

func (s *Store) read(ctx context.Context, id chunkmeta.ID, p []byte, off int64, uncached bool) (int, error) {
	if err := chunkstore.CheckArgs(ctx, "read", id, off, int64(len(p))); err != nil {
		return 0, err
	}
	if err := beforeRead.Pass(); err != nil {
		return 0, chunkstore.WrapError("read", id, err)
	}

	// Register before looking up the sectors. Otherwise a write could replace them and another reuse them while we
	// read, and intact data would be reported as corrupt.
	epoch := s.deferred.beginRead()
	defer s.deferred.endRead(epoch)
	plan, ok := s.planRead(s.index.get(id), off, int64(len(p)))
	defer plan.release()
	if !ok {
		return 0, chunkstore.WrapError("read", id, chunkstore.ErrNotFound)
	}
	plan.uncached = uncached
	plan.popular = !uncached && s.reads.Record(chunkVersion{id, plan.version}, len(plan.sums)*sectorBytes, plan.length)
	return s.readPlanned(id, p, off, &plan)
}

// readPlanned is [Store.ReadAt] once the sectors have been looked up.
func (s *Store) readPlanned(id chunkmeta.ID, p []byte, off int64, plan *readPlan) (int, error) {
	n := int(min(int64(len(p)), max(0, plan.length-off)))
	if good, err := s.executeRead(id, p[:n], off, plan); err != nil {
		// The disk may have read straight into p. Leave nothing there that is not verified.
		clear(p[good:])
		return good, chunkstore.WrapError("read", id, err)
	}
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// executeRead fills p according to the plan and returns the length of the verified prefix.
func (s *Store) executeRead(id chunkmeta.ID, p []byte, off int64, plan *readPlan) (int, error) {
	if len(plan.runs) == 0 {
		clear(p)
		return len(p), nil
	}
	buf := newIOBuffer(p, off)
	defer buf.release()
	buf.clearHoles(plan.runs, uint32(sectorsOf(off+int64(len(p)))))
	buf.copyStaged(plan)
	corruption, err := s.readAndVerify(id, &buf, plan)
	if err != nil {
		return 0, err
	}
	user, bounce := buf.bouncedRange(p, off)
	copy(user, bounce)
	if corruption != nil {
		return int(max(0, corruption.Range.Off-off)), corruption
	}
	return len(p), nil
}

// readAndVerify reads the planned sectors from disk and returns the first corrupt range, or nil.
// Large reads are split so that verification overlaps with I/O.
func (s *Store) readAndVerify(id chunkmeta.ID, buf *ioBuffer, plan *readPlan) (*chunkstore.CorruptionError, error) {
	awaitSums := func() error { return nil }
	spilled := plan.spilled
	uncached := plan.uncached
	if len(spilled) > 0 {
		load := sync.OnceValue(func() error { return s.loadSums(id, spilled, uncached) })
		awaitSums = load

		// The checksums of a large read are loaded in parallel with its data. For a small one, that is not worth a
		// goroutine.
		if len(plan.sums)*sectorBytes > maxBufferedBytes {
			go func() { _ = load() }() // every part receives the error
		}
	}

	// Each part waits for the checksums, even if it fails, so the goroutine above ends before the read does.
	parts := plan.split()
	if len(parts) == 1 {
		return s.readAndVerifyPart(id, buf, plan, awaitSums)
	}
	corruption := make([]*chunkstore.CorruptionError, len(parts))
	var g errgroup.Group
	for i := range parts {
		g.Go(func() (err error) {
			corruption[i], err = s.readAndVerifyPart(id, buf, &parts[i], awaitSums)
			return err
		})
	}

	// All parts must finish, since they write to the buffer. The caller trusts everything before the reported
	// range, so that must be the first by offset, and not the first to be found.
	err := g.Wait()
	return cmp.Or(corruption...), err
}

func (s *Store) readAndVerifyPart(
	id chunkmeta.ID, buf *ioBuffer, plan *readPlan, awaitSums func() error,
) (*chunkstore.CorruptionError, error) {
	var err error
	if list := buf.transfers(s.alloc, plan.runs, false); len(list) > 0 {
		// A mismatch in the page cache does not prove that the disk's data is bad, so any failure falls through to
		// direct I/O.
		var buffered bool
		if plan.popular {
			buffered = canBuffer(list) && doBuffered(list) == nil
		} else {
			buffered = !plan.uncached && s.router.readResident(list)
		}
		if buffered && awaitSums() == nil && buf.verify(id, plan) == nil {
			return nil, nil
		}
		err = s.driver.do(list)
		s.transfers.Add(1)
	}
	switch sumsErr := awaitSums(); {
	case errors.Is(err, syscall.EIO): // treat unreadable sectors as corrupt
		return newCorruption(id, plan.runs[0].first, plan.runs[len(plan.runs)-1].end()), sumsErr
	case err != nil || sumsErr != nil:
		return nil, cmp.Or(err, sumsErr)
	}
	return buf.verify(id, plan), nil
}

// newCorruption returns the error for the sectors [first, end) of a chunk.
func newCorruption(id chunkmeta.ID, first, end uint32) *chunkstore.CorruptionError {
	bytes := chunkmeta.Extent{Off: int64(first) * sectorBytes, Len: int64(end-first) * sectorBytes}
	return &chunkstore.CorruptionError{ID: id, Range: bytes}
}

// readCached reads a plan of one run through the page cache, and reports whether it is intact.
func (s *Store) readCached(id chunkmeta.ID, buf *ioBuffer, plan *readPlan) bool {
	list := buf.transfers(s.alloc, plan.runs, false)
	return len(list) == 1 && shouldBuffer(list) && doBuffered(list) == nil && buf.verify(id, plan) == nil
}

// readDirect is readCached with direct I/O.
func (s *Store) readDirect(id chunkmeta.ID, buf *ioBuffer, plan *readPlan) bool {
	return s.driver.do(buf.transfers(s.alloc, plan.runs, false)) == nil && buf.verify(id, plan) == nil
}

// split divides the plan into parts of at least partSectors.
func (plan *readPlan) split() []readPlan {
	if len(plan.sums) < 2*partSectors {
		return []readPlan{*plan}
	}
	var parts []readPlan

	// The current part covers plan.sums[begin:at].
	begin := 0
	at := 0
	for _, r := range plan.runs {
		for r.count > 0 {
			if begin == at {
				// A part needs neither pages nor spilled: staged sectors have been copied already, and the
				// checksums are loaded once for the whole plan. Its sums must therefore share the plan's memory,
				// which may not be filled yet.
				parts = append(parts, readPlan{uncached: plan.uncached, popular: plan.popular})
			}
			part := &parts[len(parts)-1]
			piece := r.clip(r.first, r.first+partSectors)
			at += int(piece.count)
			part.runs = append(part.runs, piece)
			part.sums = plan.sums[begin:at]

			// A part ends only if enough remains for another one.
			if at-begin >= partSectors && len(plan.sums)-at >= partSectors {
				begin = at
			}
			r = r.clip(piece.end(), r.end())
		}
	}
	return parts
}

// copyStaged copies the plan's staged sectors into the buffer.
func (b *ioBuffer) copyStaged(plan *readPlan) {
	pages := plan.pages
	for _, r := range plan.runs {
		if r.staged() {
			copy(b.sector(r.first), pages[0].B)
			pages = pages[1:]
		}
	}
}

// clearHoles zeroes the sectors up to end that no run covers.
func (b *ioBuffer) clearHoles(runs []run, end uint32) {
	at := b.first
	for _, r := range append(runs[:len(runs):len(runs)], run{first: end}) {
		for ; at < r.first; at++ {
			clear(b.sector(at))
		}
		at = r.end()
	}
}

// verify checks the buffer against the plan's checksums and returns the first corrupt range, or
// nil.
func (b *ioBuffer) verify(id chunkmeta.ID, plan *readPlan) *chunkstore.CorruptionError {
	var corruption *chunkstore.CorruptionError
	sums := plan.sums
	for _, r := range plan.runs {
		found := b.checksums(r.first, r.end())
		for i := r.first; i < r.end(); i++ {
			at := int64(i) * sectorBytes
			good := found[i-r.first] == sums[i-r.first]
			if corruption != nil && (good || corruption.Range.Off+corruption.Range.Len != at) {
				return corruption
			}
			if !good && corruption == nil {
				corruption = newCorruption(id, i, i+1)
			} else if !good {
				corruption.Range.Len += sectorBytes
			}
		}
		sums = sums[r.count:]
	}
	return corruption
}

// Stat implements [chunkstore.Store].
func (s *Store) Stat(ctx context.Context, id chunkmeta.ID) (info chunkmeta.Info, err error) {
	if err := chunkstore.CheckArgs(ctx, "stat", id, 0, 0); err != nil {
		return info, err
	}
	c := s.index.get(id)
	if !c.lockIfPresent() {
		return info, chunkstore.WrapError("look up", id, chunkstore.ErrNotFound)
	}
	defer c.mu.Unlock()
	return c.info(id), nil
}

// Walk implements [chunkstore.Store]. fn may use the store.
func (s *Store) Walk(ctx context.Context, after chunkmeta.ID, fn func(chunkmeta.Info) error) error {
	for id, c := range s.index.ascend(successor(after)) {
		if ctx.Err() != nil {
			break
		}

		// The first test matters only for the maximum ID, which is its own successor.
		if id == after || !c.lockIfPresent() {
			continue
		}
		info := c.info(id)
		c.mu.Unlock()
		if err := fn(info); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// Extents implements [chunkstore.Store].
func (s *Store) Extents(ctx context.Context, id chunkmeta.ID, off, n int64) (list []chunkmeta.Extent, err error) {
	if err := chunkstore.CheckArgs(ctx, "map", id, off, n); err != nil {
		return nil, err
	}
	c := s.index.get(id)
	if !c.lockIfPresent() {
		return nil, chunkstore.WrapError("look up", id, chunkstore.ErrNotFound)
	}
	defer c.mu.Unlock()
	return c.listExtents(off, n), nil
}

// listExtents is [Store.Extents] for a chunk whose mutex is held.
func (c *chunk) listExtents(off, n int64) (list []chunkmeta.Extent) {
	end := min(off+n, c.length)
	if off >= end {
		return nil
	}
	for _, r := range c.appendRunsIn(nil, uint32(off/sectorBytes), uint32(sectorsOf(end))) {
		from := max(off, int64(r.first)*sectorBytes)
		to := min(end, int64(r.end())*sectorBytes)
		if l := len(list); l > 0 && list[l-1].Off+list[l-1].Len == from {
			list[l-1].Len += to - from
		} else {
			list = append(list, chunkmeta.Extent{Off: from, Len: to - from})
		}
	}
	return list
}
