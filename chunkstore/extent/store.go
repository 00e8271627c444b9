// Package extent is the on-disk implementation of [chunkstore.Store].
//
// Chunk data is stored as runs of 4 KiB sectors in a few large data files. An in-memory index maps
// each chunk to its runs and per-sector checksums, and is persisted as a checkpoint plus a journal.
// The checksums of large chunks later move to disk (checksums.go). Updates are copy-on-write, so
// committed data is never overwritten.
//
// The problem is to acknowledge writes without waiting for a flush, and still to recover a consistent state when
// power loss keeps an arbitrary part of them. These invariants solve it:
//
//   - Data is written before its journal record, and the record before the index changes. A process crash
//     therefore loses nothing that a reader has seen.
//   - A record holds the checksums of its data. Recovery verifies those after the last flush mark, and cuts the
//     journal at the first mismatch, which leaves a prefix of the history that includes all synced writes.
//   - Replaced sectors are not reused while a reader, a [Shadow] or that recovery could still need them.
//   - After a failed flush the disk's state is unknown, and no further mutation is accepted.
//
// Locks are taken in the order maintenanceMu, range locks, flusher.running, chunk.mu, journal.mu.
//
// [Store.WriteAt], in write.go, takes these steps:
//
//	rangelock.go     lock the affected sectors of the chunk
//	iobuffer.go      align the data, merging partial sectors with their old contents
//	mutation.go      drive the following steps (storeSectors, then commit)
//	staging.go       keep a partial last sector in memory; destage.go writes it later
//	allocator.go     allocate free sectors in the data files (datafiles.go)
//	pagecache.go     write small data through the page cache, or
//	driver.go        write large data with direct I/O
//	journal.go       append a record (record.go); the write now survives a process crash
//	chunk.go         point the chunk's index entry (index.go) at the new sectors
//	deferredfree.go  free the old sectors once that is safe
//
// [Store.Sync] makes writes durable with a group commit (flush.go). Reads are in read.go, recovery
// in load.go and replay.go, and background work in maintenance.go and checkpoint.go. See
// chunkstore/DESIGN.md for the rationale and docs/contributing/formats.md for the on-disk format.
package extent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/readhistory"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// Config configures a [Store].
type Config struct {
	Dir        string           // required; created if missing
	MaxBytes   int64            // capacity for chunk data; 0 means the size of the file system
	FS         vfs.FS           // nil means vfs.OS
	Now        func() time.Time // clock for chunk mtimes; nil means time.Now
	Driver     string           // "sync" (the default), "uring" or, with its build tag, "giouring"
	Log        *zap.Logger
	Registerer prometheus.Registerer
	// OnRelocate, if set, is called before the results of [Store.Locate] for a chunk become
	// invalid. It must not block.
	OnRelocate func(chunkmeta.ID)
	// OnDataLoss, if set, is called before Open rolls back unflushed mutations whose data is
	// missing, or if their records may have vanished in a remount. If it returns an error, Open fails.
	OnDataLoss func() error
	// Reclaim, if set, is called before the data files grow, so that a cache on the same file system can make room.
	// Its result is called afterwards.
	Reclaim func(bytes int64) (done func())
	// ResidentGroups is how many recently written groups of up to 4 MiB keep their checksums in
	// memory, at 4 KiB each. 0 means 2048.
	ResidentGroups int

	stageSectors, spillSectors int // override the constants in tests
}

// Validate returns all configuration errors, joined.
func (c Config) Validate() error {
	var errs []error
	if c.Dir == "" {
		errs = append(errs, errors.New("dir: required"))
	}
	if c.MaxBytes < 0 {
		errs = append(errs, fmt.Errorf("max_bytes: %d is negative", c.MaxBytes))
	}
	if c.ResidentGroups < 0 {
		errs = append(errs, fmt.Errorf("resident groups: %d is negative", c.ResidentGroups))
	}
	if c.Driver != "" && !slices.Contains(driverNames(), c.Driver) {
		errs = append(errs, fmt.Errorf("driver: %q is not one of %s", c.Driver, strings.Join(driverNames(), ", ")))
	}
	return errors.Join(errs...)
}

