package publish

import (
	"context"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/store"
)

const (
	// indexTime is how much longer than its last commit a job spends on indexes. It is a judgment. A commit takes
	// several requests for each object and an index one, so a stage-out has enough time for any number.
	indexTime = 10 * time.Second
	// concurrentIndexes is a judgment too. Each has many requests in progress.
	concurrentIndexes = 4
)

// indexPlan says which indexes of directories are worth updating when this process leaves. They are only caches, and so
// are no part of any transaction: a round makes no request for them, and a recovery ignores them.
type indexPlan struct {
	mu         sync.Mutex     // guards the fields below
	installed  map[string]int // the number of files, by directory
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
}

// SkipIndexes precedes [Dest.Close] in a job that may have only seconds left.
func (d *Dest) SkipIndexes() {
	if b, ok := d.backend.(*bucket); ok {
		b.indexes.mu.Lock()
		defer b.indexes.mu.Unlock()
		b.indexes.budget = 0
	}
}

// updateIndexes ignores failures, since a missing or outdated index only costs a reader requests.
func (b *bucket) updateIndexes(ctx context.Context) {
	p := &b.indexes
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.budget == 0 {
		return
	}

	deadline := time.Now().Add(p.budget)
	ctx, cancel := context.WithDeadline(ctx, deadline.Add(cleanupTimeout))
	defer cancel()
	if p.hasRemoved {
		_ = b.pruneIndexes(ctx)
	}

	// The largest directories come first, in case the time runs out.
	maps.DeleteFunc(p.installed, func(_ string, files int) bool { return files <= store.MaxUnindexed })
	dirs := slices.SortedFunc(maps.Keys(p.installed), func(x, y string) int { return p.installed[y] - p.installed[x] })

	var g errgroup.Group
	g.SetLimit(concurrentIndexes)
	for _, dir := range dirs {
		g.Go(func() error { return b.store.WriteIndex(ctx, dir, deadline) })
	}
	_ = g.Wait()

	// This process has no claim any more, so another that has left meanwhile may have removed the tag.
	if len(dirs) > 0 {
		_ = b.write(ctx, store.WorkDirTag, []byte(areaNotice))
	}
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
