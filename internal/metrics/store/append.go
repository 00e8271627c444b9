package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/metrics/admission"
	"github.com/benchfs/benchfs/internal/stats/remotewrite"
)

// writeStats counts the stored and rejected items of a write.
type writeStats struct {
	samples, histograms, exemplars, rejected int
	limited                                  bool         // a series was not admitted
	end                                      wal.Position // of the write's WAL record; zero if it has none
}

// appendRequest appends a decoded request to the TSDB and its compressed form to the WAL. It
// returns once the write has the configured durability. Valid samples are stored even if others are
// rejected; the error then describes the first rejection.
func (d *database) appendRequest(b *writeBuffer, compressed []byte, v2 bool) (count writeStats, err error) {
	// The TSDB panics if it cannot write a chunk. Its state is then unknown, so this and all later writes fail.
	defer d.life.recoverPanic(&err)
	if err := d.Err(); err != nil {
		return writeStats{}, err
	}
	if err := d.disk.checkRoom(b.sender); err != nil {
		return writeStats{}, err
	}
	if !d.refs.hashSeries(b, d.budget.writes) {
		return writeStats{}, d.rejectLargeWrite()
	}

	// Making room may flush the head, which takes ingestMu exclusively. It must therefore precede the lock.
	if err := d.makeRoom(b.sender); err != nil {
		return writeStats{}, err
	}

	// A checkpoint takes ingestMu exclusively, and so never sees a write that is in the head but not yet in the
	// WAL, or in the WAL but not yet noted in d.newest. It could otherwise delete a segment that replay needs.
	d.ingestMu.RLock()
	defer d.ingestMu.RUnlock()

	// A leaving store promises that its inventory includes its last write. serveInventory sees ReadOnly and then
	// waits for this lock, so with the check under the lock, a write either ends before that or is refused.
	if d.cfg.Topology().ReadOnly {
		return writeStats{}, errReadOnly
	}

	// While the WAL is being replayed, the request is only validated and logged. Replay will get to it, after the
	// older samples.
	a := newAppender(validatingSink{}, nil)
	a.latest = d.cfg.Now().Add(d.cfg.Future).UnixMilli()
	a.table = d.activeSeries
	a.sender = b.sender
	a.rejections = &d.rejections
	if d.replayed {
		a.sink = d.newSink()
		a.oldest = d.minValidTime()
		a.head = &d.head
	}

	// A backfill may be older than the out-of-order window, but not so old that retention would delete it at once.
	// It can be large, so have it compacted; that needs ingestMu, and thus happens after this write.
	if b.isBackfill() {
		a.oldest = d.cfg.Now().Add(-d.history.limits().Retention).UnixMilli()
		periodic.Wake(d.backfilled)
	}

	// Only a store that refuses out-of-order samples has to check the order within a request; see tryAppend.
	if d.cfg.OutOfOrder == 0 {
		a.last = map[refKey]int64{}
	}

	// The TSDB comes before the WAL, because the record must say which samples were rejected. Replay runs with
	// another clock and other limits, and would otherwise store samples that the sender was told had failed. A
	// request of which nothing was accepted is not logged at all.
	if err := d.commitRequest(b, &a); err != nil {
		return writeStats{}, err
	}

	// One that has only metadata has no error either, and is logged, since metadata is recovered from the WAL too.
	if a.stats.samples+a.stats.histograms+a.stats.exemplars == 0 && a.firstErr != nil {
		return a.stats, a.rejectionError()
	}

	// During replay, nothing has entered the head yet.
	if d.replayed {
		d.head.noteSamples(a.stats.samples + a.stats.histograms)

		// The record makes the WAL grow, which must also bring the next check of the budgets closer.
		d.head.grown.Add(int64(len(compressed)))
	}

	// If this fails, the samples are in memory only, and the sender must retry, which is harmless. This error
	// therefore takes precedence over a rejection, which senders do not retry.
	a.stats.end, err = d.wal.Append(recordHeader{v2, b.scope, a.rejected}.encode(), compressed)
	if err != nil {
		return writeStats{}, err
	}
	d.noteSampleTime(a.stats.end.Segment, a.newest)
	return a.stats, a.rejectionError()
}

