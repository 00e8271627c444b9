package extent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/posix"
)

var (
	beforeData = failpoint.New("chunk.data.before-write")
	afterData  = failpoint.New("chunk.data.after-write")
)

// edit is a change of a chunk on its way: the gate that it holds, and the record that will say it.
type edit struct {
	*gate
	record
	charged int64 // sectors that the chunk gains, counted as used already
}

// store gives the sectors from first to end of an image a place. The last one stays in memory if it is not complete and there
// is room. Whoever does not commit the edit discards it.
func (s *Store) store(ctx context.Context, e *edit, m *image, first, end uint32, complete bool) error {
	var last run
	staged := false
	if !complete {
		last, staged = s.stage.put(e.ID, end-1, m.sector(end-1), false)
	}
	written := end
	if staged {
		written--
	}
	err := s.send(ctx, e, m, first, written)
	if err != nil && staged {
		s.stage.drop(last)
	}
	if err != nil {
		return err
	}
	e.Sums = append(e.Sums, m.sums(written, end)...)
	if staged {
		e.Runs = append(e.Runs, last)
		e.Pages = append(e.Pages, s.stage.slot(last).content())
	}
	return nil
}

// send writes the sectors from first to end of an image and adds up their checksums, at the same time when there are many.
func (s *Store) send(ctx context.Context, e *edit, m *image, first, end uint32) error {
	if first == end {
		return nil
	}
	if end-first < partSectors {
		e.Sums = append(e.Sums, m.sums(first, end)...)
		return s.write(ctx, e, m, first, end)
	}
	done := make(chan error)
	go func() { done <- s.write(ctx, e, m, first, end) }()
	e.Sums = append(e.Sums, m.sums(first, end)...)
	return <-done
}

// write writes the sectors from first to end of an image to free places on the disk.
func (s *Store) write(ctx context.Context, e *edit, m *image, first, end uint32) error {
	w := s.gates.want(e.gate, first, end)
	if e.charged > 0 {
		w.leave = s.space.limit - s.capacity
	}
	spans, err := s.claim(ctx, w)
	if err != nil {
		return err
	}
	last := spans[len(spans)-1]
	s.gates.settle(e.gate, last.disk+uint64(last.count)-uint64(end))
	runs := runsOf(first, spans)
	if err := s.transfer(m, runs); err != nil {
		return err
	}
	e.Runs = append(e.Runs, runs...)
	return nil
}

// runsOf lays the sectors of a chunk from first on into spans.
func runsOf(first uint32, spans []span) []run {
	runs := make([]run, 0, len(spans)+1)
	for _, p := range spans {
		runs = join(runs, run{first, uint32(p.count), p.disk})
		first += uint32(p.count)
	}
	return runs
}

// transfer writes the runs of an image to the disk. After an error their sectors stay taken until the next start, because the
// disk may refuse them again.
func (s *Store) transfer(m *image, runs []run) error {
	if err := beforeData.Pass(); err != nil {
		return err
	}
	list := m.transfers(s.space, runs, true)
	err := s.lanes.write(s.driver, list)
	written := int64(0)
	for _, t := range list {
		t.file.dirty.Store(true)
		written += int64(len(t.buf))
	}
	if s.written.Add(written) > flushBytes {
		select {
		case s.heavy <- struct{}{}:
		default:
		}
	}
	if err != nil {
		return err
	}
	return afterData.Pass()
}

// claim takes free sectors. When there are none, it lengthens the files, or has flushes make some free.
func (s *Store) claim(ctx context.Context, w want) ([]span, error) {
	for {
		size := s.space.total()
		spans := s.space.take(w, false)
		if spans != nil {
			return spans, nil
		}
		err := s.space.grow(size)
		if err == nil {
			continue
		} else if errors.Is(err, fs.ErrNotExist) { // the directory has vanished; to who writes a file that is no missing file
			return nil, fmt.Errorf("%w: %w", syscall.EIO, err)
		} else if !errors.Is(err, syscall.ENOSPC) {
			return nil, err
		}
		if spans = s.space.take(w, true); spans != nil {
			return spans, nil
		}
		if s.rest.empty() {
			return nil, syscall.ENOSPC
		}
		if err := s.flusher.share(ctx, s.flush); err != nil {
			return nil, err
		}
	}
}

// commit writes the record and then makes the chunk what it says. length gives the chunk's new length from the old one.
func (s *Store) commit(e *edit, length func(int64) int64) error {
	c := e.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	e.Length, e.Mtime = length(c.length), posix.TimeOf(s.now())
	return s.enact(e)
}

// enact writes the record and applies it. The chunk's lock is held.
func (s *Store) enact(e *edit) error {
	c := e.chunk
	fresh := !c.exists
	if fresh {
		s.index.put(e.ID, c) // before the record: a checkpoint that begins behind the record must find the chunk
	}
	if err := s.log.append(&e.record, e.charged == 0); err != nil {
		if fresh {
			s.index.remove(e.ID)
		}
		s.discard(e)
		return err
	}
	s.moved(e.ID)
	before := int64(c.sectors)
	s.retire(c.apply(&e.record))
	s.used.Add(int64(c.sectors) - before - e.charged)
	if fresh {
		s.chunks.Add(1)
	}
	return nil
}

// retire takes back runs that a chunk had. The log says so already.
func (s *Store) retire(runs []run) {
	for _, r := range runs {
		if r.staged() {
			s.stage.drop(r)
		} else {
			s.rest.add(r)
		}
	}
}

// discard takes back what an edit was given. No record names it.
func (s *Store) discard(e *edit) {
	for _, r := range e.Runs {
		if r.staged() {
			s.stage.drop(r)
		} else {
			s.space.release([]span{{r.disk, int(r.count)}})
		}
	}
	s.used.Add(-e.charged)
}
