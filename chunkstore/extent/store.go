// Package extent keeps chunks on a disk. Their bytes lie in a few large data files in runs of whole sectors, large writes past the
// page cache; an index log says which run holds what, with a checksum for every sector. Nothing that was committed is ever
// overwritten: a change goes to free sectors, then its record into the log, and the sectors it replaces are free once that is
// durable. See docs/formats.md for what is on the disk.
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
	"github.com/benchfs/benchfs/internal/vfs"
)

// Config says where a store lies and how it works.
type Config struct {
	Dir        string           // required; made when missing
	MaxBytes   int64            // of chunks; 0 means as much as the file system holds
	FS         vfs.FS           // nil means the operating system's
	Now        func() time.Time // for the chunks' time stamps; nil means time.Now
	Driver     string           // "sync" (the default) or "uring"
	Log        *zap.Logger
	Registerer prometheus.Registerer
	// Moved is called before what [Store.Locate] told of a chunk ends to be true; nil means that nobody wants to know. It must not wait.
	Moved func(chunkstore.ID)
	// Losing is called before Open takes back changes that were never flushed, because their data is gone; nil means that nobody wants to know.
	Losing func() error

	stageSectors int // tests make the stage small
}

// Validate reports every fault of the configuration.
func (c Config) Validate() error {
	var errs []error
	if c.Dir == "" {
		errs = append(errs, errors.New("dir: required"))
	}
	if c.MaxBytes < 0 {
		errs = append(errs, fmt.Errorf("max_bytes: %d is negative", c.MaxBytes))
	}
	if c.Driver != "" && !slices.Contains(driverNames(), c.Driver) {
		errs = append(errs, fmt.Errorf("driver: %q is none of %s", c.Driver, strings.Join(driverNames(), ", ")))
	}
	return errors.Join(errs...)
}

func (c Config) withDefaults() Config {
	if c.FS == nil {
		c.FS = vfs.OS
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Log == nil {
		c.Log = zap.NewNop()
	}
	c.stageSectors = cmp.Or(c.stageSectors, stageSectors)
	if c.Registerer == nil {
		c.Registerer = prometheus.NewRegistry()
	}
	if c.Losing == nil {
		c.Losing = func() error { return nil }
	}
	if c.Moved == nil {
		c.Moved = func(chunkstore.ID) {}
	}
	return c
}

// Store is a [chunkstore.Store] on a disk. Make one with [Open].
type Store struct {
	dir     string
	fsys    vfs.FS
	now     func() time.Time
	moved   func(chunkstore.ID)
	losing  func() error
	log     *journal
	logger  *zap.Logger
	driver  driver
	lanes   *lanes
	index   *index
	gates   gates
	space   *space
	stage   *stage
	rest    rest
	metrics *metrics

	capacity int64        // sectors that chunks may have
	used     atomic.Int64 // sectors that they have, or are about to
	chunks   atomic.Int64

	flusher flusher
	flushed uint64       // log position known to be durable; flusher.running is held for it
	witness *vfs.Witness // of that
	written atomic.Int64 // bytes since the last flush

	upkeep          sync.Mutex // held by what happens in the background
	checkpoints     []uint64   // generations, oldest first
	checkpointBytes int64      // of the newest

	heavy   chan struct{} // receives when much was written since the last flush
	stop    chan struct{}
	stopped sync.WaitGroup
}

var _ chunkstore.Store = (*Store)(nil)

// Open opens the store in a directory, or makes one in an empty directory. Only one may be open at a time.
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
	s := &Store{
		dir: cfg.Dir, fsys: cfg.FS, now: cfg.Now, moved: cfg.Moved, losing: cfg.Losing, logger: cfg.Log, driver: newDriver(cfg.Driver, cfg.Log), index: newIndex(), capacity: capacity,
		log:   &journal{fsys: cfg.FS, dir: cfg.Dir, era: eraOf(cfg.FS, cfg.Dir), short: make(chan struct{}, 1)},
		space: newSpace(cfg.FS, cfg.Dir, capacity+min(max(capacity/64, 4<<20/sectorBytes), 256<<20/sectorBytes)),
		stage: newStage(cfg.stageSectors), lanes: newLanes(),
		metrics: newMetrics(), stop: make(chan struct{}), heavy: make(chan struct{}, 1),
	}
	s.gates.open = map[chunkstore.ID]*gate{}
	if err := errors.Join(s.load(), cfg.Registerer.Register(s.metrics.flushes)); err != nil {
		return nil, errors.Join(fmt.Errorf("open chunk store %s: %w", cfg.Dir, err), s.closeFiles())
	}
	s.stopped.Go(s.tend)
	s.stopped.Go(s.tidy)
	return s, nil
}

// Sync implements [chunkstore.Store].
func (s *Store) Sync(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	return s.flusher.share(ctx, s.flush)
}

// Usage implements [chunkstore.Store].
func (s *Store) Usage() chunkstore.Usage {
	return chunkstore.Usage{Capacity: s.capacity * sectorBytes, Used: s.used.Load() * sectorBytes, Chunks: s.chunks.Load()}
}

// Room returns how many bytes more it can take now: less than [Store.Usage] leaves when others have filled its file system.
func (s *Store) Room() int64 {
	spare, err := s.space.spare()
	if err != nil {
		return 0
	}
	return max(min(s.capacity, s.space.total()+max(spare, 0))-s.used.Load(), 0) * sectorBytes
}

// Close makes everything durable and closes the files. Nothing else may use the store any more.
func (s *Store) Close() error {
	close(s.stop)
	s.stopped.Wait()
	return errors.Join(s.settle(), s.closeFiles())
}

func (s *Store) closeFiles() error {
	s.stage.close()
	err := errors.Join(s.driver.close(), s.space.close(), s.witness.Close())
	if s.log.file != nil {
		err = errors.Join(err, s.log.file.Close())
	}
	return err
}
