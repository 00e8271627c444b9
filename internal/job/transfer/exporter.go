package transfer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// Item is a range of a file of a snapshot, which becomes a plain file or object of its own.
type Item struct {
	// Name is one component, in the exporter's directory. It must stand for the same bytes in every call, since a
	// worker that was given up may still create it later.
	Name     string
	File     snapmeta.File
	Off, Len int64       // in bytes, within File.Size
	Mode     fs.FileMode // the 12 permission bits
	Mtime    posix.Time

	// Compare may be a file anywhere in the store, as Stat or List has returned it. If it still has that version and
	// the same bytes as the range, nothing is copied.
	Compare *store.Entry
}

// Observer follows a call of [Exporter.Export]. Its functions may be nil. They get the index of an item, and are called
// concurrently, but never after Export has returned.
type Observer struct {
	// Done is called once for each item, unless the export ends early. Without an error, either the item is complete
	// under its name, or equal is set; see Item.Compare. Wherever the worker has run, an error may match
	// snapshot.ErrOffline, snapshot.ErrLost, client.ErrUnavailable, store.IsFull, store.IsDenied, store.IsUnavailable
	// or an errno.
	Done func(i int, equal bool, err error)

	// Summed precedes Done for an item that has been copied. It gets the checksums of all blocks of the file that
	// overlap the item.
	Summed func(i int, sums blocksum.Sums)

	// Advanced counts bytes of an item, including holes, that were copied or else found in the store. A negative number
	// takes back those of an attempt that has failed.
	Advanced func(i int, bytes int64, skipped bool)
}

// ExporterOptions are the settings of an [Exporter].
type ExporterOptions struct {
	// Dir receives the items, and must exist during an export. It is relative to the location. All temporary files in
	// it belong to this exporter.
	Dir string
	// Workers returns those that are currently alive, and connected to the same cluster. It may be nil.
	Workers func() []Worker
	// Limiter may be nil.
	Limiter *Limiter
}

// Exporter copies data of snapshots into one directory of a store. Between calls it runs nothing, but remembers which
// workers see the store and which copies are unfinished. It is not safe for concurrent use.
type Exporter struct {
	options  ExporterOptions
	location store.Location
	dst      store.Store
	local    *executor

	probed  []Worker          // have passed the probe, and not failed since
	dropped []error           // why workers were lost in the last export that used any
	isSwept bool              // a directory is known to hold no temporary files
	uploads map[string]string // in S3, the IDs of the unfinished uploads by path
}

// NewExporter returns an exporter from the cluster of fsys to a store that exists. The caller must close it.
func NewExporter(fsys *client.FS, to store.Location, o ExporterOptions) (*Exporter, error) {
	return newExporter(newExecutor(fsys), to, o)
}

func newExporter(local *executor, to store.Location, o ExporterOptions) (*Exporter, error) {
	dst, err := local.openExternal(sides{Export: &to})
	if err != nil {
		return nil, err
	}
	return &Exporter{options: o, location: to, dst: dst, local: local, uploads: map[string]string{}}, nil
}

// Close keeps unfinished copies, which another exporter for the same directory can resume.
func (x *Exporter) Close() { x.dst.Close() }

// LostWorkers returns how many workers the last export that used any has dropped, and the reason for the first.
func (x *Exporter) LostWorkers() (n int64, reason string) {
	if len(x.dropped) == 0 {
		return 0, ""
	}
	return int64(len(x.dropped)), x.dropped[0].Error()
}

