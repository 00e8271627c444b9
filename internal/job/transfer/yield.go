package transfer

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
)

// Yield asks workers to suspend their exports for d, which leaves their CPUs and disks to the job. It does not wait for
// them. The suspension ends by itself, so a lost request or a dead coordinator costs no more than d.
func Yield(ctx context.Context, workers []Worker, d time.Duration) {
	for _, w := range workers {
		go func() {
			ctx, cancel := context.WithTimeout(ctx, d)
			defer cancel()
			_, _ = w.Do(ctx, Task{Op: opYield, Duration: d}) // the pool finds out if the worker is lost
		}()
	}
}

// suspension is a worker's side of [Yield]. The zero value suspends nothing.
type suspension struct {
	until atomic.Pointer[time.Time]
}

// await returns when the suspension or ctx has ended.
func (s *suspension) await(ctx context.Context, steps *atomic.Int64) {
	for {
		until := s.until.Load()
		if until == nil || time.Until(*until) <= 0 || !backoff.Sleep(ctx, time.Until(*until)) {
			return
		}
		// A worker that waits as it was told must not be dropped for its lack of progress.
		steps.Add(1)
	}
}
