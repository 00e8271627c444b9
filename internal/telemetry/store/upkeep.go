package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/prometheus/tsdb"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
)

// The database panics when it cannot write a chunk, so a full disk would end the whole daemon. Therefore nothing that may
// write chunks happens while space is short, all of it runs where a panic is caught, and after one the store is closed.

// room returns an error when the disk has less space left than the store must leave.
func (s *Store) room() error {
	free, _, err := s.cfg.FS.Free(s.cfg.Dir)
	if blocks, _, e := vfs.OS.Free(s.cfg.Blocks); err == nil {
		free, err = min(free, blocks), e
	}
	if err == nil && free < s.cfg.MinFreeBytes {
		err = fmt.Errorf("the disk of the metrics store has %d bytes left, less than %d", free, s.cfg.MinFreeBytes)
	}
	return err
}

// waitForRoom returns when there is room, because even to read the log the database may write chunks.
func (s *Store) waitForRoom() error {
	for first := true; ; first = false {
		err := s.room()
		if err == nil {
			return nil
		} else if first {
			s.log.Warn("metrics store waits for space", zap.Error(err))
		}
		select {
		case <-time.After(time.Second):
		case <-s.closing.Done():
			return errors.Join(errClosed, err)
		}
	}
}

// upkeep moves finished chunks out of memory and makes blocks, as the database would do by itself, until the store closes.
func (s *Store) upkeep() {
	short := false
	for {
		select {
		case <-time.After(s.cfg.upkeep):
		case <-s.hasPast:
			if err := s.compactLate(); err != nil && s.closing.Err() == nil {
				s.log.Warn("metrics of the past stay in memory for now", zap.Error(err))
			}
		case <-s.closing.Done():
			return
		}
		if err := s.room(); err != nil {
			if !short {
				s.log.Warn("metrics are not taken", zap.Error(err))
			}
			short = true
			continue
		}
		short = false
		s.tidy()
	}
}

func (s *Store) tidy() {
	defer s.rescue()
	s.db.ForceHeadMMap()
	if err := s.compact(); err != nil && !errors.Is(err, context.Canceled) {
		s.log.Warn("metrics not compacted, to be tried again", zap.Error(err))
	}
}

// compact makes blocks of what is old enough in memory, and of blocks. The journal then needs no longer hold what they have.
func (s *Store) compact() error {
	s.tidying.Lock()
	defer s.tidying.Unlock()
	head, length := s.db.Head(), s.cfg.blockDuration.Milliseconds()
	ripe := func() bool { return head.MaxTime()-head.MinTime() > length*3/2 }
	if !ripe() {
		// Late samples leave memory together with others only, and none may do so for long: nobody sends, or a clock was wrong.
		if s.cfg.Now().Sub(s.advanced).Abs() > 2*s.cfg.blockDuration {
			return s.flush(s.closing)
		}
		return s.db.Compact(s.closing)
	}
	segment, err := s.cut()
	if err != nil {
		return err
	}
	for ripe() && err == nil { // Compact would do this, and go on to the late samples while more of them come
		end := floor(head.MinTime(), length) + length - 1
		head.WaitForAppendersOverlapping(end)
		err = errors.Join(s.db.CompactHead(tsdb.NewRangeHeadWithIsolationDisabled(head, head.MinTime(), end)), s.closing.Err())
	}
	if err == nil {
		err = s.flushLate()
	}
	if err != nil {
		return err
	}
	return errors.Join(s.advance(segment, head.MinTime()), s.db.Compact(s.closing))
}

// flushLate makes blocks of all samples that came late. Nothing is taken meanwhile: the database would drop what comes late for a series
// that it has passed already.
func (s *Store) flushLate() error {
	s.taking.Lock()
	defer s.taking.Unlock()
	return s.db.CompactOOOHead(s.closing)
}

// compactLate is compact, and flushLate in any case.
func (s *Store) compactLate() (err error) {
	if err := errors.Join(s.Ready(s.closing), s.room()); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Err()) }()
	defer s.rescue()
	return errors.Join(s.compact(), s.flushLate())
}

func floor(t, step int64) int64 { return t - (t%step+step)%step }

// maxSettled is how many series a store may have to make blocks when it closes, which must not take long.
const maxSettled = 200_000

// settle moves what is in memory into blocks, so that the next start has little to read. A store that takes no late samples keeps
// them, because it would refuse what comes late after the start.
func (s *Store) settle() {
	if s.Err() != nil || s.room() != nil || s.cfg.OutOfOrder == 0 || s.journal.Bytes() <= s.cfg.settleBytes || s.db.Head().NumSeries() > maxSettled {
		return
	}
	defer s.rescue()
	s.tidying.Lock()
	defer s.tidying.Unlock()
	if err := s.flush(context.Background()); err != nil {
		s.log.Warn("metrics stay in the journal until the next start", zap.Error(err))
	}
}

// rescue, when deferred, catches a panic of the database. It may hold locks then, so the store answers nobody any more.
func (s *Store) rescue() {
	if p := recover(); p != nil {
		err := fmt.Errorf("the metrics store failed: %v", p)
		s.broken.Store(&err)
		s.log.Error("metrics store failed; it is closed until the next start", zap.Error(err), zap.Stack("stack"))
	}
}
