package publish

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// assumedLimits hold until a check has succeeded. A file system with these accepts the calls, but harms other files.
const assumedLimits = store.NoHardLinks | store.NoSymlinkMtimes

// Checker is [store.Store.Check].
type Checker func(ctx context.Context, dir string) (store.Limits, error)

type checkerKey struct{}

// WithChecker returns a context in which check replaces that of a directory. Tests use it to stand in for other file
// systems.
func WithChecker(ctx context.Context, check Checker) context.Context {
	return context.WithValue(ctx, checkerKey{}, check)
}

// CheckStorage runs [store.Store.Check] in the staging directory, where it disturbs no results and a kill leaves
// nothing for good. Later commits do not attempt what the file system cannot keep. A bucket has no limits.
func (d *Dest) CheckStorage(ctx context.Context) (store.Limits, error) {
	tr, ok := d.backend.(*tree)
	if !ok {
		return 0, nil
	}

	limits, err := tr.check(ctx, d.StagingDir())
	if errors.Is(err, store.ErrCannotResume) && !d.lockFile.job.isDrain() {
		err = nil // no job resumes from a stage-out
	}
	return limits, err
}

// CheckDirectory is [Dest.CheckStorage] for a plain stage-out that has yet to open its directory. It takes no lock
// file, since no later job could tell that of a killed job from that of a running one.
func CheckDirectory(ctx context.Context, dir string) (limits store.Limits, _ error) {
	location, err := access.Locate(ctx, dir)
	if err != nil {
		return 0, err
	}
	d, err := newDest(ctx, location, access.Open)
	if err != nil {
		return 0, errors.Unwrap(err) // the caller names the destination
	}
	tr := d.backend.(*tree)
	defer tr.close()

	// A work area that stays behind harms nothing, so a failure to remove it must not stop the job.
	defer func() { _ = tr.leave(context.WithoutCancel(ctx)) }()

	// The tag comes first. After a kill, an attachment would otherwise take the area for one of the user's directories.
	err = tr.createInArea(ctx, func() (err error) {
		if err := tr.writeTag(); err != nil {
			return err
		}
		tr.removeAbandonedChecks(ctx)
		limits, err = tr.store.Check(ctx, store.WorkDir)
		return err
	})
	if errors.Is(err, store.ErrCannotResume) {
		return limits, nil // no job resumes from a stage-out
	}
	if _, isRaw := err.(*fs.PathError); isRaw {
		err = fmt.Errorf("cannot create files there: %w", store.DropPath(err))
	}
	return limits, err
}

// removeAbandonedChecks removes what killed calls of [CheckDirectory] have left. It ignores errors, since those
// directories are tiny, and may belong to other users.
func (tr *tree) removeAbandonedChecks(ctx context.Context) {
	names, _ := tr.readNames(store.WorkDir)
	for _, name := range names {
		if !store.IsTemp(name) {
			continue
		}
		if e, _ := tr.stat(ctx, store.WorkDir+"/"+name); e != nil && store.IsAbandoned(e.Entry) {
			_ = tr.removeAll(ctx, e.Path)
		}
	}
}

// check tries the file system in dir. It adopts the limits only if it has found them all.
func (tr *tree) check(ctx context.Context, dir string) (store.Limits, error) {
	run, ok := ctx.Value(checkerKey{}).(Checker)
	if !ok {
		run = tr.store.Check
	}

	limits, err := run(ctx, dir)
	if err == nil || errors.Is(err, store.ErrCannotResume) {
		tr.limits = limits
		tr.isChecked = true
	}
	return limits, err
}

// ensureChecked repeats the check until it has succeeded once.
func (tr *tree) ensureChecked(ctx context.Context, dir string) {
	if !tr.isChecked {
		_, _ = tr.check(ctx, dir) // the disk may be full, and the caller may be about to free space
	}
}

// learnLimits precedes the work of each transaction, since recoveries and undos run without [Dest.CheckStorage].
func (t *txn) learnLimits(ctx context.Context) {
	tr, ok := t.dest.backend.(*tree)
	if !ok {
		return
	}
	tr.ensureChecked(ctx, t.item.path())

	// A recovery on a full disk goes by the record. With assumedLimits it would need space to copy what it can link.
	if tr.isChecked || !t.recovering {
		t.Limits = tr.limits
	}
	t.tree.limits = t.Limits
}
