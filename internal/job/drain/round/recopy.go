package round

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/dustin/go-humanize/english"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/posix"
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

		needed, removed := l.chooseRecopies(p.output, vanished)
		p.removed.Store(&removed)
		tops := slices.DeleteFunc(slices.Sorted(maps.Keys(needed)), func(name string) bool {
			return needed[path.Dir(name)]
		})
		if len(tops) == 0 {
			continue
		}

		l.options.Warn(fmt.Sprintf("copying %s again that the destination no longer has, such as %s",
			english.Plural(len(tops), "path", "paths"), p.quotePath(store.Escape(tops[0]))))
		for name := range needed {
			// Forgetting a directory would also bring back the files in it that are to stay away.
			if p.planner.Find(name).IsDir {
				p.planner.Invalidate(name)
				p.planner.Invalidate(path.Dir(name))
			} else {
				p.planner.Forget(name)
			}
		}
		for _, name := range tops {
			p.recopies = append(p.recopies, store.Escape(name))
		}
		lacking = append(lacking, p)
	}
	return lacking
}

// chooseRecopies returns those of the vanished paths that must come back. The user may remove what the job has only
// restored, as git does when it packs a repository. That stays away, and the job has lost nothing. removed has
// the stubs that name such files.
func (e *Engine) chooseRecopies(o *output, vanished map[string]bool,
) (needed map[string]bool, removed map[posix.Stub]bool) {
	needed = map[string]bool{}
	removed = map[posix.Stub]bool{}
	incomplete := map[string]bool{} // restored files whose data has vanished with them, and their directories
	addWithParents := func(set map[string]bool, name string) {
		for ; vanished[name]; name = path.Dir(name) {
			set[name] = true
		}
	}

	for name := range vanished {
		switch n := e.findNode(o, name); {
		case n == nil || o.restored[store.Escape(name)] != manifest.HashState(&n.Attr):
			addWithParents(needed, name)
		case e.findOutput(e.stubs.Locate(n.Stub)) == o:
			addWithParents(incomplete, name)
			removed[n.Stub] = vanished[store.Unescape(n.Stub.Path)] // the stub may name another hard link
		case n.Attr.Mode.IsRegular() && n.Attr.Size > 0:
			addWithParents(needed, name) // the nodes may have the only copy
		}
	}

	// A directory that comes back gets its links and empty entries too. An old checkpoint in it must not return as a
	// shell that has its marker of completion, but no data.
	for _, name := range slices.Sorted(maps.Keys(vanished)) {
		if needed[path.Dir(name)] && !incomplete[name] {
			needed[name] = true
		}
	}
	return needed, removed
}

// findNode returns what the last snapshot has at a path below the directory of a drain, or nil.
func (e *Engine) findNode(o *output, name string) *plan.Node {
	n := e.tree.Root(slices.Index(e.drains, o))
	for component := range strings.SplitSeq(name, "/") {
		if n != nil {
			n = n.Child(component)
		}
	}
	return n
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
		p.result.Failure = p.wrapError(fmt.Errorf("the last changes have arrived, "+
			"but the files that had vanished from the destination could not be copied again: %w", err))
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

// listVanished returns the paths of the manifest at which the destination has nothing. Whatever the owner has
// put in the place of a file or directory is an edit, and stays.
func (o *output) listVanished(ctx context.Context) (map[string]bool, error) {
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

	// A directory precedes its entries.
	vanished := map[string]bool{}
	for name, c := range o.planner.All() {
		dir := path.Dir(name)
		if _, isFound := isEntered[c]; !isFound && (vanished[dir] || isEntered[o.planner.Find(dir)]) {
			vanished[name] = true
		}
	}
	if err := o.excludeHidden(ctx, vanished); err != nil {
		return nil, err
	}
	return vanished, nil
}

// excludeHidden removes from vanished what a bucket has, but does not list.
func (o *output) excludeHidden(ctx context.Context, vanished map[string]bool) error {
	if len(vanished) == 0 || !o.location.IsS3() {
		return nil
	}
	bucket, err := new(s3.Clients).Open(o.location, store.Options{})
	if err != nil || !bucket.MayHideObjects(ctx) {
		return err
	}

	var mu sync.Mutex // guards vanished
	var lookups errgroup.Group
	lookups.SetLimit(concurrentRequests)
	for _, name := range slices.Collect(maps.Keys(vanished)) {
		stat := bucket.Stat
		if o.planner.Find(name).IsDir {
			stat = bucket.StatDir
		}

		lookups.Go(func() error {
			// After any error the path is copied again, which is the safe choice.
			_, err := stat(ctx, store.Escape(name))

			mu.Lock()
			defer mu.Unlock()
			for found := name; err == nil && vanished[found]; found = path.Dir(found) {
				delete(vanished, found)
			}
			return ctx.Err()
		})
	}
	return lookups.Wait()
}
