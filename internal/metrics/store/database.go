package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// database holds the local samples. The TSDB keeps them in its in-memory head until they are compacted
// into blocks, so each write is logged before it is acknowledged and replayed at the next start.
// Locks are taken in the order head.checkMu, compactMu, ingestMu, newestMu.
type database struct {
	*env
	life         *lifecycle
	hurryQueries func() (done func()) // cancels the long queries that delay a compaction

	tsdb      *tsdb.DB
	wal       *wal.Log
	disk      *diskBudget
	history   *history
	families  *families
	forwarder *forwarder // decides how much of the WAL is retained
	closers   []func() error

	// Each write holds ingestMu for reading from its TSDB append through its WAL append.
	ingestMu     sync.RWMutex
	replayed     bool // replay is complete; until then writes go only to the WAL
	refs         *refCache
	activeSeries *admission.SeriesTable
	head         headUsage
	// earliest is the lowest timestamp written since the out-of-order head was emptied. The TSDB's own
	// bound is useless, because it assumes the whole out-of-order window.
	earliest atomic.Int64

	compactMu    sync.Mutex                // serializes checkpoints, merges, deletions, addBlock and dropBlock
	checkpointed time.Time                 // time of the last checkpoint
	headChunks   atomic.Int64              // bytes in the head's chunk files at the last checkpoint
	firstSegment atomic.Uint64             // first WAL segment that a replay would need
	backfilled   chan struct{}             // requests compaction of backfilled samples
	suspect      atomic.Bool               // a read or a compaction has failed; requests an early scrub
	deletions    atomic.Int64              // number of finished calls of deleteSeries
	deleted      atomic.Pointer[time.Time] // when deleteSeries last returned

	newestMu sync.Mutex
	newest   map[uint64]int64 // newest sample time by segment, milliseconds
}

// openDatabase locks and opens the store's files. Only writes are possible until replayWAL has returned.
func openDatabase(e *env, life *lifecycle, hurryQueries func() func()) (*database, error) {
	d := &database{
		env: e, life: life, hurryQueries: hurryQueries, history: newHistory(e), newest: map[uint64]int64{},
		refs: newRefCache(int(e.budget.allSeries / 1024)), backfilled: make(chan struct{}, 1),
	}
	d.disk = &diskBudget{env: e, walBytes: func() int64 { return d.wal.Bytes() }}
	d.activeSeries = admission.NewSeriesTable(admission.SeriesLimits{
		Series: e.cfg.MaxSeries, Labels: e.cfg.MaxLabels, LabelBytes: e.cfg.MaxLabelBytes,
		ExternalBytes: e.budget.externalSeries, RuleBytes: e.budget.ruleSeries, TotalBytes: e.budget.allSeries,
	}, e.rejections)
	d.earliest.Store(math.MaxInt64)
	if err := d.open(); err != nil {
		return nil, errors.Join(err, d.close())
	}
	return d, nil
}

