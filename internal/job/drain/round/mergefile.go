package round

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/syncstate"
)

// Reasons to relocate a file.
var (
	errConflict   = errors.New("changed on both sides")
	errBehindLink = errors.New("behind a symbolic link, which stage-out does not follow")
	errCollision  = errors.New("another file of the job has the same destination")
	errIsDir      = errors.New("the destination has a directory in place of a file")
)

// mergedFile is what a plain stage-out has decided about a file.
type mergedFile struct {
	sourceEntry
	dir       *mergedDir
	isTracked bool
	at        publish.Name // its place at the destination

	relocation error  // why it must not replace what is there, or nil
	relocated  string // in that case, its path

	twin    *store.Entry // the file in its place, if that may have the same contents
	isEqual bool         // it has
}

// nameRelocated returns a path beside at. It is the same for as long as the entry does not change, so a repeated
// stage-out adds no second copy, and another job does not replace this one.
func nameRelocated(at string, entry sourceEntry) string {
	dir, name := path.Split(at)
	a := &entry.node.Attr
	id := fmt.Append(nil, name, a.Ino, int64(a.Btime))
	if !a.Mode.IsDir() {
		id = fmt.Append(id, syncstate.HashState(a))
	}

	const maxStem = 200 // leaves space for the suffix within NAME_MAX
	if len(name) > maxStem {
		name = strings.ToValidUTF8(name[:maxStem], "")
	}
	return fmt.Sprintf("%s%s.benchfs-conflict-%08x", dir, name, uint32(xxhash.Sum64(id)))
}

// planFile plans a file that is new or has changed in BenchFS, or of which that is not known.
func (m *merge) planFile(ctx context.Context, d *mergedDir, entry sourceEntry, old listing, viaOldLink bool) {
	record, wasStaged := d.base.Find(m.locate(entry))
	g := &mergedFile{sourceEntry: entry, dir: d, isTracked: (d.isTracked || wasStaged) && d.relocation == nil}
	g.at = publish.Name{Path: d.locateChild(entry), Version: publish.Any}
	f := newFile(entry.node)
	f.Names = []publish.Name{{Path: g.at.Path}}
	f.Target = entry.target
	f.merged = g

	// The copy may take hours, so the commit checks again that the owner has not touched a tracked path.
	theirs := old[g.at.Path]
	if g.isTracked && theirs != nil {
		g.at.Version = theirs.StableVersion()
	} else if g.isTracked {
		g.at.Version = publish.None
	}

	owner, wasTaken := m.assignments.assign(path.Join(m.external, g.at.Path), entry.node.Attr.Ino)
	switch {
	case owner != entry.node.Attr.Ino:
		g.relocation = errCollision
	case wasTaken:
		m.countSkipped(f)
		return
	case theirs == nil && wasStaged && g.isTracked: // deleted there, and changed here
		g.relocation = errConflict
	case theirs == nil:
	case viaOldLink && theirs.IsSymlink(): // the job has not replaced the link
		g.relocation = errBehindLink
	default:
		g.relocation = m.checkReplaceable(f, theirs, record)
	}

	// Once a run has relocated this version, later ones stand by that, even if they no longer see the reason.
	isSaved := false
	if g.relocation != nil || theirs != nil {
		g.relocated = nameRelocated(g.at.Path, entry)
		isSaved = old[g.relocated] != nil
	}
	if !isSaved && theirs != nil && g.relocation != errCollision {
		m.findTwin(ctx, f, *theirs)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if isSaved {
		g.relocation = cmp.Or(g.relocation, errConflict)
		m.countSkipped(f)
		m.saved = append(m.saved, f)
		return
	}
	d.markNeeded()
	m.files = append(m.files, f)
}

// checkReplaceable returns the reason why f must not replace what the destination has, or nil.
func (m *merge) checkReplaceable(f *file, theirs *store.Entry, record syncstate.Record) error {
	isTracked := f.merged.isTracked
	switch {
	case theirs.Mode.IsDir() && isTracked:
		return errConflict
	case theirs.Mode.IsDir():
		return errIsDir
	case isTracked && (record.HasVersion(theirs.Version) || record.HasVersion(theirs.StableVersion())):
		return nil
	case !isTracked && (!m.last.Salvaged || theirs.Mtime <= max(f.Changed, f.Mtime)):
		return nil
	case theirs.IsSymlink() && f.Target == "":
		return errBehindLink
	}
	return errConflict
}

// findTwin arranges for f to be compared with the file in its place. That settles a conflict, since both sides may have
// changed in the same way. Otherwise it is worth the reading only if it is likely to save the copy.
func (m *merge) findTwin(ctx context.Context, f *file, theirs store.Entry) {
	g := f.merged
	if theirs.Mode.IsDir() || theirs.Size != f.Size+int64(len(f.Target)) || m.stale[theirs.Path] {
		return
	}

	// A listing of S3 has neither types nor mtimes. Any failure here only means that the file counts as different.
	if m.spec.IsS3() {
		complete, err := m.store.Stat(ctx, theirs.Path)
		if err != nil || complete.Version != theirs.Version {
			return
		}
		theirs = complete
	}

	// Some file systems keep only whole seconds.
	isLikely := f.Mode.IsRegular() && theirs.Mtime.Time().Unix() == f.Mtime.Time().Unix()
	if theirs.Mode.Type() != f.Mode.Type() || g.relocation == nil && !isLikely {
		return
	}

	g.twin = &theirs
	if theirs.IsSymlink() {
		target, err := store.ReadAll(ctx, m.store, theirs.Path)
		g.isEqual = err == nil && string(target) == f.Target
	} else {
		g.isEqual = f.Size == 0 // the workers compare the others
	}
}

// place returns a staged file of a plain stage-out with its final name, and whether it needs publishing.
func (f *file) place() (_ publish.File, isNeeded bool) {
	g := f.merged
	placed := f.File
	placed.Names = []publish.Name{g.at}

	switch {
	case g.isEqual && (g.relocation != nil || g.twin.Mode == f.Mode && g.twin.Mtime == f.Mtime):
		return placed, false
	case g.isEqual: // only the attributes differ
		placed.Staged = ""
		placed.Base = publish.Name{Path: g.at.Path, Version: g.twin.StableVersion()}
	case g.relocation != nil:
		placed.Names[0] = publish.Name{Path: g.relocated, Version: publish.None}
	}
	return placed, true
}
