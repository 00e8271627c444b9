package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// A user may change the destination while a pass copies, which can take hours. So each step here that destroys
// something looks at it again first, and none relies on the plan's listing.

// owns reports whether an entry of the destination is as this file system has left or found it.
func (p *drainPass) owns(e entry) bool {
	r, ok := p.listed.base.findPair(p.locate(e))
	if e.Mode.IsDir() {
		return ok && r.ours == 0
	}
	return ok && r.theirs == xxhash.Sum64String(e.Version)
}

// isEdited reports whether a file was the drain's, and so may be a marker, before someone else changed it.
func (p *drainPass) isEdited(e entry) bool {
	_, known := p.listed.base.findPair(p.locate(e))
	return known && !p.owns(e)
}

// listOwned divides top and the entries below it, without entering foreign directories. They keep the paths that they
// had before top was moved to at.
func (p *drainPass) listOwned(top entry, at string) (owned, foreign []entry, _ error) {
	if !p.owns(top) {
		return nil, []entry{top}, nil
	} else if owned = []entry{top}; !top.Mode.IsDir() {
		return owned, nil, nil
	}
	children, err := listAll(p.ctx, p.dst, at)
	if err != nil {
		return nil, nil, err
	}
	for _, e := range children {
		if !isChild(at, e.path()) {
			foreign = append(foreign, e)
			continue
		}
		e.Path = rawString(path.Join(top.path(), e.name()))
		ours, theirs, err := p.listOwned(e, path.Join(at, e.name()))
		if err != nil {
			return nil, nil, err
		}
		owned, foreign = append(owned, ours...), append(foreign, theirs...)
	}
	return owned, foreign, nil
}

func listAll(ctx context.Context, in source, dir string) (all []entry, _ error) {
	err := in.list(ctx, dir, func(page []entry) { all = append(all, page...) })
	return all, err
}

// isRedundant reports whether a file, which is now at another path, is a copy of the job's present version. A pass that
// was killed has not recorded those.
func (p *drainPass) isRedundant(name rawString, at string) bool {
	now, _ := findEntry(p.ctx, p.dst, at)
	n := p.listed.nodes[name]
	return now != nil && n != nil && !now.Mode.IsDir() && now.Size == n.Size && now.Mtime == n.Mtime
}

func (p *drainPass) recordRemoval(entries ...entry) {
	for _, e := range entries {
		external, internal := p.locate(e)
		r := newRecord(external, internal, e, e)
		r.theirs, r.ours = 0, removedState
		p.listed.base.add(r)
	}
}

func wrapRemoveError(e entry, err error) error {
	return fmt.Errorf("remove %s: %s", filetree.Quote(e.path()), describeError(err))
}

// remove also works in a directory that the job has made read-only.
func (p *drainPass) remove(e entry) error {
	remove, dir := p.dst.removeFile, path.Dir(e.path())
	if e.Mode.IsDir() {
		remove = p.dst.removeDir
	}
	err := remove(p.ctx, e.path())
	t, isTree := p.dst.(*tree)
	if !isTree || !errors.Is(err, fs.ErrPermission) || dir == "." {
		return err
	}
	p.unlocking.Lock()
	defer p.unlocking.Unlock()
	info, statErr := t.fs.Lstat(dir)
	if statErr != nil || t.fs.Chmod(dir, info.Mode()|0o700) != nil {
		return err
	}
	return cmp.Or(remove(p.ctx, e.path()), t.fs.Chmod(dir, info.Mode()))
}

// addGarbage takes the present path of an entry that is to be removed once its successor is durable.
func (p *drainPass) addGarbage(at string, e entry) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.garbage = append(p.garbage, entry{Path: rawString(at), Mode: e.Mode})
}

// retireDir moves a directory out of the way of a file.
func (p *drainPass) retireDir(it *item) error {
	owned, foreign, err := p.listOwned(*it.old, it.path())
	if err != nil {
		return err
	} else if len(foreign) > 0 {
		return errors.New("a directory with files from outside the job is in its place; move that away")
	}
	it.predecessor = owned
	p.addGarbage(previousPath(it.path()), *it.old)
	return p.dst.moveDir(p.ctx, it.path(), previousPath(it.path()))
}

// removeFile takes a file that the drain owned when it was listed.
func (p *drainPass) removeFile(e entry) error {
	now, err := findEntry(p.ctx, p.dst, e.path())
	if !hasChanged(&e, now) {
		err = p.remove(e)
	}
	if err != nil {
		return wrapRemoveError(e, err)
	}
	p.recordRemoval(e)
	return nil
}

func (p *drainPass) removeFiles(files []entry) error {
	sortNewestFirst(files)
	return visitInOrder(files, p.removeFile)
}

// removeTree removes a directory in one step, or else only the drain's files in it.
func (p *drainPass) removeTree(top entry) error {
	owned, foreign, err := p.listOwned(top, top.path())
	if i := slices.IndexFunc(foreign, p.isEdited); i >= 0 {
		p.note("%s is not removed, since %s was changed outside the job", top.path(), foreign[i].path())
		return nil
	} else if len(foreign) > 0 {
		return p.removeFiles(slices.DeleteFunc(owned, func(e entry) bool { return e.Mode.IsDir() }))
	} else if err == nil {
		err = p.remove(top)
	}
	if err != nil && !isMissing(err) {
		return wrapRemoveError(top, err)
	}
	p.recordRemoval(owned...)
	return nil
}

