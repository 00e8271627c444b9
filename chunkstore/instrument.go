package chunkstore

import (
	"context"
	"errors"
	"io"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

type operation int

const (
	opRead operation = iota
	opWrite
	opTruncate
	opPunch
	opRemove
	opStat
	opWalk
	opMap
	opSync
	numOperations
)

var operationNames = [...]string{"read", "write", "truncate", "punch", "remove", "stat", "walk", "map", "sync"}

// outcomes maps errors to values of the "code" label. The first match counts, and the last entry is the default.
var outcomes = [...]struct {
	name string
	errs []error
}{
	{"ok", []error{nil, io.EOF}},
	{"not_found", []error{ErrNotFound}},
	{"corrupt", []error{ErrCorrupt}},
	{"failed", []error{ErrFailed}},
	{"no_space", []error{syscall.ENOSPC}},
	{"cancelled", []error{context.Canceled, context.DeadlineExceeded}},
	{"invalid", []error{syscall.EINVAL, syscall.EFBIG}},
	{"error", nil},
}

// outcomeOf returns an index into outcomes.
func outcomeOf(err error) (i int) {
	matches := func(target error) bool { return errors.Is(err, target) }
	for i < len(outcomes)-1 && !slices.ContainsFunc(outcomes[i].errs, matches) {
		i++
	}
	return i
}

// instrumented is a Store decorator that records metrics.
type instrumented struct {
	Store
	readBytes, writeBytes, corrupt *metrics.Counter

	counts  [numOperations][len(outcomes)]*metrics.Counter
	seconds [numOperations]*metrics.Histogram
}

// Instrument wraps store to record operation counts, latencies, payload bytes and chunks in reg.
func Instrument(store Store, reg prometheus.Registerer) Store {
	counters := func(name, help string, labels ...string) *metrics.CounterVec {
		c := metrics.NewCounterVec(prometheus.Opts{Name: "benchfs_chunkstore_" + name, Help: help}, labels...)
		reg.MustRegister(c)
		return c
	}
	s := &instrumented{
		Store:      store,
		readBytes:  counters("read_bytes_total", "Payload bytes read from chunks.").With(),
		writeBytes: counters("write_bytes_total", "Payload bytes written to chunks.").With(),
		corrupt:    counters("corrupt_sectors_total", "Sectors that failed checksum verification on read.").With(),
	}
	counts := counters("operations_total", "Chunk operations by outcome.", "op", "code")
	seconds := metrics.NewHistogramVec(metrics.HistogramOpts{
		Name: "benchfs_chunkstore_operation_seconds", Help: "Latency of chunk operations.",
	}, "op")

	// All series are looked up here, so that recording an operation costs an array index and an atomic add, with no
	// map lookup or lock on the data path.
	for op, name := range operationNames {
		s.seconds[op] = seconds.With(name)
		for code, outcome := range outcomes {
			s.counts[op][code] = counts.With(name, outcome.name)
		}
	}
	chunks := prometheus.GaugeOpts{Name: "benchfs_chunkstore_chunks", Help: "Chunks stored."}
	reg.MustRegister(seconds, prometheus.NewGaugeFunc(chunks, func() float64 { return float64(store.Usage().Chunks) }))
	return s
}

// observe records an operation that began at start, and returns err.
func (s *instrumented) observe(ctx context.Context, op operation, start time.Time, err error) error {
	elapsed := time.Since(start)
	s.seconds[op].Observe(int64(elapsed))
	zones.AddPhaseTime(ctx, zones.Disk, elapsed)
	s.counts[op][outcomeOf(err)].Inc()
	if corruption, ok := errors.AsType[*CorruptionError](err); ok {
		s.corrupt.Add(uint64(corruption.Range.Len / chunkmeta.SectorBytes))
	}
	return err
}

func (s *instrumented) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	start := time.Now()
	n, err := s.Store.ReadAt(ctx, id, p, off)
	s.readBytes.Add(uint64(n))
	return n, s.observe(ctx, opRead, start, err)
}

func (s *instrumented) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	start := time.Now()
	err := s.Store.WriteAt(ctx, id, stamp, p, off)
	if err == nil {
		s.writeBytes.Add(uint64(len(p)))
	}
	return s.observe(ctx, opWrite, start, err)
}

func (s *instrumented) Truncate(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, size int64) error {
	start := time.Now()
	return s.observe(ctx, opTruncate, start, s.Store.Truncate(ctx, id, stamp, size))
}

func (s *instrumented) Punch(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, off, n int64) error {
	start := time.Now()
	return s.observe(ctx, opPunch, start, s.Store.Punch(ctx, id, stamp, off, n))
}

func (s *instrumented) Remove(ctx context.Context, id chunkmeta.ID) error {
	start := time.Now()
	return s.observe(ctx, opRemove, start, s.Store.Remove(ctx, id))
}

func (s *instrumented) Stat(ctx context.Context, id chunkmeta.ID) (chunkmeta.Info, error) {
	start := time.Now()
	info, err := s.Store.Stat(ctx, id)
	return info, s.observe(ctx, opStat, start, err)
}

func (s *instrumented) Walk(ctx context.Context, after chunkmeta.ID, fn func(chunkmeta.Info) error) error {
	start := time.Now()
	var stop error // an error from fn ends the walk but is not a store failure
	err := s.Store.Walk(ctx, after, func(i chunkmeta.Info) error {
		stop = fn(i)
		return stop
	})
	outcome := err
	if stop != nil {
		outcome = nil
	}
	_ = s.observe(ctx, opWalk, start, outcome)
	return err
}

func (s *instrumented) Extents(ctx context.Context, id chunkmeta.ID, off, n int64) ([]chunkmeta.Extent, error) {
	start := time.Now()
	list, err := s.Store.Extents(ctx, id, off, n)
	return list, s.observe(ctx, opMap, start, err)
}

func (s *instrumented) Sync(ctx context.Context) error {
	start := time.Now()
	return s.observe(ctx, opSync, start, s.Store.Sync(ctx))
}
