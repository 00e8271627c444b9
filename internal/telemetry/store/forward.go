package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/wal"
)

// forwarding sends writes on, out of the journal, which is kept until all have them. What a destination has is noted now and
// then, so after a crash it may get some writes again; stores take that without harm.
type forwarding struct {
	writes *prometheus.CounterVec

	mu      sync.Mutex
	at      map[string]wal.Position // by address: where the next write for it is
	changed bool                    // since it was saved

	// Stores get nothing of the segments before this one: those have been copied, and may hold what was deleted since.
	copied atomic.Uint64
}

func newForwarding() *forwarding {
	f := &forwarding{at: map[string]wal.Position{}, writes: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_forward_writes_total",
		Help: "Writes that were sent on to other stores and larger systems, by what became of them: stored or refused.",
	}, []string{"code"})}
	f.writes.WithLabelValues("stored")
	f.writes.WithLabelValues("refused")
	return f
}

// forwardPause is how often the journal is looked at for what is new, and followPause how often the destinations are.
const (
	forwardPause = time.Second
	followPause  = 5 * time.Second
)

func (s *Store) forwardFile() string { return filepath.Join(s.cfg.Dir, "forward.json") }

func (s *Store) copiedFile() string { return filepath.Join(s.cfg.Dir, "copied.json") }

func (s *Store) readForwarded() error {
	var copied uint64
	err := errors.Join(s.readJSON(s.forwardFile(), &s.forwarding.at), s.readJSON(s.copiedFile(), &copied))
	s.forwarding.copied.Store(copied)
	return err
}

// readJSON decodes a file into what v points to, if it is there.
func (s *Store) readJSON(name string, v any) error {
	b, err := vfs.ReadFile(s.cfg.FS, name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	if err := json.Unmarshal(b, v); err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}
	return nil
}

// forwardAll sends writes to everyone who is to have them until the store closes.
func (s *Store) forwardAll() {
	running := map[string]context.CancelFunc{}
	var wait sync.WaitGroup
	for s.closing.Err() == nil {
		copies := s.cfg.Copies()
		all := slices.Concat(copies, s.cfg.Forward)
		s.follow(all)
		for url, stop := range running {
			if !slices.Contains(all, url) {
				stop()
				delete(running, url)
			}
		}
		for _, url := range all {
			if running[url] == nil {
				ctx, cancel := context.WithCancel(s.closing)
				running[url] = cancel
				wait.Go(func() { s.forward(ctx, url, slices.Contains(copies, url)) })
			}
		}
		select {
		case <-time.After(followPause):
		case <-s.closing.Done():
		}
	}
	for _, stop := range running {
		stop()
	}
	wait.Wait()
	s.saveForwarded()
}

// follow makes the given addresses those that writes are kept for.
func (s *Store) follow(addrs []string) {
	var all []string
	for _, addr := range addrs {
		all = append(all, public(addr))
	}
	f := s.forwarding
	f.mu.Lock()
	for url := range f.at {
		if !slices.Contains(all, url) {
			delete(f.at, url)
			f.changed = true
		}
	}
	for _, url := range all {
		if _, ok := f.at[url]; !ok {
			f.at[url] = wal.Position{}
		}
	}
	f.mu.Unlock()
	s.saveForwarded()
}

func (s *Store) saveForwarded() {
	f := s.forwarding
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.changed {
		return
	}
	b, err := json.Marshal(f.at)
	if err == nil {
		err = vfs.WriteFile(s.cfg.FS, s.forwardFile(), b, 0o640)
	}
	if f.changed = err != nil; f.changed {
		s.log.Warn("progress not saved, some metrics may be sent on twice", zap.Error(err))
	}
}

// wanted returns the first segment that somebody still has to get something of.
func (f *forwarding) wanted() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	first := uint64(math.MaxUint64)
	for _, at := range f.at {
		first = min(first, at.Segment)
	}
	return first
}

// awaitCopies returns when the other stores have their copies of all that was written so far, or with an error when that takes too long.
// None of that is copied again, neither after a crash nor to a store that is new.
func (s *Store) awaitCopies(ctx context.Context) error {
	next, err := s.cut()
	if err != nil {
		return err
	}
	lacks := func(url string) (some bool) {
		s.forwarding.mu.Lock()
		at := s.forwarding.at[public(url)]
		s.forwarding.mu.Unlock()
		_, err := s.journal.Read(at, func(_ []byte, behind wal.Position) error {
			some = behind.Segment < next
			return fs.SkipAll
		})
		return some || err != nil && !errors.Is(err, fs.SkipAll) // what cannot be read now may be sent later
	}
	ctx, cancel := context.WithTimeout(ctx, 3*followPause)
	defer cancel()
	for slices.ContainsFunc(s.cfg.Copies(), lacks) {
		select {
		case <-time.After(forwardPause / 4):
		case <-ctx.Done():
			return errors.New("another store has not got all its copies yet: repeat it later")
		}
	}
	return s.noteCopied(next)
}

