package extent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

var (
	beforeData = failpoint.New("chunk.data.before-write")
	afterData  = failpoint.New("chunk.data.after-write")
)

// mutation is an in-progress update of a chunk: its range lock and the journal record being built.
type mutation struct {
	*rangeLock
	record
	reserved   int64 // sectors the chunk will gain, already counted in Store.used
	useReserve bool  // see reserve.go
}

// newUpdate returns an unlocked mutation that replaces the sectors [first, end) of a chunk.
func newUpdate(id chunkmeta.ID, stamp chunkmeta.Stamp, first, end uint32) mutation {
	r := record{Kind: kindUpdate, ID: id, Version: stamp.Version, History: stamp.History, First: first, End: end}
	r.Mtime = stamp.Mtime
	return mutation{record: r}
}

// storeSectors writes the sectors [first, end) of buf and adds them to the mutation. With stageLast,
// the last sector is staged instead, unless the staging area is full. The caller must commit or abort
// the mutation.
func (s *Store) storeSectors(
	ctx context.Context, mut *mutation, buf *ioBuffer, first, end uint32, stageLast bool,
) error {
	// Staging is tried first, because its outcome decides how many sectors go to disk.
	var last run
	staged := false
	if stageLast {
		last, staged = s.staging.put(mut.ID, end-1, buf.sector(end-1), false)
	}
	written := end
	if staged {
		written--
	}
	err := s.checksumAndWrite(ctx, mut, buf, first, written)
	if err != nil && staged {
		// The slot joins the mutation last, to keep the runs sorted, so abort does not know it yet.
		s.staging.drop(last)
	}
	if err != nil {
		return err
	}

	// This adds the checksum of the staged sector, if there is one. Its contents go into the record too, since the
	// journal holds its only copy on disk.
	mut.Sums = append(mut.Sums, buf.checksums(written, end)...)
	if staged {
		mut.Runs = append(mut.Runs, last)
		mut.Pages = append(mut.Pages, s.staging.slot(last).content())
	}
	return nil
}

// checksumAndWrite checksums and writes the sectors [first, end) of buf. For large writes the two
// run concurrently.
func (s *Store) checksumAndWrite(ctx context.Context, mut *mutation, buf *ioBuffer, first, end uint32) error {
	if first == end {
		return nil
	}
	if end-first < partSectors {
		mut.Sums = append(mut.Sums, buf.checksums(first, end)...)
		return s.allocateAndWrite(ctx, mut, buf, first, end)
	}
	done := make(chan error)
	go func() { done <- s.allocateAndWrite(ctx, mut, buf, first, end) }()
	mut.Sums = append(mut.Sums, buf.checksums(first, end)...)
	return <-done
}

// allocateAndWrite writes the sectors [first, end) of buf to newly allocated disk space.
func (s *Store) allocateAndWrite(ctx context.Context, mut *mutation, buf *ioBuffer, first, end uint32) error {
	req := s.locks.planAllocation(mut.rangeLock, first, end)

	// Only a write that grows the chunk must leave the reserve alone. An overwrite frees as much as it takes.
	if mut.reserved > 0 {
		req.keepFree = s.alloc.limit - s.findLimit(mut.useReserve)
	}
	spans, err := s.allocateSectors(ctx, req)
	if err != nil {
		return err
	}
	last := spans[len(spans)-1]
	s.locks.setOrigin(mut.rangeLock, last.disk+uint64(last.count)-uint64(end))
	runs := runsOf(first, spans)
	if err := s.writeRuns(buf, runs); err != nil {
		return err
	}
	mut.Runs = append(mut.Runs, runs...)
	return nil
}

// runsOf maps consecutive chunk sectors, starting at first, onto spans.
func runsOf(first uint32, spans []span) []run {
	runs := make([]run, 0, len(spans)+1)
	for _, p := range spans {
		runs = appendRun(runs, run{first: first, count: uint32(p.count), disk: p.disk})
		first += uint32(p.count)
	}
	return runs
}

// writeRuns writes runs from buf to the data files. On error their sectors stay allocated until the
// store is reopened, because they may be bad.
func (s *Store) writeRuns(buf *ioBuffer, runs []run) error {
	if err := beforeData.Pass(); err != nil {
		return err
	}
	list := buf.transfers(s.alloc, runs, true)
	err := s.router.write(s.driver, list)
	written := int64(0)
	for _, t := range list {
		// Set after the write: a flush in between would clear the flag without covering the data.
		t.file.dirty.Store(true)
		written += int64(len(t.buf))
	}

	// Only a direct write proves that the disk responds.
	// A buffered one leaves its disk I/O to the next fsync, so it counts more toward the early flush that keeps
	// that fsync short.
	if written > maxBufferedBytes {
		s.transfers.Add(1)
	} else {
		written *= bufferedWeight
	}
	if s.written.Add(written) > flushBytes {
		periodic.Wake(s.flushNow)
	}
	if err != nil {
		return err
	}
	return afterData.Pass()
}

