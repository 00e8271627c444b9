package round

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/cespare/xxhash/v2"
	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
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
	recorded, err := o.dest.ReadManifest(ctx)
	if err != nil {
		return transfer.Progress{}, o.wrapError(err)
	}

	var reporting sync.Mutex // serializes the warnings
	restored := manifest.Manifest{}
	progress, err := stage.Restore(ctx, e.fsys, o.spec, o.location, stage.RestoreOptions{
		Report: report, Omit: o.dest.Recovery().Survivors,
		TakeOver: func(ctx context.Context, dir string) (bool, error) {
			recovery, hasArea, err := o.dest.CheckInner(ctx, dir)

			reporting.Lock()
			defer reporting.Unlock()
			e.reportRecovery(o, dir, recovery)
			return hasArea, err
		},
		Manifest: recorded,
		Missing: func(files []string) {
			e.warnOfPaths(files, fmt.Sprintf("%s no longer has %s of earlier jobs; "+
				"if you have not removed any, check whether the storage is purged",
				o.quotePath("."), countPaths(files)))
		},
		Record: func(entry manifest.Entry, a posix.Attr) {
			entry.Origin = o.newOrigin(&a)
			entry.Origin.IsRestored = true
			restored[entry.Path] = entry
		},
	})
	if err != nil {
		return progress, err
	}

	for _, entry := range restored {
		o.adopt(entry)
		e.checkVerifiable(o, entry.Path, entry.Sums)

		// A prefix that the user has made has no marker. The first round writes one, which attach looks for.
		if entry.Version == "" {
			o.planner.Invalidate(store.Unescape(entry.Path))
		}
	}
	e.checkRestoredLinks(o, restored)
	e.reportDifferences(o, recorded, restored)

	// A job may be started in order to free space at a full destination.
	err = o.dest.ReplaceManifest(ctx, slices.Collect(maps.Values(restored)))
	if store.IsFull(err) {
		e.options.Warn(o.quotePath(".") + " is too full for its manifest; after a takeover or a salvage run, " +
			"it may keep files that the job has removed")
	} else if err != nil {
		return progress, o.wrapError(err)
	}
	return progress, o.wrapError(e.markDrained(ctx, o))
}

// reportDifferences names what a job has restored, but cannot show to be what an earlier job has saved.
func (e *Engine) reportDifferences(o *output, recorded, restored manifest.Manifest) {
	top := o.quotePath(".")
	d := recorded.Compare(restored)
	e.warnOfPaths(d.Added, fmt.Sprintf("%s has %s that no earlier job of yours has recorded; "+
		"this job takes the present contents, links and permissions as correct",
		top, english.Plural(len(d.Added), "file", "files")))
	e.warnOfPaths(d.Contents, fmt.Sprintf("something has edited, copied or touched %s in %s since the last job; "+
		"this job takes the present contents as correct",
		english.Plural(len(d.Contents), "file", "files"), top))
	e.warnOfPaths(d.Attributes, fmt.Sprintf("%s has %s whose links or permissions are not as they were saved; "+
		"if you did not intend that, repair them", top, countPaths(d.Attributes)))

	// These are no change, and each later job finds them again. A list of them all would pile up.
	if len(d.Unverified) > 0 {
		e.options.Warn(fmt.Sprintf("%s has %s without checksums, such as %s; this job reads such files unverified",
			top, english.Plural(len(d.Unverified), "file", "files"), quoteSome(d.Unverified)))
	}
}

// warnOfPaths names all paths, if there are any. The restore replaces the manifest, so no later job could find them.
func (e *Engine) warnOfPaths(paths []string, heading string) {
	if len(paths) == 0 {
		return
	}

	lines := []string{heading + ":"}
	for _, name := range paths {
		lines = append(lines, filetree.Quote(name))
	}
	e.options.Warn(e.options.Shorten(strings.Join(lines, "\n  ")))
}

func countPaths(paths []string) string {
	return english.Plural(len(paths), "file or directory", "files or directories")
}

// quoteSome returns the first few of some paths.
func quoteSome(paths []string) string {
	const few = 3

	var quoted []string
	for _, name := range paths[:min(len(paths), few)] {
		quoted = append(quoted, filetree.Quote(name))
	}
	return strings.Join(quoted, ", ")
}

