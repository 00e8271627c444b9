package server

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const exclusiveWeight = 1 << 30

// inodeLocks is a table of FIFO read-write locks whose waiters hold no RPC worker.
type inodeLocks struct {
	mu    sync.Mutex
	locks map[posix.Ino]*inodeLock
}

type inodeLock struct {
	*semaphore.Weighted
	refs int // holders and waiters; guarded by inodeLocks.mu
}

func (t *inodeLocks) lock(ctx context.Context, ino posix.Ino, exclusive bool) (unlock func(), err error) {
	weight := int64(1)
	if exclusive {
		weight = exclusiveWeight
	}
	l := t.addRefs(ino, 1)
	if !l.TryAcquire(weight) {
		if err = rpc.Park(ctx); err == nil && l.Acquire(ctx, weight) != nil {
			err = wire.Busy("inode %d is busy", ino)
		}
	}
	if err != nil {
		t.addRefs(ino, -1)
		return nil, err
	}
	return func() {
		l.Release(weight)
		t.addRefs(ino, -1)
	}, nil
}

func (t *inodeLocks) addRefs(ino posix.Ino, n int) *inodeLock {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.locks == nil {
		t.locks = map[posix.Ino]*inodeLock{}
	}
	l := t.locks[ino]
	if l == nil {
		l = &inodeLock{Weighted: semaphore.NewWeighted(exclusiveWeight)}
		t.locks[ino] = l
	}
	if l.refs += n; l.refs == 0 {
		delete(t.locks, ino)
	}
	return l
}
