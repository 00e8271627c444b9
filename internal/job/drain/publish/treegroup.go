package publish

import (
	"context"
	"errors"
	"io/fs"
	"math/rand/v2"
	"path"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

// borrowedFile has the attributes of a directory in which a group directory is being created.
const borrowedFile = "borrowed"

// findGroupDir returns a directory of the transaction that passes on the same attributes as dir, or "" if adopt
// suffices. A user outside the group of a setgid directory cannot give it to a file. Only creating the file below it
// does that.
func (p *preparation) findGroupDir(ctx context.Context, dir string) (string, error) {
	h := p.places[dir].inheritedAttrs
	if !h.setgid || h.gid == p.area.gid {
		return "", nil
	}

	p.grouping.Lock()
	defer p.grouping.Unlock()

	if name, known := p.groupDirs[h]; known {
		return name, nil
	}
	p.groupDirs[h] = ""

	// Only an attempt can tell, since a file server may have its own idea of this user's groups.
	probe := p.t.joinIndexed("probe", len(p.groupDirs))
	if err := p.createFile(probe, nil); err != nil {
		return "", err
	}
	if err := p.setGroup(probe, h.gid); err != nil {
		return "", err
	}
	if e, err := p.statExisting(ctx, probe); err != nil || e.Inode.GID == h.gid {
		return "", err
	}

	for !p.t.dirs[dir].Existed {
		dir = path.Dir(dir)
	}

	name := p.t.joinIndexed("group", len(p.groupDirs))
	err := p.borrowDir(ctx, dir, name)
	if store.IsDenied(err) || errors.Is(err, unix.EXDEV) {
		return "", nil // making it writable will clear its setgid bit, or else install creates the files there
	}

	p.groupDirs[h] = name
	return name, err
}

func (t *txn) nameBorrowed(dir string) string { return path.Join(dir, store.WorkDir+"-"+t.item.id) }

// borrowDir creates a directory in dir, and moves it to name. That is visible, so it is noted first for a recovery.
func (p *preparation) borrowDir(ctx context.Context, dir, name string) error {
	t := p.t
	if err := save(ctx, p.tree, t.join(borrowedFile), Dir{Path: dir, Mtime: t.dirs[dir].Old.Mtime}); err != nil {
		return err
	}

	err := p.mkdir(t.nameBorrowed(dir), 0o700)
	if err == nil {
		err = p.rename(t.nameBorrowed(dir), name)
	}

	if err := p.restoreBorrowed(ctx, t); err != nil {
		return err
	}
	return err
}

// restoreBorrowed removes the traces of borrowDir.
func (tr *tree) restoreBorrowed(ctx context.Context, t *txn) error {
	var d Dir
	found, err := load(ctx, tr, t.join(borrowedFile), &d)
	if !found || d.Path != "." && !isPublic(d.Path) {
		return err
	}

	if err := ignoreMissing(tr.rmdir(t.nameBorrowed(d.Path))); err != nil {
		return err
	}
	if err := tr.finishDir(ctx, t, &dirStep{SetMtime: true, New: attrs{Mtime: d.Mtime}}, d.Path); err != nil {
		return err
	}
	return tr.discard(ctx, t.join(borrowedFile))
}

// createSlot lets create make the new inode of a slot that will be installed in dir, and gives it what it would inherit
// there. mayLink tells whether a link to a staged file will do.
func (p *preparation) createSlot(
	ctx context.Context, slot, dir string, mode fs.FileMode, create func(name string, mayLink bool) error,
) error {
	groupDir, err := p.findGroupDir(ctx, dir)
	if err != nil {
		return err
	}

	if groupDir != "" {
		temp := groupDir + "/" + formatIndexed(newKind, rand.Int())
		if err := create(temp, false); err != nil {
			return err
		}
		return p.rename(temp, slot)
	}

	if err := create(slot, true); err != nil {
		return err
	}

	h := p.places[dir].inheritedAttrs
	if err := p.adopt(slot, mode, p.area, h); err != nil || h == p.area || !mode.IsDir() {
		return err
	}
	return p.chmod(slot, mode)
}
