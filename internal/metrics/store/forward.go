package store

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"math"
	"net/http"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/golang/snappy"
	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// forwarder delivers WAL records to replicas and external remote-write endpoints.
// The WAL is retained until every destination has received it. Positions are saved periodically, so
// a crash may cause duplicates; writes are idempotent.
type forwarder struct {
	*env
	wal     *wal.Log
	stopped chan struct{} // closed when run returns
	writes  *prometheus.CounterVec
	sending sync.Map                    // URL to the time.Time at which the delivery in progress began
	refused *lru.Cache[delivery, error] // recent ones, for the writes that wait

	appended, advanced signal // a write waits for a replica; a position has changed

	mu        sync.Mutex
	positions map[string]wal.Position // next record to send, by redacted URL
	dirty     bool                    // modified since the last save

	// Segments before this one are never sent to replicas. They have been replicated already and
	// may contain samples that were deleted since.
	replicated atomic.Uint64
}

// delivery identifies a WAL record on its way to a destination.
type delivery struct {
	url string
	end wal.Position
}

func openForwarder(e *env, log *wal.Log) (*forwarder, error) {
	f := &forwarder{env: e, wal: log, stopped: make(chan struct{}), positions: map[string]wal.Position{}}
	f.writes = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_forward_writes_total",
		Help: "Writes forwarded to replica stores and external endpoints by outcome: stored or refused.",
	}, []string{"code"})
	f.refused, _ = lru.New[delivery, error](4096) // fails only for a size of 0
	f.writes.WithLabelValues("stored")
	f.writes.WithLabelValues("refused")
	e.registry.MustRegister(f.writes)
	return f, f.load()
}

// destinationInterval is how often the list of destinations is refreshed.
const destinationInterval = 5 * time.Second

func (f *forwarder) positionsFile() string { return filepath.Join(f.cfg.Dir, "forward.json") }

func (f *forwarder) replicatedFile() string { return filepath.Join(f.cfg.Dir, "copied.json") }

func (f *forwarder) load() error {
	positions, _, err := loadJSON[map[string]wal.Position](f.env, f.positionsFile())
	if err != nil {
		return err
	}
	maps.Copy(f.positions, positions)
	replicated, corrupt, err := loadJSON[uint64](f.env, f.replicatedFile())
	f.replicated.Store(replicated)
	if all := f.wal.Segments(); corrupt && err == nil && len(all) > 0 {
		return f.markReplicated(all[len(all)-1].Number) // the peers copy what they lack
	}
	return err
}

// run runs one sender per destination until ctx ends.
func (f *forwarder) run(ctx context.Context) {
	defer close(f.stopped)
	defer f.save()
	var senders push.SenderPool
	defer senders.Stop()
	for ctx.Err() == nil {
		t := f.cfg.Topology()
		if !t.Unjoined { // otherwise keep the replicas' positions
			all := slices.Concat(t.Replicas, f.cfg.Forward)
			f.setDestinations(all)
			senders.Set(all, func(ctx context.Context, url string) {
				f.forwardLoop(ctx, url, slices.Contains(t.Replicas, url))
			})
		}
		wait, cancel := context.WithTimeout(ctx, destinationInterval)
		for backoff.Sleep(wait, f.cfg.pollInterval/4) && f.cfg.Topology().Version == t.Version {
		}
		cancel()
	}
}

// setDestinations sets the destinations for which the WAL is retained.
func (f *forwarder) setDestinations(addrs []string) {
	f.mu.Lock()
	next := map[string]wal.Position{}
	for _, addr := range addrs {
		next[redactURL(addr)] = f.positions[redactURL(addr)]
	}
	f.dirty = f.dirty || !maps.Equal(f.positions, next)
	f.positions = next
	f.mu.Unlock()
	f.save()
}

func (f *forwarder) save() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.dirty {
		return
	}
	err := saveJSON(f.cfg.FS, f.positionsFile(), f.positions)
	f.dirty = err != nil
	if f.dirty {
		f.log.Warn("saving metrics forwarding positions failed; a restart may resend samples", zap.Error(err))
	}
}

// oldestNeededSegment returns the first segment that a destination has not fully received.
func (f *forwarder) oldestNeededSegment() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	first := uint64(math.MaxUint64)
	for _, at := range f.positions {
		first = min(first, at.Segment)
	}
	return first
}

// isStalled reports whether every replica has failed to take a write for the duration d.
func (f *forwarder) isStalled(d time.Duration) bool {
	replicas := f.cfg.Topology().Replicas
	return len(replicas) > 0 && allMatch(replicas, func(url string) bool {
		since, ok := f.sending.Load(url)
		return ok && time.Since(since.(time.Time)) > d
	})
}

var errUnreplicated = &statusError{
	http.StatusServiceUnavailable, "no second metrics store is taking writes; see 'benchfs cluster status'",
}

