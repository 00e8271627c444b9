package push

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/wal"
)

// Config configures a [Pusher].
type Config struct {
	// Registry is the source of metrics. If it is also a Registerer, the pusher registers its own
	// metrics with it.
	Registry prometheus.Gatherer
	// Select, if set, withholds the idle series from a push; see [metrics.Selector]. When one becomes
	// active, its preceding samples are sent as well, so that rate() sees the first change.
	Select func(all []*dto.MetricFamily) (active, idle []*dto.MetricFamily)
	// URLs returns the stores' remote write endpoints, such as http://127.0.0.1:9180/api/v1/write.
	// It is called several times a second.
	URLs func() []string
	// V1 selects remote write 1.0 without native histograms, for stores other than our own.
	// Such writes have [ScopeDefault], so any node accepts them and has them replicated.
	V1       bool
	Interval time.Duration     // 0 means 10 s
	Labels   map[string]string // default labels, such as instance and job
	Dir      string            // spool directory, used exclusively; required
	MaxBytes int64             // spool size limit; 0 means 128 MiB
	Log      *zap.Logger       // nil disables logging
	Client   *http.Client      // nil means http.DefaultClient
	FS       vfs.FS            // nil means vfs.OS
	Now      func() time.Time  // nil means time.Now
}

// Pusher periodically sends a registry to the metrics stores using remote write 2.0. Every store
// receives every batch in order. Batches stay in the spool, across restarts, until all stores have
// acknowledged them, so an outage loses no samples unless the spool fills up.
type Pusher struct {
	cfg     Config
	log     *zap.Logger
	batches *prometheus.CounterVec

	ready    chan struct{} // closed once Run has set spool and follower
	spool    *spool
	follower *wal.Follower

	mu   sync.Mutex // held from gathering to spooling, so that batches are in timestamp order; guards the rest
	last int64      // timestamp of the last batch, in Unix milliseconds

	baselines *baselines
}

// NewPusher returns a pusher. Call [Pusher.Run] to start it.
func NewPusher(cfg Config) *Pusher {
	cfg.Interval = cmp.Or(cfg.Interval, timing.PushInterval)
	cfg.MaxBytes = cmp.Or(cfg.MaxBytes, defaultSpoolBytes)
	if cfg.Log == nil {
		cfg.Log = zap.NewNop()
	}
	cfg.FS = cmp.Or[vfs.FS](cfg.FS, vfs.OS)
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	p := &Pusher{cfg: cfg, log: cfg.Log, ready: make(chan struct{}), baselines: newBaselines(cfg.Now().UnixMilli())}
	p.batches = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_push_batches_total",
		Help: "Metric batches by outcome: stored, refused (rejected by a store), " +
			"corrupt (unreadable in the spool) or dropped (spool full or not writable).",
	}, []string{"code"})

	// Create the series at zero, so that rate() sees the first failure.
	for _, code := range []string{"stored", "refused", "corrupt", "dropped"} {
		p.batches.WithLabelValues(code)
	}

	// Pushing needs only a Gatherer. If the source accepts no registrations, the pusher's own metrics are not
	// exported.
	if reg, ok := cfg.Registry.(prometheus.Registerer); ok {
		reg.MustRegister(p.batches, prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "benchfs_metrics_push_waiting_batches",
			Help: "Spooled metric batches not yet acknowledged by every store.",
		}, func() float64 { return float64(p.pendingBatches()) }))
	}
	return p
}

// pendingBatches returns the number of batches not yet acknowledged by every store.
func (p *Pusher) pendingBatches() int {
	select {
	case <-p.ready:
	default:
		return 0
	}
	oldest, _ := p.follower.Oldest()
	return len(p.spool.listBatches(oldest))
}

// Neither limit can lose a batch, which waits in the spool.
const (
	refreshInterval = time.Second     // how long a new store goes unnoticed
	drainTimeout    = 3 * time.Second // how long a dead store delays the node's shutdown
)

