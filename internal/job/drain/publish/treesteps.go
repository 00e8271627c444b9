package publish

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

func (tr *tree) makeDir(ctx context.Context, t *txn, d *dirStep, name string) (bool, error) {
	if d.Slot != "" {
		err := tr.renameNew(ctx, t.join(d.Slot), name)
		if !errors.Is(err, unix.EXDEV) && !store.IsMissing(err) {
			return err == nil, err
		}
	}

	err := tr.mkdir(name, d.New.Mode|0o700)
	if errors.Is(err, fs.ErrExist) {
		return false, errRaced
	}
	return false, err
}

func (tr *tree) install(ctx context.Context, t *txn, i int, name string, found *entry) error {
	s := &t.Steps[i]
	if s.Slot == "" {
		return errCorrupt
	}

	// An empty slot means that the step is done, so a recovery leaves alone what the user has put there since. All
	// slots look empty once the transaction has been taken over, which apply notices at its end.
	slot, err := tr.stat(ctx, t.join(s.Slot))
	if slot == nil {
		return err
	}

	if isDone, err := tr.patchNamed(ctx, t, s, found); isDone || err != nil {
		return err
	}

	// The copy to another mount below leaves the slot full for a moment, so a repeated step can find its own work. If
	// the mode denies reading that, only its version can tell.
	hasContents := func() bool {
		if (t.recovering || t.resumed) && found.Mode&0o400 == 0 && found.version == s.New {
			return true
		}
		return tr.areEqual(ctx, slot, found)
	}
	if proceed, err := t.makeWay(ctx, i, found, hasContents); !proceed {
		return err
	}
	if slot.isSameFile(found) {
		return tr.unlink(slot.Path) // a rename would do nothing
	}

	// One rename replaces the file, so a reader finds either version. A name that was free is taken only if it still
	// is, since others may add files of their own.
	rename := func(from string) error {
		if found == nil {
			return tr.renameNew(ctx, from, name)
		}
		return tr.rename(from, name)
	}
	if err := rename(slot.Path); !errors.Is(err, unix.EXDEV) {
		return err
	}

	// The name is in another mount or project, so the file has to be copied there.
	temp := t.nameSibling(name, newKind, i)
	if err := ignoreMissing(tr.unlink(temp)); err != nil {
		return err
	}

	err = tr.copyNode(ctx, slot, temp)
	if err == nil {
		err = checkUnchanged(ctx, t, name, found)
	}
	if err == nil {
		err = rename(temp)
	}
	if err != nil {
		_ = tr.unlink(temp) // so does the next attempt
		return err
	}

	if err := tr.syncDir(path.Dir(name)); err != nil {
		return err
	}
	return tr.unlink(slot.Path)
}

// nameSibling returns a temporary path for step i in the directory of name.
func (t *txn) nameSibling(name, kind string, i int) string {
	return path.Join(path.Dir(name), fmt.Sprintf("%s-%s-%s", store.WorkDir, t.item.id, formatIndexed(kind, i)))
}

func (tr *tree) remove(_ context.Context, t *txn, found *entry) error {
	if found.isDir() {
		return tr.removeDir(found.Path)
	}

	// If a reader has the file open, an unlink would leave a hidden name on NFS and FUSE, and with it the directory.
	err := tr.rename(found.Path, t.joinIndexed(oldKind, t.steps[found.Path]))
	if errors.Is(err, unix.EXDEV) {
		err = tr.unlink(found.Path)
	}
	return ignoreMissing(err) // see install
}

func (tr *tree) removeDir(name string) error {
	// Nothing is removed recursively, so a file that someone adds at the last moment keeps its directory.
	err := tr.rmdir(name)
	if errors.Is(err, fs.ErrExist) {
		return errNotEmpty
	}
	if errors.Is(err, unix.EBUSY) {
		return nil // a mount point can be neither removed nor renamed
	}
	return ignoreMissing(err)
}

func (tr *tree) move(ctx context.Context, _ *txn, found *entry, to string) error {
	return tr.renameNew(ctx, found.Path, to)
}

func (tr *tree) finishDir(ctx context.Context, _ *txn, d *dirStep, name string) error {
	e, err := tr.stat(ctx, name)
	if !e.isDir() {
		return err
	}

	mode := e.Mode
	if d.SetMode {
		mode = d.New.Mode
	} else if d.Existed && mode == d.Old.Mode|0o700 {
		mode = d.Old.Mode
	}

	// It is opened while its mode still allows that. Another user's directory may be writable but not readable.
	f, err := tr.open(name, unix.O_DIRECTORY)
	if store.IsDenied(err) {
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close()

	// The time is set even if it looks right. For a second, MooseFS may show the one from before our own changes.
	if d.SetMtime {
		if err := tr.setMtime(name, d.New.Mtime); err != nil {
			return err
		}
	}
	if err := tr.setAttrs(e, mode, e.Mtime); err != nil {
		return err
	}
	return tr.syncOpenDir(f)
}
