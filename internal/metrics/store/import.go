package store

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/internal/stats/remotewrite"
)

// handleImport ingests the Prometheus or OpenMetrics text format. The timestamp parameter
// (milliseconds, default now) applies to samples without one. Each extra_label=name=value is added
// to series that lack the label. old=true backfills samples of any age within retention.
func (in *ingester) handleImport(w http.ResponseWriter, r *http.Request) {
	respondToWrite(w, r, in.importText(w, r))
}

func (in *ingester) importText(w http.ResponseWriter, r *http.Request) error {
	extra, now, err := remotewrite.ParseImportParams(r.URL.Query(), in.cfg.Now())
	if err != nil {
		return badRequestf("%v", err)
	}
	b := getBuffer()
	defer in.buffers.release(b)
	if err := in.buffers.readEncodedBody(b, w, r); err != nil {
		return err
	}

	// A backfill may have samples as old as the retention period. The sender must ask for that, since each one
	// costs a compaction.
	if r.URL.Query().Get("old") == "true" {
		b.scope = push.ScopeBackfill
	}

	// For an unknown content type, New returns the fallback parser together with an error, so only a missing parser
	// is a failure. That lets 'curl --data-binary' work without a header.
	options := textparse.ParserOptions{FallbackContentType: "text/plain"}
	p, err := textparse.New(b.body, r.Header.Get("Content-Type"), nil, options)
	if p == nil {
		return badMediaf("%v", err)
	}

	// The text becomes a remote write request, so that the WAL, replay and replication need no format of their own.
	// Its timestamps are fixed now, and so are the same on every store. All of it is parsed before anything is
	// stored, so a sender can correct a syntax error and simply send it again.
	t := textConverter{parser: p, extra: extra, now: now, symbols: writev2.NewSymbolTable()}
	t.reserve = func(n int) error { return in.buffers.reserve(b, n) }
	if err := t.reserve(textFactor * len(b.body)); err != nil {
		return err
	}
	if err := t.parseAll(); err != nil {
		return badRequest("parse", fmt.Errorf("%w; nothing was stored", err))
	}

	// The counts are dropped, since the response to an import has no place for them.
	_, err = in.ingestConverted(b, &writev2.Request{Symbols: t.symbols.Symbols(), Timeseries: t.series})
	return err
}

// Estimates of the memory that a conversion needs, in bytes.
const (
	textFactor      = 4 // per byte of text: its symbols, and the request with and without compression
	textSeriesBytes = 320
	textLabelBytes  = 32
)

// textConverter converts the exposition format to remote write series.
type textConverter struct {
	parser  textparse.Parser
	reserve func(bytes int) error
	extra   []labels.Label
	now     int64 // milliseconds
	symbols writev2.SymbolsTable
	series  []writev2.TimeSeries
	family  string // the family that meta describes
	meta    writev2.Metadata
}

// parseAll converts the whole input. The text states a family's metadata once, before its samples, whereas remote
// write 2.0 attaches it to each series, so it is carried along in t.meta.
func (t *textConverter) parseAll() error {
	for {
		entry, err := t.parser.Next()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}

		// Comment lines are the only entries without a case. A native histogram has no conversion here, and is
		// refused so that it is not lost silently.
		switch entry {
		case textparse.EntryType:
			name, kind := t.parser.Type()
			t.metadataFor(name).Type = writev2.FromMetadataType(kind)
		case textparse.EntryHelp:
			name, help := t.parser.Help()
			t.metadataFor(name).HelpRef = t.symbols.Symbolize(string(help))
		case textparse.EntryUnit:
			name, unit := t.parser.Unit()
			t.metadataFor(name).UnitRef = t.symbols.Symbolize(string(unit))
		case textparse.EntrySeries:
			text, at, v := t.parser.Series()
			if len(text) > remotewrite.MaxSeriesBytes { // the labels package panics at 16 MiB
				return fmt.Errorf("series of %d bytes exceeds the limit of %d", len(text), remotewrite.MaxSeriesBytes)
			}
			t.addSample(writev2.Sample{Value: v, Timestamp: *cmp.Or(at, &t.now)}) // start times are in _created series

			// A line of a few bytes becomes a series of hundreds, more so with extra labels. The reservation for
			// the size of the body does not cover that, so charge each series and stop as soon as the budget is
			// spent.
			count := len(t.series[len(t.series)-1].LabelsRefs) / 2
			if err := t.reserve(textSeriesBytes + textLabelBytes*count); err != nil {
				return err
			}
		case textparse.EntryHistogram:
			return errors.New("native histograms require remote write")
		}
	}
}

// metadataFor returns the metadata of family, resetting it when a new family begins.
func (t *textConverter) metadataFor(family []byte) *writev2.Metadata {
	if t.family != string(family) {
		t.family = string(family)
		t.meta = writev2.Metadata{}
	}
	return &t.meta
}

// familySuffixes are the suffixes that a series name may add to its family name.
var familySuffixes = []string{"", "_bucket", "_count", "_sum", "_total", "_created", "_info"}

// addSample adds the parser's current line as a series of its own. Extra labels are defaults and never replace one.
func (t *textConverter) addSample(sample writev2.Sample) {
	var ls labels.Labels
	t.parser.Labels(&ls)
	b := labels.NewBuilder(ls)
	for _, l := range t.extra {
		if !ls.Has(l.Name) {
			b.Set(l.Name, l.Value)
		}
	}
	refs := t.symbols.SymbolizeLabels(b.Labels(), nil)
	series := writev2.TimeSeries{LabelsRefs: refs, Samples: []writev2.Sample{sample}}

	// Metadata lines are optional, so t.meta may be left over from the previous family. It applies only if the name
	// fits.
	suffix, ok := strings.CutPrefix(ls.Get(model.MetricNameLabel), t.family)
	if ok && slices.Contains(familySuffixes, suffix) {
		series.Metadata = t.meta
	}

	// The parser sets an exemplar's timestamp only if the text has one, so e must be cleared between calls.
	var e exemplar.Exemplar
	for t.parser.Exemplar(&e) {
		if !e.HasTs {
			e.Ts = sample.Timestamp
		}
		series.Exemplars = append(series.Exemplars, writev2.Exemplar{
			LabelsRefs: t.symbols.SymbolizeLabels(e.Labels, nil), Value: e.Value, Timestamp: e.Ts,
		})
		e = exemplar.Exemplar{}
	}
	t.series = append(t.series, series)
}
