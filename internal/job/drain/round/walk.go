package round

import (
	"context"
	"errors"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
)

// visitFunc gets an entry of a destination, and reports whether it is a directory to enter. It is called concurrently.
type visitFunc func(store.Store, store.Entry) (enter bool, _ error)

type walker struct {
	store store.Store
	owned *dir.Tree // store, if its directories may be unlocked
	visit visitFunc
	pool  filetree.Pool
	group errgroup.Group
}

// listError is the failure to list a directory of a destination.
type listError struct {
	error
	dir string
}

func (e listError) Unwrap() error { return e.error }

// walkDestination visits what a destination has outside its work area. For a drain, that includes unreadable
// directories. A stage-out shares its destination, and must not change modes that others may be changing too.
func walkDestination(ctx context.Context, o *output, visit visitFunc) error {
	dst, err := access.Open(o.location)
	if err != nil {
		return err
	}
	defer dst.Close()

	w := &walker{store: dst, visit: visit, pool: filetree.NewPool(concurrentRequests)}
	if o.spec.Drain {
		w.owned, _ = dst.(*dir.Tree)
	}
	w.group.Go(func() error { return w.walkDir(ctx, ".") })
	err = w.group.Wait()
	if w.owned != nil {
		err = errors.Join(err, w.owned.Relock())
	}
	return err
}

func (w *walker) walkDir(ctx context.Context, dir string) error {
	var entries []store.Entry
	err := w.store.List(ctx, dir, func(page []store.Entry) { entries = append(entries, page...) })

	// Another program may have removed a subdirectory since its parent was listed.
	if err != nil && (dir == "." || !store.IsMissing(err)) {
		return listError{err, dir}
	}

	for _, entry := range entries {
		if store.IsChild(dir, entry.Path) && entry.Path != store.WorkDir {
			w.pool.Go(&w.group, func() error { return w.walkEntry(ctx, entry) })
		}
	}
	return nil
}

func (w *walker) walkEntry(ctx context.Context, entry store.Entry) error {
	if enter, err := w.visit(w.store, entry); err != nil || !enter {
		return err
	}

	if w.owned != nil {
		if err := w.owned.Unlock(entry); err != nil {
			return err
		}
	}
	return w.walkDir(ctx, entry.Path)
}
