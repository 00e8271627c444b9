// Package store is a time series database with Prometheus' HTTP API: it takes series by remote write and answers PromQL.
//
// It embeds Prometheus' own storage and query engine. What it answered with 204 is on disk.
package store

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/rules"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/wal"
)

// Durability says when a write is answered.
type Durability string

const (
	Fsync Durability = "fsync" // when it is on disk: it survives a loss of power
	Write Durability = "write" // when the kernel has it: it survives the end of the process
)

// Config configures a Store.
type Config struct {
	Dir        string                // required
	FS         vfs.FS                // has Dir; nil means the operating system's
	Blocks     string                // directory for finished blocks, always on the operating system's file system; "" means Dir
	Now        func() time.Time      // nil means time.Now
	Log        *zap.Logger           // nil means none
	Registerer prometheus.Registerer // nil means none
	Version    string                // shown by status/buildinfo

	// Peers returns the addresses, as http://10.0.0.2:9180, of other stores whose series are to be found here too. It is
	// asked with each query. nil means none.
	Peers  func() []string
	Client *http.Client // to ask them; nil means http.DefaultClient

	// Copies returns the remote write addresses of the stores that get a copy of what was sent to this one only. It is asked now
	// and then. nil means none.
	Copies        func() []string
	Forward       []string     // remote write addresses of larger systems that get everything
	ForwardClient *http.Client // to reach those; nil means http.DefaultClient
	Archive       string       // storage that speaks S3 and gets a copy of every block, as https://HOST/BUCKET/PREFIX; "" means none

	Rules RuleConfig

	Retention time.Duration // how long samples are kept; 0 means 15 days
	MaxBytes  int64         // bytes of blocks beyond which the oldest go; 0 means no limit

	ForwardBytes int64 // of the journal kept for those who did not get their part yet; 0 means 1 GiB
	MinFreeBytes int64 // of the disk, below which nothing is taken; 0 means 128 MiB

	Durability      Durability    // "" means Fsync
	OutOfOrder      time.Duration // how far a sample may lie behind the newest; 0 means 24 h, below 0 means not at all
	Future          time.Duration // how far a sample may lie ahead of the clock; 0 means 10 min
	MaxRequestBytes int           // of a write, unpacked; 0 means 10 MiB
	BufferSamples   int           // samples in writes not yet answered, beyond which more are refused; 0 means 100,000
	MaxExemplars    int64         // kept in memory; 0 means 10,000

	Admin bool // series may be deleted and blocks copied over HTTP
	// Experimental turns on what Prometheus is still trying out and that changes answers or formats: start times of samples are kept and
	// used, and names are removed from results last.
	Experimental bool

	MaxSamples   int           // samples a query may hold in memory; 0 means 50 million
	QueryTimeout time.Duration // 0 means 2 min
	MaxQueries   int           // at once; 0 means 20

	MaxResponseBytes int // of an answer in JSON; 0 means 256 MiB

	blockDuration time.Duration // of the head; 0 means 2 h
	upkeep        time.Duration // between two tidyings; 0 means 1 min
	settleBytes   int64         // of the journal, above which Close makes blocks; 0 means 8 MiB, which take about a second to read
	splitSteps    int           // at least 2: the engine treats a range of one step apart
}

