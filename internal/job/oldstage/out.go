package oldstage

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// nodeGrace is how long after its start a stage-out that has saved all it can still waits for a node to return.
const nodeGrace = 5 * time.Second

// OutOptions are the settings of [RunOut]. All are optional.
type OutOptions struct {
	Workers    []Worker // as for [Run]
	Incomplete Incomplete
	// Resumed means that the destination may have been in use since an earlier run. A file there that is newer than
	// its counterpart in BenchFS is then a conflict.
	Resumed bool
	// Interrupted means that the job has not ended in an orderly way. A drain then distrusts the files that have
	// shrunk, and its last pass removes nothing.
	Interrupted bool
	Report      func(spec int, p Progress) // as for [Run], for each element of specs
	// OnOffline gets the files that need a node that is down, before any copying, in case time runs out.
	OnOffline func(MissingError)

	live []round // for each element of specs, while the job runs
}

// Incomplete selects the files whose writers have not finished. This run and later ones count them as missing until
// they change, and save them under other names, except for new logs.
type Incomplete struct {
	Inos  []uint64
	Paths []string // in BenchFS
	Open  bool     // all that the cluster has a writer for; the caller must have ended those that are alive
}

// OutResult is the result of one [Spec] of [RunOut].
type OutResult struct {
	Progress
	Missing MissingError
	Notices []string // a line for each other file that is saved under another name, as after a conflict
	Failure error    // of the transfer as a whole, or its cancellation
}

// Err returns nil if all files are at the destination.
func (r OutResult) Err() error {
	if len(r.Missing) == 0 {
		return r.Failure
	}
	return errors.Join(r.Failure, r.Missing)
}

// RunOut stages out, and returns a result for each element of specs. It copies in parallel under temporary names, and
// publishes the names of all specs in the one order in which they were completed. It leaves alone what has not changed
// in BenchFS since it was staged in from the same place. Running it again resumes it.
func RunOut(ctx context.Context, fsys *client.FS, specs []Spec, o OutOptions) []OutResult {
	return runOut(ctx, filetree.Remote{FS: fsys}, specs, o)
}

func runOut(ctx context.Context, fsys filetree.FS, specs []Spec, o OutOptions) []OutResult {
	deadline := time.Now().Add(nodeGrace)
	results := runPass(ctx, fsys, specs, o)
	needsNode := slices.ContainsFunc(results, func(r OutResult) bool { return r.Missing.NeedsNode() })
	if needsNode && (&executor{fs: fsys}).awaitNodes(ctx, deadline) {
		return runPass(ctx, fsys, specs, o)
	}
	return results
}

// runPass brings the destinations up to date with one listing of the sources.
func runPass(ctx context.Context, fsys filetree.FS, specs []Spec, o OutOptions) []OutResult {
	var reporting sync.Mutex
	var items []*item
	exports := make([]*export, len(specs))
	for i, spec := range specs {
		x := newExport(ctx, fsys, spec, exports)
		if exports[i], x.policy = x, (merge{x}); spec.Drain {
			x.policy = newDrainPass(x, o, i)
		}
	}
	claims := new(sync.Map)
	for i, x := range exports {
		defer x.close()
		if o.Report != nil {
			defer x.startReports(func(p Progress) {
				reporting.Lock()
				defer reporting.Unlock()
				o.Report(i, p)
			})()
		}
		x.plan(o, claims)
		items = append(items, x.items...)
	}
	sortItems(items)
	if offline := findGaps(items); len(offline) > 0 && o.OnOffline != nil {
		o.OnOffline(offline)
	}
	for _, x := range exports {
		x.startCopies(len(o.Workers))
	}
	publishItems(items)
	results := make([]OutResult, len(specs))
	for i, x := range exports {
		results[i] = x.finish()
	}
	complete := !slices.ContainsFunc(results, func(r OutResult) bool { return r.Err() != nil })
	for i, x := range exports {
		if results[i].Failure == nil {
			results[i].Failure = x.spec.WrapError(x.policy.prune(complete))
		}
		results[i].Notices = append(results[i].Notices, x.notices...)
	}
	return results
}

const concurrentLookups = 64

// findGaps fails the items that are known not to be copyable, and returns those that are offline.
func findGaps(items []*item) (offline MissingError) {
	var g errgroup.Group
	g.SetLimit(concurrentLookups)
	for _, it := range items {
		if x := it.export; it.err == nil && x.local.isDegraded(x.ctx) {
			g.Go(func() error {
				if x.local.isOffline(x.ctx, x.route, it.entry) {
					it.err = errOffline
				}
				return nil
			})
		}
	}
	_ = g.Wait() // no call fails
	for _, it := range items {
		if it.err != nil || it.incomplete && mayBeShard(it) {
			it.addGap()
		}
		if it.err == errOffline {
			offline = append(offline, Missing{Path: it.export.formatPath(it.path()), Err: errOffline})
		}
	}
	return offline
}
