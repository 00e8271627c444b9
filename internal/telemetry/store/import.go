package store

import (
	"errors"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// handleImport stores text in Prometheus' or OpenMetrics' format. Samples without a time are of now, or of timestamp=milliseconds. Each parameter
// extra_label=name=value adds a label to every series that has none of that name. With old=true samples of any age are taken.
func (s *Store) handleImport(w http.ResponseWriter, r *http.Request) {
	extra, err := extraLabels(r.URL.Query()["extra_label"])
	now := s.cfg.Now().UnixMilli()
	if p := r.URL.Query().Get("timestamp"); p != "" && err == nil {
		if now, err = strconv.ParseInt(p, 10, 64); err != nil {
			err = refuse(http.StatusBadRequest, "timestamp %q is no number of milliseconds", p)
		}
	}
	if enc := r.Header.Get("Content-Encoding"); enc != "" && enc != "identity" {
		err = refuse(http.StatusUnsupportedMediaType, "text is taken as it is, not with content encoding %q", enc)
	}
	if err != nil {
		answerWrite(w, r, err)
		return
	}
	b := writes.Get().(*write)
	defer s.done(b)
	err = s.read(b, w, r, s.cfg.MaxRequestBytes)
	if r.URL.Query().Get("old") == "true" {
		b.scope = push.Past
	}
	if err == nil {
		err = s.importText(b, r.Header.Get("Content-Type"), extra, now)
	}
	answerWrite(w, r, err)
}

func extraLabels(params []string) ([]labels.Label, error) {
	var extra []labels.Label
	for _, p := range params {
		name, value, ok := strings.Cut(p, "=")
		if !ok || !model.UTF8Validation.IsValidLabelName(name) {
			return nil, refuse(http.StatusBadRequest, "extra_label %q is not name=value", p)
		}
		extra = append(extra, labels.Label{Name: name, Value: value})
	}
	return extra, nil
}

// importText turns the text in b.body into a remote write request and stores that.
func (s *Store) importText(b *write, contentType string, extra []labels.Label, now int64) error {
	p, err := textparse.New(b.body, contentType, nil, textparse.ParserOptions{FallbackContentType: "text/plain"})
	if p == nil {
		return refuse(http.StatusUnsupportedMediaType, "%v", err)
	}
	t := text{parser: p, extra: extra, now: now, symbols: writev2.NewSymbolTable()}
	if err := t.read(); err != nil {
		return refuse(http.StatusBadRequest, "parse: %v; nothing was stored", err)
	}
	plain, err := (&writev2.Request{Symbols: t.symbols.Symbols(), Timeseries: t.series}).OptimizedMarshal(nil)
	if err != nil {
		return err
	}
	_, err = s.ingest(b, plain, snappy.Encode(nil, plain), true)
	return err
}

// text is the exposition format on its way into a remote write request.
type text struct {
	parser  textparse.Parser
	extra   []labels.Label
	now     int64 // milliseconds
	symbols writev2.SymbolsTable
	series  []writev2.TimeSeries
	family  string // that meta describes
	meta    writev2.Metadata
}

func (t *text) read() error {
	for {
		entry, err := t.parser.Next()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		switch entry {
		case textparse.EntryType:
			name, kind := t.parser.Type()
			t.of(name).Type = writev2.FromMetadataType(kind)
		case textparse.EntryHelp:
			name, help := t.parser.Help()
			t.of(name).HelpRef = t.symbols.Symbolize(string(help))
		case textparse.EntryUnit:
			name, unit := t.parser.Unit()
			t.of(name).UnitRef = t.symbols.Symbolize(string(unit))
		case textparse.EntrySeries:
			_, at, v := t.parser.Series()
			t.add(writev2.Sample{Value: v, Timestamp: t.time(at)}) // when a counter began is in a series of its own
		case textparse.EntryHistogram:
			return errors.New("native histograms are taken by remote write only")
		}
	}
}

// of returns the metadata of the family that is being described.
func (t *text) of(family []byte) *writev2.Metadata {
	if t.family != string(family) {
		t.family, t.meta = string(family), writev2.Metadata{}
	}
	return &t.meta
}

func (t *text) time(at *int64) int64 {
	if at == nil {
		return t.now
	}
	return *at
}

// familySuffixes are what a series may have after the name of its family.
var familySuffixes = []string{"", "_bucket", "_count", "_sum", "_total", "_created", "_info"}

func (t *text) add(sample writev2.Sample) {
	var ls labels.Labels
	t.parser.Labels(&ls)
	b := labels.NewBuilder(ls)
	for _, l := range t.extra {
		if !ls.Has(l.Name) {
			b.Set(l.Name, l.Value)
		}
	}
	series := writev2.TimeSeries{LabelsRefs: t.symbols.SymbolizeLabels(b.Labels(), nil), Samples: []writev2.Sample{sample}}
	if suffix, ok := strings.CutPrefix(ls.Get(model.MetricNameLabel), t.family); ok && slices.Contains(familySuffixes, suffix) {
		series.Metadata = t.meta
	}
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
