package replication

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/rpc"
)

const exclusiveWeight = 1 << 30

// chunkLocks is a table of per-chunk read-write locks. They are not striped: a mutation holds its
// lock while waiting for other members, so two chunks sharing a stripe could deadlock across nodes.
type chunkLocks struct {
	mu      sync.Mutex
	byChunk map[chunkstore.ID]*chunkLock
}

type chunkLock struct {
	sem  *semaphore.Weighted
	refs int // holders and waiters; guarded by chunkLocks.mu
}

// lockShared locks the chunk for reading and returns the unlock function.
func (l *chunkLocks) lockShared(ctx context.Context, id chunkstore.ID) (func(), error) {
	return l.acquire(ctx, id, 1)
}

// lockExclusive locks the chunk for writing and returns the unlock function.
func (l *chunkLocks) lockExclusive(ctx context.Context, id chunkstore.ID) (func(), error) {
	return l.acquire(ctx, id, exclusiveWeight)
}

func (l *chunkLocks) acquire(ctx context.Context, id chunkstore.ID, n int64) (func(), error) {
	l.mu.Lock()
	if l.byChunk == nil {
		l.byChunk = map[chunkstore.ID]*chunkLock{}
	}
	k := l.byChunk[id]
	if k == nil {
		k = &chunkLock{sem: semaphore.NewWeighted(exclusiveWeight)}
		l.byChunk[id] = k
	}
	k.refs++
	l.mu.Unlock()
	if err := acquireParked(ctx, k.sem, n); err != nil {
		l.unref(id, k)
		return nil, err
	}
	return func() {
		k.sem.Release(n)
		l.unref(id, k)
	}, nil
}

// acquireParked acquires n units of sem. If it has to wait, it first gives up its RPC worker.
func acquireParked(ctx context.Context, sem *semaphore.Weighted, n int64) error {
	if err := ctx.Err(); err != nil || sem.TryAcquire(n) {
		return err
	}
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	return sem.Acquire(ctx, n)
}

func (l *chunkLocks) unref(id chunkstore.ID, k *chunkLock) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k.refs--; k.refs == 0 {
		delete(l.byChunk, id)
	}
}

// mutationBarrier tracks in-flight mutations. Each registers before reading the cluster map, so
// after wait returns, none that uses an older map remains. Waiting never blocks new mutations,
// however slow a member is.
type mutationBarrier struct {
	mu     sync.Mutex
	latest *sync.WaitGroup // mutations started since the last wait
}

// begin registers a mutation and returns the function that unregisters it.
func (b *mutationBarrier) begin() (end func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.latest == nil {
		b.latest = new(sync.WaitGroup)
	}
	b.latest.Add(1)
	return b.latest.Done
}

// wait blocks until all previously registered mutations have finished. It must not be called
// concurrently.
func (b *mutationBarrier) wait() {
	b.mu.Lock()
	started := b.latest
	b.latest = nil
	b.mu.Unlock()
	if started != nil {
		started.Wait()
	}
}
