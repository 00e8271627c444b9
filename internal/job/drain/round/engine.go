package round

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/drain/release"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// concurrentRequests bounds the listings and other small requests that a round has in flight. It is enough to hide the
// latency of a remote file system, and far below a login's limit on descriptors.
const concurrentRequests = 16

// Options are the settings of an [Engine]. All are optional.
type Options struct {
	// Job is the same for a job and its successors. It is empty outside a job, where running the same stage-out again
	// resumes it, and where a stage-out replaces newer files too; see [publish.Transaction.SparesNewer].
	Job string
	// Description names the job in the messages of other jobs.
	Description string
	// Successor means that the job has had another engine, as after a takeover or in a salvage run. Nothing is
	// restored.
	Successor bool

	Workers     func() []transfer.Worker // without any, this process copies
	BytesPerSec int64                    // limits the copying until LiftLimit; 0 means no limit
	Warn        func(string)             // gets a line for the user

	// Shorten gets a warning that has a line for each of some paths, and returns what to show of it. It must save the
	// rest where the user finds it.
	Shorten func(string) string

	// CheckMounts, if set, follows the snapshot of each round but the last. It fails if a mount of the job has ended,
	// or has had a loss that the snapshot may not list.
	CheckMounts func() error

	// Usable ends, with the cause, when the cluster is beyond recovery. The caller then aborts the engine's client, and
	// the engine ends the copies of the workers, which have clients of their own. Publishing is not affected.
	Usable context.Context
}

// Engine runs the rounds of one job. Its methods and those of its rounds must not be called concurrently, except where
// they say so.
type Engine struct {
	fsys    *client.FS
	volume  *volume.Volume
	options Options
	outputs []*output // one for each spec
	drains  []*output // in the order of the watch's roots

	watch    atomic.Pointer[snapshot.Watch] // of the drained directories
	limiter  *transfer.Limiter
	copied   atomic.Int64
	failed   atomic.Bool // see MarkFailed
	hasRound atomic.Bool // from a snapshot until the round is closed

	// turn guards the fields below and the drains' planners, which Release and Tidy use from other goroutines. Staging
	// does not hold it. Neither does the last round, which shuts those out by isFinishing.
	turn        *semaphore.Weighted
	isFinishing bool
	stubs       *release.Stubs
	badCopies   map[posix.Ino]badCopy // since the last snapshot

	tree        plan.Tree
	pending     func(context.Context) error // completes a commit, or is nil
	undoSet     string                      // keeps what has been replaced since the job failed, or is ""
	salvageable bool                        // a successor would have work to do
	warned      map[string]bool             // by topic
}

// output is a spec with its destination.
type output struct {
	spec  stage.Spec
	job   string // under which the destination is opened
	tally transfer.Tally

	// A plain stage-out opens these only for the last round.
	location store.Location
	dest     *publish.Dest
	exporter *transfer.Exporter

	unstorable  []posix.Mode // see adoptLimits
	isUnchecked bool         // the destination was too full for checkStorage

	planner *plan.Planner   // of a drain
	key     uint64          // of a drain: see manifest.Origin.Job
	source  string          // of a drain: what stubs call its destination
	stale   map[string]bool // the paths that have failed to serve as a base

	forStubs *release.Drain // of a drain: what package release needs of the above

	stagedSums map[stagedRange]blocksum.Sums // of a drain, for the round that reuses a staged file

	restored map[string]manifest.State // of a drain: what its job has found at each path at the destination

	lost map[string]lostFile // by path at the destination; each attempt of the last round starts it afresh

	// removed has the stubs of the restored files that the last round has not found at the destination. It is atomic
	// because a measurement that began before that round may still be running.
	removed atomic.Pointer[map[posix.Stub]bool]

	hasPublished bool // any file

	recopies   []string // see publish.Transaction
	hasMovedOn bool     // by a commit from before any failure, so the sets of predecessors are out of date
}