// minValidTime returns the oldest acceptable timestamp in milliseconds. The window never ends later
// than now, so a sample from a skewed clock cannot move it forward.
func (d *database) minValidTime() int64 {
	newest := min(d.tsdb.Head().MaxTime(), d.history.trustedNow())
	if d.cfg.OutOfOrder == 0 || newest < 0 {
		return math.MinInt64 // the TSDB enforces ordering, or is empty
	}
	return newest - d.cfg.OutOfOrder.Milliseconds()
}

// commitRequest appends and commits the request in b. hashSeries must have been called.
func (d *database) commitRequest(b *writeBuffer, a *appender) error {
	d.refs.lookup(b.series)
	a.appendAll(b)

	// Lower the bound before the commit makes the samples visible. Otherwise headSpan could miss them, and a cached
	// digest of their window would pass for current.
	for old := d.earliest.Load(); a.earliest < old && !d.earliest.CompareAndSwap(old, a.earliest); {
		old = d.earliest.Load()
	}
	if err := a.sink.Commit(); err != nil {
		return fmt.Errorf("store samples: %w", err)
	}
	d.refs.update(b.series)
	for range d.families.add(append(b.request.Families, a.metadata...), a.sender == admission.Node) {
		d.rejections.Count("metadata")
	}
	return nil
}

// point is one sample: a float, unless one of the histograms is set.
type point struct {
	start, t  int64 // milliseconds; start is 0 if unknown
	v         float64
	h         *histogram.Histogram
	fh        *histogram.FloatHistogram
	exemplars []exemplar.Exemplar
}

// sampleSink is the subset of the TSDB appender interfaces that ingestion needs.
type sampleSink interface {
	Append(ref storage.SeriesRef, ls labels.Labels, p point) (storage.SeriesRef, error)
	// Exemplar appends an exemplar that has no accompanying sample.
	Exemplar(ref storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) error
	Commit() error
}

// tsdbSink appends to the TSDB. Exemplars without a sample use the V1 appender, which reports separately
// whether each was accepted.
type tsdbSink struct {
	storage.AppenderV2
	db *tsdb.DB
	v1 storage.Appender // nil until the first standalone exemplar
}

func (d *database) newSink() sampleSink {
	return &tsdbSink{AppenderV2: d.tsdb.AppenderV2(context.Background()), db: d.tsdb}
}

func (d *tsdbSink) Append(ref storage.SeriesRef, ls labels.Labels, p point) (storage.SeriesRef, error) {
	return d.AppenderV2.Append(ref, ls, p.start, p.t, p.v, p.h, p.fh, storage.AOptions{Exemplars: p.exemplars})
}

func (d *tsdbSink) Exemplar(ref storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) error {
	if d.v1 == nil {
		d.v1 = d.db.Appender(context.Background())
	}
	_, err := d.v1.AppendExemplar(ref, ls, e)
	return err
}

func (d *tsdbSink) Commit() error {
	err := d.AppenderV2.Commit()
	if d.v1 != nil {
		err = errors.Join(err, d.v1.Commit())
	}
	return err
}

