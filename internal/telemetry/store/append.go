package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/benchfs/benchfs/internal/telemetry/remotewrite"
)

// written counts what a write stored, and what was bad.
type written struct{ samples, histograms, exemplars, bad int }

// append stores a decoded request, whose packed form is given, and returns when it is as durable as configured. Samples that
// cannot be stored do not hinder the others: the error names the first of them.
func (s *Store) append(b *write, packed []byte, v2 bool) (count written, err error) {
	defer func() {
		if bad := s.broken.Load(); bad != nil {
			err = *bad
		}
	}()
	defer s.rescue()
	if err := errors.Join(s.Err(), s.room()); err != nil {
		return written{}, err
	}
	s.identify(b)
	s.taking.RLock()
	defer s.taking.RUnlock()
	a := appender{to: unread{}, oldest: math.MinInt64, latest: s.cfg.Now().Add(s.cfg.Future).UnixMilli(), known: math.MinInt64}
	if s.replayed {
		a.to, a.oldest = s.sampler(), s.oldest()
	}
	if b.past() { // what is older would be accepted and removed at once
		a.oldest = s.cfg.Now().Add(-time.Duration(s.keep.Load())).UnixMilli()
	}
	if s.cfg.OutOfOrder == 0 {
		a.last = map[refKey]int64{}
	}
	if err := s.put(b, &a); err != nil {
		return written{}, err
	}
	if a.written == (written{bad: a.written.bad}) && a.first != nil {
		return a.written, a.refusal()
	}
	segment, err := s.journal.Append(head{v2, b.scope, a.refused}.encode(), packed)
	if err != nil {
		return written{}, err // to be sent again, whatever else is wrong with it
	}
	s.note(segment, a.newest)
	return a.written, a.refusal()
}

// oldest returns the time before which samples are too old, in milliseconds. A newest sample that lies in the future, because
// a clock was wrong, does not count.
func (s *Store) oldest() int64 {
	newest := min(s.db.Head().MaxTime(), s.cfg.Now().UnixMilli())
	if s.cfg.OutOfOrder == 0 || newest < 0 {
		return math.MinInt64 // the database decides, or has nothing
	}
	return newest - s.cfg.OutOfOrder.Milliseconds()
}

// identify finds out which series the request in b has.
func (s *Store) identify(b *write) {
	b.series = b.series[:0]
	for i := range b.request.Series {
		b.series = append(b.series, known{key: s.refs.key(b.request.Identity(&b.request.Series[i]))})
	}
}

// put appends the request in b, whose series are identified.
func (s *Store) put(b *write, a *appender) error {
	s.refs.find(b.series)
	a.all(b)
	if err := a.to.Commit(); err != nil {
		return fmt.Errorf("store samples: %w", err)
	}
	s.refs.learn(b.series)
	s.families.learn(append(b.request.Families, a.told...))
	return nil
}

// Err returns why the store takes no more writes, or nil. Queries are still answered.
func (s *Store) Err() error {
	if err := s.broken.Load(); err != nil {
		return *err
	}
	select {
	case <-s.opened:
	default:
		return s.journal.Err()
	}
	return cmp.Or(s.failure, s.journal.Err())
}

// sampler is the part of the database's appenders that a request needs.
type sampler interface {
	Append(ref storage.SeriesRef, ls labels.Labels, start, t int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, opts storage.AOptions) (storage.SeriesRef, error)
	// Exemplar appends an exemplar that comes without a sample.
	Exemplar(ref storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) (storage.SeriesRef, error)
	Commit() error
}

// dbSampler appends to the database, whose newer appender takes exemplars only beside samples.
type dbSampler struct {
	storage.AppenderV2
	db    *tsdb.DB
	older storage.Appender // nil until an exemplar comes alone
}

func (s *Store) sampler() sampler {
	return &dbSampler{AppenderV2: s.db.AppenderV2(context.Background()), db: s.db}
}

func (d *dbSampler) Exemplar(ref storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) (storage.SeriesRef, error) {
	if d.older == nil {
		d.older = d.db.Appender(context.Background())
	}
	return d.older.AppendExemplar(ref, ls, e)
}

func (d *dbSampler) Commit() error {
	err := d.AppenderV2.Commit()
	if d.older != nil {
		err = errors.Join(err, d.older.Commit())
	}
	return err
}