// Open returns an engine for drains and plain stage-outs. It takes over the destinations of the drains, and completes
// what a killed job was publishing there. A successor gets [publish.ErrSuperseded] if another job has had one since.
//
// A job opens its engine before its command starts, since the cluster records losses only from then on. It then calls
// [Engine.Restore] for each drain, and [Engine.Prime]. The caller must close the engine.
func Open(ctx context.Context, fsys *client.FS, specs []stage.Spec, options Options) (*Engine, error) {
	if options.Workers == nil {
		options.Workers = func() []transfer.Worker { return nil }
	}
	if options.Warn == nil {
		options.Warn = func(string) {}
	}
	if options.Shorten == nil {
		options.Shorten = func(text string) string { return text }
	}
	if options.Usable == nil {
		options.Usable = context.Background()
	}
	e := &Engine{
		fsys: fsys, volume: volume.Unwrap(fsys), options: options, limiter: transfer.NewLimiter(options.BytesPerSec),
		salvageable: options.Successor, warned: map[string]bool{},
		turn: semaphore.NewWeighted(1), badCopies: map[posix.Ino]badCopy{},
	}

	job := options.Job
	if job == "" {
		job = fmt.Sprint(e.volume.Cluster.ID(), os.Geteuid())
	}
	uses := map[string]int{}
	for _, spec := range specs {
		o := &output{spec: spec, job: job, stale: map[string]bool{}, lost: map[string]lostFile{}}
		e.outputs = append(e.outputs, o)
		if spec.Drain {
			o.planner = plan.NewPlanner(&e.tree, len(e.drains))
			e.drains = append(e.drains, o)
			continue
		}

		// Plain stage-outs may share a destination, and would fence each other there if they had the same name.
		uses[spec.Path]++
		o.job = fmt.Sprintf("%016x", xxhash.Sum64(fmt.Appendln(nil, job, spec.Path, uses[spec.Path])))
	}
	e.watch.Store(snapshot.NewWatch(e.volume, e.listDrainRoots()))

	if err := e.open(ctx); err != nil {
		return nil, errors.Join(err, e.Close(context.WithoutCancel(ctx)))
	}
	return e, nil
}

func (e *Engine) open(ctx context.Context) error {
	if e.options.Job != "" && len(e.outputs) > 0 {
		if err := snapshot.TrackLosses(ctx, e.volume); err != nil {
			return err
		}
	}

	// This precedes the locks, so that a successor that is refused does not stop a job that has started since.
	if len(e.drains) > 0 {
		if err := e.guardRestore(ctx); err != nil {
			return err
		}
	}
	for _, o := range e.drains {
		if err := e.openDrain(ctx, o); err != nil {
			return o.wrapError(err)
		}
	}
	e.stubs = e.newStubs()
	return nil
}

func (e *Engine) listDrainRoots() (roots []string) {
	for _, o := range e.drains {
		roots = append(roots, o.spec.Path)
	}
	return roots
}

// openDestination opens what an earlier call has not.
func (e *Engine) openDestination(ctx context.Context, o *output, successor bool) (err error) {
	if o.dest == nil {
		o.location, err = access.Locate(ctx, o.spec.External)
		if err != nil {
			return err
		}
		o.source = string(stage.DestinationSecret(o.location).ID())
		options := publish.Options{Job: o.job, Exclusive: o.spec.Drain, Successor: successor}
		options.Description = e.options.Description
		for _, other := range e.outputs {
			options.Peers = append(options.Peers, other.spec.External)
		}
		options.Warn = func(line string) { e.options.Warn(o.quotePath(".") + ": " + line) }
		o.dest, err = publish.Open(ctx, o.location, options)
		if err != nil {
			return err
		}
		e.reportRecovery(o, ".", o.dest.Recovery())
	}

	if o.exporter == nil {
		if err := e.checkStorage(ctx, o); err != nil {
			return err
		}
		o.exporter, err = transfer.NewExporter(e.fsys, o.location, transfer.ExporterOptions{
			Dir: o.dest.StagingDir(), Workers: e.options.Workers, Limiter: e.limiter,
		})
	}
	return err
}

