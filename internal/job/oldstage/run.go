package oldstage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// Run copies the contents of the source directory of spec into its destination, which it creates if
// necessary. It replaces files that differ and deletes nothing but its own temporary files. Running
// it again after any failure resumes the transfer. For stage-out, see also [RunOut].
//
// The workers must be connected to the same cluster as fsys. One that fails, hangs or cannot see the
// external side is dropped; without any workers, Run does the copying itself. report may be nil. It
// is called serially, about ten times a second and with the final result.
//
// Run continues after a file has failed, and the error then lists the first failures. The error
// matches [io/fs.ErrNotExist] only if the source directory is missing. That of a stage-in matches
// [client.ErrUnavailable] if any file has failed for that reason.
func Run(ctx context.Context, fsys *client.FS, spec Spec, workers []Worker, report func(Progress)) (Progress, error) {
	return run(ctx, filetree.Remote{FS: fsys}, spec, workers, report)
}

func run(ctx context.Context, fsys filetree.FS, spec Spec, workers []Worker, report func(Progress)) (Progress, error) {
	if spec.Out {
		o := OutOptions{Workers: workers}
		if report != nil {
			o.Report = func(_ int, p Progress) { report(p) }
		}
		r := runOut(ctx, fsys, []Spec{spec}, o)[0]
		return r.Progress, r.Err()
	}
	t := &transfer{verify: true, batch: batchFiles}
	ctx, t.abort = context.WithCancelCause(ctx)
	defer t.abort(nil)
	stop := t.startReports(report)
	err := t.stageIn(ctx, &executor{fs: fsys, note: t.update}, spec, workers)
	stop()
	return t.get(), spec.WrapError(err)
}

func (t *transfer) stageIn(ctx context.Context, local *executor, spec Spec, workers []Worker) (err error) {
	if t.route, err = local.planRoute(ctx, spec); err != nil {
		return err
	}
	cluster, fsys := local.openCluster(ctx, t.route), local.fs.WithContext(ctx)
	external, err := local.openExternal(t.route, false)
	if err != nil {
		return err
	}
	defer external.close()
	if err := fsys.MkdirAll(cluster.top, 0o755); err != nil {
		return err
	}
	in := &intake{locator: newLocator(t.route)}
	if !t.route.isS3() {
		in.links = newView(filetree.Local{}, t.route, nil).links
	}
	if in.base, err = loadBaseline(fsys, cmp.Or(spec.BaselineDir, cluster.top), nil); err != nil {
		return err
	}
	in.recordExclusions(t.route.Excluded)
	stopWorkers, err := t.startWorkers(ctx, external, workers, local)
	if err != nil {
		return err
	}
	t.src, t.dst, t.journal = external, cluster, openJournal(cluster, string(t.route.External))
	defer func() { t.journal.close(err != nil) }()
	t.onFailure = func(e entry, _ error) { in.seen.Delete(e.Path) }

	w := &walker{transfer: t, limit: filetree.NewPool(concurrentDirs)}
	w.policy = staging{w, in}
	top := entry{Path: ".", Mode: fs.ModeDir}
	w.copyTree(ctx, top, &top, len(workers))
	stopWorkers()
	w.finishDirs(ctx)
	if ctx.Err() != nil {
		return errors.Join(context.Cause(ctx), t.err())
	}
	// Without the baseline, stage-out would revert edits at the source.
	return errors.Join(t.saveBaseline(fsys, in.base), t.err())
}

// startWorkers sets up the pool with the workers that share the external side. The result stops it.
func (t *transfer) startWorkers(ctx context.Context, external store, all []Worker, local Worker) (func(), error) {
	marker, removeMarker, err := external.placeMarker(ctx, t.route.Out)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	probe := Task{Op: opProbe, Route: t.route, Pieces: []piece{{File: marker}}}
	t.pool = startPool(ctx, all, local, probe, removeMarker)
	return func() {
		cancel()
		t.pool.wait()
		t.pool.update(func() {
			if lost := t.pool.dropped; len(lost) > 0 {
				t.update(func(p *Progress) { p.LostWorkers, p.WorkerError = int64(len(lost)), lost[0].Error() })
			}
		})
	}, nil
}

// staging is the [policy] of stage-in.
type staging struct {
	*walker
	intake *intake
}

func (s staging) enterDir(ctx context.Context, dir *directory) error {
	if dir.Path == "." {
		return nil
	}
	return s.dst.makeDir(ctx, dir.entry, dir.old)
}

// visitFile defers files that only need to be compared, in case time runs out.
func (s staging) visitFile(_ context.Context, j *job, old *entry) {
	s.intake.seen.Store(j.file.Path, sourceState{j.file.Version, j.file.Size})
	if j.compare = old != nil && s.mayBeEqual(j.file, *old); !j.compare {
		s.enqueue(j)
		return
	}
	s.found.Lock()
	defer s.found.Unlock()
	s.deferred = append(s.deferred, j)
}

// mayBeEqual reports whether comparing the contents is likely to save the copy. A listing of objects
// has only their upload times, and some file systems keep only whole seconds.
func (t *transfer) mayBeEqual(src, dst entry) bool {
	switch {
	case !dst.Mode.IsRegular() || dst.Size != src.Size:
		return false
	case t.isFromS3():
		return true
	case t.isToS3():
		return dst.Mtime.Time().Add(clockSkew).After(src.Mtime.Time())
	}
	return src.Mode.IsRegular() && dst.Mtime.Time().Unix() == src.Mtime.Time().Unix()
}

func (s staging) visitExtra(_ context.Context, old entry) {
	if s.isAbandoned(old) {
		s.dst.discard(old, s.destPath(old))
	}
}

// finishDir extends the baseline, and checks that the source has not gained or lost entries.
func (s staging) finishDir(ctx context.Context, dir directory) error {
	if s.route.Only == "" {
		ours := entry{Path: dir.Path, Mode: dir.Mode}
		if s.route.Drain { // a drain needs its inode
			var err error
			if ours, err = s.dst.stat(ctx, ours); err != nil {
				return err
			}
		}
		s.intake.record(entry{}, ours)
	}
	err := s.intake.recordFiles(ctx, s.dst, dir.entry)
	return cmp.Or(err, checkUnchanged(ctx, s.src, &dir.entry), s.dst.finishDir(ctx, dir.entry, dir.empty))
}