func (c Config) withDefaults() Config {
	c.Log = cmp.Or(c.Log, zap.NewNop())
	c.Blocks = cmp.Or(c.Blocks, c.Dir)
	if c.FS == nil {
		c.FS = vfs.OS
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	c.Client = cmp.Or(c.Client, http.DefaultClient)
	c.Retention = cmp.Or(c.Retention, 15*24*time.Hour)
	if c.Copies == nil {
		c.Copies = func() []string { return nil }
	}
	if c.Rules.Stores == nil {
		c.Rules.Stores = func() []string { return []string{""} }
	}
	c.ForwardBytes = cmp.Or(c.ForwardBytes, 1<<30)
	c.MinFreeBytes = cmp.Or(c.MinFreeBytes, 128<<20)
	c.Durability = cmp.Or(c.Durability, Fsync)
	c.OutOfOrder = max(cmp.Or(c.OutOfOrder, 24*time.Hour), 0)
	c.Future = cmp.Or(c.Future, 10*time.Minute)
	c.MaxRequestBytes = cmp.Or(c.MaxRequestBytes, 10<<20)
	c.BufferSamples = cmp.Or(c.BufferSamples, 100_000)
	c.MaxExemplars = cmp.Or(c.MaxExemplars, 10_000)
	c.MaxSamples = cmp.Or(c.MaxSamples, 50_000_000)
	c.QueryTimeout = cmp.Or(c.QueryTimeout, 2*time.Minute)
	c.MaxQueries = cmp.Or(c.MaxQueries, 20)
	c.MaxResponseBytes = cmp.Or(c.MaxResponseBytes, 256<<20)
	c.upkeep = cmp.Or(c.upkeep, time.Minute)
	c.settleBytes = cmp.Or(c.settleBytes, 8<<20)
	c.splitSteps = cmp.Or(c.splitSteps, splitSteps)
	c.blockDuration = cmp.Or(c.blockDuration, time.Duration(tsdb.DefaultBlockDuration)*time.Millisecond)
	return c
}

// Validate reports every value that cannot be.
func (c Config) Validate() error {
	var errs []error
	if c.Dir == "" {
		errs = append(errs, errors.New("dir: required"))
	}
	if c.Durability != "" && c.Durability != Fsync && c.Durability != Write {
		errs = append(errs, fmt.Errorf("durability: %q is neither %q nor %q", c.Durability, Fsync, Write))
	}
	for name, v := range map[string]int64{
		"retention": int64(c.Retention), "max_bytes": c.MaxBytes, "future": int64(c.Future),
		"max_request_bytes": int64(c.MaxRequestBytes), "buffer_samples": int64(c.BufferSamples),
	} {
		if v < 0 {
			errs = append(errs, fmt.Errorf("%s: %d is below 0", name, v))
		}
	}
	return errors.Join(errs...)
}

// Store is an open time series database.
type Store struct {
	cfg      Config
	log      *zap.Logger
	parser   parser.Parser
	refs     *refs
	buffered atomic.Int64 // samples in writes not yet answered
	memory   atomic.Int64 // bytes of their bodies
	began    time.Time
	keep     atomic.Int64         // retention, a time.Duration
	own      *prometheus.Registry // metrics of the database and the engine

	gate
	intake
	forwarding *forwarding
	archive    *archive // nil means none
	db         *tsdb.DB
	families   *families
	engine     *promql.Engine
	rules      *rules.Manager // set before the gate opens
	closers    []func() error
}

// lookback is how old the newest sample of a series may be, before the series counts as gone.
const lookback = 5 * time.Minute

// openWait is how long Open waits for the journal to be read, so that a small store answers queries at once.
const openWait = 200 * time.Millisecond

// Open opens the store in cfg.Dir, which it makes if need be and locks. From then on it takes writes. Reading a long journal
// takes time: until the end of that, the handler keeps queries waiting for some seconds and then answers 503, and Ready tells
// more.
func Open(cfg Config) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	s := &Store{
		cfg: cfg, log: cfg.Log, refs: newRefs(maxRefs), began: cfg.Now(), gate: newGate(), intake: intake{newest: map[uint64]int64{}, hasPast: make(chan struct{}, 1)}, forwarding: newForwarding(),
		own: prometheus.NewRegistry(), parser: newParser(),
	}
	s.keep.Store(int64(cfg.Retention))
	files, err := cfg.Rules.Check()
	if err != nil {
		return nil, err
	}
	if cfg.Archive != "" {
		if s.archive, err = newArchive(cfg.Archive); err != nil {
			return nil, fmt.Errorf("archive: %w", err)
		}
		s.own.MustRegister(s.archive.blocks)
	}
	if err := s.start(); err != nil {
		return nil, errors.Join(err, s.stop())
	}
	s.inside.Go(s.forwardAll)
	go func() {
		err := s.replay()
		if err == nil {
			err = s.newRules(files)
		}
		if err != nil && !errors.Is(err, errClosed) {
			s.log.Error("metrics store does not open", zap.Error(err))
		} else if err == nil {
			s.inside.Go(s.upkeep)
			s.inside.Go(s.runRules)
			if s.archive != nil {
				s.inside.Go(s.archiveBlocks)
			}
		}
		s.open(err)
	}()
	select {
	case <-s.opened:
		if s.failure != nil {
			return nil, errors.Join(s.failure, s.Close())
		}
	case <-time.After(openWait):
	}
	return s, nil
}

// newParser returns a parser for all of PromQL, also what Prometheus has behind flags: that changes no other query.
func newParser() parser.Parser {
	return parser.NewParser(parser.Options{
		EnableExperimentalFunctions: true, ExperimentalDurationExpr: true, EnableExtendedRangeSelectors: true, EnableBinopFillModifiers: true,
	})
}

