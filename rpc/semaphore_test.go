package rpc

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
)

// TestBudgetUnderContention checks that no reservation exceeds the budget, misses its wake-up or leaks
// when it is canceled.
func TestBudgetUnderContention(t *testing.T) {
	const size = 5
	b := newMemoryBudget(size, func() {})
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	var held atomic.Int64
	var callers sync.WaitGroup
	for n := range int64(size + 1) {
		callers.Go(func() {
			for i := range 2000 {
				ctx := t.Context()
				if i%3 == 0 {
					ctx = canceled
				}
				if !b.TryAcquire(n) && b.reserve(ctx, int(n)) != nil {
					continue
				}
				if now := held.Add(n); now > size {
					t.Errorf("%d bytes of %d are reserved", now, size)
				}
				runtime.Gosched()
				held.Add(-n)
				b.Release(n)
			}
		})
	}
	callers.Wait()
	if !b.TryAcquire(size) || b.TryAcquire(1) {
		t.Errorf("%d bytes are free at the end", b.free.Load())
	}
}
