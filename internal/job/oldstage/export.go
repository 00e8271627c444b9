package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// outPolicy decides what an export does about the differences between its two sides: [merge] or [drainPass].
type outPolicy interface {
	loadBaseline(src *tree) (*baseline, error)
	// begin is called when the destination is open.
	begin() error
	// list passes the entries of d to visit, given those of the destination. isNew asks for d even if it is empty.
	list(d *outDir, old listing, visit func([]entry)) (isNew bool, _ error)
	// isUnchanged reports whether an entry of d needs no copy. For viaOldLink, see [merge.isUnchanged].
	isUnchanged(d *outDir, e entry) (unchanged, viaOldLink bool)
	// planDir decides where d goes. find looks up a name in the destination of its parent.
	planDir(d *outDir, find func(string) *entry)
	// planFile reports whether the destination has or had a version whose state must be respected.
	planFile(it *item, wasStaged bool) (existed bool)
	// makeWay directly precedes the publication of a file under its own name, and may choose another.
	makeWay(it *item) error
	// conclude follows the last publication.
	conclude() error
	// prune is called once the names of all exports are durable, and told whether none is missing.
	prune(complete bool) error
}

// export is the stage-out of one [Spec].
type export struct {
	transfer
	locator
	ctx      context.Context // ends when the transfer is aborted
	spec     Spec
	local    *executor
	peers    []*export // all that share an order, including this one
	failure  error     // prevents all copying
	stopPool func()
	gaps     gaps
	policy   outPolicy
	live     bool     // it belongs to a drain whose job is still running, and has been given its route
	notices  []string // that the policy adds to the result

	outPlan
	dispatcher  sync.WaitGroup
	closeQueues func()
}

func newExport(ctx context.Context, fsys filetree.FS, spec Spec, peers []*export) *export {
	x := &export{transfer: transfer{verify: true, batch: batchFiles}, spec: spec, peers: peers}
	x.ctx, x.abort = context.WithCancelCause(ctx)
	x.local = &executor{fs: fsys, note: x.update}
	return x
}

func (x *export) close() {
	if x.abort(nil); x.dst != nil {
		x.dst.close()
	}
}

// formatPath returns a path at the destination as the user knows it.
func (x *export) formatPath(name string) string {
	if name == "." {
		return x.spec.External
	}
	return filetree.Join(x.spec.External, name)
}

// plan lists the source even if the destination is unusable, in order to name what is missing.
func (x *export) plan(o OutOptions, claims *sync.Map) {
	var destErr error
	if !x.live {
		x.route, destErr = x.local.planRoute(x.ctx, x.spec)
	}
	cluster := x.local.openCluster(x.ctx, x.route)
	x.src = cluster
	top, err := cluster.stat(x.ctx, entry{Path: "."})
	var base *baseline
	if err == nil {
		base, err = x.policy.loadBaseline(cluster)
	}
	if err != nil {
		x.failure = fmt.Errorf("open %s in BenchFS: %w", filetree.Quote(cluster.top), cmp.Or(errors.Unwrap(err), err))
		if !isUnresolvable(err) {
			x.failure = fmt.Errorf("%w: %w", errUnlisted, x.failure)
		}
		return
	}
	if destErr == nil {
		destErr = x.openDestination(o.Workers)
	}
	if destErr != nil { // not wrapped: a missing destination must not be mistaken for a missing source
		x.failure = errors.New(describeError(destErr))
	}
	x.locator = newLocator(x.route)
	newPlanner(x, o, claims).walk(top, base)
	x.saveBaselines()
}

func (x *export) openDestination(workers []Worker) error {
	dst, err := x.local.openExternal(x.route, true)
	if err != nil {
		return err
	}
	x.dst = dst
	if err := x.policy.begin(); err != nil {
		return err
	}
	if t, ok := dst.(*tree); ok {
		t.placeTemp = func(e entry) string { return x.dirs[path.Dir(e.path())].placeTemp(e) }
	}
	x.stopPool, err = x.startWorkers(x.ctx, dst, workers, x.local)
	return err
}

// startCopies hands out the files in their order, so that an interrupted run has copied what it could publish.
func (x *export) startCopies(workers int) {
	slices.SortFunc(x.items, func(a, b *item) int { return cmp.Compare(a.index, b.index) })
	if x.failure == nil {
		x.closeQueues = x.openQueues(x.ctx, min(len(x.items), queueFiles), workers)
	}
	x.dispatcher.Go(func() {
		var comparisons errgroup.Group
		comparisons.SetLimit(filesPerTask)
		for _, it := range x.items {
			switch {
			case x.ctx.Err() != nil:
			case it.err != nil || it.self != nil:
				close(it.ready)
			case it.contested:
				comparisons.Go(func() error {
					it.resolveConflict()
					return nil
				})
			default:
				it.prepare()
			}
		}
		_ = comparisons.Wait() // no call fails
	})
}

// finish cleans up after the last publication.
func (x *export) finish() (r OutResult) {
	x.dispatcher.Wait()
	if x.failure == nil {
		x.closeQueues()
		x.stopPool()
		x.failure = x.policy.conclude()
	}
	for _, it := range x.items {
		it.conclude(&r)
	}
	if x.failure == nil {
		failed := x.finishDirs()
		if r.Missing = append(r.Missing, failed...); len(failed) == 0 && x.ctx.Err() == nil {
			x.saveBaselines() // only now are the names durable
		}
	}
	x.update(func(p *Progress) { p.Failed = int64(len(r.Missing)) })
	r.Progress, r.Failure = x.get(), x.spec.WrapError(cmp.Or(x.failure, context.Cause(x.ctx)))
	return r
}

// finishDirs works upwards, since a mode may deny access to what is below.
func (x *export) finishDirs() (failed MissingError) {
	var mu sync.Mutex
	for _, level := range slices.Backward(x.levels) {
		var g errgroup.Group
		g.SetLimit(concurrentDirs)
		for _, d := range level {
			g.Go(func() error {
				if err := d.finish(); err != nil && x.ctx.Err() == nil {
					mu.Lock()
					defer mu.Unlock()
					failed = append(failed, Missing{Path: x.formatPath(d.path()), Err: err})
				}
				return nil
			})
		}
		_ = g.Wait() // failures have been recorded
	}
	return failed
}

func (x *export) saveBaselines() {
	saved := map[*baseline]bool{}
	for _, d := range x.dirs {
		if !saved[d.base] {
			saved[d.base] = true
			_ = x.saveBaseline(x.local.fs.WithContext(x.ctx), d.base) // at worst, the next pass sees a conflict
		}
	}
}