// allocateSectors allocates disk space. If none is suitable, it grows the data files, then accepts
// fragmented space, and finally reclaims deferred frees and shadows.
func (s *Store) allocateSectors(ctx context.Context, req allocRequest) ([]span, error) {
	for {
		// The size is read before the attempt, so that grow can tell whether someone else has added space since.
		size := s.alloc.totalSectors()
		spans := s.alloc.allocate(req, false)
		if spans != nil {
			return spans, nil
		}
		err := s.alloc.grow(size)
		if err == nil {
			continue
		} else if errors.Is(err, fs.ErrNotExist) { // directory removed; ENOENT would mislead the writer
			return nil, fmt.Errorf("%w: %w", syscall.EIO, err)
		} else if !errors.Is(err, syscall.ENOSPC) {
			return nil, err
		}

		// Sectors pass from shadows to deferred frees to the allocator, and are looked for in that order. In any other,
		// those that a concurrent writer is reclaiming could be missed.
		retained := s.shadows.retained.Load()
		deferred := s.deferred.sectors.Load()
		spans = s.alloc.allocate(req, true)
		if spans != nil {
			return spans, nil
		}

		// Sectors of overwritten or removed data become free only through flushes. Without one here, a user who has
		// just made space would still get ENOSPC.
		if req.optional || retained+deferred == 0 && s.deferred.empty() {
			return nil, syscall.ENOSPC
		}

		// Shadows go once they hold more than a flush would free. If they stayed as long as anything else was left, a
		// program that overwrites would wait for a flush at each write.
		if retained > deferred {
			s.shadows.evict()
		}
		if err := s.flusher.do(ctx, s.flush); err != nil {
			return nil, err
		}
	}
}

// commit journals the mutation and applies it to the index. length maps the chunk's old length to
// its new one.
func (s *Store) commit(mut *mutation, length func(int64) int64) error {
	c := mut.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	mut.Length = length(c.length)
	if mut.Mtime == 0 {
		mut.Mtime = posix.TimeOf(s.now())
	}
	if c.exists && mut.First == mut.End && mut.Length == c.length { // only the stamp changes
		mut.Mtime = c.mtime
	}
	return s.commitLocked(mut)
}

// commitLocked journals the mutation and applies it to the index, or aborts it on error. The
// chunk's mutex must be held.
func (s *Store) commitLocked(mut *mutation) error {
	c := mut.chunk
	isNew := !c.exists
	if isNew {
		// The chunk enters the index before the journal. Otherwise a checkpoint could start after the record and
		// still miss the chunk, and recovery would find it in neither place. Readers ignore it until it exists.
		s.index.put(mut.ID, c)
	}

	// A mutation that does not grow the chunk may use the journal's reserve, so that a user can still overwrite and
	// truncate on a full disk.
	if err := s.journal.append(&mut.record, mut.reserved == 0 || mut.useReserve); err != nil {
		if isNew {
			s.index.remove(mut.ID)
		}
		return s.abort(mut, err)
	}

	// Short-circuit readers are other processes, for which deferredFree does not wait. They must see the change
	// before the old sectors can be reused.
	s.onRelocate(mut.ID)

	// Once a group of sectors has enough checksums in memory, it is queued to have them spilled to disk. Testing it
	// before and after the change ensures that only the mutation which takes it over the threshold queues it.
	before := int64(c.sectors)
	var scratch [2]group
	groups := s.spills.appendGroups(scratch[:0], c, mut.Runs)
	s.retireRuns(c, c.apply(&mut.record))
	s.spills.offer(mut.ID, c, groups)

	// The expected growth was counted in advance, and is now replaced by the actual change.
	s.used.Add(int64(c.sectors) - before - mut.reserved)
	if isNew {
		s.chunks.Add(1)
	}
	return nil
}

// storeBatch writes the sectors of buf and commits them, one per mutation, without changing the
// chunks' versions, lengths and mtimes. It fills in the size of req.
func (s *Store) storeBatch(buf *ioBuffer, mutations []mutation, req allocRequest) (err error) {
	if len(mutations) == 0 {
		return nil
	}
	var growth int64
	for i := range mutations {
		growth += mutations[i].reserved
	}
	if !s.reserveCapacity(growth, s.capacity) {
		return syscall.ENOSPC
	}

	// The sectors can belong to different chunks, so there is no address to continue at. One allocation for all
	// lets them go out in one write.
	req.count = len(mutations)
	req.near = noSector
	spans, err := s.allocateSectors(context.Background(), req)
	if err != nil {
		s.used.Add(-growth)
		return err
	}
	runs := runsOf(0, spans)
	if err := s.writeRuns(buf, runs); err != nil {
		// Only the capacity is returned. The sectors may be bad, and stay allocated; see writeRuns.
		s.used.Add(-growth)
		return err
	}

	// After the first failed commit the loop continues, because each remaining mutation holds a sector and reserved
	// capacity that only abort returns.
	for _, r := range runs {
		for i := range r.count {
			mut := &mutations[r.first+i]
			mut.Runs = []run{{first: mut.First, count: 1, disk: r.disk + uint64(i)}}
			if err != nil {
				err = s.abort(mut, err)
				continue
			}

			// The attributes are read under the same lock as the commit. Writes to other ranges of the chunk have
			// continued, and values from before the I/O would undo theirs.
			c := mut.chunk
			c.mu.Lock()
			mut.Version = c.version
			mut.Length = c.length
			mut.Mtime = c.mtime
			err = s.commitLocked(mut)
			c.mu.Unlock()
		}
	}
	return err
}

// retireRuns frees runs of c whose replacement has been journaled, unless a shadow has them. Disk sectors are freed
// with a delay; see deferredFree. The chunk's mutex must be held.
func (s *Store) retireRuns(c *chunk, runs []run) {
	for _, r := range s.shadows.withhold(c, runs) {
		if r.staged() {
			s.staging.drop(r)
		} else {
			s.deferred.add(r)
		}
	}
}

// abort releases the space held by a mutation that was never journaled, and returns cause.
func (s *Store) abort(mut *mutation, cause error) error {
	for _, r := range mut.Runs {
		if r.staged() {
			s.staging.drop(r)
		} else {
			s.alloc.release([]span{{r.disk, int(r.count)}})
		}
	}
	s.used.Add(-mut.reserved)
	return cause
}
