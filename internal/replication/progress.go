package replication

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/chunkstore"
)

// Progress tells how far a target is with bringing others up to date.
type Progress struct {
	Done, Total int64 // bytes compared and, where they differ, copied; both 0 when there is nothing to do
	Left        time.Duration
}

// progress follows one round of [Target.Sync].
type progress struct {
	copied prometheus.Counter // bytes

	mu          sync.Mutex
	start       time.Time
	done, total int64
}

func newProgress(reg prometheus.Registerer) *progress {
	p := &progress{copied: prometheus.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_replica_copied_bytes_total", Help: "Bytes of chunks sent to targets that were catching up.",
	})}
	left := func() float64 { x := p.now(); return float64(x.Total - x.Done) }
	seconds := func() float64 { return p.now().Left.Seconds() }
	reg.MustRegister(p.copied,
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "benchfs_replica_sync_left_bytes", Help: "Bytes still to be compared or copied for targets that are catching up."}, left),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "benchfs_replica_sync_left_seconds", Help: "Time until that is done, at the rate so far."}, seconds))
	return p
}

func (p *progress) begin(total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.start, p.done, p.total = time.Now(), 0, total
}

func (p *progress) pass(bytes int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done = min(p.done+bytes, p.total)
}

func (p *progress) now() Progress {
	p.mu.Lock()
	defer p.mu.Unlock()
	x := Progress{Done: p.done, Total: p.total}
	if p.done > 0 {
		x.Left = time.Duration(float64(time.Since(p.start)) * float64(p.total-p.done) / float64(p.done))
	}
	return x
}

// Progress tells how far [Target.Sync] is.
func (t *Target) Progress() Progress { return t.progress.now() }

// slow waits until the rate limit allows to copy a chunk. Nothing is locked meanwhile.
func (s *syncer) slow(ctx context.Context, id chunkstore.ID) error {
	info, err := s.cfg.Store.Stat(ctx, id)
	if err != nil {
		return nil // there is nothing to copy, only to remove
	}
	for n := info.Bytes; n > 0; n -= copyBytes {
		if err := s.cfg.Limit.WaitN(ctx, int(min(n, copyBytes))); err != nil {
			return err
		}
	}
	s.progress.copied.Add(float64(info.Bytes))
	return nil
}

// LimitBurst is the least burst that the limiter in a [Config] has to allow, in bytes.
const LimitBurst = copyBytes