// checkStorage refuses a directory that cannot keep the contract, and says what it cannot keep otherwise.
func (e *Engine) checkStorage(ctx context.Context, o *output) error {
	limits, err := o.dest.CheckStorage(ctx)
	o.adoptLimits(limits)

	// Only a job that runs can make room, by dropping old versions or removing its files.
	o.isUnchecked = store.IsFull(err)
	if o.isUnchecked {
		e.options.Warn(o.quotePath(".") + " is full, so BenchFS could not finish checking its storage")
		return nil
	}
	if err == nil {
		e.reportLimits(o, limits)
	}
	return err
}

// completeCheck repeats a check for which the destination was too full. It precedes each plan, since the round would
// otherwise still fail at a file that the storage cannot keep, once there is space for all the others.
func (e *Engine) completeCheck(ctx context.Context, o *output) {
	if !o.isUnchecked {
		return
	}

	limits, err := o.dest.CheckStorage(ctx)
	if errors.Is(err, store.ErrCannotResume) {
		// A refusal would now cost the job its results.
		e.options.Warn(o.quotePath(".") + ": " + err.Error())
	} else if err != nil {
		return // the round may be the one that makes room, and reports its own errors
	}

	o.isUnchecked = false
	o.adoptLimits(limits)
	e.reportLimits(o, limits)
}

func (o *output) adoptLimits(limits store.Limits) {
	// Such a file would make each round fail, and so keep all other results from the destination.
	o.unstorable = nil
	if limits.Has(store.NoFIFOs) {
		o.unstorable = append(o.unstorable, syscall.S_IFIFO, syscall.S_IFSOCK)
	}
	if limits.Has(store.NoSymlinks) {
		o.unstorable = append(o.unstorable, syscall.S_IFLNK)
	}
	if o.spec.Drain {
		o.planner.Unstorable = o.unstorable
	}
}

func (e *Engine) reportLimits(o *output, limits store.Limits) {
	switch {
	case limits == 0:
	case o.spec.Drain:
		e.options.Warn(o.quotePath(".") + ": " + limits.DescribeForDrain())
	case e.options.Job == "": // a job has reported the limits of its stage-outs at its start
		e.options.Warn(o.quotePath(".") + ": " + limits.String())
	}
}

// reportRecovery tells what has been recovered in the directory top of a destination.
func (e *Engine) reportRecovery(o *output, top string, r publish.Recovery) {
	for _, line := range r.Warnings {
		e.options.Warn(o.quotePath(top) + ": " + line)
	}
	if r.TakenFrom != "" {
		e.options.Warn("took over " + o.quotePath(top) + " from " + r.TakenFrom +
			"; if that job is still running, it will stop")
	}
	if r.RolledForward {
		e.options.Warn("completed what an earlier run was publishing at " + o.quotePath(top))
	}

	// S3 cannot fence a request that is about to be sent. The other job names the objects when it continues, but may be
	// killed before it can.
	if r.RolledForward && o.location.IsS3() {
		e.options.Warn("if that run is only suspended, kill it with SIGKILL; " +
			"its pending requests could otherwise replace or delete newer results")
	}
	for _, c := range r.Conflicts {
		c.Path = path.Join(top, c.Path)
		if c.SavedAs != "" {
			c.SavedAs = path.Join(top, c.SavedAs)
		}
		e.options.Warn(o.describeConflict(c))
	}
	for _, dir := range r.Saved {
		dir = path.Join(top, dir)
		e.options.Warn("an earlier job was killed during its stage-out; what it had copied is in " + o.quotePath(dir))
	}

	// The job's own other stage-outs to this destination are unfinished too.
	sharesDestination := func(other *output) bool {
		return other != o && other.dest != nil && other.location.RealPath() == o.location.RealPath()
	}
	if r.Unfinished > 0 && !slices.ContainsFunc(e.outputs, sharesDestination) {
		e.options.Warn("another stage-out to " + o.quotePath(".") + " has not finished; if it was killed, " +
			"'benchfs drain recover' saves what it had copied")
	}
}

// Close releases the destinations. If a successor would have work to do, they keep what has been staged for it.
func (e *Engine) Close(ctx context.Context) (err error) {
	for _, o := range e.outputs {
		if o.exporter != nil {
			o.exporter.Close()
		}
		if o.dest != nil {
			err = errors.Join(err, o.wrapError(o.dest.Close(ctx, e.salvageable)))
		}
	}
	_ = e.watch.Load().Close(ctx)
	return err
}