// appender appends the series of a request one by one.
type appender struct {
	to      sampler
	request *remotewrite.Request
	builder labels.ScratchBuilder

	// Times in milliseconds.
	oldest, latest int64 // what is before or after is refused
	known          int64 // what is before is stored already
	newest         int64 // of what was taken

	// last is the newest of each series, or nil where samples may come in any order. Within one request the database would drop others silently.
	last map[refKey]int64

	tried   int   // samples
	skip    []int // numbers of tries that are to be left out, in order
	refused []int // numbers of tries that failed

	now    *remotewrite.Series // the series at hand
	key    refKey
	ref    storage.SeriesRef // its reference, or 0 when it is not known
	labels labels.Labels     // its labels, or empty when they were not needed yet

	told    []remotewrite.Family // metadata of the series that were not known
	written written
	first   error // why the first bad sample is bad
}

// all appends the request in b, and notes the references of its series.
func (a *appender) all(b *write) {
	a.request, a.newest = &b.request, math.MinInt64
	from := remotewrite.Series{}
	for i, to := range b.request.Series {
		a.now, a.key, a.ref, a.labels = &b.request.Series[i], b.series[i].key, b.series[i].ref, labels.EmptyLabels()
		a.series(from, to)
		b.series[i].ref = a.ref
		from = to
	}
}

// series appends what lies between from and to in the request, floats and histograms in the order of time.
func (a *appender) series(from, to remotewrite.Series) {
	samples, histograms := a.request.Samples[from.Samples:to.Samples], a.histograms(from.Histograms, to.Histograms)
	n := len(samples) + len(histograms)
	if a.ref == 0 {
		if err := a.unpack(); err != nil {
			a.count(err, n)
			return
		}
		a.describe()
	}
	exemplars := a.exemplars(from.Exemplars, to.Exemplars)
	if n == 0 {
		a.alone(exemplars)
	}
	for ; n > 0; n-- {
		last := only(exemplars, n == 1)
		if len(histograms) == 0 || len(samples) > 0 && samples[0].Time <= histograms[0].Timestamp {
			if s := samples[0]; a.append(s.Start, s.Time, s.Value, nil, nil, last) {
				a.written.samples++
			}
			samples = samples[1:]
			continue
		}
		p := histograms[0]
		histograms = histograms[1:]
		if h, fh, err := native(&p); err != nil {
			a.fail(err, 1)
		} else if a.append(p.StartTimestamp, p.Timestamp, 0, h, fh, last) {
			a.written.histograms++
		}
	}
}

func (a *appender) histograms(from, to int32) []writev2.Histogram {
	var all []writev2.Histogram
	for i := from; i < to; i++ {
		h, err := a.request.Histogram(i)
		if err != nil {
			a.fail(err, 1)
			continue
		}
		all = append(all, h)
	}
	return all
}

// only returns the exemplars with the last sample: the database takes them beside one.
func only(all []exemplar.Exemplar, last bool) []exemplar.Exemplar {
	if last {
		return all
	}
	return nil
}

// alone appends exemplars that came without samples. Prometheus sends all of them so, each after a sample of its series.
func (a *appender) alone(all []exemplar.Exemplar) {
	for _, e := range all {
		err := a.unpack()
		if err == nil {
			_, err = a.to.Exemplar(a.ref, a.labels, e)
		}
		if err != nil {
			a.fail(fmt.Errorf("exemplar: %w", err), 1)
			continue
		}
		a.written.exemplars++
	}
}

// append appends one sample and reports whether it was taken.
func (a *appender) append(start, t int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, ex []exemplar.Exemplar) bool {
	a.tried++
	if len(a.skip) > 0 && a.skip[0] == a.tried {
		a.skip = a.skip[1:]
		return false
	} else if t < a.known {
		return true
	}
	if err := a.try(start, t, v, h, fh, ex); err != nil && !a.tolerate(err) {
		a.refused = append(a.refused, a.tried)
		return false
	}
	a.newest = max(a.newest, t)
	a.written.exemplars += len(ex)
	return true
}

