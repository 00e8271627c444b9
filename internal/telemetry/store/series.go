package store

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
)

// lookup is a question about series rather than samples.
type lookup struct {
	querier    storage.Querier
	start, end int64 // milliseconds
	selectors  [][]*labels.Matcher
	limit      int // 0 means none
}

func (s *Store) lookup(r *http.Request) (*lookup, error) {
	limit, err := limitParam(r)
	if err != nil {
		return nil, err
	}
	start, err := timeParam(r, "start", minTime)
	if err != nil {
		return nil, err
	}
	end, err := timeParam(r, "end", maxTime)
	if err != nil {
		return nil, err
	}
	sets, err := s.selectors(r)
	if err != nil {
		return nil, err
	}
	q, err := s.queryable(isLocal(r)).Querier(start.UnixMilli(), end.UnixMilli())
	return &lookup{q, start.UnixMilli(), end.UnixMilli(), sets, limit}, err
}

// hint is one more than the limit, so that it shows when there was more.
func (l *lookup) hint() int {
	if l.limit == 0 {
		return 0
	}
	return l.limit + 1
}

// reply returns an empty reply. It closes the querier only when it was sent, because strings may point into a block.
func (l *lookup) reply() *reply {
	return &reply{close: func() { l.querier.Close() }} // it was only read
}

// labelNames answers which labels exist.
func (s *Store) labelNames(r *http.Request) (*reply, error) {
	l, err := s.lookup(r)
	if err != nil {
		return nil, err
	}
	return l.strings(r.Context(), l.querier.LabelNames)
}

// labelValues answers which values a label has.
func (s *Store) labelValues(r *http.Request) (*reply, error) {
	name := r.PathValue("name")
	if len(name) > 3 && name[:3] == "U__" {
		name = model.UnescapeName(name, model.ValueEncodingEscaping)
	}
	if !model.UTF8Validation.IsValidLabelName(name) {
		return nil, badData(fmt.Errorf("invalid label name: %q", name))
	}
	l, err := s.lookup(r)
	if err != nil {
		return nil, err
	}
	return l.strings(r.Context(), func(ctx context.Context, hints *storage.LabelHints, m ...*labels.Matcher) ([]string, annotations.Annotations, error) {
		return l.querier.LabelValues(ctx, name, hints, m...)
	})
}

// strings asks for each selector and replies with the sorted union.
func (l *lookup) strings(ctx context.Context, ask func(context.Context, *storage.LabelHints, ...*labels.Matcher) ([]string, annotations.Annotations, error)) (*reply, error) {
	if len(l.selectors) == 0 {
		l.selectors = [][]*labels.Matcher{nil}
	}
	rep, found := l.reply(), []string{}
	for _, selector := range l.selectors {
		names, warnings, err := ask(ctx, &storage.LabelHints{Limit: l.hint()}, selector...)
		if err != nil {
			rep.close()
			return nil, err
		}
		found = append(found, names...)
		rep.warnings.Merge(warnings)
	}
	slices.Sort(found)
	found = slices.Compact(found)
	if l.limit > 0 && len(found) > l.limit {
		found = found[:l.limit]
		rep.warnings.Add(errTruncated)
	}
	rep.data = found
	return rep, nil
}

// seriesList is a list of label sets.
type seriesList []labels.Labels

func (l seriesList) appendJSON(b []byte, limit int) []byte {
	return appendUpTo(limit, b, l, appendLabels)
}

// series answers which series exist.
func (s *Store) series(r *http.Request) (*reply, error) {
	if len(r.Form["match[]"]) == 0 {
		return nil, badData(errors.New("no match[] parameter provided"))
	}
	l, err := s.lookup(r)
	if err != nil {
		return nil, err
	}
	rep := l.reply()
	found, err := l.series(r.Context(), rep)
	if err != nil {
		rep.close()
		return nil, err
	}
	rep.data = found
	return rep, nil
}

func (l *lookup) series(ctx context.Context, rep *reply) (found seriesList, err error) {
	hints := &storage.SelectHints{Start: l.start, End: l.end, Func: "series", Limit: l.hint()} // "series" means no samples
	sets := make([]storage.SeriesSet, len(l.selectors))
	for i, selector := range l.selectors {
		sets[i] = l.querier.Select(ctx, true, hints, selector...)
	}
	set := sets[0]
	if len(sets) > 1 {
		set = storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)
	}
	for set.Next() {
		if l.limit > 0 && len(found) == l.limit {
			rep.warnings.Add(errTruncated)
			break
		}
		found = append(found, set.At().Labels())
		if len(found)%128 == 0 && ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	rep.warnings.Merge(set.Warnings())
	return found, set.Err()
}
