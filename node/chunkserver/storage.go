package chunkserver

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc/wire"
)

// StorageConfig holds the settings and dependencies of a [Storage].
type StorageConfig struct {
	DataDir      string                // base of relative target paths, and the default target
	Domain       string                // failure domain; may be empty
	ShortCircuit bool                  // let local clients read the data files directly
	CacheBytes   int64                 // chunk cache size, divided evenly among the targets
	Settings     func() config.Storage // current settings

	Identity *cluster.Identity
	FS       vfs.FS
	Now      func() time.Time
	Log      *zap.Logger
	Registry prometheus.Registerer
}

// Storage owns a node's targets and their caches. It does not depend on the metadata and is opened
// first, because recovering a target can change the boot ID that the node joins with.
type Storage struct {
	cfg        StorageConfig
	targets    []*target                 // as configured, including those that did not open; fixed
	shared     *shortcircuit.SharedState // nil if short-circuit reads are disabled
	cacheBytes atomic.Int64              // limit of all chunk caches together
	diskUsers  sync.WaitGroup            // goroutines that a hung disk may keep beyond [Server.Run]

	lastSurvey atomic.Pointer[wire.SurveySpaceRequest]
}

// OpenStorage opens all configured targets. A target that cannot be opened is logged and stays
// offline, without affecting the others.
func OpenStorage(cfg StorageConfig) *Storage {
	s := &Storage{cfg: cfg}
	s.cacheBytes.Store(cfg.CacheBytes)
	s.openSharedState()
	paths := cfg.Settings().Dirs
	if len(paths) == 0 {
		paths = []string{"."}
	}
	for _, path := range paths {
		if !filepath.IsAbs(path) {
			path = filepath.Join(cfg.DataDir, path)
		}
		t := &target{path: path, log: cfg.Log.With(zap.String("dir", path)), invalidateLocations: s.invalidateLocations}
		t.scrubber.wake = make(chan struct{}, 1)
		t.scrubber.reload = make(chan struct{}, 1)
		s.targets = append(s.targets, t)
	}

	// The list must be complete first, because openTarget divides the cache and the size limit by its length.
	for _, t := range s.targets {
		if err := s.openTarget(t); err != nil {
			t.fail(err)

			// A target that is marked corrupt may be wiped later. An errno means only that its files could not be
			// read, which may be temporary.
			t.corrupt = errors.Is(err, extent.ErrCorruptStore) && !errors.As(err, new(syscall.Errno))
		}
	}
	return s
}

// spillEarly is a switch, not a fault: it lets tests move checksums to disk without writing gigabytes.
var spillEarly = failpoint.New("chunk.checksums.spill-early")

func (s *Storage) openTarget(t *target) error {
	m, err := s.loadMarker(t)
	if err != nil {
		return err
	}
	driver := "sync"
	if s.cfg.Settings().UseIOUring {
		driver = s.cfg.Settings().IOUringDriver
	}
	residentGroups := 0
	if spillEarly.Pass() != nil {
		residentGroups = 1
	}
	// Use a private registry, so that a store that fails to open leaves no metrics registered.
	metrics := prometheus.NewRegistry()
	share := int64(len(s.targets))

	// The cache of attached data only borrows the space that chunks do not use, and the store reclaims it.
	t.blobs = blobcache.New(blobcache.Config{
		Dir:  t.path,
		Free: s.cfg.FS.Free,
		Limit: func() int64 {
			u := t.store.Usage()
			return u.Capacity - u.Used
		},
		Memory:  func() *cache.Store { return t.cache },
		OnEvict: func() { s.invalidateChunk(shortcircuit.CachedBlobs) },
		Borrow:  t.lendSpace,
	})
	disk, err := extent.Open(extent.Config{
		Dir: filepath.Join(t.path, "chunks"), MaxBytes: int64(s.cfg.Settings().MaxStorageGB*(1<<30)) / share,
		FS: s.cfg.FS, Now: s.cfg.Now, Driver: driver, Log: t.log.Named("chunkstore"), Registerer: metrics,
		OnRelocate: s.invalidateChunk, OnDataLoss: s.cfg.Identity.RecordDataLoss, ResidentGroups: residentGroups,
		Reclaim: t.blobs.Reclaim,
	})
	if err != nil {
		return fmt.Errorf("open chunk store: %w", err)
	}
	t.disk = disk
	t.device = findDevice(s.cfg.FS, t.path)
	t.space.Store(new(disk.Space()))
	t.cache = cache.New(disk, s.cacheBytes.Load()/share)
	t.store = chunkstore.Instrument(t.cache, metrics)
	metrics.MustRegister(spaceCollector{t}, localReadCollector{s, t}, newHungGauge(t))
	if s.cfg.Settings().ReserveSpace {
		t.refusedCredits = prometheus.NewCounter(prometheus.CounterOpts{
			Name: "benchfs_chunkserver_refused_credits_total", Help: "Times that a writer was told to wait for space.",
		})
		metrics.MustRegister(t.refusedCredits)
	}
	t.metrics = prometheus.WrapRegistererWith(prometheus.Labels{"dir": t.path}, s.cfg.Registry)
	if err := t.metrics.Register(metrics); err != nil {
		return err
	}

	// From now on, a missing store means lost data. Recording that before the store exists would turn a crash
	// during the first start into such a loss.
	if m.HasStore {
		return nil
	}
	m.HasStore = true
	return writeJSON(s.cfg.FS, markerFile(t.path), m)
}

