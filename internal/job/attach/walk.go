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
	fill *Fill
	fail func(error)

	// fill.mu guards these during the survey.
	seen  map[string]bool // the paths that have been queued
	queue []item          // for the next level
	found []item          // directories, and files that were named or linked to
}

// item is a path whose parents are not symbolic links.
type item struct {
	path  string
	entry wire.SourceEntry
}

func newDirItem(name string) item { return item{name, wire.SourceEntry{Mode: syscall.S_IFDIR}} }

// survey walks the paths in their order, each breadth first, and adds up the total.
func (w *walk) survey(ctx context.Context) {
	f := w.fill
	for _, name := range f.paths {
		root, err := w.resolve(ctx, ".", name)
		if err != nil {
			w.fail(&fs.PathError{Op: "fill", Path: path.Join(f.Dir, name), Err: err})
			continue
		}

		// Each level is listed concurrently, to hide the source's latency, and finished before the next. If tasks
		// started their subdirectories themselves, all slots could be held by tasks that wait for a slot.
		for w.enqueue(root); len(w.queue) > 0 && ctx.Err() == nil; {
			var g errgroup.Group
			g.SetLimit(max(f.requests/2, 1))
			level := w.queue
			w.queue = nil
			for _, it := range level {
				g.Go(func() error {
					if err := w.visit(ctx, it); err != nil {
						w.fail(err)
					}
					return nil
				})
			}
			_ = g.Wait() // no task fails
		}
	}

	// Only now is it known which single files have also been counted with their directories.
	w.found = slices.DeleteFunc(w.found, func(it item) bool {
		return it.entry.Mode.IsRegular() && w.seen[path.Dir(it.path)]
	})
	for _, it := range w.found {
		w.count(&it.entry)
	}
	f.update(func() { f.progress.Listed = ctx.Err() == nil })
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

func (w *walk) visit(ctx context.Context, it item) error {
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
		err := w.list(ctx, it.path, func(e *wire.SourceEntry) bool {
			w.count(e)
			if !e.Mode.IsRegular() {
				w.enqueue(item{path.Join(it.path, e.Name), *e})
			}
			return true
		})
		if err != nil {
			return err
		}
	}
	w.fill.update(func() { w.found = append(w.found, it) })
	return nil
}

// list calls visit once for each entry of a directory, until that returns false.
func (w *walk) list(ctx context.Context, dir string, visit func(*wire.SourceEntry) bool) (err error) {
	last := "" // the entries are sorted, so a retry skips those up to this name
	for again := true; again; again = w.fill.shouldRetry(ctx, err) {
		var e *wire.SourceEntry
		err = nil
		for e, err = range w.fill.tree.Entries(ctx, dir) {
			if err != nil || e.Name > last && !visit(e) {
				break
			}
			last = max(last, e.Name)
		}
	}
	return err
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
		for w.fill.shouldRetry(ctx, err) {
			e, err = w.fill.tree.Find(ctx, next)
		}
		switch {
		case err != nil:
			return item{}, err
		case e == nil:
			return item{}, syscall.ENOENT
		case !e.Mode.IsSymlink():
			at = item{next, *e}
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

// listChunks yields the chunks of what the survey has found.
func (w *walk) listChunks(ctx context.Context) iter.Seq[wire.Blob] {
	return func(yield func(wire.Blob) bool) {
		more := true
		yieldFile := func(name string, e *wire.SourceEntry) bool {
			for off := int64(0); more && e.Mode.IsRegular() && off < e.Size; off += wire.SourceChunkBytes {
				more = yield(attached.FindChunk(name, e, off))
			}
			return more
		}
		for _, it := range w.found {
			if !more || ctx.Err() != nil {
				return
			} else if !it.entry.Mode.IsDir() {
				yieldFile(it.path, &it.entry)
				continue
			}
			err := w.list(ctx, it.path, func(e *wire.SourceEntry) bool {
				return yieldFile(path.Join(it.path, e.Name), e)
			})
			if err != nil {
				w.fail(err)
			}
		}
	}
}