// open acquires the resources and adds each to d.closers, so that close can undo a partial success.
func (d *database) open() (err error) {
	// The TSDB would lock the directory only when it opens. The steps before that already delete and move files,
	// which would wreck a store that is running there, so take its lock here instead.
	logger := newSlogLogger(d.log)
	lock, err := tsdbutil.NewDirLocker(d.cfg.Blocks, "tsdb", logger, nil)
	if err != nil {
		return err
	} else if err := lock.Lock(); err != nil {
		return fmt.Errorf("lock %s: %w", d.cfg.Blocks, err)
	}
	d.closers = append(d.closers, lock.Release)

	// The head's chunk files make sense only with the TSDB's own WAL, which is disabled. Replay rebuilds them.
	if err := os.RemoveAll(filepath.Join(d.cfg.Blocks, "chunks_head")); err != nil {
		return err
	}

	// Opening the TSDB fails on one corrupt block, and applies retention at once. So first move such blocks aside,
	// and load the disk usage and the clock that retention depends on.
	d.disk.measure()
	if err := (blockChecker{d.env, d.history}).prepareBlocks(); err != nil {
		return err
	}
	d.tsdb, err = tsdb.Open(d.cfg.Blocks, logger, d.registry, d.tsdbOptions(), nil)
	if err != nil {
		return fmt.Errorf("open TSDB in %s: %w", d.cfg.Blocks, err)
	}
	d.closers = append(d.closers, func() error {
		defer d.life.recoverPanic(nil) // Close writes head chunks and may panic; the WAL has their samples
		return d.tsdb.Close()
	})

	// A compaction must be coordinated with our WAL and with the free space, so only maintenanceLoop starts one.
	d.tsdb.DisableCompactions()

	// The families and the forwarder get no closer. The former keep no file open, and the latter's senders start
	// and end within forwarder.run.
	d.families, err = openFamilies(d.env)
	if err != nil {
		return fmt.Errorf("open metadata: %w", err)
	}
	d.wal, err = wal.Open(wal.Config{
		FS: d.cfg.FS, Dir: filepath.Join(d.cfg.Dir, walDir), NoSync: d.cfg.Durability == Write, Log: d.log,
	})
	if err != nil {
		return fmt.Errorf("open WAL: %w", err)
	}
	d.closers = append(d.closers, d.wal.Close)
	d.forwarder, err = openForwarder(d.env, d.wal)
	return err
}

// close undoes open in reverse order.
func (d *database) close() error {
	var errs []error
	if err := d.life.panicErr.Load(); err != nil {
		return *err // closing the TSDB after a panic could deadlock
	}
	for _, closer := range slices.Backward(d.closers) {
		errs = append(errs, closer())
	}
	d.closers = nil
	return errors.Join(errs...)
}

// Err returns the failure that stopped ingestion, or nil. Queries continue after a WAL failure, but
// not after a TSDB panic or a failed replay.
func (d *database) Err() error {
	if err := d.life.panicErr.Load(); err != nil {
		return *err
	}
	select {
	case <-d.life.opened:
	default:
		return d.wal.Err()
	}
	if d.life.openErr != nil {
		return d.life.openErr
	}
	return d.wal.Err()
}

// anyAge is an effectively unlimited out-of-order window for the TSDB. The store enforces the real
// window in minValidTime; the TSDB ignores the clock, so one future sample would make it reject all
// current ones.
const anyAge = 100 * 365 * 24 * time.Hour

// chunkSegmentBytes is preallocated for each new block; the default of 512 MiB may not fit.
func (c Config) chunkSegmentBytes() int64 { return min(max(c.MaxBytes/32, 1<<20), 64<<20) }

// tsdbOptions turns off all that the TSDB would do on its own initiative, and hooks in the store's budgets.
func (d *database) tsdbOptions() *tsdb.Options {
	c := d.cfg
	o := tsdb.DefaultOptions()

	// The TSDB's retention measures age from the newest block, so one future sample could delete all history.
	o.RetentionDuration = 0
	o.BlocksToDelete = func(blocks []*tsdb.Block) blockSet {
		return d.history.expiredBlocks(blocks, d.disk.findExcessBlocks(blocks))
	}

	// The callback tracks the memory of the head's series, and the compactor keeps merges within the budgets.
	o.SeriesLifecycleCallback = &d.head
	o.NewCompactorFunc = d.newCompactor

	// As in Prometheus, a block spans at most a tenth of the retention period or 31 days, since it expires as a
	// whole.
	o.MinBlockDuration = c.blockDuration.Milliseconds()
	o.MaxBlockDuration = max(o.MinBlockDuration, min(31*24*time.Hour, c.Retention/10).Milliseconds())

	// This holds even if out-of-order samples are disabled; anyAge says why the TSDB does not get the real window.
	o.OutOfOrderTimeWindow = anyAge.Milliseconds()
	o.WALSegmentSize = -1 // disabled: it is not synced before a write is acknowledged
	o.NoLockfile = true   // open holds the lock
	o.EnableExemplarStorage = true
	o.MaxExemplars = c.MaxExemplars
	o.MaxBlockChunkSegmentSize = c.chunkSegmentBytes()
	o.StripeSize = 1 << 11         // lock stripes; the default 1 << 14 costs 3 MB
	o.BlockReloadInterval = anyAge // maintenanceLoop reloads
	o.CompactionDelay = anyAge     // keeps Compact off the head; see flushOutOfOrder

	// Start timestamps need chunk encodings that can hold them. That changes the format on disk, so it is not the
	// default.
	if c.Experimental {
		o.EnableSTStorage = true
		o.EnableHistogramSTEncoding = true
		o.FloatChunkEncoding = chunkenc.EncXOR2
	}
	return o
}