// awaitReplica waits until a replica has stored the WAL record that ends at end, so that the loss of
// this store cannot lose it. The error is errUnreplicated after a timeout, and has status 400 if all
// replicas have rejected it.
func (f *forwarder) awaitReplica(end wal.Position) error {
	f.appended.notify()
	timeout := time.After(f.cfg.replicaTimeout)
	for {
		advanced := f.advanced.next()
		if done, err := f.checkDelivery(f.cfg.Topology().Replicas, end); done {
			return err
		}
		select {
		case <-advanced:
		case <-time.After(f.cfg.pollInterval): // the replicas may change
		case <-timeout:
			return errUnreplicated
		case <-f.stopped:
			return errUnreplicated
		}
	}
}

// checkDelivery reports whether one of urls has stored a record, or all have rejected it.
func (f *forwarder) checkDelivery(urls []string, end wal.Position) (done bool, err error) {
	done = true
	for _, url := range urls {
		if f.position(url).Before(end) {
			done = false
		} else if refusal, ok := f.refused.Peek(delivery{url, end}); ok {
			err = badRequestf("stored by only one metrics store; another has %v", refusal)
		} else {
			return true, nil
		}
	}
	return done, err
}

// position returns the position of the next record for a destination.
func (f *forwarder) position(url string) wal.Position {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.positions[redactURL(url)]
}

// awaitReplication waits, with a timeout, until the replicas have received the segments before next.
// After it succeeds those writes are never replicated again, even after a crash or to a new
// replica.
func (f *forwarder) awaitReplication(ctx context.Context, next uint64) error {
	lagging := func(url string) bool { return f.isLagging(url, next) }
	ctx, cancel := context.WithTimeout(ctx, 3*destinationInterval)
	defer cancel()
	for slices.ContainsFunc(f.cfg.Topology().Replicas, lagging) {
		if !backoff.Sleep(ctx, f.cfg.pollInterval/4) {
			return errors.New("replication to another store is still pending; retry later")
		}
	}
	return f.markReplicated(next)
}

// isLagging reports whether a destination has yet to receive a record from before segment.
func (f *forwarder) isLagging(url string, segment uint64) (pending bool) {
	_, err := f.wal.Read(f.position(url), func(_ []byte, end wal.Position) error {
		pending = end.Segment < segment
		return fs.SkipAll
	})
	return pending || err != nil && !errors.Is(err, fs.SkipAll) // unreadable records may be sent later
}

// markReplicated durably excludes the segments before segment from replication.
func (f *forwarder) markReplicated(segment uint64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	segment = max(segment, f.replicated.Load())
	if err := saveJSON(f.cfg.FS, f.replicatedFile(), segment); err != nil {
		return err
	}
	f.replicated.Store(segment)
	return nil
}

// forwardLoop sends WAL records to one destination, in order, until ctx ends. A replica receives
// the writes that were sent only to this store. An external endpoint receives the writes that no
// other store forwards.
func (f *forwarder) forwardLoop(ctx context.Context, url string, isReplica bool) {
	send := push.Sender{Client: f.cfg.ForwardClient, Log: f.log.With(zap.String("addr", redactURL(url)))}
	if isReplica {
		send.Client = f.cfg.Client
	}
	name := redactURL(url)
	at := f.position(url)
	for {
		appended := f.appended.next()
		next, err := f.wal.Read(at, func(record []byte, next wal.Position) error {
			m, err := buildMessage(record, isReplica)
			if err != nil {
				f.log.Error("invalid metrics WAL record; not forwarding it", zap.Error(err))
			} else if m.Body != nil && (!isReplica || next.Segment >= f.replicated.Load()) {
				m.URL = url
				code := "stored"
				f.sending.Store(url, time.Now())
				err := f.deliverMessage(ctx, &send, m)
				f.sending.Delete(url)
				if ctx.Err() != nil {
					return ctx.Err()
				} else if err != nil {
					code = "refused"
					f.refused.Add(delivery{url, next}, err)
					send.Log.Warn("destination rejected forwarded metrics; dropping the batch", zap.Error(err))
				}
				f.writes.WithLabelValues(code).Inc()
			}
			f.mu.Lock()
			f.positions[name] = next
			f.dirty = true
			f.mu.Unlock()
			f.advanced.notify()
			return nil
		})
		at = next
		if err != nil && ctx.Err() == nil {
			f.log.Warn("reading the metrics WAL for forwarding failed; retrying", zap.Error(err))
		}
		select {
		case <-appended:
		case <-time.After(f.cfg.pollInterval):
		case <-ctx.Done():
			return
		}
	}
}

// signal wakes all goroutines that wait for an event. The zero value is ready for use.
type signal struct{ waiting atomic.Pointer[chan struct{}] }

// next returns a channel that the next call of notify closes.
func (s *signal) next() <-chan struct{} {
	for {
		if c := s.waiting.Load(); c != nil {
			return *c
		}
		s.waiting.CompareAndSwap(nil, new(make(chan struct{})))
	}
}

func (s *signal) notify() {
	if c := s.waiting.Swap(nil); c != nil {
		close(*c)
	}
}

