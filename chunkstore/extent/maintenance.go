package extent

import (
	"context"
	"errors"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
)

const (
	// flushInterval bounds the unsynced writes that a power failure loses, and the time until replaced sectors are
	// free. It is stricter than the five seconds between ext4's commits.
	flushInterval = time.Second

	// shrinkAfter is the number of idle ticks before free space is returned to the file system. A minute outlasts
	// the usual pause between removing files and writing their successors.
	shrinkAfter = 60

	// maxJournalBytes is the journal size that triggers a checkpoint, unless the index is large; see needsCheckpoint.
	// Recovery holds the journal in memory, so this trades its memory and time against the cost of checkpoints.
	maxJournalBytes = 128 << 20

	// flushBytes bounds the unflushed data that recovery must verify. Some disks accept no writes during
	// a flush, so it is also about what a mount can buffer: writers then keep working meanwhile.
	flushBytes = 64 << 20
	// Bytes in the page cache count more, because the next fsync would have to write them too.
	bufferedWeight = 4
)

// flushLoop flushes periodically and after heavy writing, until the store is closed or fails.
func (s *Store) flushLoop() {
	tick := time.NewTicker(flushInterval)
	defer tick.Stop()
	for {
		select {
		case <-s.stop:
			return
		case <-tick.C:
		case <-s.flushNow:
		}
		if err := s.makeDurable(context.Background()); err != nil {
			s.logger.Error("chunk store failed; rejecting all further writes", zap.String("dir", s.dir), zap.Error(err))
			return
		}
	}
}

// maintenance is the state of maintenanceLoop.
type maintenance struct {
	*Store
	highWater    <-chan struct{} // nil until the next tick after a failed destage, as backoff
	spillsDue    <-chan struct{} // likewise after a failed spill
	journalLow   <-chan struct{} // likewise after a failed preallocation
	journalLimit int64           // journal size that triggers the next checkpoint
	last         uint64          // journal position after the last mutation
	idleTicks    int             // ticks since the last mutation
}

// maintenanceLoop destages sectors, spills checksums, preallocates the journal, writes checkpoints
// and shrinks the data files, until the store is closed or fails.
func (s *Store) maintenanceLoop() {
	tick := time.NewTicker(flushInterval)
	defer tick.Stop()
	m := maintenance{Store: s, journalLimit: maxJournalBytes}
	m.resumeTasks()
	for {
		// Writers keep signaling while a task is due. If it fails, as on a full disk, reacting to each signal would
		// spin and flood the log, so its channel is ignored until the next tick.
		var err error
		select {
		case <-s.stop:
			return
		case <-m.highWater:
			if err = s.destage(); err != nil {
				m.highWater = nil
			}
		case <-m.spillsDue:
			if err = s.spill(); err != nil {
				m.spillsDue = nil
			}

			// The checksums just stay in memory. A full store needs no warning here, since writers get ENOSPC.
			if errors.Is(err, syscall.ENOSPC) {
				err = nil
			}
		case <-m.journalLow:
			if err = s.preallocateJournal(); err != nil {
				m.journalLow = nil
			}
		case <-tick.C:
			err = m.tick()
		}

		// flushLoop reports a failed store. Any other error only postpones an optimization.
		if errors.Is(err, chunkstore.ErrFailed) {
			return
		} else if err != nil {
			s.logger.Warn("chunk store maintenance task failed; continuing to serve requests",
				zap.String("dir", s.dir), zap.Error(err))
		}
	}
}

// resumeTasks ends the backoff of all tasks.
func (m *maintenance) resumeTasks() {
	m.highWater = m.staging.highWater
	m.spillsDue = m.spills.full
	m.journalLow = m.journal.lowSpace
}

func (m *maintenance) tick() error {
	m.resumeTasks()
	_, last, err := m.journal.state()
	if err != nil {
		return err
	}
	m.idleTicks++
	if last != m.last {
		m.last = last
		m.idleTicks = 0
	}
	if m.idleTicks >= shrinkAfter { // one segment per tick
		err = m.alloc.shrink()
	}
	if m.needsCheckpoint(m.journalLimit) {
		m.journalLimit = maxJournalBytes
		if e := m.checkpoint(); e != nil {
			err = errors.Join(err, e)
			m.journalLimit += m.journal.length() // back off before retrying
		}
	}
	return errors.Join(err, m.driver.registerResources(*m.alloc.files.Load()))
}

// needsCheckpoint reports whether the journal exceeds both limit and twice the last checkpoint's
// size.
func (s *Store) needsCheckpoint(limit int64) bool {
	s.maintenanceMu.Lock()
	defer s.maintenanceMu.Unlock()
	return s.journal.length() > max(limit, 2*s.checkpointBytes)
}

// preallocateJournal extends the journal file ahead of its writers.
func (s *Store) preallocateJournal() error {
	s.maintenanceMu.Lock()
	defer s.maintenanceMu.Unlock()
	return s.journal.preallocate()
}