// headSpan returns the times that the head may have samples for.
func (d *database) headSpan() span {
	h := d.tsdb.Head()
	late := closedSpan(max(h.MinOOOTime(), d.earliest.Load()), h.MaxOOOTime())
	return closedSpan(h.MinTime(), h.MaxTime()).extend(late)
}

// dropBlock quarantines a block of the open TSDB.
func (d *database) dropBlock(b *tsdb.Block, cause error) error {
	d.compactMu.Lock()
	defer d.compactMu.Unlock()
	if err := (blockChecker{d.env, d.history}).quarantine(b.Dir(), span{b.MinTime(), b.MaxTime()}, cause); err != nil {
		return err
	}
	if err := d.reloadBlocks(); err != nil {
		return err
	}

	// The TSDB closes only the blocks that it deletes itself. This one has merely vanished from its list.
	return b.Close()
}

// reloadBlocks makes the TSDB notice added and removed blocks, which it does only after a compaction.
func (d *database) reloadBlocks() error { return d.flushOutOfOrder() }

func (d *database) blocks() []*tsdb.Block { return d.tsdb.Blocks() }

// addBlock renames a copied block into place. It fails if the count of deletions has changed, because the
// copy might undo one.
func (d *database) addBlock(from, to string, deletions int64) error {
	d.compactMu.Lock()
	defer d.compactMu.Unlock()
	if d.deletions.Load() != deletions {
		return errDeleting
	}
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return errors.Join(vfs.OS.SyncDir(d.cfg.Blocks), d.reloadBlocks())
}

// deleteSeries writes tombstones for the selected samples.
func (d *database) deleteSeries(ctx context.Context, start, end int64, selectors [][]*labels.Matcher) error {
	d.compactMu.Lock()
	defer d.compactMu.Unlock()

	// A copy from a peer that began earlier may contain these samples. Counting the deletion before compactMu is
	// released makes addBlock refuse that copy. A failed deletion counts too, since it may have been partly done.
	defer func() {
		d.deleted.Store(new(time.Now()))
		d.deletions.Add(1)
	}()

	// Tombstones in the head are not logged, so after a crash, replay would restore the samples. Those of blocks
	// are durable.
	if err := d.flushHead(ctx); err != nil {
		return err
	}
	for _, selector := range selectors {
		// The TSDB deletes from all blocks concurrently, and each of its goroutines sorts the same slice of matchers in
		// place. One of them could then miss a matcher, and delete other series (Prometheus' pull request 19689).
		// Sorting does not write to a slice that is in order already.
		if err := d.sortMatchers(ctx, selector); err != nil {
			return fmt.Errorf("delete series: %w", err)
		}
		if err := d.tsdb.Delete(ctx, start, end, selector...); err != nil {
			return fmt.Errorf("delete series: %w", err)
		}
	}
	return nil
}

// sortMatchers puts matchers in the order in which the TSDB applies them. The TSDB does not export that order, so this
// looks the matchers up in the head, which sorts them as a side effect.
func (d *database) sortMatchers(ctx context.Context, matchers []*labels.Matcher) error {
	index, err := d.tsdb.Head().Index()
	if err != nil {
		return err
	}
	_, err = tsdb.PostingsForMatchers(ctx, index, matchers...)
	return errors.Join(err, index.Close())
}