func (c Config) withDefaults() Config {
	c.FS = cmp.Or(c.FS, vfs.OS)
	if c.Log == nil {
		c.Log = zap.NewNop()
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	c.stageSectors = cmp.Or(c.stageSectors, stageSectors)
	c.spillSectors = cmp.Or(c.spillSectors, spillSectors)
	c.ResidentGroups = cmp.Or(c.ResidentGroups, residentGroups)
	if c.Registerer == nil {
		c.Registerer = prometheus.NewRegistry()
	}
	if c.OnDataLoss == nil {
		c.OnDataLoss = func() error { return nil }
	}
	if c.OnRelocate == nil {
		c.OnRelocate = func(chunkmeta.ID) {}
	}
	return c
}

// Store is an on-disk [chunkstore.Store]. Create one with [Open].
type Store struct {
	dir        string
	fsys       vfs.FS
	now        func() time.Time
	opened     time.Time
	onRelocate func(chunkmeta.ID)
	onDataLoss func() error
	journal    *journal
	logger     *zap.Logger
	driver     driver
	router     *writeRouter
	reads      *readhistory.History[chunkVersion]
	index      *index
	locks      rangeLocks
	alloc      *allocator
	staging    *stagingArea
	spills     *spillQueue
	deferred   deferredFree
	shadows    shadowSet

	capacity int64        // maximum sectors of chunk data
	used     atomic.Int64 // sectors owned by chunks or reserved by in-flight writes
	chunks   atomic.Int64

	transfers atomic.Uint64 // see CountTransfers

	flusher       groupCommit
	flushSeconds  prometheus.Histogram
	flushed       uint64             // journal position known to be durable; guarded by flusher.running
	durableMarker *vfs.DurableMarker // persists flushed, to detect a truncated journal
	written       atomic.Int64       // bytes since the last flush, weighted by bufferedWeight
	justSynced    atomic.Bool        // there has been no write since the last Sync

	maintenanceMu   sync.Mutex // serializes checkpoints, destaging, spilling and journal preallocation
	checkpoints     []uint64   // generations, oldest first
	checkpointBytes int64      // size of the newest checkpoint

	flushNow chan struct{} // signalled when written exceeds flushBytes
	stop     chan struct{}
	stopped  sync.WaitGroup
}

var _ chunkstore.Store = (*Store)(nil)

// Open opens and recovers the store in cfg.Dir, or creates one if the directory is empty. The
// caller must ensure exclusive access to the directory. The error wraps [ErrCorruptStore] if the
// store's files are corrupt or missing.
func Open(cfg Config) (_ *Store, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	if err := cfg.FS.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, err
	}
	_, total, err := cfg.FS.Free(cfg.Dir)
	if err != nil {
		return nil, err
	}
	capacity := total / sectorBytes
	if cfg.MaxBytes > 0 {
		capacity = min(capacity, cfg.MaxBytes/sectorBytes)
	}

	mountID := mountIDOf(cfg.FS, cfg.Dir)

	// The allocator's limit exceeds the capacity, because even an overwrite needs new sectors; see reserve.go.
	s := &Store{
		dir: cfg.Dir, fsys: cfg.FS, now: cfg.Now, opened: time.Now(), logger: cfg.Log, capacity: capacity,
		onRelocate: cfg.OnRelocate, onDataLoss: cfg.OnDataLoss,
		driver: newDriver(cfg.Driver, cfg.Log), index: newIndex(),
		journal: &journal{fsys: cfg.FS, dir: cfg.Dir, mountID: mountID, lowSpace: make(chan struct{}, 1)},
		alloc:   newAllocator(cfg, capacity+countReserve(capacity)),
		staging: newStagingArea(cfg.stageSectors), router: newWriteRouter(), reads: readhistory.New[chunkVersion](),
		spills: &spillQueue{minSectors: cfg.spillSectors, limit: cfg.ResidentGroups, full: make(chan struct{}, 1)},
		stop:   make(chan struct{}), flushNow: make(chan struct{}, 1),
	}
	s.locks.byChunk = map[chunkmeta.ID]*rangeLock{}

	// Recovery flushes, which needs the metrics. It changes chunks without their locks, so the background loops
	// start only after it.
	if err := errors.Join(s.registerMetrics(cfg.Registerer), s.load()); err != nil {
		return nil, errors.Join(fmt.Errorf("open chunk store %s: %w", cfg.Dir, err), s.closeFiles())
	}
	s.logger.Info("chunk store opened", zap.String("driver", s.driver.name()), zap.Int64("chunks", s.chunks.Load()))
	s.stopped.Go(s.flushLoop)
	s.stopped.Go(s.maintenanceLoop)
	return s, nil
}

func (s *Store) registerMetrics(reg prometheus.Registerer) error {
	s.flushSeconds = prometheus.NewHistogram(prometheus.HistogramOpts{
		Name:    "benchfs_chunkstore_flush_seconds",
		Help:    "Latency of flushing data files and journal to disk.",
		Buckets: prometheus.ExponentialBuckets(1.0/(1<<14), 2, 18), // to 8 s; 0.5 is the threshold of an alert
	})
	driver := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_chunkstore_driver_info", Help: "The I/O driver in use.",
		ConstLabels: prometheus.Labels{"driver": s.driver.name()},
	}, func() float64 { return 1 })
	return errors.Join(reg.Register(s.flushSeconds), reg.Register(driver))
}

// Sync implements [chunkstore.Store].
func (s *Store) Sync(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	defer s.justSynced.Store(true)
	return s.makeDurable(ctx)
}

// Usage implements [chunkstore.Store].
func (s *Store) Usage() chunkstore.Usage {
	used := s.used.Load() * sectorBytes
	return chunkstore.Usage{Capacity: s.capacity * sectorBytes, Used: used, Chunks: s.chunks.Load()}
}

// Space describes the file system of a store, in bytes.
type Space struct {
	Size      int64 // of the file system
	Allocated int64 // by the data files, whether or not chunks use it
	Spare     int64 // by which the data files can grow, unless others take it first
}

// Space measures the file system. If that fails, it reports no spare space.
func (s *Store) Space() Space {
	space := Space{Allocated: s.alloc.totalSectors() * sectorBytes}
	if free, total, err := s.fsys.Free(s.dir); err == nil {
		space.Size = total
		space.Spare = max(countSpareSectors(free, total), 0) * sectorBytes
	}
	return space
}

// Close flushes the store and closes its files. No other call may be in progress or follow.
func (s *Store) Close() error {
	close(s.stop)
	s.stopped.Wait()
	return errors.Join(s.flushWithMark(), s.closeFiles())
}

func (s *Store) closeFiles() error {
	s.staging.close()
	err := errors.Join(s.driver.close(), s.alloc.close(), s.durableMarker.Close())
	if s.journal.file != nil {
		err = errors.Join(err, s.journal.file.Close())
	}
	return err
}
