package store

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/wal"
)

// intake is the way into the store. The database keeps samples in memory until it writes them into blocks, so each write goes
// into the journal before it is acknowledged, and at the next start what is in no block comes from there.
type intake struct {
	journal *wal.Journal

	// Held for reading by each write, from when it is tried until it is in the journal.
	taking   sync.RWMutex
	replayed bool // the database has what is in the journal; until then writes only go there

	hasPast  chan struct{} // asks for blocks to be made of late samples
	tidying  sync.Mutex    // held while memory is moved into blocks
	advanced time.Time     // when that was done last

	noting sync.Mutex
	newest map[uint64]int64 // by segment: the time of its newest sample, milliseconds
}

// horizon says what of the journal is in blocks: all that is in segments before the first, and the samples before a time in those
// before another. It lies in a file.
type horizon struct {
	First   uint64 `json:"first"`
	Segment uint64 `json:"segment"`
	Before  int64  `json:"before"` // milliseconds
}

func (s *Store) horizonFile() string { return filepath.Join(s.cfg.Dir, "horizon.json") }

// note remembers that a segment has a sample of time t.
func (i *intake) note(segment uint64, t int64) {
	i.noting.Lock()
	defer i.noting.Unlock()
	if newest, ok := i.newest[segment]; !ok || t > newest {
		i.newest[segment] = t
	}
}

// replay fills the database's memory from the journal. Writes that come meanwhile are in the journal too.
func (s *Store) replay() (err error) {
	defer func() {
		if bad := s.broken.Load(); bad != nil {
			err = *bad
		}
	}()
	defer s.rescue()
	if err := s.waitForRoom(); err != nil {
		return err
	}
	var known horizon
	if err := s.readJSON(s.horizonFile(), &known); err != nil {
		return err
	}
	r := replay{store: s, known: known}
	at, err := r.from(wal.Position{Segment: known.First})
	if err != nil {
		return err
	}
	s.taking.Lock()
	defer s.taking.Unlock()
	if _, err := r.from(at); err != nil {
		return err
	}
	if r.lost > 0 {
		s.log.Warn("some metrics that came while the journal was read contradict others and are lost", zap.Int("samples", r.lost), zap.Error(r.first))
	}
	s.db.Head().SetOutOfOrderTimeWindow(s.cfg.outOfOrder(), nil)
	s.replayed, s.advanced = true, s.cfg.Now()
	return nil
}

// replay is the state of a replay.
type replay struct {
	store   *Store
	known   horizon
	segment uint64 // whose samples came last
	lost    int    // samples
	first   error  // why the first was
}

// old is a write that was read from the journal.
type old struct {
	*write
	segment uint64
	refused []int
}

// from replays what is behind a position, and returns where that ends. While one write is stored, the next are decoded.
func (r *replay) from(at wal.Position) (end wal.Position, err error) {
	s, read := r.store, make(chan old, 8)
	go func() {
		defer close(read)
		end, err = s.journal.Read(at, func(record []byte, next wal.Position) error {
			o := old{write: writes.Get().(*write), segment: next.Segment}
			if o.refused, err = o.unpack(record); err != nil {
				s.log.Error("metrics left out of the journal", zap.Error(err))
				return nil
			}
			s.identify(o.write)
			read <- o
			return s.closing.Err()
		})
	}()
	var failure error
	for o := range read {
		if failure == nil {
			failure = r.add(o)
		}
		writes.Put(o.write)
	}
	if s.closing.Err() != nil {
		return end, errClosed
	}
	return end, errors.Join(err, failure)
}

func (r *replay) add(o old) error {
	s := r.store
	if r.segment != o.segment {
		r.segment = o.segment
		s.db.ForceHeadMMap() // or all of it would be in memory
	}
	a := appender{to: s.sampler(), oldest: math.MinInt64, latest: math.MaxInt64, known: math.MinInt64, skip: o.refused}
	if o.segment < r.known.Segment {
		a.known = r.known.Before
	}
	if err := s.put(o.write, &a); err != nil {
		return err
	}
	s.note(o.segment, a.newest)
	if n := len(a.refused); n > 0 {
		r.lost += n
		r.first = cmp.Or(r.first, a.first)
	}
	return nil
}

// unread stands for the database while the journal is read: it takes everything that is valid.
type unread struct{}

func (unread) Append(ref storage.SeriesRef, _ labels.Labels, _, _ int64, _ float64, h *histogram.Histogram, fh *histogram.FloatHistogram, _ storage.AOptions) (storage.SeriesRef, error) {
	switch {
	case h != nil:
		return ref, h.Validate()
	case fh != nil:
		return ref, fh.Validate()
	}
	return ref, nil
}

func (unread) Exemplar(ref storage.SeriesRef, _ labels.Labels, _ exemplar.Exemplar) (storage.SeriesRef, error) {
	return ref, nil
}

func (unread) Commit() error { return nil }

// cut begins a new segment. Whatever is in those before it is in the database as well.
func (s *Store) cut() (segment uint64, err error) {
	s.taking.Lock()
	defer s.taking.Unlock()
	return s.journal.Cut()
}

// advance notes that blocks hold all samples before a time of the segments before the given one, and drops what nobody needs.
func (s *Store) advance(segment uint64, before int64) error {
	if err := s.families.save(); err != nil {
		return fmt.Errorf("store metadata: %w", err)
	}
	s.noting.Lock()
	first := segment
	for n, newest := range s.newest {
		if n < segment && newest < before {
			delete(s.newest, n)
		} else {
			first = min(first, n)
		}
	}
	s.noting.Unlock()
	b, err := json.Marshal(horizon{first, segment, before})
	if err != nil {
		return err
	}
	if err := vfs.WriteFile(s.cfg.FS, s.horizonFile(), b, 0o640); err != nil {
		return err
	}
	s.advanced = s.cfg.Now()
	wanted := s.forwarding.wanted()
	if first = min(first, max(wanted, s.journal.Within(s.cfg.ForwardBytes))); wanted < first {
		s.log.Warn("too many metrics wait to be sent on, the oldest are not")
	}
	return s.journal.Drop(func(n uint64) bool { return n < first })
}

// flush moves all that is in memory into blocks. Nothing is taken meanwhile. s.tidying is held.
func (s *Store) flush(ctx context.Context) error {
	s.taking.Lock()
	defer s.taking.Unlock()
	segment, err := s.journal.Cut()
	if err != nil {
		return err
	}
	head, length := s.db.Head(), s.cfg.blockDuration.Milliseconds()
	for last := head.MaxTime(); head.MinTime() <= last; {
		end := min(floor(head.MinTime(), length)+length-1, last)
		if err := s.db.CompactHead(tsdb.NewRangeHead(head, head.MinTime(), end)); err != nil {
			return err
		}
	}
	if err := s.db.CompactOOOHead(ctx); err != nil {
		return err
	}
	return s.advance(segment, math.MaxInt64)
}