// appender validates the series of one request and passes them to a sink.
type appender struct {
	sink    sampleSink
	request *remotewrite.Request
	builder labels.ScratchBuilder

	// The table and the counter are nil for records from the WAL, which are never refused.
	table      *admission.SeriesTable
	rejections *admission.Rejections
	sender     admission.Sender
	head       *headUsage // nil unless the sink is the TSDB

	// Times in milliseconds.
	oldest, latest int64 // samples outside this range are rejected
	persisted      int64 // earlier samples are already in blocks
	newest         int64 // newest accepted sample
	earliest       int64 // oldest accepted sample

	// last holds the newest timestamp of each series; nil if out-of-order samples are allowed. The
	// TSDB would silently drop samples that are out of order within one request.
	last map[refKey]int64

	ordinal  int   // samples seen so far
	skip     []int // ordinals of samples to skip, ascending, from 1
	rejected []int // ordinals of rejected samples

	current *remotewrite.Series // series being appended
	key     refKey
	ref     storage.SeriesRef // 0 if unknown
	labels  labels.Labels     // decoded lazily; empty until needed
	checked bool              // the table has been asked to admit the series
	refusal error             // why the table has refused the series, or nil

	metadata []remotewrite.Family // metadata of series that missed the cache
	stats    writeStats
	firstErr error // reason for the first rejection
}

// newAppender returns an appender that accepts all timestamps.
func newAppender(sink sampleSink, skip []int) appender {
	return appender{sink: sink, skip: skip, oldest: math.MinInt64, latest: math.MaxInt64, persisted: math.MinInt64}
}

// appendAll appends the request in b and records the series references in b.series.
func (a *appender) appendAll(b *writeBuffer) {
	a.request = &b.request
	a.newest = math.MinInt64
	a.earliest = math.MaxInt64
	from := remotewrite.Series{}
	for i, to := range b.request.Series {
		a.current = &b.request.Series[i]
		a.key = b.series[i].key
		a.ref = b.series[i].ref
		a.labels = labels.EmptyLabels()
		a.checked = false
		a.refusal = nil
		a.appendSeries(from, to)
		if entry := &b.series[i]; entry.ref != a.ref {
			entry.ref = a.ref
			entry.fresh = true
		}
		from = to
	}
}

// appendSeries appends the floats and histograms between the end offsets of two consecutive series,
// in timestamp order.
func (a *appender) appendSeries(from, to remotewrite.Series) {
	samples := a.request.Samples[from.Samples:to.Samples]
	histograms := a.decodeHistograms(from.Histograms, to.Histograms)
	n := len(samples) + len(histograms)

	// A cached reference proves that these labels were valid and that their metadata is known, which saves the
	// common case from decoding either. Metadata is collected last, so that a series that is refused leaves none.
	if a.ref == 0 {
		if err := a.decodeLabels(); err != nil {
			// Unlike rejectSamples, this does not try to name the series, whose labels are the problem.
			a.countRejected(err, n)
			return
		}
		defer a.collectMetadata()
	}

	exemplars := a.decodeExemplars(from.Exemplars, to.Exemplars)
	if n == 0 {
		a.appendExemplars(exemplars)
	}

	// The request has floats and histograms in separate lists. Appending one list after the other would make the
	// second look out of order if the series has changed its type.
	for ; n > 0; n-- {
		var last []exemplar.Exemplar
		if n == 1 { // exemplars go with the last sample
			last = exemplars
		}
		floatIsNext := len(histograms) == 0 || len(samples) > 0 && samples[0].Time <= histograms[0].Timestamp
		if floatIsNext {
			if s := samples[0]; a.appendSample(point{start: s.Start, t: s.Time, v: s.Value, exemplars: last}) {
				a.stats.samples++
			}
			samples = samples[1:]
			continue
		}
		p := histograms[0]
		histograms = histograms[1:]
		if h, fh, err := convertHistogram(&p); err != nil {
			// This sample gets no ordinal. The failure depends only on the request, so replay leaves it out in the
			// same way.
			a.rejectSamples(err, 1)
		} else if a.appendSample(point{start: p.StartTimestamp, t: p.Timestamp, h: h, fh: fh, exemplars: last}) {
			a.stats.histograms++
		}
	}
}

func (a *appender) decodeHistograms(from, to int32) []writev2.Histogram {
	var all []writev2.Histogram
	for i := from; i < to; i++ {
		h, err := a.request.Histogram(i)
		if err != nil {
			a.rejectSamples(err, 1)
			continue
		}
		all = append(all, h)
	}
	return all
}

