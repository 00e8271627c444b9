package replication

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/chunkstore"
)

const everyone = 1 << 30

// locks are read-write locks by chunk. They are exact, not striped: a change holds its lock while it waits for other
// members, and two chunks that shared one could wait for each other over two nodes.
type locks struct {
	mu    sync.Mutex
	chunk map[chunkstore.ID]*lock
}

type lock struct {
	sem  *semaphore.Weighted
	refs int // holders and waiters; guarded by locks.mu
}

// shared waits until nobody changes the chunk. The caller calls the function it gets when done.
func (l *locks) shared(ctx context.Context, id chunkstore.ID) (func(), error) {
	return l.acquire(ctx, id, 1)
}

// exclusive waits until nobody reads or changes the chunk.
func (l *locks) exclusive(ctx context.Context, id chunkstore.ID) (func(), error) {
	return l.acquire(ctx, id, everyone)
}

func (l *locks) acquire(ctx context.Context, id chunkstore.ID, n int64) (func(), error) {
	l.mu.Lock()
	if l.chunk == nil {
		l.chunk = map[chunkstore.ID]*lock{}
	}
	k := l.chunk[id]
	if k == nil {
		k = &lock{sem: semaphore.NewWeighted(everyone)}
		l.chunk[id] = k
	}
	k.refs++
	l.mu.Unlock()
	if err := k.sem.Acquire(ctx, n); err != nil {
		l.forget(id, k)
		return nil, err
	}
	return func() {
		k.sem.Release(n)
		l.forget(id, k)
	}, nil
}

func (l *locks) forget(id chunkstore.ID, k *lock) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k.refs--; k.refs == 0 {
		delete(l.chunk, id)
	}
}

// changes are those under way. Each begins before it reads the map, so whoever waits for all that have begun knows that none
// under an older map is left. New ones are not held up meanwhile, however long a member takes to answer.
type changes struct {
	mu     sync.Mutex
	latest *sync.WaitGroup // those that began since somebody waited
}

// begin notes a change and returns what ends it.
func (c *changes) begin() (end func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.latest == nil {
		c.latest = new(sync.WaitGroup)
	}
	c.latest.Add(1)
	return c.latest.Done
}

// await returns when all changes that have begun are over. One goroutine may wait at a time.
func (c *changes) await() {
	c.mu.Lock()
	begun := c.latest
	c.latest = nil
	c.mu.Unlock()
	if begun != nil {
		begun.Wait()
	}
}