func (a *appender) try(start, t int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, ex []exemplar.Exemplar) error {
	if t > a.latest {
		return fmt.Errorf("%w: %s lies in the future", storage.ErrOutOfBounds, time.UnixMilli(t).UTC().Format(time.RFC3339))
	} else if t < a.oldest {
		return fmt.Errorf("%w: it is of %s, see metrics.out_of_order and metrics.retention", storage.ErrTooOldSample, time.UnixMilli(t).UTC().Format(time.RFC3339))
	}
	if a.last != nil {
		if last, ok := a.last[a.key]; ok && t < last {
			return storage.ErrOutOfOrderSample
		}
		a.last[a.key] = t
	}
	opts := storage.AOptions{Exemplars: ex}
	ref, err := a.to.Append(a.ref, a.labels, start, t, v, h, fh, opts)
	if errors.Is(err, tsdb.ErrInvalidSample) && a.labels.IsEmpty() { // the series had left the head since it was learned
		if err := a.unpack(); err != nil {
			return err
		}
		ref, err = a.to.Append(0, a.labels, start, t, v, h, fh, opts)
	}
	if lost := (*storage.AppendPartialError)(nil); err == nil || errors.As(err, &lost) {
		a.ref = ref
	}
	return err
}

// tolerate counts what went wrong, and reports whether only exemplars were lost.
func (a *appender) tolerate(err error) bool {
	lost := &storage.AppendPartialError{}
	if !errors.As(err, &lost) {
		a.fail(err, 1)
		return false
	}
	a.written.exemplars -= len(lost.ExemplarErrors)
	a.fail(fmt.Errorf("exemplar: %w", lost.ExemplarErrors[0]), len(lost.ExemplarErrors))
	return true
}

// unpack unpacks the labels of the series at hand.
func (a *appender) unpack() error {
	run, err := a.request.LabelRun(a.now)
	if err == nil {
		a.labels, err = remotewrite.Labels(run, &a.builder)
	}
	if err != nil {
		a.labels = labels.EmptyLabels()
		a.ref = 0
	}
	return err
}

// describe notes the metadata that the series at hand carries.
func (a *appender) describe() {
	f, err := a.request.Metadata(a.now)
	if err != nil || f.Type == model.MetricTypeUnknown && f.Help == "" {
		return
	}
	f.Name = familyName(a.labels.Get(model.MetricNameLabel), f.Type)
	if n := len(a.told); n == 0 || a.told[n-1] != f {
		a.told = append(a.told, f)
	}
}

// familyName returns the name of the family that a series of the given name belongs to.
func familyName(series string, t model.MetricType) string {
	suffixes := []string{"_bucket", "_count", "_sum"}
	if t != model.MetricTypeHistogram && t != model.MetricTypeGaugeHistogram && t != model.MetricTypeSummary {
		suffixes = nil
	}
	for _, suffix := range suffixes {
		if name, ok := strings.CutSuffix(series, suffix); ok {
			return name
		}
	}
	return series
}

func (a *appender) exemplars(from, to int32) []exemplar.Exemplar {
	var all []exemplar.Exemplar
	for i := from; i < to; i++ {
		e, err := a.request.Exemplar(i, &a.builder)
		if err != nil {
			a.fail(fmt.Errorf("exemplar: %w", err), 1)
			continue
		}
		all = append(all, e)
	}
	return all
}

// fail counts n bad samples of the series at hand.
func (a *appender) fail(err error, n int) {
	if a.first == nil {
		ls := a.labels
		if run, bad := a.request.LabelRun(a.now); bad == nil && ls.IsEmpty() {
			ls, _ = remotewrite.Labels(run, &a.builder)
		}
		err = fmt.Errorf("series %s: %w", ls, err)
	}
	a.count(err, n)
}

func (a *appender) count(err error, n int) {
	if a.first == nil {
		a.first = err
	}
	a.written.bad += n
}

// refusal returns what to answer for bad samples, or nil.
func (a *appender) refusal() error {
	if a.first == nil {
		return nil
	}
	return refuse(http.StatusBadRequest, "%v (%d refused, %d stored)", a.first, a.written.bad, a.written.samples+a.written.histograms)
}

// native converts a histogram, and coarsens one that is finer than the database keeps.
func native(p *writev2.Histogram) (h *histogram.Histogram, fh *histogram.FloatHistogram, err error) {
	if p.IsFloatHistogram() {
		fh = p.ToFloatHistogram()
		if histogram.IsExponentialSchemaReserved(fh.Schema) && fh.Schema > histogram.ExponentialSchemaMax {
			err = fh.ReduceResolution(histogram.ExponentialSchemaMax)
		}
		return nil, fh, err
	}
	h = p.ToIntHistogram()
	if histogram.IsExponentialSchemaReserved(h.Schema) && h.Schema > histogram.ExponentialSchemaMax {
		err = h.ReduceResolution(histogram.ExponentialSchemaMax)
	}
	return h, nil, err
}
