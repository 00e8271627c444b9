package publish

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/job/store"
)

const (
	// indexTime is how much longer than its last commit a job spends on indexes. A commit takes several requests for
	// each object and an index one, so a stage-out has enough time for any number.
	indexTime = 10 * time.Second
	// concurrentIndexes is the number of indexes that are updated at a time. Each has many requests in progress.
	concurrentIndexes = 4
	// indexRest is how many times as long as an update a drain waits before the next. An update lists whole
	// directories, however little is new in them. It keeps that to a fifth of the time.
	indexRest = 4
	// maxUpdateTime is when such an update stores what it has. It is enough for a full index at 30 ms for each round
	// trip.
	maxUpdateTime = 20 * time.Minute
)

// indexPlan says which indexes of directories are worth updating. They are only caches, and so are no part of any
// transaction: no round waits for them, and a recovery ignores them.
type indexPlan struct {
	warn   func(string) // may be nil
	warned sync.Once
	added  chan struct{} // wakes the updates in the background; nil without them
	stop   func()        // ends those and waits for them; likewise

	mu         sync.Mutex     // guards the fields below
	installed  map[string]int // the number of files that no index has, by directory
	hasRemoved bool           // a directory
	budget     time.Duration
}

// add notes a transaction that has been applied.
func (p *indexPlan) add(t *txn) {
	if t.recovering {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.installed == nil {
		p.installed = map[string]int{}
	}
	for _, s := range t.Steps {
		if s.Installed {
			p.installed[path.Dir(s.Path)]++
		}
	}
	for _, d := range t.Dirs {
		if d.Remove {
			delete(p.installed, d.Path)
			p.hasRemoved = true
		}
	}

	p.budget = indexTime + max(time.Since(time.Unix(0, parseTime(t.item.id))), 0)
	periodic.Wake(p.added)
}

// startIndexes lets a drain update indexes after its commits. Most drains end with a kill, and the next job's restore
// would then need a request for each object.
func (b *bucket) startIndexes(ctx context.Context, o Options) {
	p := &b.indexes
	p.warn = o.Warn
	if !o.Exclusive {
		return
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var task sync.WaitGroup
	p.added = make(chan struct{}, 1)
	p.stop = func() {
		cancel()
		task.Wait()
	}
	task.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-p.added:
			}

			// Pruning alone is not worth requests in each round.
			if due := p.listDue(); len(due) > 0 {
				start := time.Now()
				p.report(b.updateIndexes(ctx, due, start.Add(maxUpdateTime)))
				backoff.Sleep(ctx, indexRest*time.Since(start))
			}
		}
	})
}

func (p *indexPlan) stopBackground() {
	if p.stop != nil {
		p.stop()
	}
}

func (p *indexPlan) update(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
}

// listDue returns the part of p.installed that is worth an update.
func (p *indexPlan) listDue() map[string]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	due := map[string]int{}
	for dir, files := range p.installed {
		if files > store.MaxUnindexed {
			due[dir] = files
		}
	}
	return due
}

// report warns of the first failure. A missing or outdated index only costs a reader requests.
func (p *indexPlan) report(err error) {
	if err != nil && !errors.Is(err, context.Canceled) && p.warn != nil {
		p.warned.Do(func() {
			p.warn(fmt.Sprintf("cannot update the index (%v); no result is affected, but listings will be slower", err))
		})
	}
}

// SkipIndexes precedes [Dest.Close] in a job that may have only seconds left.
func (d *Dest) SkipIndexes() {
	if b, ok := d.backend.(*bucket); ok {
		b.indexes.update(func() { b.indexes.budget = 0 })
	}
}

// finishIndexes makes the last update, when this process leaves.
func (b *bucket) finishIndexes(ctx context.Context) {
	p := &b.indexes
	p.stopBackground()
	if p.budget == 0 {
		return
	}

	deadline := time.Now().Add(p.budget)
	ctx, cancel := context.WithDeadline(ctx, deadline.Add(cleanupTimeout))
	defer cancel()
	due := p.listDue()
	p.report(b.updateIndexes(ctx, due, deadline))

	// This process has no lock file any more, so another that has left meanwhile may have removed the tag.
	if len(due) > 0 {
		p.report(b.write(ctx, store.WorkDirTag, []byte(areaNotice)))
	}
}

// updateIndexes takes a result of listDue. What fails stays in the plan, and so does what commits add meanwhile.
func (b *bucket) updateIndexes(ctx context.Context, due map[string]int, deadline time.Time) error {
	p := &b.indexes
	var g errgroup.Group
	g.SetLimit(concurrentIndexes)

	var mustPrune bool
	p.update(func() {
		mustPrune = p.hasRemoved
		p.hasRemoved = false
	})
	if mustPrune {
		g.Go(func() error {
			err := b.pruneIndexes(ctx)
			p.update(func() { p.hasRemoved = p.hasRemoved || err != nil })
			return err
		})
	}

	// The largest directories come first, in case the time runs out.
	for _, dir := range slices.SortedFunc(maps.Keys(due), func(x, y string) int { return due[y] - due[x] }) {
		g.Go(func() error {
			err := b.store.WriteIndex(ctx, dir, deadline)
			if err == nil {
				p.update(func() { p.installed[dir] = max(p.installed[dir]-due[dir], 0) })
			}
			return err
		})
	}
	return g.Wait()
}

// pruneIndexes removes the indexes of directories that are gone.
func (b *bucket) pruneIndexes(ctx context.Context) error {
	indexes, err := b.listBelow(ctx, store.IndexDir+"/", 0)
	if err != nil {
		return err
	}

	return forEach(ctx, len(indexes), func(i int) error {
		dir, ok := store.FindIndexedDir(indexes[i].Path)
		if !ok || !isPublic(dir) {
			return nil
		}
		if below, err := b.listBelow(ctx, dir+"/", 1); err != nil || len(below) > 0 {
			return err
		}
		return b.discard(ctx, indexes[i].Path)
	})
}

// isAreaUsed reports whether the work area needs its tag, without which it would pass for a directory of the user.
func (b *bucket) isAreaUsed(ctx context.Context) (bool, error) {
	if items, err := b.listItems(ctx); err != nil || len(items) > 0 {
		return true, err
	}

	indexes, err := b.listBelow(ctx, store.IndexDir+"/", 1)
	return len(indexes) > 0, err
}

// removeIdleArea removes the work area of an earlier job's destination dir if it has nothing but indexes.
func (b *bucket) removeIdleArea(ctx context.Context, t *txn, dir string) error {
	below, err := b.listBelow(ctx, dir+"/"+store.WorkDir+"/", 0)
	if err != nil {
		return err
	}

	var names []string
	for _, e := range below {
		name := strings.TrimPrefix(e.Path, dir+"/")
		if _, isIndex := store.FindIndexedDir(name); !isIndex && name != store.WorkDirTag {
			return nil
		}
		names = append(names, e.Path)
	}

	// A tag alone may be a file of the owner.
	if len(names) < 2 {
		return nil
	}
	if err := t.checkHeld(ctx); err != nil {
		return err
	}
	return b.discard(ctx, names...)
}