// appendExemplars appends standalone exemplars. Prometheus sends all exemplars this way, after a
// sample of the same series.
func (a *appender) appendExemplars(all []exemplar.Exemplar) {
	for _, e := range all {
		if err := a.decodeLabels(); err != nil {
			a.rejectSamples(fmt.Errorf("exemplar: %w", err), 1)
		} else if err := a.sink.Exemplar(a.ref, a.labels, e); err != nil {
			a.rejectSamples(fmt.Errorf("exemplar: %w", err), 1)
		} else {
			a.stats.exemplars++
		}
	}
}

// appendSample appends one sample and reports whether it was accepted.
func (a *appender) appendSample(p point) bool {
	// Ordinals identify samples between the original write and its replay, so every sample is counted, including
	// those that are then skipped because they were rejected or are already in a block.
	a.ordinal++
	if len(a.skip) > 0 && a.skip[0] == a.ordinal {
		a.skip = a.skip[1:]
		return false
	} else if p.t < a.persisted {
		return true
	}
	if err := a.tryAppend(p); err != nil && !a.recordAppendError(err) {
		a.rejected = append(a.rejected, a.ordinal)
		return false
	}
	a.newest = max(a.newest, p.t)
	a.earliest = min(a.earliest, p.t)
	a.stats.exemplars += len(p.exemplars)
	return true
}

func (a *appender) tryAppend(p point) error {
	// The time limits come before admission, so that a sample that cannot be stored takes no place in the table of
	// active series. The TSDB itself accepts any time; see anyAge.
	if p.t > a.latest {
		return fmt.Errorf("%w: timestamp %s is too far in the future", storage.ErrOutOfBounds, formatDate(p.t))
	} else if p.t < a.oldest {
		return fmt.Errorf("%w: timestamp %s; see metrics.out_of_order and metrics.retention",
			storage.ErrTooOldSample, formatDate(p.t))
	}

	// The TSDB compares a sample only with committed ones. It would accept an older sample of the same request here
	// and silently drop it at the commit.
	if a.last != nil {
		// An equal time passes, so that a sample that is merely repeated is no error.
		if last, ok := a.last[a.key]; ok && p.t < last {
			return storage.ErrOutOfOrderSample
		}
		a.last[a.key] = p.t
	}

	// A series with a reference has been admitted already; see admitSeries.
	if a.ref == 0 {
		if err := a.admitSeries(p.h, p.fh); err != nil {
			return err
		}
	}

	// Histograms vary in size, so the fixed cost per sample that appendRequest adds to the head's usage does not
	// cover them.
	if (p.h != nil || p.fh != nil) && a.head != nil {
		a.head.noteHistogram(histogramBytes(p.h, p.fh))
	}

	// A cached series is appended by reference alone, without labels. If a compaction has since removed it from the
	// head, the TSDB tries to create it from the empty labels and reports an invalid sample. It is then a new
	// series again, and must be decoded and admitted like one.
	ref, err := a.sink.Append(a.ref, a.labels, p)
	if errors.Is(err, tsdb.ErrInvalidSample) && a.labels.IsEmpty() {
		if err := a.decodeLabels(); err != nil {
			return err
		}
		a.ref = 0
		if err := a.admitSeries(p.h, p.fh); err != nil {
			return err
		}
		ref, err = a.sink.Append(0, a.labels, p)
	}

	// A partial error means that only exemplars were lost. The series exists, so its reference is worth caching.
	if _, partial := errors.AsType[*storage.AppendPartialError](err); err == nil || partial {
		a.ref = ref
	}
	return err
}

// admitSeries asks the table once whether the current series may be stored. Cached series need not
// ask, because the cache is cleared whenever the table expires entries.
func (a *appender) admitSeries(h *histogram.Histogram, fh *histogram.FloatHistogram) error {
	if a.table != nil && !a.checked {
		a.checked = true
		a.refusal = a.table.Admit(a.labels, histogramCopies*histogramBytes(h, fh), a.sender)
		if a.refusal != nil && !a.stats.limited {
			a.stats.limited = true
			a.firstErr = nil // report the limit rather than an earlier error
		}
	}
	return a.refusal
}

