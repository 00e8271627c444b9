package attachfs

import (
	"context"
	"math"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// entryBytes is an estimate of the memory for one entry of a listing.
	entryBytes = 130

	// listingPatience is how long lookups wait for a listing before they ask for single names. It is a judgment: a
	// listing saves the RPCs of all later lookups, but a huge one must not delay the first file.
	listingPatience = 100 * time.Millisecond
)

type dirKey struct {
	tree *attached.Tree
	path string
}

type listing struct {
	started time.Time
	cost    int           // guarded by listings.mu
	done    chan struct{} // closed once the fields below are set
	entries []wire.SourceEntry
	err     error
}

// listings caches the directories of attached trees.
type listings struct {
	tasks *wait.Group

	mu   sync.Mutex
	dirs *simplelru.LRU[dirKey, *listing]
	cost int
}

func newListings(tasks *wait.Group) *listings {
	c := &listings{tasks: tasks}
	c.dirs, _ = simplelru.NewLRU(math.MaxInt, func(_ dirKey, l *listing) { c.cost -= l.cost }) // the size is valid
	return c
}

// start returns a listing that may still be loading.
func (c *listings) start(key dirKey) *listing {
	c.mu.Lock()
	defer c.mu.Unlock()
	l, ok := c.dirs.Get(key)
	if !ok {
		l = &listing{started: time.Now(), done: make(chan struct{})}
		c.dirs.Add(key, l)

		// All callers share the load, so it must not end with the context of the first.
		if !c.tasks.Go(func() { c.load(key, l) }) {
			l.err = c.tasks.Ctx.Err()
			close(l.done)
		}
	}
	return l
}

func (c *listings) load(key dirKey, l *listing) {
	defer close(l.done)
	l.entries, l.err = key.tree.List(c.tasks.Ctx, key.path)
	c.mu.Lock()
	defer c.mu.Unlock()

	// The listing is taken out of the cache, unless it has been evicted already. A failure is thus not cached. A
	// success is added again only after the evictions, so that it stays even if it exceeds the whole budget.
	c.dirs.Remove(key)
	if l.err != nil {
		return
	}
	l.cost = len(l.entries) + 4 // even an empty directory takes memory
	c.cost += l.cost
	maxEntries := int(resources.Divide(resources.Memory()).Listings / entryBytes)
	for c.cost > maxEntries && c.dirs.Len() > 0 {
		c.dirs.RemoveOldest()
	}
	c.dirs.Add(key, l)
}

func (c *listings) list(ctx context.Context, key dirKey) ([]wire.SourceEntry, error) {
	l := c.start(key)
	if err := wait.Closed(ctx, l.done); err != nil {
		return nil, err
	}
	return l.entries, l.err
}

// find returns nil if the name does not exist.
func (c *listings) find(ctx context.Context, key dirKey, name string) (*wire.SourceEntry, error) {
	l := c.start(key)

	// The patience counts from the start of the listing, so that not every lookup in a huge directory waits again.
	loaded := periodic.IsClosed(l.done) || wait.Within(ctx, l.done, listingPatience-time.Since(l.started)) == nil
	if !loaded || l.err != nil {
		return key.tree.Find(ctx, path.Join(key.path, name))
	}
	byName := func(e wire.SourceEntry, name string) int { return strings.Compare(e.Name, name) }
	if i, ok := slices.BinarySearchFunc(l.entries, name, byName); ok {
		return &l.entries[i], nil
	}
	return nil, nil
}