// start opens everything that lies on disk.
func (s *Store) start() (err error) {
	logger := slogTo(s.log)
	if err := errors.Join(os.MkdirAll(s.cfg.Blocks, 0o750), vfs.MakeDir(s.cfg.FS, s.cfg.Dir, 0o750)); err != nil {
		return err
	}
	lock, err := tsdbutil.NewDirLocker(s.cfg.Blocks, "tsdb", logger, nil)
	if err == nil {
		err = lock.Lock()
	}
	if err != nil {
		return fmt.Errorf("lock %s: %w", s.cfg.Blocks, err)
	}
	s.closers = append(s.closers, lock.Release)
	if err := os.RemoveAll(filepath.Join(s.cfg.Blocks, "chunks_head")); err != nil { // the database's memory, which is filled afresh
		return err
	}
	if s.db, err = tsdb.Open(s.cfg.Blocks, logger, s.own, s.tsdbOptions(), nil); err != nil {
		return fmt.Errorf("open time series in %s: %w", s.cfg.Blocks, err)
	}
	s.closers = append(s.closers, func() error {
		defer s.rescue() // it writes chunks, which nobody needs: the journal has their samples
		return s.db.Close()
	})
	s.db.DisableCompactions() // upkeep does it
	if s.families, err = openFamilies(s.cfg.FS, filepath.Join(s.cfg.Dir, "families.json")); err != nil {
		return fmt.Errorf("open metadata: %w", err)
	}
	if s.journal, err = wal.Open(wal.Config{
		FS: s.cfg.FS, Dir: filepath.Join(s.cfg.Dir, "journal"), NoSync: s.cfg.Durability == Write, Log: s.log,
	}); err != nil {
		return fmt.Errorf("open journal: %w", err)
	}
	s.closers = append(s.closers, s.journal.Close)
	if err := s.readForwarded(); err != nil {
		return err
	}
	s.own.MustRegister(s.forwarding.writes)
	s.engine = promql.NewEngine(promql.EngineOpts{
		Logger: logger, Reg: s.own, MaxSamples: s.cfg.MaxSamples, Timeout: s.cfg.QueryTimeout, LookbackDelta: lookback,
		ActiveQueryTracker: make(querySlots, s.cfg.MaxQueries), Parser: s.parser,
		NoStepSubqueryIntervalFn: func(int64) int64 { return time.Minute.Milliseconds() },
		EnableAtModifier:         true, EnableNegativeOffset: true,
		EnableDelayedNameRemoval: s.cfg.Experimental, UseStartTimestamps: s.cfg.Experimental,
	})
	s.closers = append(s.closers, s.engine.Close)
	if reg := s.cfg.Registerer; reg != nil {
		s.closers = append(s.closers, func() error { reg.Unregister(s.own); return nil })
		err = reg.Register(s.own)
	}
	return err
}

// stop closes what start opened, the last first.
func (s *Store) stop() error {
	var errs []error
	if err := s.broken.Load(); err != nil {
		return *err // closing the database might wait for a lock for ever
	}
	for _, closer := range slices.Backward(s.closers) {
		errs = append(errs, closer())
	}
	s.closers = nil
	return errors.Join(errs...)
}

// anyAge is how late the database takes samples. The store itself refuses what is too old, by its clock as well: one sample
// from the future would otherwise make the database refuse all others until then.
const anyAge = 100 * 365 * 24 * time.Hour

// outOfOrder returns how late the database takes samples once the journal was read.
func (c Config) outOfOrder() int64 {
	if c.OutOfOrder == 0 {
		return 0
	}
	return anyAge.Milliseconds()
}

func (s *Store) tsdbOptions() *tsdb.Options {
	c, o := s.cfg, tsdb.DefaultOptions()
	o.RetentionDuration, o.BlocksToDelete = 0, s.expired
	o.MaxBytes = c.MaxBytes
	o.MinBlockDuration = c.blockDuration.Milliseconds()
	o.MaxBlockDuration = max(o.MinBlockDuration, min(31*24*time.Hour, c.Retention/10).Milliseconds())
	o.OutOfOrderTimeWindow = anyAge.Milliseconds()
	o.WALSegmentSize = -1 // none: there is the journal
	o.NoLockfile = true
	o.EnableExemplarStorage, o.MaxExemplars = true, c.MaxExemplars
	o.MaxBlockChunkSegmentSize = 64 << 20              // reserved while a block is written; the usual 512 MiB are not there on a disk that is nearly full
	o.StripeSize = 1 << 11                             // locks; the usual 1 << 14 cost 3 MB
	o.BlockReloadInterval = 100 * 365 * 24 * time.Hour // upkeep does it
	o.CompactionDelay = anyAge                         // so Compact only merges blocks: it would move late samples while more come, see flushLate
	if c.Experimental {
		o.EnableSTStorage, o.EnableHistogramSTEncoding, o.FloatChunkEncoding = true, true, chunkenc.EncXOR2
	}
	return o
}

