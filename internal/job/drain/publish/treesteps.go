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

// countOrdered returns a number of renames that take about a second on a network file system.
func (tr *tree) countOrdered() int { return 1000 }

func (tr *tree) start(ctx context.Context, t *txn) error {
	if err := ignoreMissing(tr.unlink(t.join(reserveFile))); err != nil {
		return err
	}

	for _, level := range t.splitLevels() {
		err := forEach(ctx, len(level), func(i int) error { return tr.unlockDir(ctx, t, level[i].Path) })
		if err != nil {
			return err
		}
	}

	err := forEach(ctx, len(t.Patches), func(k int) error { return tr.applyPatch(ctx, t, k) })
	if err != nil || !t.recovering && !t.resumed {
		return err
	}

	// A file that an interrupted step has set aside would keep its directory from being removed.
	return forEach(ctx, len(t.Steps), func(i int) error { return tr.settleAside(ctx, t, i) })
}

func (tr *tree) makeDir(ctx context.Context, t *txn, d *dirStep, name string) (bool, error) {
	if d.Slot != "" {
		err := tr.renameNew(ctx, t.join(d.Slot), name)
		if !errors.Is(err, unix.EXDEV) && !store.IsMissing(err) {
			return err == nil, err
		}
	}

	if err := t.checkHeld(ctx); err != nil {
		return false, err
	}

	err := tr.mkdir(name, d.New.Mode|0o700)
	if errors.Is(err, fs.ErrExist) {
		return false, errRaced
	}
	return false, err
}

// isInstalled is also true of all steps once the transaction has been taken over. apply notices that at its end.
func (tr *tree) isInstalled(ctx context.Context, t *txn, i int, _ *entry) (bool, error) {
	if t.Steps[i].Slot == "" {
		return false, errCorrupt
	}

	slot, err := tr.stat(ctx, t.join(t.Steps[i].Slot))
	return slot == nil, err
}

func (tr *tree) install(ctx context.Context, t *txn, i int, name string, found *entry) error {
	slot, err := tr.statExisting(ctx, t.join(t.Steps[i].Slot))
	if err != nil {
		return err
	}
	if slot.isSameFile(found) {
		return tr.unlink(slot.Path) // a rename would do nothing
	}

	// A rename over the name would destroy whatever the owner has put there since the step looked. So the name is
	// vacated first, and then taken only if it is still free.
	if found != nil {
		err = tr.takeOut(ctx, t, i, found)
	}
	if err == nil {
		found = nil
		err = tr.renameNew(ctx, slot.Path, name)
	}
	if !errors.Is(err, unix.EXDEV) {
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
	if err == nil && found != nil {
		err = tr.remove(ctx, t, i, found)
	}
	if err == nil {
		err = tr.renameNew(ctx, temp, name)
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

// takeOut moves whatever has the path of found into the transaction, where settle examines it.
func (tr *tree) takeOut(ctx context.Context, t *txn, i int, found *entry) error {
	old := t.joinIndexed(oldKind, i)
	earlier, err := tr.stat(ctx, old)
	if err != nil {
		return err
	}

	// The name has been filled again since an earlier attempt. What that took may be an edit, or needed for an undo.
	if earlier != nil {
		return tr.removeAside(ctx, t, i, found)
	}
	return ignoreMissing(tr.rename(found.Path, old)) // see isInstalled
}

// removeAside removes a file that cannot move into the transaction. It renames the file within its directory first,
// since an unlink could hit a newer one of the owner.
func (tr *tree) removeAside(ctx context.Context, t *txn, i int, found *entry) error {
	if err := checkUnchanged(ctx, t, found.Path, found); err != nil {
		return err
	}
	if err := tr.rename(found.Path, t.nameSibling(found.Path, oldKind, i)); err != nil {
		return ignoreMissing(err)
	}
	return tr.settleAside(ctx, t, i)
}

// settleAside deletes what removeAside has renamed, or gives it a conflict name if it is the owner's.
func (tr *tree) settleAside(ctx context.Context, t *txn, i int) error {
	s := &t.Steps[i]
	aside, err := tr.stat(ctx, t.nameSibling(s.Path, oldKind, i))
	if aside == nil {
		return err
	}

	if t.mayDestroy(s, aside) || aside.hasVersion(s.twin) || !s.Remove && tr.hasContents(ctx, t, i, aside) {
		return tr.unlink(aside.Path)
	}
	return t.moveToConflict(ctx, aside, s.Path)
}

// copyOld retains a file that is in another mount or project, if an undo needs it.
func (tr *tree) copyOld(ctx context.Context, t *txn, i int, found *entry) error {
	name := t.joinIndexed(oldKind, i)
	earlier, err := tr.stat(ctx, name)
	if err != nil || earlier != nil || !t.Steps[i].Keep {
		return err
	}

	err = tr.replace(name, func(temp string) error { return tr.copyNode(ctx, found, temp) })
	if store.IsDenied(err) {
		return nil // an unreadable file cannot be kept, and must not block all recovery
	}
	if err != nil {
		return err
	}
	return tr.syncDir(t.item.path())
}

func (tr *tree) remove(ctx context.Context, t *txn, i int, found *entry) error {
	if err := tr.takeOut(ctx, t, i, found); !errors.Is(err, unix.EXDEV) {
		return err
	}

	if err := tr.copyOld(ctx, t, i, found); err != nil {
		return err
	}
	return tr.removeAside(ctx, t, i, found)
}

func (tr *tree) removeDir(ctx context.Context, t *txn, name string) error {
	if err := t.checkHeld(ctx); err != nil {
		return err
	}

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

// settle looks once more at each file that has lost its name. The owner may have changed it between the step's look
// and its rename, or since then through an open descriptor.
func (tr *tree) settle(ctx context.Context, t *txn) error {
	patched := map[int]bool{}
	for _, p := range t.Patches {
		patched[p.From] = p.Applied
	}

	return forEach(ctx, len(t.Steps), func(i int) error {
		s := &t.Steps[i]
		if s.Old == None && s.twin == None && !t.recovering {
			return nil
		}

		old, err := tr.stat(ctx, t.joinIndexed(oldKind, i))
		if old == nil {
			return err
		}

		if t.mayDestroy(s, old) {
			if s.Keep && !patched[i] {
				s.Kept = old.version
				s.KeptMode = old.Mode
			}
			return nil
		}
		if old.hasVersion(s.twin) {
			return nil
		}

		// Its directory may have been removed.
		for dir := path.Dir(s.Path); ; dir = path.Dir(dir) {
			err := t.moveToConflict(ctx, old, path.Join(dir, path.Base(s.Path)))
			if dir == "." || !store.IsMissing(err) && !errors.Is(err, unix.EXDEV) {
				return err
			}
		}
	})
}

func (tr *tree) finishDir(ctx context.Context, t *txn, d *dirStep, name string) error {
	e, err := tr.stat(ctx, name)
	if !e.isDir() {
		return err
	}

	mode, mtime := e.Mode, e.Mtime
	if d.SetMode {
		mode = d.New.Mode
	} else if d.Existed && mode == d.Old.Mode|0o700 {
		mode = d.Old.Mode
	}
	if d.SetMtime {
		mtime = d.New.Mtime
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

	if mode != e.Mode || mtime != e.Mtime {
		if err := t.checkHeld(ctx); err != nil {
			return err
		}
		if err := tr.setAttrs(e, mode, mtime); err != nil {
			return err
		}
	}
	return tr.syncOpenDir(f)
}