// Close closes all targets. It waits for a hung disk: nothing may reopen a store that has I/O in flight.
func (s *Storage) Close() error {
	s.diskUsers.Wait()
	var errs []error
	for _, t := range slices.Backward(s.targets) {
		for _, _, busy := t.calls.Oldest(); busy; _, _, busy = t.calls.Oldest() {
			time.Sleep(watchInterval)
		}
		if t.store != nil {
			errs = append(errs, t.store.Close())
		}
	}
	if s.shared != nil {
		errs = append(errs, s.shared.Close())
	}
	return errors.Join(errs...)
}

func (s *Storage) targetID(m *placement.Map, t *target) (placement.TargetID, bool) {
	return t.findID(m, s.cfg.Identity.Self().ID)
}

// Directories implements [cluster.Storage].
func (s *Storage) Directories() (dirs []placement.Directory) {
	for _, t := range s.targets {
		if t.store != nil {
			dirs = append(dirs, t.describe(s.cfg.Domain, s.cfg.Settings().Weight))
		}
	}
	return dirs
}

// TargetUsage implements [cluster.Storage].
func (s *Storage) TargetUsage(m *placement.Map) (all []wire.TargetUsage) {
	for _, t := range s.targets {
		if id, ok := s.targetID(m, t); ok {
			all = append(all, t.usage(id))
		}
	}
	return all
}

// Usage implements [cluster.Storage].
func (s *Storage) Usage() (sum chunkstore.Usage) {
	for _, t := range s.targets {
		if t.store != nil {
			sum.Chunks += t.store.Usage().Chunks
		}
		if t.isHealthy() {
			u := t.measureSpace()
			sum.Capacity += u.Capacity
			sum.Used += u.Used
		}
	}
	return sum
}

// Fault implements [cluster.Storage].
func (s *Storage) Fault() string {
	for _, t := range s.targets {
		if fault := t.findFault(); fault != "" {
			return t.describeFault(fault)
		}
	}
	return ""
}

// ListBlobCaches returns each target's cache for attached sources, or nil in place of one whose disk is not healthy.
func (s *Storage) ListBlobCaches() []*blobcache.Cache {
	caches := make([]*blobcache.Cache, len(s.targets))
	for i, t := range s.targets {
		if t.isHealthy() {
			caches[i] = t.blobs
		}
	}
	return caches
}

// SetCacheSize sets the total size of the chunk caches.
func (s *Storage) SetCacheSize(bytes int64) {
	s.cacheBytes.Store(bytes)
	s.resizeCaches(bytes)
}

func (s *Storage) resizeCaches(bytes int64) {
	for _, t := range s.targets {
		if t.cache != nil {
			t.cache.Resize(bytes / int64(len(s.targets)))
		}
	}
}

// dropCaches evicts all cached file data, so that benchmarks read from disk.
func (s *Storage) dropCaches(context.Context, *wire.Empty) (*wire.Empty, error) {
	s.resizeCaches(0)
	s.resizeCaches(s.cacheBytes.Load())
	if s.shared != nil {
		s.shared.InvalidateAll()
	}
	for _, t := range s.targets {
		if t.disk != nil && !t.hung.Load() {
			t.disk.DropPageCache()
		}
	}
	return &wire.Empty{}, nil
}

// CacheZone returns the combined statistics of the chunk caches.
func (s *Storage) CacheZone() zones.Cache {
	return zones.Cache{
		Size: func() (limit, used int64) {
			for _, t := range s.targets {
				if t.cache != nil {
					used += t.cache.Bytes()
				}
			}
			return s.cacheBytes.Load(), used
		},
		Stats: func() (sum zones.CacheStats) {
			for _, t := range s.targets {
				if t.cache != nil {
					stats := t.cache.Stats()
					sum.Add(&stats)
				}
			}
			return sum
		},
	}
}