// Observe returns the activity in the drained directories since the previous call. It may be called at any time.
func (e *Engine) Observe(ctx context.Context) (snapmeta.Activity, error) {
	return e.watch.Load().Observe(ctx)
}

// CheckOwner returns [publish.ErrSuperseded] if a drain has lost its destination. It may be called at any time.
func (e *Engine) CheckOwner(ctx context.Context) error {
	for _, o := range e.drains {
		if err := o.dest.CheckOwner(ctx); err != nil {
			return o.wrapError(err)
		}
	}
	return nil
}

// WatchDestinations runs [publish.Dest.Watch] for the drains. A job runs it beside all other methods but Close.
func (e *Engine) WatchDestinations(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	for _, o := range e.drains {
		group.Go(func() error { return o.wrapError(o.dest.Watch(ctx)) })
	}
	return group.Wait()
}

// LiftLimit ends the limit on bandwidth, also for copies in progress. It may be called at any time.
func (e *Engine) LiftLimit() { e.limiter.Lift() }

// Yield suspends the nodes' copying for d. It takes at most that long, and may be called at any time.
func (e *Engine) Yield(ctx context.Context, d time.Duration) error {
	return transfer.Yield(ctx, e.options.Workers(), d)
}

// Copied returns the bytes that have been staged for drains, also in vain. It may be called at any time.
func (e *Engine) Copied() int64 { return e.copied.Load() }

// MarkFailed notes that the job has failed or is being terminated. The rounds of all later snapshots keep what they
// replace, in a set that [SpecResult.Undo] names. It may be called at any time.
func (e *Engine) MarkFailed() { e.failed.Store(true) }

// MarkSalvageable makes Close leave the destinations to a successor, although [Engine.Finish] has succeeded.
func (e *Engine) MarkSalvageable() { e.salvageable = true }

// ListStagingDirs returns the absolute paths in which the drains to directories stage their data. Only a host that sees
// them can succeed this one. It may be called at any time.
func (e *Engine) ListStagingDirs() (dirs []string) {
	for _, o := range e.drains {
		if !o.spec.IsS3() {
			dirs = append(dirs, path.Join(o.spec.External, o.dest.StagingDir()))
		}
	}
	return dirs
}

// warnOnce is for conditions that each round would find again.
func (e *Engine) warnOnce(topic, text string) {
	if !e.warned[topic] {
		e.warned[topic] = true
		e.options.Warn(text)
	}
}

// formatPath returns a path at the destination as the user knows it.
func (o *output) formatPath(name string) string {
	if name == "." {
		return o.spec.External
	}
	return store.JoinAddress(o.spec.External, name)
}

func (o *output) quotePath(name string) string { return filetree.Quote(o.formatPath(name)) }

func (o *output) describeConflict(c publish.Conflict) string {
	text := "conflict: " + o.quotePath(c.Path) + " was changed both in the job and at the destination"
	if c.SavedAs == "" {
		return text + ", and was left as it is"
	}

	saved := describeSaved(o.formatPath(c.Path), o.formatPath(c.SavedAs))
	if c.IsOvertaken {
		return text + "; the job's version may be out of date, so it is saved " + saved
	}
	return text + "; the version from the destination is saved " + saved
}

// listMounts returns the paths at which programs see BenchFS.
func (o *output) listMounts() []string {
	if o.spec.Job == nil {
		return nil
	}
	return o.spec.Job.Mounts
}

// outputError is an error whose text names the destination of an output.
type outputError struct {
	error
	output *output
}

func (e outputError) Unwrap() error { return e.error }

// wrapError names the destination in err, unless err is nil or does so already.
func (o *output) wrapError(err error) error {
	if named, _ := errors.AsType[outputError](err); err == nil || named.output == o {
		return err
	}
	if named, ok := err.(*publish.Error); ok && named.Location.Path == o.location.Path {
		err = named.Err
	}
	return outputError{o.spec.WrapError(err), o}
}
