package replication

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// Progress is the state of a target's resync of other members. Left estimates the remaining time.
type Progress struct {
	Done, Total int64 // bytes to copy; both 0 when idle
	Left        time.Duration
}

// progressTracker tracks one pass of [Target.Resync].
type progressTracker struct {
	copied prometheus.Counter // bytes

	mu          sync.Mutex
	start       time.Time
	done, total int64
}

func newProgressTracker(reg prometheus.Registerer) *progressTracker {
	auto := promauto.With(reg)
	p := &progressTracker{copied: auto.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_replica_copied_bytes_total", Help: "Chunk bytes sent to resyncing targets.",
	})}
	auto.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_replica_sync_left_bytes", Help: "Bytes left to copy in the current resync.",
	}, func() float64 {
		x := p.snapshot()
		return float64(x.Total - x.Done)
	})
	auto.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_replica_sync_left_seconds",
		Help: "Estimated time left in the current resync, at its average rate.",
	}, func() float64 { return p.snapshot().Left.Seconds() })
	return p
}

func (p *progressTracker) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.start = time.Now()
	p.done = 0
	p.total = 0
}

func (p *progressTracker) extend(bytes int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total += bytes
}

func (p *progressTracker) advance(bytes int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done = min(p.done+bytes, p.total)
}

func (p *progressTracker) snapshot() Progress {
	p.mu.Lock()
	defer p.mu.Unlock()
	x := Progress{Done: p.done, Total: p.total}
	if p.done > 0 {
		x.Left = time.Duration(float64(time.Since(p.start)) * float64(p.total-p.done) / float64(p.done))
	}
	return x
}

// Progress returns the progress of the running [Target.Resync].
func (t *Target) Progress() Progress { return t.progress.snapshot() }

// throttle waits until the rate limit permits copying the chunk. No locks are held while waiting.
func (s *resyncer) throttle(ctx context.Context, id chunkmeta.ID) error {
	info, err := s.cfg.Store.Stat(ctx, id)
	if err != nil {
		return nil // a removal transfers no data
	}
	for n := info.Bytes; n > 0; n -= copyBytes {
		if err := s.cfg.Limit.WaitN(ctx, int(min(n, copyBytes))); err != nil {
			return err
		}
	}
	s.progress.advance(info.Bytes)
	s.progress.copied.Add(float64(info.Bytes))
	return nil
}

// LimitBurst is the minimum burst size of [Config].Limit, in bytes.
const LimitBurst = copyBytes
