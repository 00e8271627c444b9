package transfer

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/backoff"
)

// Yield asks workers to suspend their exports for d, which leaves their CPUs and disks to the job. The suspension ends
// by itself, so a lost request or a dead coordinator costs no more than d. Yield waits for at most that long, and
// returns the first failure. A worker that is merely too busy to respond in time is none.
func Yield(ctx context.Context, workers []Worker, d time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()

	var requests errgroup.Group
	for _, w := range workers {
		requests.Go(func() error {
			_, err := w.Do(ctx, Task{Op: opYield, Duration: d})
			if ctx.Err() != nil {
				return nil
			}
			return err
		})
	}
	return requests.Wait()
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