// Export copies items with distinct names, replacing any files of those names. Each is verified before it gets its
// name, and all names are durable when Export returns. It resumes the unfinished copies of these items, and discards
// those of all others.
//
// The failure of an item goes only to the observer. Export itself fails with the cause of ctx, with
// [snapshot.ErrBroken], or if the store cannot be used at all.
func (x *Exporter) Export(ctx context.Context, items []Item, o Observer) error {
	jobs, err := x.newJobs(items)
	if err != nil {
		return err
	}

	for _, j := range jobs {
		j.from.NeedsSums = o.Summed != nil
	}

	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	c := x.newCopier(abort, o)
	if err := x.sweepLeftovers(ctx, c, jobs); err != nil || len(jobs) == 0 {
		return err
	}

	x.copyJobs(ctx, c, jobs)

	// A task that was canceled, or whose worker was lost, may have left a temporary file.
	x.isSwept = ctx.Err() == nil && len(x.dropped) == 0
	for _, j := range jobs {
		if j.unfinished != "" && c.isToS3() {
			x.uploads[j.File.Path] = j.unfinished
		}
	}

	// One sync covers all renames. It is needed after cancellation too, since the caller will not export again what
	// was reported as done.
	if tree, ok := x.dst.(*dir.Tree); ok {
		if err := tree.FinishDir(store.NewImpliedDir(x.options.Dir)); err != nil {
			return err
		}
	}
	return context.Cause(ctx)
}

func (x *Exporter) newJobs(items []Item) ([]*Job, error) {
	jobs := make([]*Job, len(items))
	for i, item := range items {
		if !store.IsChild(".", item.Name) || item.Off < 0 || item.Len < 0 || item.Len > item.File.Size-item.Off {
			return nil, fmt.Errorf("export %d bytes at %d as %q: %w", item.Len, item.Off, item.Name, fs.ErrInvalid)
		}

		// The entry needs no version, since its name stands for its contents.
		jobs[i] = &Job{index: i, from: &snapshotRange{File: item.File, Off: item.Off}, File: store.Entry{
			Path:   path.Join(x.options.Dir, item.Name),
			Mode:   item.Mode &^ fs.ModeType,
			Size:   item.Len,
			Mtime:  item.Mtime,
			Sparse: !item.File.Dense,
		}}
		if other := item.Compare; other != nil && other.Mode.IsRegular() && other.Size == item.Len {
			jobs[i].other = other
		}
	}
	return jobs, nil
}

// newCopier returns one that still needs its pool.
func (x *Exporter) newCopier(abort context.CancelCauseFunc, o Observer) *copier {
	c := &copier{
		Export:     &x.location,
		dst:        x.dst,
		abort:      abort,
		batchFiles: batchFiles,
		largeBytes: store.RangeBytes,
		limiter:    x.options.Limiter,
	}
	c.owner = &export{observer: o, local: x.local, limiter: c.limiter, toS3: c.isToS3(), abort: abort}

	// S3 takes no small parts, and resuming an upload requires the same ones under any limit.
	if !c.isToS3() {
		c.largeBytes = c.limiter.burstBytes()
	}
	return c
}

// sweepLeftovers gives the jobs the unfinished copies that they can resume, and discards all others. That precedes the
// copying, which may need their space.
func (x *Exporter) sweepLeftovers(ctx context.Context, c *copier, jobs []*Job) error {
	tree, isTree := x.dst.(*dir.Tree)
	if !isTree {
		x.sweepUploads(jobs)
		return nil
	}

	// The directory may hold very many finished items, so it is listed only if there can be something to find.
	if x.isSwept {
		return nil
	}
	leftovers := store.Leftovers{}
	err := tree.List(ctx, x.options.Dir, func(page []store.Entry) {
		for _, e := range page {
			leftovers.Add(e)
		}
	})
	if err != nil {
		return err
	}

	var useless []store.Entry
	for _, j := range jobs {
		for _, temp := range leftovers.Take(j.File) {
			if j.Leftover == "" && c.isLarge(j.File) && store.CanResume(j.File, temp) {
				j.Leftover = tree.Join(temp.Path)
			} else {
				useless = append(useless, temp)
			}
		}
	}
	for _, temps := range leftovers {
		useless = append(useless, temps...)
	}
	for _, temp := range useless {
		tree.Discard(temp, tree.Join(temp.Path))
	}

	x.isSwept = true
	return nil
}

