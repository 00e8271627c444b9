package round

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/syncstate"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// restoringXattr is an attribute that the root has until the drained directories have been restored.
const restoringXattr = posix.XattrSyncStatePrefix + "restoring"

var errNotRestored = errors.New("that job was killed before its command started, so it has no results to drain; " +
	"remove its data, and start a new job without --salvage")

// guardRestore marks the cluster until [Engine.Prime], and refuses a successor that finds the mark. That one restores
// nothing, and would publish a part of the destination's state as if it were the job's.
func (e *Engine) guardRestore(ctx context.Context) error {
	fsys := e.fsys.WithContext(ctx)
	if !e.options.Successor {
		return fsys.Setxattr("/", restoringXattr, []byte("1"), 0)
	}

	_, err := fsys.Getxattr("/", restoringXattr)
	if err == nil {
		return errNotRestored
	} else if errors.Is(err, syscall.ENODATA) {
		return nil
	}
	return err
}

// LocateDrain returns the destination of the drain with this index among the specs, and its staging directory there.
func (e *Engine) LocateDrain(spec int) (_ store.Location, stagingDir string) {
	o := e.outputs[spec]
	return o.location, o.dest.StagingDir()
}

// Restore shows the destination of the drain with this index among the specs in BenchFS. It may be repeated after a
// failure. report and the results are as for [stage.Restore].
func (e *Engine) Restore(ctx context.Context, spec int, report func(transfer.Progress)) (transfer.Progress, error) {
	o := e.outputs[spec]
	var reporting sync.Mutex // serializes the warnings
	var files []syncstate.Placement
	progress, err := stage.Restore(ctx, e.fsys, o.spec, o.location, stage.RestoreOptions{
		Report: report, Omit: o.dest.Recovery().Survivors,
		TakeOver: func(ctx context.Context, dir string) (bool, error) {
			recovery, hasArea, err := o.dest.EvictInner(ctx, dir)

			reporting.Lock()
			defer reporting.Unlock()
			e.reportRecovery(o, dir, recovery)
			return hasArea, err
		},
		Record: func(stored, version string, a posix.Attr) {
			restored := plan.Copy{IsDir: a.Mode.IsDir(), Size: a.Size, Mtime: a.Mtime}
			if !restored.IsDir {
				restored.Version = version
				files = append(files, syncstate.HashPlacement(stored, syncstate.HashState(&a)))
			}

			// A prefix without a marker has neither a version nor attributes. The first round stores those that the job
			// sees, or the next job would find others.
			if version != "" {
				restored.State = syncstate.HashState(&a)
			}
			o.planner.Adopt(store.Unescape(stored), restored)
		},
	})
	if err != nil {
		return progress, err
	}

	for entry := range o.listIntentLogEntries {
		o.intentLog.Set(entry)
	}
	if err := e.saveIntentLog(ctx, o); err != nil {
		return progress, err
	}

	// Without this record, any lost file fails the job. That is no reason to refuse its start.
	err = syncstate.SaveRestored(e.fsys.WithContext(ctx), o.formatKey(), files)
	if err != nil && !syncstate.IsPermanent(err) {
		return progress, o.wrapError(fmt.Errorf("record what was restored: %w", err))
	}
	return progress, nil
}

// formatKey identifies the records that a drain keeps in the cluster.
func (o *output) formatKey() string { return o.location.RealPath() + ":" + o.spec.Path }

// Prime takes a first snapshot, between the restores and the job's command. It learns the versions of the chunks of the
// restored files while those still equal the destination's, so that the first change to a large one is a patch.
func (e *Engine) Prime(ctx context.Context) error {
	if len(e.outputs) == 0 {
		return nil
	}

	// A node that was lost so far has cost nothing: its copies have been made again, and verified.
	if err := snapshot.AcceptLosses(ctx, e.volume); err != nil || len(e.drains) == 0 {
		return err
	}

	// An earlier call may have removed the mark, and then failed.
	err := e.fsys.WithContext(ctx).Removexattr("/", restoringXattr)
	if err != nil && !errors.Is(err, syscall.ENODATA) {
		return fmt.Errorf("record the end of the restore: %w", err)
	}

	// The snapshot only saves copying, which is not worth delaying the job for a client that is slow or dead.
	c, err := e.takeSnapshot(ctx, e.watch.Load(), false)
	if _, isBusy := errors.AsType[*snapshot.BusyError](err); isBusy {
		return nil
	} else if err != nil {
		return err
	}
	defer c.Close(ctx)

	e.learnChunks(ctx, c)
	return ctx.Err()
}

