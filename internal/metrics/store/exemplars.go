package store

import (
	"errors"
	"net/http"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// queryExemplars returns the exemplars of all series that a query selects.
func (a *queryAPI) queryExemplars(r *http.Request) (*apiResult, error) {
	start, end, err := rangeParams(r)
	if err != nil {
		return nil, err
	} else if end < start {
		return nil, badData(errors.New("end timestamp must not be before start timestamp"))
	}
	expr, err := a.front.parseQueryParam(r)
	if err != nil {
		return nil, err
	}

	// The query is not evaluated. As in Prometheus, it only says which series are meant.
	selectors := parser.ExtractSelectors(expr)
	if len(selectors) == 0 {
		return &apiResult{}, nil
	}

	q, err := a.tsdb.ExemplarQuerier(r.Context())
	if err != nil {
		return nil, err
	}
	found, err := q.Select(start, end, selectors...)
	if err != nil {
		return nil, err
	}

	// Exemplars are kept only in memory and are not copied with the history, so a peer may have some that this
	// store lacks, besides duplicates. The merged querier covers only samples, so the request itself is passed on.
	// A peer that fails costs a warning, not the response.
	others, coverage := callPeers[[]peerExemplars](a.cluster, r, start, end)
	for _, remote := range slices.Concat(others...) {
		found = append(found, remote.result())
	}
	return &apiResult{data: mergeExemplars(found), warnings: coverage.warnings()}, nil
}

// peerExemplars is one series in a peer's query_exemplars response.
type peerExemplars struct {
	SeriesLabels labels.Labels
	Exemplars    []struct {
		Labels    labels.Labels
		Value     model.SampleValue
		Timestamp model.Time
	}
}

func (t peerExemplars) result() exemplar.QueryResult {
	r := exemplar.QueryResult{SeriesLabels: t.SeriesLabels}
	for _, e := range t.Exemplars {
		one := exemplar.Exemplar{Labels: e.Labels, Value: float64(e.Value), Ts: int64(e.Timestamp)}
		r.Exemplars = append(r.Exemplars, one)
	}
	return r
}

// mergeExemplars sorts and deduplicates series and their exemplars.
func mergeExemplars(found []exemplar.QueryResult) (all exemplarList) {
	order := func(a, b exemplar.QueryResult) int { return labels.Compare(a.SeriesLabels, b.SeriesLabels) }
	slices.SortFunc(found, order)
	for _, r := range found {
		last := len(all) - 1
		if last < 0 || !labels.Equal(all[last].SeriesLabels, r.SeriesLabels) {
			all = append(all, r)
			continue
		}
		both := slices.Concat(all[last].Exemplars, r.Exemplars)
		slices.SortFunc(both, exemplar.Compare)
		equal := func(a, b exemplar.Exemplar) bool { return exemplar.Compare(a, b) == 0 }
		all[last].Exemplars = slices.CompactFunc(both, equal)
	}
	return all
}

// exemplarList is the result of an exemplar query.
type exemplarList []exemplar.QueryResult

func (l exemplarList) appendJSON(b []byte, limit int) []byte {
	return appendUpTo(limit, b, l, func(b []byte, r exemplar.QueryResult) []byte {
		b = appendLabels(append(b, `{"seriesLabels":`...), r.SeriesLabels)
		return append(appendList(append(b, `,"exemplars":`...), r.Exemplars, appendExemplar), '}')
	})
}

func appendExemplar(b []byte, e exemplar.Exemplar) []byte {
	b = appendLabels(append(b, `{"labels":`...), e.Labels)
	b = appendFloat(append(b, `,"value":`...), e.Value)
	return append(appendTime(append(b, `,"timestamp":`...), e.Ts), '}')
}
