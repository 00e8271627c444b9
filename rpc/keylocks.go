package rpc

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/rpc/wire"
)

// exclusiveWeight is the whole semaphore. It only has to exceed any possible number of readers.
const exclusiveWeight = 1 << 30

// KeyLocks is a table of FIFO read-write locks, one per key, whose waiters hold no RPC worker. The
// zero value is ready for use.
type KeyLocks[K comparable] struct {
	mu    sync.Mutex
	locks map[K]*keyLock
}

type keyLock struct {
	*semaphore.Weighted
	refs int // holders and waiters; guarded by KeyLocks.mu
}

// Lock locks key. It returns the error of [Park], or a transient one if ctx ends during the wait.
func (t *KeyLocks[K]) Lock(ctx context.Context, key K, exclusive bool) (unlock func(), err error) {
	weight := int64(1)
	if exclusive {
		weight = exclusiveWeight
	}

	// Waiters hold a reference too. Otherwise the entry could be deleted under them, and the key would get a second
	// lock.
	l := t.addRefs(key, 1)
	if !l.TryAcquire(weight) {
		// The waiters for one key could otherwise occupy all workers, including the one that its holder is waiting
		// for.
		err = Park(ctx)
		if err == nil && l.Acquire(ctx, weight) != nil {
			err = wire.Busy("wait for the lock on %v: %v", key, ctx.Err())
		}
	}
	if err != nil {
		t.addRefs(key, -1)
		return nil, err
	}
	return func() {
		l.Release(weight)
		t.addRefs(key, -1)
	}, nil
}

func (t *KeyLocks[K]) addRefs(key K, n int) *keyLock {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.locks == nil {
		t.locks = map[K]*keyLock{}
	}
	l := t.locks[key]
	if l == nil {
		l = &keyLock{Weighted: semaphore.NewWeighted(exclusiveWeight)}
		t.locks[key] = l
	}
	l.refs += n
	if l.refs == 0 {
		delete(t.locks, key)
	}
	return l
}
