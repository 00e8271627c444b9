package extent

import (
	"context"
	"errors"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	if err := chunkstore.CheckArgs(ctx, "write", id, off, int64(len(p))); err != nil {
		return err
	}
	mut := newUpdate(id, stamp, uint32(off/sectorBytes), uint32(off/sectorBytes))
	if len(p) > 0 {
		mut.End = uint32(sectorsOf(off + int64(len(p))))
	}

	// An empty write still creates or stamps the chunk, so it locks a sector to be ordered with a removal.
	mut.rangeLock = s.locks.lock(s.index, id, mut.First, max(mut.End, mut.First+1))
	defer s.locks.unlock(mut.rangeLock, mut.First, max(mut.End, mut.First+1))

	// The reserve is a last resort: the first attempt grows the files or reclaims space instead. The second starts
	// from a fresh record, since the first may have added checksums to it.
	initial := mut
	err := s.writeLocked(ctx, &mut, p, off)
	if errors.Is(err, syscall.ENOSPC) && chunkstore.MayUseReserve(ctx) {
		mut = initial
		mut.useReserve = true
		err = s.writeLocked(ctx, &mut, p, off)
	}
	return chunkstore.WrapError("write", id, err)
}

// writeLocked reserves capacity, writes p to new sectors and commits the mutation. The range lock
// must be held.
func (s *Store) writeLocked(ctx context.Context, mut *mutation, p []byte, off int64) error {
	if len(p) == 0 {
		return s.commit(mut, func(length int64) int64 { return length })
	}

	// Capacity is claimed before the I/O, so that concurrent writes cannot exceed it together.
	growth := int64(mut.End-mut.First) - mut.chunk.countAllocated(mut.First, mut.End)
	if !s.reserveCapacity(growth, s.findLimit(mut.useReserve)) {
		return syscall.ENOSPC
	}
	mut.reserved = growth
	buf := newIOBuffer(p, off)
	defer buf.release()
	end := off + int64(len(p))
	if err := s.fillBounceBuffer(mut, &buf, p, off); err != nil {
		return s.abort(mut, err)
	}
	if err := s.storeSectors(ctx, mut, &buf, mut.First, mut.End, s.shouldStage(mut, end)); err != nil {
		return s.abort(mut, err)
	}
	return s.commit(mut, func(length int64) int64 { return max(length, end) })
}

// shouldStage reports whether to stage the last sector of a write that ends at byte offset end.
func (s *Store) shouldStage(mut *mutation, end int64) bool {
	// A staged sector is stored in the journal. On a full disk, it would use up the journal's small reserve.
	if mut.useReserve && s.journal.full.Load() {
		return false
	}
	// A write after a Sync is likely to be synced too. If all of it is in the journal, no data file
	// has to be flushed.
	if s.justSynced.Load() && s.justSynced.Swap(false) && mut.End-mut.First == 1 {
		return true
	}
	return end%sectorBytes != 0 && !abutsExistingData(mut, end)
}

// abutsExistingData reports whether a write of several sectors ends in a sector that already holds
// the following data. No later write is expected to complete that sector, so it is not worth
// staging.
func abutsExistingData(mut *mutation, end int64) bool {
	return mut.End-mut.First > 2 && end < mut.chunk.size() && mut.chunk.countAllocated(mut.End-1, mut.End) > 0
}

// reserveCapacity adds sectors to the store's usage. It returns false if that would exceed limit.
func (s *Store) reserveCapacity(sectors, limit int64) bool {
	if used := s.used.Add(sectors); sectors > 0 && used > limit {
		s.used.Add(-sectors)
		return false
	}
	return true
}

// fillBounceBuffer copies the part of p that is not used in place into buf, with a
// read-modify-write of partial first and last sectors.
func (s *Store) fillBounceBuffer(mut *mutation, buf *ioBuffer, p []byte, off int64) error {
	user, bounce := buf.bouncedRange(p, off)
	end := off + int64(len(p))
	for _, i := range slices.Compact([]int64{off / sectorBytes, (end - 1) / sectorBytes}) {
		if err := s.loadEdgeSector(mut, buf, i, off, end); err != nil {
			return err
		}
	}
	copy(bounce, user)
	return nil
}

// loadEdgeSector loads sector i into buf, unless the write to [off, end) replaces all of its data.
func (s *Store) loadEdgeSector(mut *mutation, buf *ioBuffer, i, off, end int64) error {
	start := i * sectorBytes
	switch {
	case off <= start && start+sectorBytes <= end:
		return nil
	case off <= start && mut.chunk.size() <= end:
		clear(buf.sector(uint32(i)))
		return nil
	}
	return s.readSector(mut, buf, uint32(i))
}

