package oldstage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Options are the settings that [Copy] and [Mirror] share.
type Options struct {
	From, To filetree.FS
	SameFS   bool           // From and To are the same file system; enables self-copy checks
	Jobs     int            // files or ranges copied at a time; at least 1
	Fail     func(error)    // gets the failure of each entry, possibly concurrently; the transfer continues
	Report   func(Progress) // as for [Run]
}

// localTransfer is a transfer between two trees whose only worker is this process.
type localTransfer struct {
	*walker
	from, to *tree    // src and dst
	failed   sync.Map // set of the paths of the entries that have failed
}

// startLocal prepares a transfer. The caller must set its policy, and call stop.
func startLocal(ctx context.Context, o Options, src, dst string) (l *localTransfer, stop func()) {
	t, steps := &transfer{batch: 1}, new(atomic.Int64)
	ctx, t.abort = context.WithCancelCause(ctx)
	l = &localTransfer{
		walker: &walker{transfer: t, limit: filetree.NewPool(o.Jobs)},
		from:   &tree{fs: o.From, top: src, steps: steps, streamed: func(n int64) { t.addBytes(n, false) }},
		to:     &tree{fs: o.To, top: dst, steps: steps},
	}
	t.src, t.dst, t.pool = l.from, l.to, newPool(ctx, o.Jobs)
	t.pool.members = []*member{{Worker: l, ctx: ctx, ready: true}} // never dropped: a pipe may stall for any time
	t.onFailure = func(e entry, err error) {
		l.failed.Store(e.Path, true)
		switch err {
		case errSpecial:
			err = fmt.Errorf("%w %s", err, filetree.Quote(l.sourcePath(e)))
		case errChanged, io.ErrUnexpectedEOF:
			err = &fs.PathError{Op: "read", Path: l.sourcePath(e), Err: errChanged}
		}
		o.Fail(hideTemp(err, l.destPath(e)))
	}
	stopReports := t.startReports(o.Report)
	return l, func() {
		stopReports()
		t.abort(nil)
	}
}

// Do implements [Worker] for tasks of one piece.
func (l *localTransfer) Do(ctx context.Context, t Task) (Result, error) {
	return Result{Outcomes: []outcome{runPiece(ctx, t, l.src, l.dst, t.Pieces[0])}}, nil
}

func (l *localTransfer) sourcePath(e entry) string { return l.from.join(e.path()) }

// hideTemp replaces a temporary path in err with the final one.
func hideTemp(err error, name string) error {
	if e, ok := err.(*fs.PathError); ok && isTemp(e.Path) {
		return &fs.PathError{Op: strings.Replace(e.Op, "open", "create", 1), Path: name, Err: e.Err}
	} else if e, ok := err.(*os.LinkError); ok && (isTemp(e.Old) || isTemp(e.New)) {
		return &fs.PathError{Op: "overwrite", Path: name, Err: e.Err}
	}
	return err
}

// CopyOptions are the settings of [Copy].
type CopyOptions struct {
	Options
	Recursive bool // copy directories, and do not follow symlinks
	Owners    bool // preserve owner and group when running as root
	Force     bool // replace unwritable destination files
	NoClobber bool // never overwrite existing files
}

// Copy copies src to dst like cp, preserving modes, modification times and holes. It returns an error
// only if it cannot start or is canceled.
func Copy(ctx context.Context, src, dst string, o CopyOptions) (Progress, error) {
	l, stop := startLocal(ctx, o.Options, src, dst)
	defer stop()
	c := &copying{localTransfer: l, CopyOptions: o}
	l.policy, l.from.linkTop = c, o.Recursive
	l.to.overwrite, l.to.force, l.to.published = true, o.Force, c.copyOwner
	top, err := l.from.stat(ctx, entry{Path: "."})
	switch from, to := filetree.Quote(src), filetree.Quote(dst); {
	case err != nil:
		return Progress{}, err
	case top.isSpecial() && !o.Recursive:
		top.Mode &^= fs.ModeType // copy what can be read from it
	case !top.Mode.IsDir():
	case !o.Recursive:
		return Progress{}, fmt.Errorf("-r not specified; omitting directory %s", from)
	case o.SameFS && isWithin(o.To, dst, src):
		return Progress{}, fmt.Errorf("cannot copy directory %s into itself, %s", from, to)
	}
	l.copyTree(ctx, top, nil, 0)
	l.finishDirs(ctx)
	return l.get(), ctx.Err()
}