// learnChunks lists the chunks of the large files that the destinations had before this engine. It needs a snapshot
// that still holds all files. A failure costs only a full copy of the file, if it ever changes.
func (e *Engine) learnChunks(ctx context.Context, c *snapshot.Snapshot) {
	for _, o := range e.drains {
		files := o.planner.ListUnversioned()
		chunks := make([][]snapmeta.ChunkVersion, len(files))
		errs := make([]error, len(files))
		runConcurrently(len(files), func(i int) {
			chunks[i], errs[i] = snapshot.ListVersions(ctx, e.volume, c.File(&files[i].Inode))
		})

		// A broken snapshot may have shown the versions of later data, which would then never be copied.
		if len(files) == 0 || c.Check(ctx) != nil {
			continue
		}
		var paths []string
		for i, n := range files {
			if errs[i] == nil {
				paths = append(paths, o.planner.SetChunks(n, chunks[i])...)
			}
		}
		e.settleIntents(ctx, o, slices.Values(paths))
	}
}

// openDrain takes over the destination, and finds out what predecessors have put there.
func (e *Engine) openDrain(ctx context.Context, o *output) error {
	// The predecessor may be alive, so it is fenced first. It can then publish nothing that the intent log lacks.
	openErr := e.openDestination(ctx, o, e.options.Successor)
	if openErr != nil && !errors.Is(openErr, publish.ErrSuperseded) {
		return openErr
	}
	intentLog, history, err := syncstate.OpenIntentLog(e.fsys.WithContext(ctx), o.formatKey())
	if err != nil {
		return errors.Join(openErr, fmt.Errorf("read the record of what was drained: %w", err))
	}
	o.intentLog = intentLog
	if !e.options.Successor {
		return openErr
	}

	// A salvage run may name a destination that the job has never had. It is a newcomer there.
	top, hasDrained := history.Recognize(syncstate.Entry{Path: ".", IsDir: true})
	if !hasDrained {
		return e.openDestination(ctx, o, false)
	} else if openErr != nil {
		return openErr
	}
	o.planner.Adopt(".", plan.Copy{IsDir: true, State: top.State})
	return surveyDestination(ctx, o, history)
}

// surveyDestination rebuilds a manifest from a listing of the destination. What the intent log does not know is the
// owner's, and what the listing lacks will be copied again, as at the end of any job.
func surveyDestination(ctx context.Context, o *output, history syncstate.History) error {
	var mu sync.Mutex // guards the planner
	return walkDestination(ctx, o, func(dst store.Store, entry store.Entry) (enter bool, err error) {
		found := syncstate.Entry{Path: store.Unescape(entry.Path), IsDir: entry.Mode.IsDir()}
		if !found.IsDir {
			// An intent is recognized by its mtime, which a listing of S3 lacks.
			if history.IsUnsettled(found.Path) {
				entry, err = dst.Stat(ctx, entry.Path)
				if err != nil {
					return false, err
				}
			}
			found.Version = entry.StableVersion()
			found.Size = entry.Size
			found.Mtime = entry.Mtime
		}

		ours, ok := history.Recognize(found)
		if !ok {
			return false, nil
		}

		mu.Lock()
		defer mu.Unlock()
		o.planner.Adopt(ours.Path, plan.Copy{
			IsDir: ours.IsDir, Version: ours.Version, State: ours.State, Chunks: ours.Chunks,
			Size: ours.Size, Mtime: ours.Mtime,
		})
		return ours.IsDir, nil
	})
}
