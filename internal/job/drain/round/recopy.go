package round

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"sync"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// forgetVanished makes the next plan include what has vanished from the drains' destinations, and returns their parts.
func (l *lastRound) forgetVanished(ctx context.Context) (lacking []*part) {
	for _, p := range l.round.parts {
		if !p.spec.Drain {
			continue
		}

		vanished, err := p.listVanished(ctx)
		if err != nil {
			p.addNotice(fmt.Sprintf("cannot check that %s still has all that was drained: %s",
				p.quotePath("."), store.DescribeError(err)))
		}
		if len(vanished) == 0 {
			continue
		}

		l.options.Warn(fmt.Sprintf("copying %s again that the destination no longer has, such as %s",
			english.Plural(len(vanished), "path", "paths"), p.quotePath(store.Escape(slices.Min(vanished)))))
		for _, name := range vanished {
			p.planner.Forget(name)
			p.recopies = append(p.recopies, store.Escape(name))
		}
		lacking = append(lacking, p)
	}
	return lacking
}

// recopy copies again what has vanished from the drains' destinations, since the nodes are about to drop what may be
// the only copy. It follows the commit of the final state, which must neither wait for a listing nor fail for lack of
// the space that an owner has freed on purpose.
func (l *lastRound) recopy(ctx context.Context) {
	lacking := l.forgetVanished(ctx)
	if len(lacking) == 0 {
		return
	}

	var err error
	for range maxRepeats {
		err = l.attemptRecopy(ctx)
		if !errors.Is(err, ErrRetry) && !errors.Is(err, snapshot.ErrBroken) {
			break
		}
	}
	if err == nil {
		return
	}

	l.salvageable = true
	for _, p := range lacking {
		p.result.Failure = p.wrapError(fmt.Errorf("the last changes have arrived, but not what had vanished: %w", err))
	}
}

func (l *lastRound) attemptRecopy(ctx context.Context) error {
	// The tree accepts only the diffs of the watch that has last updated it.
	w := l.wider
	if w == nil {
		w = l.watch.Load()
	}
	c, err := l.awaitSnapshot(ctx, w)
	if err != nil {
		return err
	}

	r := &Round{engine: l.Engine, snapshot: c, hasFailed: l.failed.Load()}
	defer r.Close(ctx)
	if err := r.planDrains(ctx); err != nil {
		return err
	}
	return r.Commit(ctx)
}

// listVanished returns the topmost paths of the manifest at which the destination has nothing. Whatever the owner has
// put in the place of a file or directory is an edit, and stays.
func (o *output) listVanished(ctx context.Context) (vanished []string, _ error) {
	var mu sync.Mutex
	isEntered := map[*plan.Copy]bool{o.planner.Find("."): true} // has all that was found
	err := walkDestination(ctx, o, func(_ store.Store, entry store.Entry) (bool, error) {
		c := o.planner.Find(store.Unescape(entry.Path))
		enter := c != nil && c.IsDir && entry.Mode.IsDir()

		// In S3, a name can be both an object and a prefix.
		mu.Lock()
		defer mu.Unlock()
		isEntered[c] = isEntered[c] || enter
		return enter, nil
	})
	if err != nil {
		return nil, err
	}

	for name, c := range o.planner.All() {
		if _, isFound := isEntered[c]; !isFound && isEntered[o.planner.Find(path.Dir(name))] {
			vanished = append(vanished, name)
		}
	}
	return vanished, nil
}
