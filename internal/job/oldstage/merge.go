package oldstage

import (
	"slices"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// merge is the [outPolicy] of a plain stage-out. It removes nothing, and in a conflict the destination keeps its name.
type merge struct{ *export }

func (merge) begin() error     { return nil }
func (merge) conclude() error  { return nil }
func (merge) prune(bool) error { return nil }

func (m merge) loadBaseline(src *tree) (*baseline, error) {
	return loadBaselines(m.local.fs.WithContext(m.ctx), src.top)
}

func (m merge) list(d *outDir, _ listing, visit func([]entry)) (bool, error) {
	_, wasStaged := d.base.find(m.locate(d.entry))
	return !wasStaged && !d.viaOldLink, m.src.list(m.ctx, d.path(), visit)
}

// isUnchanged reports whether e needs no copy, and whether the view shows it in place of or below a symlink that
// was staged in. The destination has that link too, so only what the job has changed behind it is of interest.
func (m merge) isUnchanged(d *outDir, e entry) (unchanged, viaOldLink bool) {
	external, internal := m.locate(e)
	r, _ := d.base.find(external, internal)
	if r.ours == hashState(e) {
		return true, false
	}
	if viaOldLink = d.viaOldLink; !viaOldLink && r.ours != 0 {
		link, err := m.local.fs.WithContext(m.ctx).Lstat(internal)
		if viaOldLink = err == nil && r.ours == hashState(m.src.(*tree).newEntry("", link)); viaOldLink &&
			m.isExportedElsewhere(internal) {
			return true, true
		}
	}
	return viaOldLink && !e.Mode.IsDir() && d.base.hasState(e), viaOldLink
}

// isExportedElsewhere reports whether the target of a symlink is within the source of some export.
func (m merge) isExportedElsewhere(link string) bool {
	target, err := m.src.(*tree).fs.(*view).links.resolvePath(link)
	return err == nil &&
		slices.ContainsFunc(m.peers, func(x *export) bool { return filetree.Contains(x.spec.Path, target) })
}

func (m merge) planDir(d *outDir, find func(string) *entry) {
	e, parent := d.entry, d.parent
	external, internal := m.locate(e)
	if e.hasXattrs {
		if base, err := loadBaseline(m.local.fs.WithContext(m.ctx), internal, d.base); err != nil {
			d.err = err
		} else {
			d.base = base
		}
	}
	_, wasStaged := d.base.find(external, internal)
	d.tracked = parent.tracked || wasStaged
	old := find(d.final)
	d.behindLink = parent.behindLink || old != nil && old.isSymlink()
	if old != nil && !old.Mode.IsDir() && d.tracked {
		d.final = asideConflict.name(e)
		old = find(d.final)
	}
	if d.current = d.final; old == nil && e.history.renamed != 0 && !m.isToS3() {
		d.current = "." + asideHeld.name(e) // the dot hides it from a search for checkpoint-*
		old = find(d.current)
	}
	if d.exists = old != nil && old.Mode.IsDir(); d.exists {
		d.oldMode = old.fullMode
	} else if old != nil && !m.isToS3() {
		d.err = errNotDir
	}
}

func (merge) planFile(it *item, wasStaged bool) bool { return it.old != nil || wasStaged }

func (merge) makeWay(it *item) error {
	if it.tracked { // if in doubt, both versions are kept
		if now, err := it.statDestination(); err != nil || hasChanged(it.old, now) {
			it.aside = asideConflict
		}
	}
	return nil
}
