package admission

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
)

const (
	selectedBytes = 256                      // estimate for a selected series, without its labels
	windowBytes   = 64                       // estimate for a sample in the buffers of a range selector
	windowBatch   = grainBytes / windowBytes // samples per charge; finer steps would reserve nothing sooner
)

// meteredQuerier expands selectors at once, so that the size of a query is known before evaluation.
type meteredQuerier struct {
	storage.Querier
	query *query
}

// Select implements [storage.Querier].
func (m meteredQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	e := m.query.estimator

	// The pointer to the first matcher identifies the selector, and the TSDB would reorder the tree's own slice.
	matchers = slices.Clone(matchers)

	// The estimator tracks neither of these. The engine never reads an unused set, so expanding it would be wasted.
	if len(matchers) == 0 || e.unused[matchers[0]] {
		return m.Querier.Select(ctx, sorted, hints, matchers...)
	}
	found := e.selected[matchers[0]] // nil for the selectors that info() builds
	set := m.Querier.Select(ctx, sorted, hints, matchers...)
	list := &seriesList{}

	// A series has at most one sample per millisecond, so hints.Range, which is in milliseconds, bounds the samples
	// in a window. If that is only a fraction of the sample limit, the window needs no meter.
	longWindow := hints != nil && hints.Range > int64(m.query.engine.MaxSamples/4)

	// The engine would expand the set only during evaluation. Doing it here gives the estimator the number of
	// series beforehand. Each is charged as it comes, since the list alone can be too large.
	for set.Next() {
		s := set.At()
		ls := s.Labels()
		if err := Charge(ctx, selectedBytes+int64(ls.ByteSize())); err != nil {
			return storage.ErrSeriesSet(err)
		}
		if found != nil {
			e.observeSeries(found, ls)
		}
		if longWindow {
			s = &meteredSeries{s, ctx, m.query}
		}
		list.all = append(list.all, s)
	}

	// The engine gets the error and the warnings from the list, just as it would have from the original set.
	list.err = set.Err()
	list.warnings = set.Warnings()

	// After the last selector, this reserves the memory of the whole query, or fails it before it has allocated
	// any.
	if found != nil {
		e.pending--
		if err := m.query.reserveEstimate(ctx); err != nil {
			return storage.ErrSeriesSet(err)
		}
	}
	return list
}

// seriesList is an expanded [storage.SeriesSet].
type seriesList struct {
	all      []storage.Series
	at       int // calls of Next
	err      error
	warnings annotations.Annotations
}

func (l *seriesList) Next() bool {
	l.at++
	return l.at <= len(l.all)
}

func (l *seriesList) At() storage.Series                { return l.all[l.at-1] }
func (l *seriesList) Err() error                        { return l.err }
func (l *seriesList) Warnings() annotations.Annotations { return l.warnings }

// meteredSeries charges the samples of a long window. The engine buffers a whole window before it
// counts the samples or checks for cancellation.
type meteredSeries struct {
	storage.Series
	ctx   context.Context
	query *query
}

func (s *meteredSeries) Iterator(reuse chunkenc.Iterator) chunkenc.Iterator {
	if it, ok := reuse.(*meteredIterator); ok {
		reuse = it.Iterator
	}
	return &meteredIterator{Iterator: s.Series.Iterator(reuse), series: s}
}

type meteredIterator struct {
	chunkenc.Iterator
	series  *meteredSeries
	samples int
	err     error
}

func (it *meteredIterator) Next() chunkenc.ValueType {
	it.samples++
	if it.samples%windowBatch == 0 {
		q := it.series.query

		// The engine reuses one buffer for all series, so only the growth beyond the longest series so far is
		// charged.
		growth := max(it.samples-q.longestWindow, 0)
		q.longestWindow += growth
		it.err = Charge(it.series.ctx, int64(growth)*windowBytes)
	}
	if it.err != nil {
		return chunkenc.ValNone
	}
	return it.Iterator.Next()
}

func (it *meteredIterator) Err() error {
	if it.err != nil {
		return it.err
	}
	return it.Iterator.Err()
}