// buildMessage converts a WAL record to a request. Body is nil if the record is not meant for this
// kind of destination.
func buildMessage(record []byte, isReplica bool) (m push.Message, err error) {
	h, body, err := parseRecord(record)
	scope, replicate := replicaScopes[h.scope]
	if err != nil || !replicate && (isReplica || h.scope != push.ScopePrimary) {
		return m, err
	}
	if isReplica {
		return push.Message{Body: slices.Clone(body), V2: h.v2, Scope: scope}, nil
	}
	b := getBuffer()
	defer writeBuffers.Put(b)
	if _, err := b.decodeRecord(record); err != nil {
		return m, err
	}
	// External endpoints get remote write 1.0: some acknowledge 2.0 requests but store nothing.
	b.series = make([]refEntry, len(b.request.Series))
	c := collector{}
	a := newAppender(&c, h.rejected)
	a.appendAll(b)
	for _, f := range append(b.request.Families, a.metadata...) {
		c.request.Metadata = append(c.request.Metadata, prompb.MetricMetadata{
			Type: prompb.FromMetadataType(f.Type), MetricFamilyName: f.Name, Help: f.Help, Unit: f.Unit,
		})
	}
	plain, err := c.request.Marshal()
	return push.Message{Body: snappy.Encode(nil, plain)}, err
}

// collector is a sampleSink that builds a remote write 1.0 request.
type collector struct {
	request prompb.WriteRequest
	last    labels.Labels
}

func (c *collector) Append(_ storage.SeriesRef, ls labels.Labels, p point) (storage.SeriesRef, error) {
	to := c.series(ls)
	switch {
	case p.h != nil:
		to.Histograms = append(to.Histograms, prompb.FromIntHistogram(p.t, p.h))
	case p.fh != nil:
		to.Histograms = append(to.Histograms, prompb.FromFloatHistogram(p.t, p.fh))
	default:
		to.Samples = append(to.Samples, prompb.Sample{Timestamp: p.t, Value: p.v})
	}
	for _, e := range p.exemplars {
		c.Exemplar(0, ls, e) // cannot fail
	}
	return 0, nil
}

func (c *collector) Exemplar(_ storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) error {
	to := c.series(ls)
	one := prompb.Exemplar{Labels: prompb.FromLabels(e.Labels, nil), Value: e.Value, Timestamp: e.Ts}
	to.Exemplars = append(to.Exemplars, one)
	return nil
}

// series returns the request's last series if it has labels ls, and appends a new one otherwise.
func (c *collector) series(ls labels.Labels) *prompb.TimeSeries {
	all := &c.request.Timeseries
	if len(*all) == 0 || !labels.Equal(ls, c.last) {
		c.last = ls
		*all = append(*all, prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)})
	}
	return &(*all)[len(*all)-1]
}

func (c *collector) Commit() error { return nil }

// deliverMessage sends m, splitting it if it exceeds MaxRequestBytes. Text and OTLP requests can
// grow past that limit when converted to remote write 2.0.
func (f *forwarder) deliverMessage(ctx context.Context, send *push.Sender, m push.Message) error {
	if n, err := snappy.DecodedLen(m.Body); err != nil || !m.V2 || n <= f.cfg.MaxRequestBytes {
		return send.Deliver(ctx, m)
	}
	plain, err := snappy.Decode(nil, m.Body)
	if err != nil {
		return err
	}
	var req writev2.Request
	if err := req.Unmarshal(plain); err != nil {
		return err
	}
	half := len(req.Timeseries) / 2
	if half == 0 {
		return send.Deliver(ctx, m)
	}
	var errs []error
	for _, series := range [][]writev2.TimeSeries{req.Timeseries[:half], req.Timeseries[half:]} {
		m.Body, err = encodeSeries(series, req.Symbols)
		if err != nil {
			return err
		}
		errs = append(errs, f.deliverMessage(ctx, send, m))
	}
	return errors.Join(errs...)
}

// encodeSeries returns a compressed request with only the symbols that series use. It rewrites
// their symbol references in place.
func encodeSeries(series []writev2.TimeSeries, symbols []string) ([]byte, error) {
	used := writev2.NewSymbolTable()
	move := func(ref *uint32) {
		if uint64(*ref) < uint64(len(symbols)) { // an invalid reference stays invalid
			*ref = used.Symbolize(symbols[*ref])
		}
	}
	for i := range series {
		s := &series[i]
		move(&s.Metadata.HelpRef)
		move(&s.Metadata.UnitRef)
		for j := range s.LabelsRefs {
			move(&s.LabelsRefs[j])
		}
		for _, e := range s.Exemplars {
			for j := range e.LabelsRefs {
				move(&e.LabelsRefs[j])
			}
		}
	}
	plain, err := (&writev2.Request{Symbols: used.Symbols(), Timeseries: series}).OptimizedMarshal(nil)
	return snappy.Encode(nil, plain), err
}