// isWithin reports whether the directory name, which may be about to be created, is dir or below it.
// It compares inodes, so the result is independent of symlinks.
func isWithin(fsys filetree.FS, name, dir string) bool {
	top, err := fsys.Stat(dir)
	if err != nil {
		return false
	}
	if _, err := fsys.Stat(name); err != nil {
		parent, _ := path.Split(strings.TrimRight(name, "/"))
		name = parent + "."
	}
	for last := posix.Ino(0); last != filetree.Attr(top).Ino; name = filetree.Join(name, "..") {
		at, err := fsys.Stat(name)
		if err != nil || filetree.Attr(at).Ino == last { // the root is its own parent
			return false
		}
		last = filetree.Attr(at).Ino
	}
	return true
}

// copying is the [policy] of [Copy].
type copying struct {
	*localTransfer
	CopyOptions
}

func (c *copying) enterDir(_ context.Context, dir *directory) error {
	name := c.destPath(dir.entry)
	err := c.To.Mkdir(name, dir.Mode.Perm()|0o700) // writable until its entries are copied
	if dir.created = err == nil; !errors.Is(err, fs.ErrExist) {
		return err
	}
	switch old, err := c.To.Stat(name); {
	case err != nil:
		return err
	case !old.IsDir():
		return fmt.Errorf("cannot overwrite non-directory %s with a directory", filetree.Quote(name))
	case c.SameFS && isWithin(c.To, name, c.sourcePath(dir.entry)): // through a symlink
		return fmt.Errorf("cannot copy directory %s into itself", filetree.Quote(c.sourcePath(dir.entry)))
	}
	return nil
}

func (c *copying) visitFile(ctx context.Context, j *job, _ *entry) {
	e, name := &j.file, c.destPath(j.file)
	c.spawn(ctx, *e, func() error {
		if c.SameFS || e.Mode.IsRegular() && (e.Sparse || c.isLarge(*e)) {
			switch old, err := c.To.Stat(name); {
			case err != nil: // left to the copy
			case c.SameFS && (filetree.Attr(old).Ino == e.id.ino || c.pointsToDest(*e)):
				return fmt.Errorf("%s and %s are the same file", filetree.Quote(c.sourcePath(*e)), filetree.Quote(name))
			case !old.Mode().IsRegular(): // a pipe takes neither ranges nor holes
				e.stream, e.Sparse = true, false
			}
		}
		if c.NoClobber {
			if _, err := c.To.Lstat(name); !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
		c.enqueue(j)
		return nil
	})
}

// pointsToDest reports whether e is a symlink whose copy would replace the file that it points to.
func (c *copying) pointsToDest(e entry) bool {
	if !e.isSymlink() || c.NoClobber {
		return false
	}
	target, srcErr := c.From.Stat(c.sourcePath(e))
	old, dstErr := c.To.Lstat(c.destPath(e))
	return srcErr == nil && dstErr == nil && filetree.Attr(target).Ino == filetree.Attr(old).Ino
}

func (c *copying) visitExtra(context.Context, entry) {}

func (c *copying) finishDir(_ context.Context, dir directory) error {
	name := c.destPath(dir.entry)
	if dir.created && dir.Mode != fs.ModeDir|dir.Mode.Perm()|0o700 {
		if err := c.To.Chmod(name, dir.Mode); err != nil {
			return err
		}
	}
	// An existing directory may belong to another user.
	if err := c.To.Chtimes(name, time.Time{}, dir.Mtime.Time()); err != nil && dir.created {
		return err
	}
	return c.copyOwner(dir.entry)
}

// copyOwner sets the owner and group of a copy, then restores the setuid and setgid bits.
func (c *copying) copyOwner(e entry) error {
	if !c.Owners || os.Geteuid() != 0 {
		return nil
	} else if err := c.To.Lchown(c.destPath(e), e.uid, e.gid); err != nil || e.isSymlink() {
		return err
	}
	return c.To.Chmod(c.destPath(e), e.fullMode)
}

// WriteFile creates or replaces a file like [Copy], with the contents that fill writes.
func WriteFile(ctx context.Context, to filetree.FS, name string, mode fs.FileMode, fill func(file) error) error {
	t, e := &tree{fs: to, top: name, overwrite: true}, entry{Path: ".", Mode: mode}
	out := t.newOutput(e, t.newTemp(e))
	defer out.release()
	if err := out.create(); err != nil {
		return hideTemp(err, name)
	} else if err := fill(out.file); err != nil {
		return hideTemp(err, name)
	}
	e.Mtime = posix.TimeOf(time.Now())
	return hideTemp(out.commit(ctx, e, nil), name)
}
