package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// importer is the part of a [transfer.Policy] that [Run] and [Restore] share.
type importer struct {
	route  transfer.Route
	fsys   filetree.FS // the cluster, bound to the context of the transfer
	walker *transfer.Walker
	tally  transfer.Tally

	pending sync.Map // sourceState by path, for the files that have neither failed nor been recorded

	mu       sync.Mutex
	failures failureList // guarded by mu
}

// sourceState is what the listing of the source has said about a file.
type sourceState struct {
	version string
	size    int64
}

// open requires the route. After success, the caller must call close.
func (im *importer) open(ctx context.Context, cluster filetree.FS, workers []transfer.Worker) (err error) {
	im.fsys = cluster.WithContext(ctx)
	im.walker, err = transfer.OpenImport(ctx, cluster, im.route, workers, &im.tally)
	return err
}

// close returns why the transfer has ended early, and the failures of entries. Both may be nil.
func (im *importer) close() (aborted, failed error) {
	aborted = im.walker.Close()
	if im.failures.count == 0 {
		return aborted, nil
	}
	return aborted, &im.failures
}

// refreshDir takes the state of a directory just before it is listed, to which finishDir compares it. The listing of
// its parent may be much older, and a change before now does no harm.
func (im *importer) refreshDir(ctx context.Context, dir *transfer.Dir) error {
	now, err := im.walker.Src.StatDir(ctx, dir.Path)
	if err != nil {
		return err
	}
	if !now.Mode.IsDir() {
		return store.ErrChanged
	}

	dir.Entry = now
	return nil
}

// expectFile notes a file for finishDir. It must precede anything that can fail the file.
func (im *importer) expectFile(e store.Entry) {
	im.pending.Store(e.Path, sourceState{e.Version, e.Size})
}

func (im *importer) queueFile(j *transfer.Job, old *store.Entry) {
	// Files that probably need only a comparison go last, so that a run which is cut short has done new work.
	j.Compare = old != nil && im.mayBeEqual(j.File, *old)
	if j.Compare {
		im.walker.Postpone(j)
	} else {
		im.walker.Enqueue(j)
	}
}

// mayBeEqual reports whether comparing the contents is likely to save the copy.
func (im *importer) mayBeEqual(src, dst store.Entry) bool {
	if !src.Mode.IsRegular() || !dst.Mode.IsRegular() || src.Size != dst.Size {
		return false
	}

	// A listing of objects has only their upload times, and some file systems keep only whole seconds.
	return im.route.Source.IsS3() || src.Mtime.Time().Unix() == dst.Mtime.Time().Unix()
}

// VisitExtra implements [transfer.Policy].
func (im *importer) VisitExtra(_ context.Context, old store.Entry) {
	if store.IsAbandoned(old) {
		im.walker.Dst.Discard(old, im.walker.Dst.Join(old.Path))
	}
}

// NoteFailure implements [transfer.Policy].
func (im *importer) NoteFailure(e store.Entry, err error) {
	// BenchFS may have an older file of that name, which must not be recorded as a copy of this version.
	im.pending.Delete(e.Path)

	im.mu.Lock()
	defer im.mu.Unlock()
	im.failures.add(e.Path, err)
}

// finishDir passes each copy in a directory to record, with the version of its source and its attributes in BenchFS. It
// then completes the directory, and checks that its source has neither gained nor lost entries.
func (im *importer) finishDir(
	ctx context.Context, dir store.Entry, record func(name, version string, a posix.Attr),
) error {
	// One listing is far cheaper than a request for each file. It must precede the final mode, which may forbid it.
	listErr := im.walker.Dst.ListInfos(ctx, dir.Path, func(infos []fs.FileInfo) {
		for _, info := range infos {
			name := path.Join(dir.Path, info.Name())
			value, _ := im.pending.LoadAndDelete(name)
			source, wasCopied := value.(sourceState)

			// Another size means that a client has already changed the copy, except that a symlink may have been
			// adapted.
			a := filetree.Attr(info)
			if wasCopied && (a.Size == source.size || a.Mode.IsSymlink()) {
				record(name, source.version, a)
			}
		}
	})

	// The neighbors of a single file do not matter.
	var changeErr error
	if im.route.Only == "" {
		changeErr = im.walker.Src.CheckUnchanged(ctx, new(dir))
	}

	// Whatever has failed, the directory must not stay more open than its source.
	finishErr := im.walker.Dst.FinishDir(dir)
	return cmp.Or(listErr, changeErr, finishErr)
}

// maxFailuresListed is a judgment: enough to show a pattern, without flooding a job's log.
const maxFailuresListed = 10

// failureList is the error of a transfer in which some entries have failed.
type failureList struct {
	count       int
	lines       []string // the first maxFailuresListed
	unavailable bool
}

func (l *failureList) add(name string, err error) {
	l.count++
	l.unavailable = l.unavailable || errors.Is(err, client.ErrUnavailable)
	if l.count <= maxFailuresListed {
		l.lines = append(l.lines, filetree.Quote(name)+": "+store.DescribeError(err))
	}
}

func (l *failureList) Error() string {
	lines := strings.Join(l.lines, "\n  ")
	switch {
	case l.count == 1:
		return lines
	case l.count > maxFailuresListed:
		return fmt.Sprintf("%d failures, including:\n  %s", l.count, lines)
	}
	return fmt.Sprintf("%d failures:\n  %s", l.count, lines)
}

// Is reveals only an outage, which is worth a retry. One missing file must not look like a missing source.
func (l *failureList) Is(target error) bool {
	return l.unavailable && target == client.ErrUnavailable
}
