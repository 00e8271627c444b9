package mirror

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Options are the settings that [Copy] and [Mirror] share.
type Options struct {
	From, To filetree.FS
	SameFS   bool                    // From and To are the same file system; enables self-copy checks
	Jobs     int                     // files or ranges copied at a time; at least 1
	Fail     func(error)             // gets the failure of each entry, possibly concurrently; the transfer continues
	Report   func(transfer.Progress) // may be nil; see [transfer.Tally.StartReports]
}

// run is the part of a [transfer.Policy] that [Copy] and [Mirror] share.
type run struct {
	src, dst *dir.Tree
	walker   *transfer.Walker
	tally    transfer.Tally
	fail     func(error)
	failed   sync.Map // set of the paths of the entries that have failed
}

// start opens both sides, adding the options that all commands need. The caller must call stop.
func (r *run) start(ctx context.Context, o Options, src, dst string, from, to store.Options) (stop func()) {
	from.Unverified = true
	from.OnStream = func(n int64) { r.tally.AddBytes(n, false) }
	to.Unverified = true

	r.fail = o.Fail
	r.src = dir.NewTree(o.From, src, from)
	r.dst = dir.NewTree(o.To, dst, to)
	r.walker = transfer.OpenLocal(ctx, r.src, r.dst, o.Jobs, &r.tally)

	stopReports := r.tally.StartReports(o.Report)
	return func() {
		_ = r.walker.Close() // its only error is the end of ctx
		stopReports()
	}
}

func (r *run) sourcePath(e store.Entry) string { return r.src.Join(e.Path) }
func (r *run) destPath(e store.Entry) string   { return r.dst.Join(e.Path) }

// Admit implements [transfer.Policy].
func (r *run) Admit(_ context.Context, e store.Entry) bool {
	if e.IsSpecial() {
		r.walker.Fail(e, fmt.Errorf("skipping special file %s", filetree.Quote(r.sourcePath(e))))
		return false
	}
	return true
}

// NoteFailure implements [transfer.Policy].
func (r *run) NoteFailure(e store.Entry, err error) {
	r.failed.Store(e.Path, true)

	// These two errors name no file. The second means that the source has shrunk.
	if err == store.ErrChanged || err == io.ErrUnexpectedEOF {
		err = &fs.PathError{Op: "read", Path: r.sourcePath(e), Err: store.ErrChanged}
	}
	r.fail(hideTemp(err, r.destPath(e)))
}

// hideTemp replaces a temporary path in err with the final one, which the user knows.
func hideTemp(err error, name string) error {
	if e, ok := err.(*fs.PathError); ok && store.IsTemp(e.Path) {
		return &fs.PathError{Op: strings.Replace(e.Op, "open", "create", 1), Path: name, Err: e.Err}
	}
	if e, ok := err.(*os.LinkError); ok && (store.IsTemp(e.Old) || store.IsTemp(e.New)) {
		return &fs.PathError{Op: "overwrite", Path: name, Err: e.Err}
	}
	return err
}

// isWithin reports whether the directory name, which may be about to be created, is dir or below it.
func isWithin(fsys filetree.FS, name, dir string) bool {
	top, err := fsys.Stat(dir)
	if err != nil {
		return false
	}
	if _, err := fsys.Stat(name); err != nil {
		parent, _ := path.Split(strings.TrimRight(name, "/"))
		name = parent + "."
	}

	// Comparing the paths would miss symlinks, so this follows ".." and compares inodes. The root is its own parent.
	var previous posix.Ino
	for {
		info, err := fsys.Stat(name)
		if err != nil {
			return false
		}

		ino := filetree.Attr(info).Ino
		switch ino {
		case filetree.Attr(top).Ino:
			return true
		case previous:
			return false
		}
		previous = ino
		name = filetree.Join(name, "..")
	}
}
