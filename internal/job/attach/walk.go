package attach

import (
	"context"
	"errors"
	"io/fs"
	"iter"
	"path"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

// fillTree is implemented by [attached.Tree].
type fillTree interface {
	Entries(ctx context.Context, dir string) iter.Seq2[*wire.SourceEntry, error]
	Find(ctx context.Context, name string) (*wire.SourceEntry, error)
	Prefetch(ctx context.Context, b wire.Blob, background bool) (*wire.PrefetchReply, error)
}

// walk finds the files of a fill, each once. It follows symbolic links within the tree, since a snapshot of a model
// or a subset of a dataset may consist of nothing else. It does not keep the directories' entries, which the nodes
// cache.
type walk struct {
	fill    *Fill
	fail    func(error)
	roots   []string // the fill's paths that are not resolved yet
	counted []item   // what listChunks has yet to yield

	// fill.mu guards these during a survey.
	seen      map[string]bool // the paths that have been queued
	queue     []item          // for the next level
	postponed []item          // for the next survey
	found     []item          // directories, and files that were named or linked to
}

func newWalk(f *Fill, fail func(error)) *walk {
	return &walk{fill: f, fail: fail, roots: f.paths, seen: map[string]bool{}}
}

func (w *walk) isSurveyed() bool { return len(w.roots) == 0 && len(w.postponed) == 0 }

func (w *walk) isDone() bool { return w.isSurveyed() && len(w.counted) == 0 }

// item is a path whose parents are not symbolic links.
type item struct {
	path  string
	entry wire.SourceEntry
	after string // the name after which an interrupted listing continues
}

func newDirItem(name string) item {
	return item{path: name, entry: wire.SourceEntry{Mode: syscall.S_IFDIR}}
}

// survey walks the paths in their order, and adds up the total. Another call continues with what it has postponed.
func (w *walk) survey(ctx context.Context) {
	f := w.fill
	w.queue = w.postponed
	w.postponed = nil
	w.visitQueued(ctx)

	roots := w.roots
	w.roots = nil
	for _, name := range roots {
		switch root, err := w.resolve(ctx, ".", name); {
		case f.mayPostpone(err):
			w.roots = append(w.roots, name)
		case err != nil:
			if errors.Is(err, fs.ErrNotExist) {
				err = explainPattern(name, err)
			}
			w.fail(&fs.PathError{Op: "fill", Path: path.Join(f.Dir, name), Err: err})
		default:
			w.enqueue(root)
			w.visitQueued(ctx)
		}
	}

	// Only now is it known which single files have also been counted with their directories.
	w.found = slices.DeleteFunc(w.found, func(it item) bool {
		return it.entry.Mode.IsRegular() && w.seen[path.Dir(it.path)]
	})
	for _, it := range w.found {
		w.count(&it.entry)
	}
	w.counted = append(w.counted, w.found...)
	w.found = nil
	f.update(func() { f.progress.Listed = ctx.Err() == nil && w.isSurveyed() })
}

// visitQueued walks breadth first. Each level is listed concurrently, to hide the source's latency, and finished before
// the next. If tasks started their subdirectories themselves, all slots could be held by tasks that wait for a slot.
func (w *walk) visitQueued(ctx context.Context) {
	f := w.fill
	for len(w.queue) > 0 && ctx.Err() == nil {
		var g errgroup.Group
		g.SetLimit(max(f.requests/2, 1))
		level := w.queue
		w.queue = nil
		for _, it := range level {
			g.Go(func() error {
				if err := w.visit(ctx, &it); f.mayPostpone(err) {
					f.update(func() { w.postponed = append(w.postponed, it) })
				} else if err != nil {
					w.fail(err)
				}
				return nil
			})
		}
		_ = g.Wait() // no task fails
	}
}

func (w *walk) enqueue(it item) {
	w.fill.update(func() {
		// If the whole tree is selected, a link leads to nothing new, and is not worth the requests.
		if !w.seen[it.path] && !(it.entry.Mode.IsSymlink() && w.seen["."]) {
			w.seen[it.path] = true
			w.queue = append(w.queue, it)
		}
	})
}

func (w *walk) count(e *wire.SourceEntry) {
	if e.Mode.IsRegular() {
		w.fill.update(func() {
			w.fill.progress.Files++
			w.fill.progress.Bytes += e.Size
		})
	}
}

func (w *walk) visit(ctx context.Context, it *item) error {
	switch {
	case it.entry.Mode.IsSymlink():
		target, err := w.resolve(ctx, path.Dir(it.path), it.entry.Version)
		if err == syscall.ENOENT || err == syscall.ELOOP || err == errLeavesTree {
			return nil
		}

		// A link to a parent would select far more than the user has named.
		if err == nil && target.path != "." && !filetree.Contains(target.path, it.path) {
			w.enqueue(target)
		}
		return err
	case it.entry.Mode.IsDir():
		err := w.list(ctx, it, func(e *wire.SourceEntry) bool {
			w.count(e)
			if !e.Mode.IsRegular() {
				w.enqueue(item{path: path.Join(it.path, e.Name), entry: *e})
			}
			return true
		})
		if err != nil {
			return err
		}
	}
	w.fill.update(func() { w.found = append(w.found, item{path: it.path, entry: it.entry}) })
	return nil
}

// list calls visit for the remaining entries of a directory, and advances dir.after until that returns false.
func (w *walk) list(ctx context.Context, dir *item, visit func(*wire.SourceEntry) bool) error {
	for e, err := range w.fill.tree.Entries(ctx, dir.path) {
		if err != nil || e.Name > dir.after && !visit(e) {
			return err
		}
		dir.after = max(dir.after, e.Name)
	}
	return nil
}

var errLeavesTree = errors.New("a symbolic link leads out of the attached directory")

// maxLinks is Linux's limit on the symbolic links in one path.
const maxLinks = 40

// resolve returns the file or directory that name leads to from dir.
func (w *walk) resolve(ctx context.Context, dir, name string) (item, error) {
	if path.IsAbs(name) {
		return item{}, errLeavesTree
	}
	at := newDirItem(dir)
	links := 0
	for rest := strings.Split(name, "/"); len(rest) > 0; {
		step := rest[0]
		rest = rest[1:]
		next := path.Join(at.path, step)
		switch {
		case !at.entry.Mode.IsDir():
			return item{}, syscall.ENOENT
		case next == "..":
			return item{}, errLeavesTree
		case step == "" || step == "." || step == "..":
			at = newDirItem(next)
			continue
		}

		e, err := w.fill.tree.Find(ctx, next)
		switch {
		case err != nil:
			return item{}, err
		case e == nil:
			return item{}, syscall.ENOENT
		case !e.Mode.IsSymlink():
			at = item{path: next, entry: *e}
		case path.IsAbs(e.Version):
			return item{}, errLeavesTree
		case links == maxLinks:
			return item{}, syscall.ELOOP
		default:
			links++
			rest = append(strings.Split(e.Version, "/"), rest...)
		}
	}
	return at, nil
}

// listChunks yields the chunks of what the surveys have found. Another call continues with the files that this one
// has not started.
func (w *walk) listChunks(ctx context.Context) iter.Seq[wire.Blob] {
	return func(yield func(wire.Blob) bool) {
		more := true
		yieldFile := func(name string, e *wire.SourceEntry) bool {
			more = len(w.fill.postponed) < maxPostponed
			for off := int64(0); more && e.Mode.IsRegular() && off < e.Size; off += wire.SourceChunkBytes {
				more = yield(attached.FindChunk(name, e, off))
			}
			return more
		}

		items := w.counted
		w.counted = nil
		for _, it := range items {
			var err error
			switch {
			case !more || ctx.Err() != nil:
			case it.entry.Mode.IsDir():
				err = w.list(ctx, &it, func(e *wire.SourceEntry) bool {
					return yieldFile(path.Join(it.path, e.Name), e)
				})
			default:
				yieldFile(it.path, &it.entry)
			}

			if !more || w.fill.mayPostpone(err) {
				w.counted = append(w.counted, it)
			} else if err != nil {
				w.fail(err)
			}
		}
	}
}