// noteCopied ends the copying of the segments before the given one for good.
func (s *Store) noteCopied(segment uint64) error {
	f := s.forwarding
	f.mu.Lock()
	defer f.mu.Unlock()
	segment = max(segment, f.copied.Load())
	if err := vfs.WriteFile(s.cfg.FS, s.copiedFile(), fmt.Append(nil, segment), 0o640); err != nil {
		return err
	}
	f.copied.Store(segment)
	return nil
}

// forward sends one destination what it is to have, in order, until ctx ends. A store of the cluster gets copies of what only
// this one was sent, a larger system everything that no other store sends it.
func (s *Store) forward(ctx context.Context, url string, isStore bool) {
	f, send := s.forwarding, push.Sender{Client: s.cfg.ForwardClient, Log: s.log.With(zap.String("addr", public(url)))}
	if isStore {
		send.Client = s.cfg.Client
	}
	name := public(url)
	f.mu.Lock()
	at := f.at[name]
	f.mu.Unlock()
	for {
		next, err := s.journal.Read(at, func(record []byte, next wal.Position) error {
			m, err := s.message(record, isStore)
			if err != nil {
				s.log.Error("metrics not sent on", zap.Error(err))
			} else if m.Body != nil && (!isStore || next.Segment >= f.copied.Load()) {
				m.URL = url
				code := "stored"
				if err := s.deliver(ctx, &send, m); ctx.Err() != nil {
					return ctx.Err()
				} else if err != nil {
					code = "refused"
					send.Log.Warn("metrics given up", zap.Error(err))
				}
				f.writes.WithLabelValues(code).Inc()
			}
			f.mu.Lock()
			defer f.mu.Unlock()
			f.at[name], f.changed = next, true
			return nil
		})
		if at = next; err != nil && ctx.Err() == nil {
			s.log.Warn("journal not read, to be tried again", zap.Error(err))
		}
		select {
		case <-time.After(forwardPause):
		case <-ctx.Done():
			return
		}
	}
}

// message makes what is to be sent of a record. It has no body if that is nothing.
func (s *Store) message(record []byte, isStore bool) (m push.Message, err error) {
	h, body, err := readHead(record)
	scope, copied := copyScopes[h.scope]
	if err != nil || !copied && (isStore || h.scope != push.First) {
		return m, err
	}
	if isStore {
		return push.Message{Body: slices.Clone(body), V2: h.v2, Scope: scope}, nil
	}
	b := writes.Get().(*write)
	defer writes.Put(b)
	if _, err := b.unpack(record); err != nil {
		return m, err
	}
	// Larger systems get 1.0: some take 2.0 without a word and store nothing.
	b.series = make([]known, len(b.request.Series))
	c := collector{}
	a := appender{to: &c, oldest: math.MinInt64, latest: math.MaxInt64, known: math.MinInt64, skip: h.refused}
	a.all(b)
	for _, f := range append(b.request.Families, a.told...) {
		c.request.Metadata = append(c.request.Metadata, prompb.MetricMetadata{
			Type: prompb.FromMetadataType(f.Type), MetricFamilyName: f.Name, Help: f.Help, Unit: f.Unit,
		})
	}
	plain, err := c.request.Marshal()
	return push.Message{Body: snappy.Encode(nil, plain)}, err
}

// collector makes a request of remote write 1.0 of what is appended.
type collector struct {
	request prompb.WriteRequest
	last    labels.Labels
}

func (c *collector) Append(_ storage.SeriesRef, ls labels.Labels, _, t int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, opts storage.AOptions) (storage.SeriesRef, error) {
	to := c.series(ls)
	switch {
	case h != nil:
		to.Histograms = append(to.Histograms, prompb.FromIntHistogram(t, h))
	case fh != nil:
		to.Histograms = append(to.Histograms, prompb.FromFloatHistogram(t, fh))
	default:
		to.Samples = append(to.Samples, prompb.Sample{Timestamp: t, Value: v})
	}
	for _, e := range opts.Exemplars {
		c.Exemplar(0, ls, e) // cannot fail
	}
	return 0, nil
}

func (c *collector) Exemplar(_ storage.SeriesRef, ls labels.Labels, e exemplar.Exemplar) (storage.SeriesRef, error) {
	to := c.series(ls)
	to.Exemplars = append(to.Exemplars, prompb.Exemplar{Labels: prompb.FromLabels(e.Labels, nil), Value: e.Value, Timestamp: e.Ts})
	return 0, nil
}

// series returns the series of the request that has these labels, if it is the last, or else a new one.
func (c *collector) series(ls labels.Labels) *prompb.TimeSeries {
	all := &c.request.Timeseries
	if len(*all) == 0 || !labels.Equal(ls, c.last) {
		c.last = ls
		*all = append(*all, prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)})
	}
	return &(*all)[len(*all)-1]
}

func (c *collector) Commit() error { return nil }