// sweepUploads goes by this exporter's memory, since not all servers can list the uploads below a prefix. A job finds
// its own upload by its key.
func (x *Exporter) sweepUploads(jobs []*Job) {
	// A wanted upload stays known, in case this export ends before its turn. Aborting it after completion is harmless.
	wanted := map[string]string{}
	for _, j := range jobs {
		if id, ok := x.uploads[j.File.Path]; ok {
			wanted[j.File.Path] = id
		}
	}

	for name, id := range x.uploads {
		if wanted[name] == "" {
			x.dst.Discard(store.Entry{Path: name}, id)
		}
	}
	x.uploads = wanted
}

func (x *Exporter) copyJobs(ctx context.Context, c *copier, jobs []*Job) {
	// What fits into one task gains nothing from another node, and should not wait for one that hangs.
	var size int64
	for _, j := range jobs {
		size += j.File.Size
	}
	var workers []Worker
	if x.options.Workers != nil && (len(jobs) > batchFiles || size > store.RangeBytes) {
		workers = x.options.Workers()
	}

	c.pool = newPool(ctx, tasksPerWorker, x.local)
	removeProof := x.addWorkers(c, workers)
	defer removeProof()

	c.start(ctx, len(jobs), len(workers))
	for _, j := range jobs {
		c.enqueue(j)
	}
	c.flush()

	// A dropped worker is not among those that are ready, so the next export probes it, and takes it back if it has
	// recovered.
	ready, dropped := c.pool.stop()
	if len(workers) > 0 {
		x.probed = ready
		x.dropped = dropped
	}
}

// addWorkers fills the pool of c. The caller must call the result after the pool has stopped.
func (x *Exporter) addWorkers(c *copier, workers []Worker) (removeProof func()) {
	var unknown []Worker
	for _, w := range workers {
		if slices.Contains(x.probed, w) {
			c.pool.admit(w)
		} else {
			unknown = append(unknown, w)
		}
	}
	if len(unknown) == 0 {
		return func() {}
	}

	// If no file can be created, the export does without these workers. Its items then fail with the reason, or need
	// only a comparison.
	proof, remove, err := x.dst.PlaceProof(x.options.Dir)
	if err != nil {
		return func() {}
	}
	for _, w := range unknown {
		c.pool.probe(w, Task{Op: opProbe, sides: c.sides, Proof: proof})
	}
	return remove
}

// export is the [coordinator] of one call of [Exporter.Export].
type export struct {
	observer Observer
	local    *executor
	limiter  *Limiter
	toS3     bool
	abort    context.CancelCauseFunc
}

func (e *export) split(ctx context.Context, j *Job) ([]part, error) {
	src := e.local.openRange(*j.from)
	if e.toS3 { // an object has no holes
		spans, err := src.Split(ctx, &j.File)
		return newParts(spans), err
	}

	// The limit may be lifted during the copy, and a huge file must not then be slowed by millions of tiny ranges.
	step := max(e.limiter.burstBytes(), roundBurst(j.File.Size/store.MaxRanges))
	return src.splitAroundHoles(ctx, j.File.Size, step)
}

func (e *export) checkSource(context.Context, *Job) error { return nil }

func (e *export) advance(j *Job, bytes int64, skipped bool) {
	if e.observer.Advanced != nil && bytes != 0 {
		e.observer.Advanced(j.index, bytes, skipped)
	}
}

func (e *export) finish(j *Job, r store.Receipt, err error) {
	if err == nil && e.observer.Summed != nil {
		e.observer.Summed(j.index, r.Blocks)
	}

	// Nothing of a broken snapshot can be published, so the time is better spent on the next one.
	if errors.Is(err, snapshot.ErrBroken) {
		e.abort(err)
	} else if e.observer.Done != nil {
		e.observer.Done(j.index, r.Skipped, err)
	}
}
