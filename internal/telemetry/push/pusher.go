package push

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
)

// PushConfig configures a Pusher.
type PushConfig struct {
	Registry prometheus.Gatherer // what is pushed; if it is a Registerer as well, the pusher's own counters go there
	URLs     func() []string     // remote write addresses of the stores, as http://127.0.0.1:9180/api/v1/write; asked before each push
	Interval time.Duration       // 0 means 10 s
	Labels   map[string]string   // of every series that has none of that name: instance and job
	Dir      string              // where batches wait for stores; required, and the pusher's alone
	MaxBytes int64               // of waiting batches, beyond which the oldest go; 0 means 128 MiB
	Log      *zap.Logger         // nil means none
	Client   *http.Client        // nil means http.DefaultClient
	FS       vfs.FS              // nil means the operating system's
	Now      func() time.Time    // nil means time.Now
}

// Pusher sends a registry to the stores of the cluster by remote write 2.0. Each store gets every batch in order. A batch
// waits on disk until all have it, also across the end of the process, so that a store that is away costs only delay.
type Pusher struct {
	cfg     PushConfig
	log     *zap.Logger
	batches *prometheus.CounterVec

	mu    sync.Mutex // held while gathering
	spool *spool     // nil until Run
	last  int64      // time of the last batch, milliseconds
	ready chan struct{}
}

// NewPusher returns a pusher that does nothing until Run.
func NewPusher(cfg PushConfig) *Pusher {
	cfg.Interval = cmp.Or(cfg.Interval, 10*time.Second)
	cfg.MaxBytes = cmp.Or(cfg.MaxBytes, spoolBytes)
	cfg.Log = cmp.Or(cfg.Log, zap.NewNop())
	cfg.Client = cmp.Or(cfg.Client, http.DefaultClient)
	if cfg.FS == nil {
		cfg.FS = vfs.OS
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	p := &Pusher{cfg: cfg, log: cfg.Log, ready: make(chan struct{}), batches: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_push_batches_total",
		Help: "Pushes of the registry by what became of them at a store: stored, refused by it, damaged on disk, or dropped because too many waited.",
	}, []string{"code"})}
	for _, code := range []string{"stored", "refused", "damaged", "dropped"} {
		p.batches.WithLabelValues(code)
	}
	if reg, ok := cfg.Registry.(prometheus.Registerer); ok {
		reg.MustRegister(p.batches, prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "benchfs_metrics_push_waiting_batches", Help: "Pushes of the registry that wait on disk because a store does not have them yet.",
		}, func() float64 { return float64(p.waiting()) }))
	}
	return p
}

// waiting returns how many batches some store does not have yet.
func (p *Pusher) waiting() int {
	select {
	case <-p.ready:
	default:
		return 0
	}
	p.spool.mu.Lock()
	defer p.spool.mu.Unlock()
	return len(p.spool.kept)
}

// Run pushes every interval until ctx ends, then once more. It waits at most 3 s for the stores to take the last batch.
func (p *Pusher) Run(ctx context.Context) error {
	spool, err := openSpool(p.cfg.FS, p.cfg.Dir, p.cfg.MaxBytes)
	if err != nil {
		return fmt.Errorf("open spool: %w", err)
	}
	p.spool = spool
	queues := queues{pusher: p, running: map[string]func(){}}
	defer queues.stop()
	queues.follow(p.cfg.URLs())
	p.mu.Lock() // so that a Flush comes after the first push
	close(p.ready)
	p.gather()
	p.mu.Unlock()

	wait := time.NewTimer(rand.N(p.cfg.Interval)) // so that nodes started together do not push together
	defer wait.Stop()
	for {
		select {
		case <-wait.C:
			wait.Reset(p.cfg.Interval)
			queues.follow(p.cfg.URLs())
			p.push()
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*time.Second)
			defer cancel()
			if n := p.push(); len(queues.running) == 0 || spool.delivered(last, n) != nil {
				p.log.Info("the last metrics wait on disk for the next start")
			}
			return nil
		}
	}
}

// Flush pushes at once and returns when every store has taken or refused it, or when ctx ends. It waits for Run.
func (p *Pusher) Flush(ctx context.Context) error {
	select {
	case <-p.ready:
	case <-ctx.Done():
		p.Push() // both may be so
		return ctx.Err()
	}
	return p.spool.delivered(ctx, p.push())
}

// Push pushes at once, and waits for no store. Before Run it does nothing, which begins with a push.
func (p *Pusher) Push() {
	select {
	case <-p.ready:
		p.push()
	default:
	}
}

// push gathers the registry into a batch and returns its number.
func (p *Pusher) push() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.gather()
}

// gather is push for who holds p.mu.
func (p *Pusher) gather() uint64 {
	families, err := p.cfg.Registry.Gather()
	if err != nil {
		p.log.Warn("some metrics could not be gathered", zap.Error(err)) // the others were
	}
	last := p.last
	body, err := encode(families, p.cfg.Labels, last, p.now())
	if err != nil {
		p.log.Error("metrics could not be encoded", zap.Error(err))
		return 0
	}
	n, dropped, err := p.spool.add(snappy.Encode(nil, body))
	if err != nil {
		p.log.Warn("metrics lost", zap.Error(err))
		dropped++
	}
	p.batches.WithLabelValues("dropped").Add(float64(dropped))
	return n
}

// now returns the time of a batch, which is later than the one before unless the clock was set back.
func (p *Pusher) now() int64 {
	now := p.cfg.Now().UnixMilli()
	if now <= p.last && now > p.last-1000 {
		now = p.last + 1
	}
	p.last = now
	return now
}