// checkRestoredLinks warns of a symlink that an earlier job has made with the full path of its own mount point. A
// program that finds its link to the latest checkpoint dangling would silently start from the beginning.
func (e *Engine) checkRestoredLinks(o *output, restored manifest.Manifest) {
	for _, link := range restored {
		target := path.Clean(link.Target)
		isMounted := func(mount string) bool { return filetree.Contains(mount, target) }
		if !path.IsAbs(target) || slices.ContainsFunc(o.listMounts(), isMounted) {
			continue
		}

		mount := e.guessMountPoint(o, restored, target)
		if mount == "" {
			continue
		}
		if _, err := os.Lstat(target); err != nil {
			e.options.Warn(fmt.Sprintf("the symbolic link %s leads to %s, which this job cannot find; "+
				"if an earlier job has made it, run with --mount %s, or make the link relative",
				o.quotePath(link.Path), filetree.Quote(target), filetree.Quote(mount)))
			return
		}
	}
}

// guessMountPoint returns the mount point with which an absolute path would lead to something that o has restored, or
// into another drained directory. It returns "" if there is none.
func (e *Engine) guessMountPoint(o *output, restored manifest.Manifest, target string) string {
	for mount := path.Dir(target); mount != "/"; mount = path.Dir(mount) {
		for _, other := range e.drains {
			top := path.Join(mount, other.spec.Path)
			if !filetree.Contains(top, target) {
				continue
			}
			if _, exists := restored[store.Escape(path.Join(".", target[len(top):]))]; exists || other != o {
				return mount
			}
		}
	}
	return ""
}

func (o *output) newOrigin(a *posix.Attr) manifest.Origin {
	origin := manifest.Origin{Job: o.key, State: manifest.HashState(a)}
	if a.Mode.IsRegular() {
		origin.Ino = a.Ino
	}
	return origin
}

// adopt makes an entry of the manifest the job's own, which the drain replaces or removes when the job does.
func (o *output) adopt(entry manifest.Entry) {
	o.planner.Adopt(store.Unescape(entry.Path), plan.NewRecordedCopy(entry))
	if entry.Origin.IsRestored {
		o.restored[entry.Path] = entry.Origin.State
	}
}

// nameMark returns an attribute that the root has if the job has drained this directory to this destination. The
// manifest cannot tell that once another job has replaced it.
func (o *output) nameMark() string {
	return fmt.Sprintf("%sdrained.%016x", posix.XattrSyncStatePrefix,
		xxhash.Sum64String(o.location.RealPath()+":"+o.spec.Path))
}

func (e *Engine) markDrained(ctx context.Context, o *output) error {
	return e.fsys.WithContext(ctx).Setxattr("/", o.nameMark(), []byte("1"), 0)
}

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
		parallel.ForEach(len(files), concurrentRequests, func(i int) {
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
		o.recordChunks(ctx, paths)
	}
}

// recordChunks adds the chunks of these files to the manifest, so that a successor can patch them too.
func (o *output) recordChunks(ctx context.Context, paths []string) {
	recorded, err := o.dest.ReadManifest(ctx, manifest.Drained)
	if err != nil {
		return
	}

	for _, name := range paths {
		c := o.planner.Find(name)
		if entry, exists := recorded[store.Escape(name)]; exists && entry.Origin.State == c.State {
			entry.Origin.Chunks = c.Chunks
			recorded[entry.Path] = entry
		}
	}
	_ = o.dest.ReplaceManifest(ctx, slices.Collect(maps.Values(recorded))) // see learnChunks
}

// openDrain takes over the destination, and finds out what predecessors have put there.
func (e *Engine) openDrain(ctx context.Context, o *output) error {
	o.restored = map[string]manifest.State{}
	o.key = xxhash.Sum64(fmt.Appendln(nil, e.volume.Cluster.ID(), o.job, o.spec.Path))

	// The predecessor may be alive, so it is fenced first. That also completes its last commit, with the manifest.
	openErr := e.openDestination(ctx, o, e.options.Successor)
	if !e.options.Successor || openErr != nil && !errors.Is(openErr, publish.ErrSuperseded) {
		return openErr
	}

	// A salvage run may name a destination that the job has never had. It is a newcomer there.
	_, err := e.fsys.WithContext(ctx).Getxattr("/", o.nameMark())
	if errors.Is(err, syscall.ENODATA) {
		if err := e.openDestination(ctx, o, false); err != nil {
			return err
		}
		return e.markDrained(ctx, o)
	} else if err != nil || openErr != nil {
		return errors.Join(openErr, err)
	}

	// The drain removes each adopted file that the job does not have. So it must not adopt those of an earlier job,
	// which this one may never have seen. What has vanished meanwhile is copied again, as at the end of any job.
	recorded, err := o.dest.ReadManifest(ctx, manifest.Drained)
	if err != nil {
		return err
	}
	for _, entry := range recorded {
		if entry.Origin.Job == o.key {
			o.adopt(entry)
		}
	}
	if recorded["."].Origin.Job != o.key {
		e.options.Warn(o.quotePath(".") + " has no manifest of this job, so all results are copied again, " +
			"and it may keep files that the job has removed")
	}
	return nil
}
