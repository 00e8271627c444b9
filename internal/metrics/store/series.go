package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// Estimates of the memory of a response, in bytes and without strings.
const (
	listItemBytes = 64
	messageBytes  = 160 // a label or a sample as a protobuf message
)

// lookup is a query for series or labels rather than samples.
type lookup struct {
	querier    storage.Querier
	start, end int64 // milliseconds
	selectors  [][]*labels.Matcher
	limit      int // 0 means unlimited
	warnings   annotations.Annotations
}

// runLookup calls collect with the parameters of r. The querier stays open until the response is sent,
// because strings may point into a memory-mapped block.
func (a *queryAPI) runLookup(r *http.Request, collect func(*lookup) (any, error)) (*apiResult, error) {
	limit, limitErr := limitParam(r)
	start, end, rangeErr := rangeParams(r)
	sets, err := a.front.parseSelectors(r)
	if err := cmp.Or(limitErr, rangeErr, err); err != nil {
		return nil, err
	}
	q, err := a.cluster.queryable(isLocal(r)).Querier(start, end)
	if err != nil {
		return nil, err
	}
	l := &lookup{querier: q, start: start, end: end, selectors: sets, limit: limit}
	data, err := collect(l)
	if err != nil {
		return nil, errors.Join(err, q.Close())
	}
	return &apiResult{data, l.warnings, func() { q.Close() }}, nil
}

// limitHint returns limit+1, so that truncation can be detected.
func (l *lookup) limitHint() int {
	if l.limit == 0 {
		return 0
	}
	return l.limit + 1
}

// labelNames returns the label names of the matching series.
func (a *queryAPI) labelNames(r *http.Request) (*apiResult, error) {
	return a.runLookup(r, func(l *lookup) (any, error) { return l.collectStrings(r.Context(), "") })
}

// labelValues returns the values of one label.
func (a *queryAPI) labelValues(r *http.Request) (*apiResult, error) {
	name := r.PathValue("name")

	// Prometheus' clients use this prefix to escape a name with characters that a URL path cannot hold.
	if strings.HasPrefix(name, "U__") && len(name) > 3 {
		name = model.UnescapeName(name, model.ValueEncodingEscaping)
	}
	if !model.UTF8Validation.IsValidLabelName(name) {
		return nil, badData(fmt.Errorf("invalid label name: %q", name))
	}
	return a.runLookup(r, func(l *lookup) (any, error) { return l.collectStrings(r.Context(), name) })
}

// collectStrings returns the sorted values of a label in the selected series or, for "", their label names.
func (l *lookup) collectStrings(ctx context.Context, label string) ([]string, error) {
	if len(l.selectors) == 0 {
		l.selectors = [][]*labels.Matcher{nil}
	}
	found := []string{}
	hints := &storage.LabelHints{Limit: l.limitHint()}
	for _, selector := range l.selectors {
		names, warnings, err := listLabels(ctx, l.querier, label, hints, selector)
		if err != nil {
			return nil, err
		}
		bytes := 0
		for _, name := range names {
			bytes += listItemBytes + len(name)
		}
		if err := admission.Charge(ctx, int64(bytes)); err != nil {
			return nil, err
		}
		found = append(found, names...)
		l.warnings.Merge(warnings)
	}
	slices.Sort(found)
	return truncate(slices.Compact(found), l.limit, &l.warnings), nil
}

func listLabels(
	ctx context.Context, q storage.Querier, name string, hints *storage.LabelHints, matchers []*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	if name == "" {
		return q.LabelNames(ctx, hints, matchers...)
	}
	return q.LabelValues(ctx, name, hints, matchers...)
}

// seriesList is a list of label sets.
type seriesList []labels.Labels

func (l seriesList) appendJSON(b []byte, limit int) []byte {
	return appendUpTo(limit, b, l, appendLabels)
}

// series returns the label sets of the matching series.
func (a *queryAPI) series(r *http.Request) (*apiResult, error) {
	if len(r.Form["match[]"]) == 0 {
		return nil, badData(errors.New("no match[] parameter provided"))
	}
	return a.runLookup(r, func(l *lookup) (any, error) { return l.collectSeries(r.Context()) })
}

func (l *lookup) collectSeries(ctx context.Context) (found seriesList, err error) {
	// The function name "series" tells the TSDB not to load any samples.
	hints := &storage.SelectHints{Start: l.start, End: l.end, Func: "series", Limit: l.limitHint()}
	set := selectAny(ctx, l.querier, hints, l.selectors)
	for set.Next() {
		if l.limit > 0 && len(found) == l.limit {
			l.warnings.Add(errTruncated)
			break
		}
		ls := set.At().Labels()

		// The labels count twice, for the list and for its encoding. Charge also notices cancellation.
		if err := admission.Charge(ctx, listItemBytes+2*int64(ls.ByteSize())); err != nil {
			return nil, err
		}
		found = append(found, ls)
	}
	l.warnings.Merge(set.Warnings())
	return found, set.Err()
}

// selectAny returns the series that match any of the selectors.
func selectAny(
	ctx context.Context, q storage.Querier, h *storage.SelectHints, all [][]*labels.Matcher,
) storage.SeriesSet {
	sets := make([]storage.SeriesSet, len(all))
	for i, selector := range all {
		sets[i] = q.Select(ctx, true, h, selector...)
	}
	return storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)
}