// saveConflict keeps a foreign file that is about to be replaced.
func (p *drainPass) saveConflict(e entry) error {
	saved := newConflictPath(e.path())
	if err := p.dst.saveFile(p.ctx, e, saved); err != nil {
		return err
	}
	p.noteConflict(e.path(), saved)
	return nil
}

func (p *drainPass) noteConflict(name, saved string) {
	p.note("conflict: %s was also changed outside the job; that version is saved as %s", name, saved)
}

func (p *drainPass) note(format, name, other string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.notices = append(p.notices,
		fmt.Sprintf(format, filetree.Quote(p.formatPath(name)), filetree.Quote(p.formatPath(other))))
}

// swap renames a temporary directory over its predecessor, whose foreign entries it takes over.
func (p *drainPass) swap(t *tree, temp, name string) error {
	old, err := findEntry(p.ctx, t, name)
	if err != nil {
		return err
	} else if old == nil || !old.Mode.IsDir() && !p.owns(*old) { // the latter fails
		return t.fs.Rename(temp, name)
	}
	at, kept := temp, conflictDir(name, rand.Uint32())
	if _, foreign, err := p.listOwned(*old, name); err != nil {
		return err
	} else if len(foreign) > 0 { // after a kill, repair would remove a temporary name
		if err := t.fs.Rename(temp, kept); err != nil {
			return err
		}
		at = kept
	}
	moveTo := func(to string) error {
		if at == to {
			return nil
		}
		return t.fs.Rename(at, to)
	}
	if err := t.swapDirs(at, name); err != nil {
		return cmp.Or(err, moveTo(temp))
	} else if p.carryOver(t, *old, at) != nil { // for example, a directory of another user
		p.noteConflict(name, kept)
		return moveTo(kept)
	}
	p.addGarbage(temp, *old)
	return moveTo(temp)
}

// carryOver returns the foreign entries of a directory that has been moved away to their paths.
func (p *drainPass) carryOver(t *tree, old entry, at string) error {
	_, foreign, err := p.listOwned(old, at)
	if err = cmp.Or(err, beforeCarryOver.Pass()); err != nil {
		return err
	}
	for _, e := range foreign {
		from, to := at+strings.TrimPrefix(e.path(), old.path()), e.path()
		if _, err := t.fs.Lstat(to); err == nil && p.isRedundant(e.Path, from) {
			continue
		} else if !errors.Is(err, fs.ErrNotExist) || p.isEdited(e) {
			to = newConflictPath(to)
		}
		if parent, err := t.fs.Lstat(path.Dir(from)); err != nil {
			return err
		} else if err := t.fs.(confinedFS).MkdirAll(path.Dir(to), parent.Mode().Perm()); err != nil {
			return err
		} else if err := t.fs.Rename(from, to); err != nil {
			return err
		} else if to != e.path() {
			p.noteConflict(e.path(), to)
		}
	}
	return nil
}

// guard marks the prefix of d as partial, and moves its predecessor away, except for the foreign objects.
func (p *drainPass) guard(d *outDir) error {
	b, name := p.dst.(*bucket), d.path()
	var planned []entry
	for n := range p.listed.nodes[d.Path].walk() {
		planned = append(planned, entry{Path: n.Path})
	}
	if d.predecessor == nil {
		return b.placeGuard(p.ctx, name, planned)
	} else if p.gaps.holdsBack(d.item) && len(d.item.findMarkers()) > 0 { // repair could not undo that
		return errHeld
	} else if err := d.item.removeMarkers(); err != nil {
		return err
	}
	if p.addGarbage(previousPath(name), d.predecessor[0]); !d.predecessor[0].Mode.IsDir() {
		if now, err := findEntry(p.ctx, b, name); now == nil || !p.owns(*now) {
			return cmp.Or(err, errNotDir)
		} else if err := b.moveObject(p.ctx, *now, previousPath(name)); err != nil {
			return err
		}
		return b.placeGuard(p.ctx, name, planned)
	}
	listReplaced := func() ([]entry, error) {
		all, err := b.listObjects(p.ctx, name)
		return slices.DeleteFunc(all, func(e entry) bool {
			return !p.owns(e) && !p.isEdited(e) && p.listed.nodes[e.Path] == nil
		}), err
	}
	old, err := listReplaced()
	if err != nil {
		return err
	} else if err := b.copyObjects(p.ctx, name, previousPath(name), old); err != nil {
		return err
	} else if old, err = listReplaced(); err != nil { // the copy may have taken long
		return err
	}
	for _, e := range old {
		if !p.owns(e) && !p.isRedundant(e.Path, e.path()) {
			if err := p.saveConflict(e); err != nil {
				return err
			}
		}
	}
	if err := b.placeGuard(p.ctx, name, append(planned, old...)); err != nil {
		return err
	}
	return b.removeObjects(p.ctx, old)
}
