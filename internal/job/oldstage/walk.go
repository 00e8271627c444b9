package oldstage

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

const (
	concurrentDirs = 16
	// abandonedAfter is the age at which the temporary file of an unknown source is removed. A younger
	// one may belong to another job with the same destination.
	abandonedAfter = time.Hour
)

// policy decides what the entries of a walk need: [staging], [copying] or [mirroring]. Calls are concurrent.
type policy interface {
	// enterDir prepares the destination of dir, which is then listed unless dir.old is nil.
	enterDir(ctx context.Context, dir *directory) error
	// visitFile queues j if it must be copied. old is the entry in its place, or nil.
	visitFile(ctx context.Context, j *job, old *entry)
	// visitExtra handles an entry of the destination that a complete listing of the source lacks.
	visitExtra(ctx context.Context, old entry)
	// finishDir is called when everything below dir is done.
	finishDir(ctx context.Context, dir directory) error
}

// walker lists both sides and passes their entries to a policy.
type walker struct {
	*transfer
	policy policy
	dryRun bool           // the destination must not be changed
	limit  filetree.Pool  // of spawn
	group  errgroup.Group // calls of spawn in progress

	found    sync.Mutex    // guards the fields below
	levels   [][]directory // by depth
	deferred []*job        // queued when the walk has ended
}

// directory is a directory of the source.
type directory struct {
	entry
	old     *entry // what the destination had in its place, or nil
	created bool   // by [copying], which does not list the destination
	empty   bool   // has nothing to copy
}

// copyTree copies the files while the walk finds them. The caller must then call finishDirs.
func (w *walker) copyTree(ctx context.Context, top entry, old *entry, workers int) {
	queue := 1
	if top.Mode.IsDir() {
		queue = queueFiles
	}
	defer w.openQueues(ctx, queue, workers)()
	w.visit(ctx, top, 0, listing{entries: map[rawString]*entry{top.Path: old}})
	w.wait()
	for _, j := range w.deferred {
		w.enqueue(j)
	}
}

// spawn calls f, concurrently if the limit allows, and records its error as a failure of e.
func (w *walker) spawn(ctx context.Context, e entry, f func() error) {
	if ctx.Err() != nil {
		return
	}
	w.limit.Go(&w.group, func() error {
		if err := f(); err != nil {
			w.failFile(ctx, e, err)
		}
		return nil
	})
}

func (w *walker) wait() { _ = w.group.Wait() } // failures have been recorded

func (w *walker) visitDir(ctx context.Context, dir directory, depth int) (err error) {
	if err := w.policy.enterDir(ctx, &dir); err != nil {
		return err
	}
	old := listing{entries: map[rawString]*entry{}, temps: map[string][]entry{}}
	if dir.old != nil {
		if err := w.dst.list(ctx, dir.path(), old.add); err != nil {
			return err
		}
	}
	if w.verify {
		if dir.entry, err = w.src.stat(ctx, dir.entry); err != nil {
			return err
		} else if !dir.Mode.IsDir() {
			return errChanged
		}
	}
	empty := true
	err = w.src.list(ctx, dir.path(), func(page []entry) {
		slices.SortStableFunc(page, func(a, b entry) int { return cmp.Compare(a.Size, b.Size) })
		for _, e := range page {
			if !isChild(dir.path(), e.path()) {
				w.fail(e, errors.New("key is not a valid file name"))
			} else if w.visit(ctx, e, depth+1, old) {
				empty = false
			}
		}
	})
	dir.empty = empty && err == nil
	w.addDir(dir, depth)
	if err != nil {
		return err
	}
	for _, e := range old.entries {
		w.policy.visitExtra(ctx, *e)
	}
	return nil
}

func (w *walker) addDir(dir directory, depth int) {
	w.found.Lock()
	defer w.found.Unlock()
	for len(w.levels) <= depth {
		w.levels = append(w.levels, nil)
	}
	w.levels[depth] = append(w.levels[depth], dir)
}

// visit handles an entry, takes its counterpart out of old, and reports whether it is being copied.
func (w *walker) visit(ctx context.Context, e entry, depth int, old listing) bool {
	existing := old.entries[e.Path]
	delete(old.entries, e.Path)
	switch {
	case ctx.Err() != nil || w.verify && isTemp(e.path()) || w.route.Drain && asidePattern.MatchString(e.name()):
	case e.Mode.IsDir():
		w.spawn(ctx, e, func() error { return w.visitDir(ctx, directory{entry: e, old: existing}, depth) })
		return true
	case !e.isSpecial():
		w.update(func(p *Progress) { p.TotalFiles, p.TotalBytes = p.TotalFiles+1, p.TotalBytes+e.Size })
		w.policy.visitFile(ctx, &job{file: e, leftover: w.findLeftover(ctx, e, old)}, existing)
		return true
	case w.verify:
		w.update(func(p *Progress) { p.Special++ })
	default:
		w.fail(e, errSpecial)
	}
	return false
}

// isChild reports whether name is dir plus one ordinary component. An object key can be anything.
func isChild(dir, name string) bool {
	ok := true
	if dir != "." {
		name, ok = strings.CutPrefix(name, dir+"/")
	}
	return ok && name != "" && name != "." && name != ".." && !strings.ContainsAny(name, "/\x00")
}

// destPath returns the path of e at the destination, which must be a tree.
func (w *walker) destPath(e entry) string { return w.dst.(*tree).join(e.path()) }

// findLeftover returns a temporary file from which the copy of e can resume, and removes its others.
func (w *walker) findLeftover(ctx context.Context, e entry, old listing) (leftover string) {
	if len(old.temps) == 0 {
		return ""
	}
	for _, temp := range old.temps[nameTag(e.name())] {
		if !w.verify {
			if _, err := w.src.stat(ctx, temp); err == nil { // a mirror includes the source's temporary files
				continue
			}
		}
		delete(old.entries, temp.Path)
		if w.canResume(e, temp) && leftover == "" {
			leftover = w.destPath(temp)
		} else if !w.dryRun {
			w.dst.discard(e, w.destPath(temp))
		}
	}
	return leftover
}

// canResume reports whether temp is an unfinished copy of this version of e.
func (t *transfer) canResume(e, temp entry) bool {
	matches := temp.Size == e.Size && strings.HasPrefix(temp.name(), versionTag(e))
	return matches && temp.Mode.IsRegular() && temp.isPrivate() && t.isLarge(e)
}

func (w *walker) isAbandoned(e entry) bool {
	isJournal := strings.HasSuffix(e.path(), "journal")
	return isTemp(e.path()) && !isJournal && time.Since(e.ctime.Time()) > abandonedAfter
}

// finishDirs works upwards, since a mode may deny access to what is below.
func (w *walker) finishDirs(ctx context.Context) {
	for _, level := range slices.Backward(w.levels) {
		for _, dir := range level {
			w.spawn(ctx, dir.entry, func() error { return w.policy.finishDir(ctx, dir) })
		}
		w.wait()
	}
}

// listing is what a destination directory held before the transfer.
type listing struct {
	entries map[rawString]*entry // those that the walk has not found in the source yet
	temps   map[string][]entry   // by nameTag
}

func (l listing) add(page []entry) {
	for _, e := range page {
		l.entries[e.Path] = &e
		if name := e.name(); isTemp(name) {
			l.temps[name[:nameTagLen]] = append(l.temps[name[:nameTagLen]], e)
		}
	}
}
