package store

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"net/http"
	"slices"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// handleFederate serves the latest sample of each selected series in an exposition format. Native
// histograms are omitted; they are available through remote read.
func (a *queryAPI) handleFederate(w http.ResponseWriter, r *http.Request) error {
	selectors, err := a.front.parseSelectors(r)
	if err != nil {
		return err
	}

	// The exposition formats cannot carry a warning, and the scraper would store a partial result as if the missing
	// series had ended. The strict view fails instead.
	now := a.cfg.Now()

	// The range is PromQL's lookback, so the series are those that an instant query would see now.
	q, err := a.cluster.strictQueryable(isLocal(r)).Querier(now.Add(-lookback).UnixMilli(), now.UnixMilli())
	if err != nil {
		return promql.ErrStorage{Err: err}
	}
	defer q.Close()
	families, err := latestSamples(r.Context(), selectAny(r.Context(), q, nil, selectors))
	if err != nil {
		return err
	}

	// Encode everything before sending anything, so that an error or an oversized response still gets an error
	// status rather than a truncated 200.
	format := expfmt.NegotiateAccept(r.Header, expfmt.DefaultAcceptedFormats()...)
	var body bytes.Buffer
	enc := expfmt.NewEncoder(&body, format)
	for _, f := range families {
		if err := enc.Encode(f); err != nil {
			return err
		} else if body.Len() > a.cfg.MaxResponseBytes {
			return a.front.rejectResponse()
		}
	}
	w.Header().Set("Content-Type", string(format))
	w.Write(body.Bytes()) // fails only if the client disconnected
	return nil
}

// latestSamples returns the last sample of each non-stale series, grouped by metric name.
func latestSamples(ctx context.Context, set storage.SeriesSet) ([]*dto.MetricFamily, error) {
	byName := map[string]*dto.MetricFamily{}
	var it chunkenc.Iterator
	for set.Next() {
		// Chunks can be read only forward. The kind of the very last sample decides: if that is a histogram or a
		// staleness marker, an earlier float is no longer the value of the series.
		it = set.At().Iterator(it)
		var at int64
		var v float64
		last := chunkenc.ValNone
		for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
			last = kind
			if kind == chunkenc.ValFloat {
				at, v = it.At()
			}
		}
		if err := it.Err(); err != nil {
			return nil, err
		}
		if last != chunkenc.ValFloat || value.IsStaleNaN(v) {
			continue
		}

		// No query engine limits this result, so charge it to the request here.
		if err := admission.Charge(ctx, estimateMessageBytes(set.At().Labels())); err != nil {
			return nil, err
		}

		// The formats require the series of a name to be together. The TSDB does not store their type.
		name := set.At().Labels().Get(model.MetricNameLabel)
		if byName[name] == nil {
			byName[name] = &dto.MetricFamily{Name: &name, Type: dto.MetricType_UNTYPED.Enum()}
		}
		byName[name].Metric = append(byName[name].Metric, untypedMetric(set.At().Labels(), at, v))
	}

	// The sort only makes the output repeatable.
	order := func(a, b *dto.MetricFamily) int { return cmp.Compare(a.GetName(), b.GetName()) }
	return slices.SortedFunc(maps.Values(byName), order), set.Err()
}

// estimateMessageBytes returns the memory of a series as a protobuf message and in its encoding.
func estimateMessageBytes(ls labels.Labels) int64 {
	return messageBytes*int64(1+ls.Len()) + 3*int64(ls.ByteSize())
}

// untypedMetric converts a sample. A missing instance label is emitted as empty so that the scraper
// does not fill in this store's address.
func untypedMetric(ls labels.Labels, at int64, v float64) *dto.Metric {
	m := &dto.Metric{TimestampMs: &at, Untyped: &dto.Untyped{Value: &v}}
	ls.Range(func(l labels.Label) {
		if l.Name != model.MetricNameLabel {
			m.Label = append(m.Label, &dto.LabelPair{Name: &l.Name, Value: &l.Value})
		}
	})
	if !ls.Has(model.InstanceLabel) {
		m.Label = append(m.Label, &dto.LabelPair{Name: new(model.InstanceLabel), Value: new("")})
	}
	return m
}