// Run pushes at every interval until ctx is done. It then pushes a final batch and waits briefly for its delivery.
func (p *Pusher) Run(ctx context.Context) error {
	spool, err := openSpool(p.cfg.FS, p.cfg.Dir, p.cfg.MaxBytes)
	if err != nil {
		return fmt.Errorf("open spool: %w", err)
	}
	defer spool.close()
	p.spool = spool
	p.follower, err = p.openFollower()
	if err != nil {
		return fmt.Errorf("open spool cursors: %w", err)
	}
	defer p.follower.Close()
	stores := p.cfg.URLs()
	p.setStores(stores)

	// Push at once, so that even a short-lived process has a first sample. Holding the lock while announcing
	// readiness puts any waiting Flush after it.
	p.mu.Lock()
	close(p.ready)
	p.pushLocked()
	p.mu.Unlock()

	// This loop only spools. The follower sends, so a dead store delays no sample.
	timer := time.NewTimer(rand.N(p.cfg.Interval)) // jitter, to desynchronize nodes started together
	defer timer.Stop()
	refresh := time.NewTicker(min(p.cfg.Interval, refreshInterval))
	defer refresh.Stop()
	for {
		select {
		case <-timer.C:
			timer.Reset(p.cfg.Interval)
			p.follower.Save() // before the push, when the spool is normally empty and nothing needs saving
			p.push()
		case <-refresh.C:
			if current := p.cfg.URLs(); !slices.Equal(current, stores) {
				stores = current
				p.setStores(stores)
			}
		case <-ctx.Done():
			// The senders do not depend on ctx, and run until the follower is closed.
			drainCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), drainTimeout)
			defer cancel()
			end := p.push()

			// Without a store, there is no delivery to wait for. Undelivered metrics are no reason to fail a
			// shutdown.
			if len(stores) == 0 || p.follower.Wait(drainCtx, end) != nil {
				p.log.Info("final metrics not delivered; they stay spooled until the next start")
			}
			return nil
		}
	}
}

// Flush pushes immediately and waits until every store has accepted or rejected the batch, or ctx
// is done. It first waits for Run to start.
func (p *Pusher) Flush(ctx context.Context) error {
	select {
	case <-p.ready:
	case <-ctx.Done():
		// select picks at random if both cases are ready. A running pusher must spool the batch even though ctx is
		// done.
		p.Push()
		return ctx.Err()
	}
	return p.follower.Wait(ctx, p.push())
}

// Push spools a batch immediately without waiting for delivery. It is a no-op unless Run is
// running; Run itself pushes when it starts and when it stops.
func (p *Pusher) Push() {
	select {
	case <-p.ready:
		p.push()
	default:
	}
}

// push spools the current metrics and returns the end of the spool.
func (p *Pusher) push() wal.Position {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pushLocked()
	return p.spool.log.End()
}

// pushLocked is like push, but the caller must hold p.mu.
func (p *Pusher) pushLocked() {
	families, err := p.cfg.Registry.Gather()
	if err != nil {
		p.log.Warn("some metrics could not be gathered; pushing the rest", zap.Error(err))
	}
	now := p.nextTimestamp()
	var idle []*dto.MetricFamily
	if p.cfg.Select != nil {
		families, idle = p.cfg.Select(families)
	}
	earlier := p.baselines.advance(families, idle, p.cfg.Interval, now)
	body, err := encode(append(earlier, families...), p.cfg.Labels, now)
	if err != nil {
		p.log.Error("cannot encode metrics; skipping this push", zap.Error(err))
		return
	}
	dropped, err := p.spool.add(snappy.Encode(nil, body))
	if err != nil && !errors.Is(err, errSpoolClosed) {
		p.log.Warn("cannot write to metrics spool; dropping batch", zap.Error(err))
		dropped++
	}
	p.batches.WithLabelValues("dropped").Add(float64(dropped))

	// A fast store takes the batch while its segment is still the newest, which its sender cannot delete.
	p.dropDelivered()
}

// nextTimestamp returns the timestamp for a new batch. Timestamps increase strictly unless the
// clock steps back by a second or more.
func (p *Pusher) nextTimestamp() int64 {
	now := p.cfg.Now().UnixMilli()

	// A store keeps one value per timestamp, so two pushes in one millisecond must differ. After a large step, the
	// clock is followed instead, or the samples would be stuck at a time in the future.
	if now <= p.last && now > p.last-1000 {
		now = p.last + 1
	}
	p.last = now
	return now
}