// recordAppendError counts the rejections in err and reports whether they affect only exemplars.
func (a *appender) recordAppendError(err error) bool {
	lost := &storage.AppendPartialError{}
	if !errors.As(err, &lost) {
		a.rejectSamples(err, 1)
		return false
	}
	a.stats.exemplars -= len(lost.ExemplarErrors)
	a.rejectSamples(fmt.Errorf("exemplar: %w", lost.ExemplarErrors[0]), len(lost.ExemplarErrors))
	return true
}

// decodeLabels decodes the labels of the current series.
func (a *appender) decodeLabels() error {
	encoded, err := a.request.EncodedLabels(a.current)
	if err == nil {
		a.labels, err = remotewrite.Labels(encoded, &a.builder)
	}
	if err != nil {
		a.labels = labels.EmptyLabels()
		a.ref = 0
	}
	return err
}

// collectMetadata records the metadata of the current series.
func (a *appender) collectMetadata() {
	f, err := a.request.Metadata(a.current)
	if err != nil || a.refusal != nil || f.Type == model.MetricTypeUnknown && f.Help == "" {
		return
	}
	f.Name = familyName(a.labels.Get(model.MetricNameLabel), f.Type)
	if n := len(a.metadata); n == 0 || a.metadata[n-1] != f {
		a.metadata = append(a.metadata, f)
	}
}

// familyName returns the metric family name for a series name.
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

// maxExemplarSeriesBytes limits the labels of a series with exemplars. An exemplar keeps those labels in memory after
// the series has ended, where no other limit counts them. The default number of exemplars is derived from it, so a
// larger one means fewer of them.
const maxExemplarSeriesBytes = 2048

var errExemplarSeries = fmt.Errorf("exemplar: %w: the labels of its series may have %d bytes",
	remotewrite.ErrTooLarge, maxExemplarSeriesBytes)

func (a *appender) decodeExemplars(from, to int32) []exemplar.Exemplar {
	if from == to {
		return nil
	}
	if encoded, _ := a.request.EncodedLabels(a.current); len(encoded) > maxExemplarSeriesBytes {
		a.rejectSamples(errExemplarSeries, int(to-from))
		return nil
	}
	var all []exemplar.Exemplar
	for i := from; i < to; i++ {
		e, err := a.request.Exemplar(i, &a.builder)
		if err != nil {
			a.rejectSamples(fmt.Errorf("exemplar: %w", err), 1)
			continue
		}
		all = append(all, e)
	}
	return all
}

// rejectSamples counts n rejected samples of the current series.
func (a *appender) rejectSamples(err error, n int) {
	if a.firstErr == nil {
		ls := a.labels
		if encoded, bad := a.request.EncodedLabels(a.current); bad == nil && ls.IsEmpty() {
			ls, _ = remotewrite.Labels(encoded, &a.builder)
		}
		err = fmt.Errorf("series %.500s: %w", ls, err)
	}
	a.countRejected(err, n)
}

func (a *appender) countRejected(err error, n int) {
	if a.firstErr == nil {
		a.firstErr = err
	}
	if a.rejections != nil && errors.Is(err, remotewrite.ErrTooLarge) {
		a.rejections.Count("item_bytes")
	}
	a.stats.rejected += n
}

// rejectionError returns a 400 error if anything was rejected, and nil otherwise.
func (a *appender) rejectionError() error {
	if a.firstErr == nil {
		return nil
	}
	return badRequestf("%v (%d rejected, %d stored)", a.firstErr, a.stats.rejected, a.stats.samples+a.stats.histograms)
}

// convertHistogram converts a native histogram, reducing its resolution to the TSDB's maximum.
func convertHistogram(p *writev2.Histogram) (h *histogram.Histogram, fh *histogram.FloatHistogram, err error) {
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