// readSector reads sector i of the chunk into buf.
func (s *Store) readSector(mut *mutation, buf *ioBuffer, i uint32) error {
	off := int64(i) * sectorBytes
	plan, _ := s.planRead(mut.chunk, off, sectorBytes)
	defer plan.release()
	// Try the page cache first. An adjacent write has usually just dirtied the sector, and a direct
	// read would wait for writeback.
	if len(plan.spilled) == 0 && s.readCached(mut.ID, buf, &plan) {
		return nil
	}
	_, err := s.executeRead(mut.ID, buf.sector(i), off, &plan)
	return err
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, size int64) error {
	if err := chunkstore.CheckArgs(ctx, "truncate", id, size, 0); err != nil {
		return err
	}
	mut := newUpdate(id, stamp, uint32(size/sectorBytes), maxSector)

	// The lock covers one sector more than a chunk can have, so that its range is never empty.
	mut.rangeLock = s.locks.lock(s.index, id, mut.First, maxSector+1)
	defer s.locks.unlock(mut.rangeLock, uint32(size/sectorBytes), maxSector+1)
	err := s.punchRange(ctx, &mut, size, chunkmeta.MaxLength, func(int64) int64 { return size })
	return chunkstore.WrapError("truncate", id, err)
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, off, n int64) error {
	if err := chunkstore.CheckArgs(ctx, "punch", id, off, n); err != nil {
		return err
	}
	first := uint32(off / sectorBytes)
	end := uint32(sectorsOf(off + n))
	mut := newUpdate(id, stamp, first, end)

	// The extra sector keeps the range from being empty, so that even an empty punch is ordered with a removal.
	mut.rangeLock = s.locks.lock(s.index, id, first, end+1)
	defer s.locks.unlock(mut.rangeLock, first, end+1)
	err := s.punchRange(ctx, &mut, off, off+n, func(length int64) int64 { return length })
	return chunkstore.WrapError("punch", id, err)
}

// punchRange turns the bytes [off, end) into a hole, rewrites partially covered edge sectors and
// commits the mutation.
func (s *Store) punchRange(ctx context.Context, mut *mutation, off, end int64, length func(int64) int64) error {
	if !mut.chunk.lockIfPresent() {
		return chunkstore.ErrNotFound
	}
	size := mut.chunk.length
	mut.chunk.mu.Unlock()

	// The last sector holds only zeros beyond the length. A range that reaches the length can therefore drop that
	// sector whole, instead of rewriting it.
	if end >= size {
		end = sectorsOf(size) * sectorBytes
	}

	// No data is affected, but the stamp and the new length must still be recorded.
	if off >= min(size, end) {
		// An empty range makes the record replace no sectors. The original one could drop the last sector with its
		// data.
		mut.First = 0
		mut.End = 0
		return s.commit(mut, length)
	}

	// The mutation replaces every sector that the range touches, so the edges are written again with the bytes that
	// stay. Zeroing the rest keeps old data from reappearing if the chunk grows. If both edges are in one sector,
	// the first call covers both.
	first := off / sectorBytes
	last := end / sectorBytes
	if off%sectorBytes != 0 {
		if err := s.zeroPartialSector(ctx, mut, first, off, end); err != nil {
			return s.abort(mut, err)
		}
	}
	if end%sectorBytes != 0 && (first != last || off%sectorBytes == 0) {
		if err := s.zeroPartialSector(ctx, mut, last, off, end); err != nil {
			return s.abort(mut, err)
		}
	}
	return s.commit(mut, length)
}

// zeroPartialSector rewrites sector i with the chunk's bytes [off, end) zeroed.
func (s *Store) zeroPartialSector(ctx context.Context, mut *mutation, i, off, end int64) error {
	first := uint32(i)
	start := i * sectorBytes
	if mut.chunk.countAllocated(first, first+1) == 0 {
		return nil
	}
	buf := ioBuffer{first: first, bounce: bufpool.Get(sectorBytes)}
	defer buf.release()
	if err := s.readSector(mut, &buf, first); err != nil {
		return err
	}
	clear(buf.bounce.B[max(0, off-start):min(sectorBytes, end-start)])
	return s.storeSectors(ctx, mut, &buf, first, first+1, true)
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkmeta.ID) error {
	if err := chunkstore.CheckArgs(ctx, "remove", id, 0, 0); err != nil {
		return err
	}

	// Locking the whole range waits for writes in progress, which would otherwise commit into a removed chunk. A
	// missing chunk is no error, so that a removal can be retried.
	lock := s.locks.lock(s.index, id, 0, maxSector+1)
	defer s.locks.unlock(lock, 0, maxSector+1)
	c := lock.chunk
	if !c.lockIfPresent() {
		return nil
	}
	defer c.mu.Unlock()

	// A removal frees space, so it may use the journal's reserve.
	if err := s.journal.append(&record{Kind: kindRemove, ID: id}, true); err != nil {
		return chunkstore.WrapError("remove", id, err)
	}

	// Short-circuit readers must see the change before the sectors can be reused. The sectors are not freed at
	// once: a read may be using them, and a power loss before the next flush brings the chunk back.
	s.onRelocate(id)
	s.retireRuns(c, c.runs)
	s.used.Add(-int64(c.sectors))
	s.chunks.Add(-1)
	s.index.remove(id)

	// A writer that waits for the range lock holds this same object, and must find an empty chunk.
	c.reset()
	return nil
}
