package publish

import (
	"context"
	"errors"
	"fmt"
	"path"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

// stashedDir is in the staging directory, and so passes to a successor and goes with the job's staged files.
const stashedDir = "stashed"

// Errors for a file that is not as it was published.
var (
	ErrRemoved = errors.New("has been removed")
	ErrEdited  = errors.New("has been changed")
)

// IsLost reports whether err is [ErrRemoved] or [ErrEdited].
func IsLost(err error) bool { return errors.Is(err, ErrRemoved) || errors.Is(err, ErrEdited) }

// IsStashed reports whether a path is that of a result of [Dest.Stash].
func IsStashed(name string) bool {
	return isLocal(name) && isInArea(name) && path.Base(path.Dir(name)) == stashedDir
}

func (d *Dest) locateStashed() string { return d.StagingDir() + "/" + stashedDir }

// statExpected returns a regular file that has the expected version or contents.
func (d *Dest) statExpected(ctx context.Context, name Name) (*entry, error) {
	found, err := d.backend.stat(ctx, name.Path)
	switch {
	case err != nil:
		return nil, err
	case found == nil:
		return nil, ErrRemoved
	}

	isExpected, err := d.isExpected(ctx, found, name)
	if err != nil {
		return nil, err
	}
	if !isExpected || !found.Mode.IsRegular() {
		return nil, ErrEdited
	}
	return found, nil
}

// CheckFile returns nil if a regular file has the expected version and can be read. With sync, it is also durable by
// then. See [IsLost] for the errors. It may be called at any time.
func (d *Dest) CheckFile(ctx context.Context, name Name, sync bool) error {
	// This comes first, since an NFS client revalidates its cached attributes when a file is opened.
	var openErr error
	if tr, ok := d.backend.(*tree); ok {
		openErr = tr.checkReadable(name.Path, sync)
	}

	if _, err := d.statExpected(ctx, name); err != nil {
		return err
	}
	return openErr
}

func (tr *tree) checkReadable(name string, sync bool) error {
	f, err := tr.open(name, unix.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()

	if !sync {
		return nil
	}
	return tr.syncFile(f)
}

// Stash gives regular files durable second names in the work area, which no commit changes and which can serve as
// bases. The result is zero for a file that lacks the expected version.
func (d *Dest) Stash(ctx context.Context, names []Name) ([]Name, error) {
	if err := d.RepairStagingDir(ctx); err != nil {
		return nil, err
	}
	tr, isTree := d.backend.(*tree)
	if isTree {
		tr.ensureChecked(ctx, d.StagingDir())
		if err := ignoreExisting(tr.mkdir(d.locateStashed(), 0o700)); err != nil {
			return nil, d.explain(ctx, err)
		}
	}

	// No name is used twice, so a request of a fenced process that arrives late can only hit garbage.
	prefix := d.locateStashed() + "/" + d.newID()
	paths := make([]string, len(names))
	for i := range paths {
		paths[i] = formatIndexed(prefix, i)
	}

	stashed := make([]Name, len(names))
	err := forEach(ctx, len(names), func(i int) (err error) {
		stashed[i], err = d.stashFile(ctx, names[i], paths[i])
		return err
	})
	if err == nil && isTree {
		err = errors.Join(tr.syncDir(d.locateStashed()), tr.syncDir(d.StagingDir()))
	}
	if err != nil {
		_ = d.backend.discard(ctx, paths...) // the destination may be full; ListStashed finds what stays
		return nil, d.explain(ctx, err)
	}
	return stashed, nil
}

func (d *Dest) stashFile(ctx context.Context, name Name, to string) (Name, error) {
	found, err := d.statExpected(ctx, name)
	if IsLost(err) {
		return Name{}, nil
	} else if err != nil {
		return Name{}, err
	}

	// The owner may change the file meanwhile. Only a second look tells that apart from a failure of the copy, after
	// which the caller must not give the file up.
	c := &duplication{from: found, to: to}
	copyErr := d.backend.duplicate(ctx, nil, []*duplication{c})
	_, err = d.statExpected(ctx, name)
	if IsLost(err) {
		return Name{}, d.backend.discard(ctx, to)
	} else if err := errors.Join(copyErr, err); err != nil {
		return Name{}, err
	}

	if c.version == None {
		return Name{}, fmt.Errorf("%q can be neither linked nor read", name.Path)
	}
	return Name{Path: to, Version: c.version, Sums: name.Sums}, nil
}

// ListStashed returns the paths of the files that this job has stashed. It may be called at any time.
func (d *Dest) ListStashed(ctx context.Context) (paths []string, _ error) {
	entries, err := d.backend.list(ctx, d.locateStashed())
	for _, e := range entries {
		if store.IsChild(d.locateStashed(), e.Path) {
			paths = append(paths, e.Path)
		}
	}
	return paths, d.wrap(err)
}

// DropStashed removes stashed files, if they exist.
func (d *Dest) DropStashed(ctx context.Context, paths []string) error {
	if d.isPending() {
		return d.wrap(errPending) // it may still read them
	}

	// What a fenced process takes for garbage may be what its successor has just stashed.
	if err := d.CheckOwner(ctx); err != nil {
		return err
	}
	return d.wrap(d.backend.discard(ctx, paths...))
}
