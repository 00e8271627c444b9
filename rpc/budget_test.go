package rpc

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestSmallBodyBehindLargeOneIsNoStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var transfers transferTracker
		transfers.begin(4 * minTransferRate)
		transfers.begin(1)
		time.Sleep(3 * time.Second)
		if transfers.stalled() {
			t.Error("the large body gets only the time for the small one")
		}
		transfers.end()
		transfers.end()
		transfers.begin(1)
		time.Sleep(3 * time.Second)
		if !transfers.stalled() {
			t.Error("a later small body gets the time for the large one")
		}
	})
}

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
				if !b.TryAcquire(n) && b.reserve(ctx, int(n), func() {}) != nil {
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
		t.Errorf("want exactly %d free bytes at the end", size)
	}
}