// SetRetention changes how long samples are kept, from the next compaction on.
func (s *Store) SetRetention(d time.Duration) error {
	if d <= 0 {
		return fmt.Errorf("retention: %s is not above 0", d)
	}
	if err := s.Ready(s.closing); err != nil {
		return err
	}
	keep := config.TSDBRetentionConfig{}
	setInt(&keep.Size, s.cfg.MaxBytes)
	s.keep.Store(int64(d))
	return s.db.ApplyConfig(&config.Config{StorageConfig: config.StorageConfig{
		TSDBConfig:      &config.TSDBConfig{OutOfOrderTimeWindow: s.cfg.outOfOrder(), Retention: &keep},
		ExemplarsConfig: &config.ExemplarsConfig{MaxExemplars: s.cfg.MaxExemplars},
	}})
}

// expired returns the blocks that are to go. The database would compare their age with the newest block only, so that one sample
// from the future removed all others.
func (s *Store) expired(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	gone := map[ulid.ULID]struct{}{}
	if s.db != nil { // it is open
		gone = tsdb.DefaultBlocksToDelete(s.db)(blocks)
	}
	newest := s.cfg.Now().UnixMilli()
	if len(blocks) > 0 {
		newest = min(newest, slices.MaxFunc(blocks, func(a, b *tsdb.Block) int { return cmp.Compare(a.MaxTime(), b.MaxTime()) }).MaxTime())
	}
	for _, b := range blocks {
		if newest-b.MaxTime() >= time.Duration(s.keep.Load()).Milliseconds() {
			gone[b.Meta().ULID] = struct{}{}
		}
	}
	return gone
}

// setInt sets an integer whose type's name lies in a module that is not ours to import.
func setInt[T ~int64](p *T, v int64) { *p = T(v) }

// Handler returns the HTTP API: paths that begin with /api/v1/, and /federate.
func (s *Store) Handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /api/v1/write", s.handleWrite)
	mux.HandleFunc("POST /api/v1/import/prometheus", s.handleImport)
	mux.HandleFunc("POST /api/v1/otlp/v1/metrics", s.handleOTLP)
	mux.Handle("POST /api/v1/read", s.whenRead(http.HandlerFunc(s.handleRead)))
	mux.Handle("GET /federate", s.whenRead(http.HandlerFunc(s.handleFederate)))
	for path, answer := range map[string]answer{
		"query":               s.query,
		"query_range":         s.queryRange,
		"query_exemplars":     s.queryExemplars,
		"format_query":        s.formatQuery,
		"parse_query":         s.parseQuery,
		"series":              s.series,
		"labels":              s.labelNames,
		"label/{name}/values": s.labelValues,
		"metadata":            s.metadata,
		"rules":               s.ruleGroups,
		"alerts":              s.alerts,
		"status/buildinfo":    s.buildInfo,
		"status/runtimeinfo":  s.runtimeInfo,
		"status/tsdb":         s.tsdbStatus,
	} {
		mux.Handle("GET /api/v1/"+path, s.whenRead(s.answers(answer)))
		mux.Handle("POST /api/v1/"+path, s.whenRead(s.answers(answer)))
	}
	for path, answer := range map[string]answer{
		"delete_series": twice(s.everywhere(s.deleteSeries)), "clean_tombstones": s.everywhere(s.cleanTombstones), "snapshot": s.snapshot,
	} {
		mux.Handle("POST /api/v1/admin/tsdb/"+path, s.whenRead(s.answers(s.admin(answer))))
		mux.Handle("PUT /api/v1/admin/tsdb/"+path, s.whenRead(s.answers(s.admin(answer))))
	}
	return s.guard(mux)
}

// Close ends the requests and closes the store.
func (s *Store) Close() error {
	if !s.shut() {
		return nil
	}
	s.settle()
	return s.stop()
}
