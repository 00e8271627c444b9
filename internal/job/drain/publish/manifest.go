package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// manifestStorage is a work area as a [manifest.Storage].
type manifestStorage struct{ backend backend }

// List implements [manifest.Storage].
func (s manifestStorage) List(ctx context.Context) (files []manifest.File, _ error) {
	tr, isTree := s.backend.(*tree)
	if !isTree {
		return s.backend.(*bucket).store.ListManifest(ctx)
	}

	// Like a commit record, a manifest counts only if it is this user's. Another user could otherwise make a successor
	// take any file for its job's, and remove it.
	entries, err := tr.list(ctx, store.WorkDir)
	for _, e := range entries {
		if e.Mode.IsRegular() && e.Inode.UID == tr.uid {
			files = append(files, manifest.File{Name: e.Name(), Size: e.Size, Mtime: e.Mtime})
		}
	}
	return files, err
}

// Read implements [manifest.Storage].
func (s manifestStorage) Read(ctx context.Context, name string) ([]byte, error) {
	return readFile(ctx, s.backend, path.Join(store.WorkDir, name))
}

// Write implements [manifest.Storage].
func (s manifestStorage) Write(ctx context.Context, name string, data []byte) error {
	return s.backend.write(ctx, path.Join(store.WorkDir, name), data)
}

// Remove implements [manifest.Storage].
func (s manifestStorage) Remove(ctx context.Context, names []string) error {
	var paths []string
	for _, name := range names {
		paths = append(paths, path.Join(store.WorkDir, name))
	}
	return s.backend.discard(ctx, paths...)
}

// ReadManifest returns what the commits of some kinds have recorded, or of all if none is given.
func (d *Dest) ReadManifest(ctx context.Context, kinds ...manifest.Kind) (manifest.Manifest, error) {
	if len(kinds) == 0 {
		kinds = []manifest.Kind{manifest.Drained, manifest.StagedOut}
	}

	m, err := manifest.Read(ctx, manifestStorage{d.backend}, kinds...)
	if errors.Is(err, manifest.ErrCorrupt) {
		return nil, fmt.Errorf("%[1]s/%[2]w; remove %[1]s/%[3]s* to use the files as they are, without their checksums",
			store.WorkDir, err, manifest.FilePrefix)
	} else if err != nil {
		return nil, fmt.Errorf("read the manifest: %w", err)
	}
	return m, nil
}

// ReplaceManifest records that entries are all that a drain's destination has.
func (d *Dest) ReplaceManifest(ctx context.Context, entries []manifest.Entry) error {
	log, err := d.takeLog(ctx, manifest.Drained)
	if err == nil {
		err = checkItem(ctx, d.backend, d.lockFile)
	}
	if err == nil {
		err = log.Replace(ctx, entries)
	}
	if err != nil {
		return fmt.Errorf("write the manifest: %w", err)
	}

	d.log = log
	return nil
}

// takeLog returns the manifest's log. A drain puts it back into d.log after a successful change, which saves the next
// one a listing.
func (d *Dest) takeLog(ctx context.Context, kind manifest.Kind) (*manifest.Log, error) {
	log := d.log
	d.log = nil
	if log != nil && kind == manifest.Drained {
		return log, nil
	}
	return manifest.OpenLog(ctx, manifestStorage{d.backend}, kind, d.lockFile.id)
}

// listEntries returns a value for record.Entries.
func listEntries(sources []*source, dirs []Dir) (entries []manifest.Entry) {
	for _, d := range dirs {
		entries = append(entries, manifest.Entry{
			Path: d.Path, Mode: d.Mode | fs.ModeDir, Mtime: d.Mtime, Origin: d.Origin,
		})
	}

	for _, s := range sources {
		if s.old != nil && s.old.Recorded == nil { // only the storage knows its attributes
			continue
		}
		e := manifest.Entry{
			Mode: s.Mode, Mtime: s.Mtime, Size: s.Size, Target: s.Target, Sums: s.Sums, Origin: s.Origin,
		}
		if s.old != nil {
			old := s.old.Recorded
			e = manifest.Entry{Mode: old.Mode, Mtime: old.Mtime, Size: old.Size, Target: old.Target, Sums: old.Sums}
		}
		if len(s.Names) > 1 {
			e.LinkGroup = s.Names[0].Path // see describeChange
		}
		for _, name := range s.Names {
			e.Path = name.Path
			e.Origin.IsRestored = name.IsRestored
			entries = append(entries, e)
		}
	}
	return entries
}

// updateManifest is the last step of a transaction, and ends with its holder confirmed. Like the other steps it follows
// from the record and can be repeated, so after a recovery the manifest has changed if and only if the files have.
func (t *txn) updateManifest(ctx context.Context) error {
	if t.Survivors != "" { // they are no part of the destination's state
		return t.checkHeld(ctx)
	}

	// The drains' log allows only one writer. The undo of a plain stage-out is exact too, but has fenced no drain.
	isDrain := t.item.job.isDrain()
	kind := manifest.StagedOut
	if isDrain {
		kind = manifest.Drained
	}
	log, err := t.dest.takeLog(ctx, kind)
	if err != nil {
		return err
	}

	// Only a drain needs a manifest. Others start one only where it saves later listings many requests.
	_, isBucket := t.backend.(*bucket)
	if !isDrain && log.IsEmpty() && (!isBucket || len(t.Steps) <= s3.MaxExamined) {
		return t.checkHeld(ctx)
	}
	change, err := t.describeChange(ctx)
	if err != nil {
		return err
	}

	// This check must follow the log's listing. A process that was paused before that would otherwise number its change
	// after those of its successor.
	if err := t.checkHeld(ctx); err != nil {
		return err
	}
	err = log.Append(ctx, change)
	if err == nil && isDrain && !t.recovering {
		t.dest.log = log
	}

	// Only the end of the transaction frees the space of the old files, so a full destination must not keep a later job
	// from reaching it. The manifest goes instead: an outdated one would mislead a successor of the earlier job.
	switch {
	case isDrain && store.IsFull(err) && t.item.job != t.dest.lockFile.job:
		t.dest.warnOfManifest(err)
		return log.Clear(ctx)
	case !isDrain && (store.IsFull(err) || store.IsDenied(err)):
		t.dest.warnOfManifest(err)
		return nil
	}
	return err
}

func (d *Dest) warnOfManifest(err error) {
	d.warn(fmt.Sprintf("cannot update the manifest (%s); the files have arrived, but without their checksums",
		store.DescribeError(err)))
}

// describeChange completes the record's entries with the outcome of the steps.
func (t *txn) describeChange(ctx context.Context) (c manifest.Change, _ error) {
	isEntered := map[string]bool{}
	for _, e := range t.Entries {
		i, isStep := t.steps[e.Path]
		switch {
		case e.Mode.IsDir() && !t.item.job.isDrain(): // a plain stage-out does not set all their attributes
			continue
		case e.Mode.IsDir():
		case isStep && t.Steps[i].Installed:
			e.Version = t.Steps[i].New
		default:
			continue
		}

		// An entry must have the link group of its object, which after an undo is the old one. A restore may take one
		// name of a file from the manifest and another from its object, and would otherwise make two files of them.
		if !e.Mode.IsDir() && t.Steps[i].Object != nil {
			e.LinkGroup = t.Steps[i].Object.Header[metadataPrefix+s3.LinkKey]
		} else if e.LinkGroup != "" {
			e.LinkGroup = t.stamp(t.steps[e.LinkGroup])
		}
		isEntered[e.Path] = true
		c.Entries = append(c.Entries, e)
	}

	for _, s := range t.Steps {
		if !isEntered[s.Path] {
			c.Removals = append(c.Removals, s.Path)
		}
	}
	for _, d := range t.Dirs {
		if d.Remove {
			c.Removals = append(c.Removals, d.Path)
		}
	}
	return c, forEach(ctx, len(c.Entries), func(i int) error { return t.noteStored(ctx, &c.Entries[i]) })
}

// noteStored adds what the storage has made of an entry's attributes.
func (t *txn) noteStored(ctx context.Context, e *manifest.Entry) error {
	e.StoredMode = e.Mode
	e.StoredLinked = e.LinkGroup != ""
	if b, isBucket := t.backend.(*bucket); isBucket {
		if e.Mode.IsDir() && b.markers.areRefused {
			e.Version = manifest.NoMarker
		}
		return nil
	}

	// Access is denied below a directory that the job has locked, which shows that the file system keeps modes.
	found, err := t.stat(ctx, e.Path)
	if found == nil {
		return ignoreDenied(err)
	}
	if e.Mode.IsDir() {
		e.Version = found.version
	}

	// A plain stage-out adapts the mode to its directory on purpose. A recovery may follow a chmod by the user.
	if !t.Exact || t.recovering {
		e.Mode = e.Mode.Type() | found.Mode&^fs.ModeType
	}
	e.StoredMode = found.Mode
	e.StoredLinked = found.LinkGroup != ""
	return nil
}

// removeDirWithArea is removeDir for a directory that may have been the destination of an earlier job. This job has
// never seen the manifest that was left there, which describes only files that are gone now.
func (t *txn) removeDirWithArea(ctx context.Context, dir string) error {
	err := t.removeDir(ctx, dir)
	area := path.Join(dir, store.WorkDir)
	if !errors.Is(err, errNotEmpty) || t.dest.checkLength(area+"/") != nil {
		return err
	}

	// A symlink of that name could lead to the work area of another destination.
	if found, err := t.statDir(ctx, area); !found.isDir() {
		return cmp.Or(ignoreDenied(err), errNotEmpty)
	}
	list := t.list
	if b, isBucket := t.backend.(*bucket); isBucket { // which may list deleted prefixes
		list = func(ctx context.Context, dir string) ([]store.Entry, error) { return b.listBelow(ctx, dir+"/", 0) }
	}
	entries, err := list(ctx, area)
	if err != nil {
		return cmp.Or(ignoreDenied(err), errNotEmpty)
	}

	// Anything else may be the only copy of that job's results. A tag alone may be a file of the user.
	var names []string
	for _, e := range entries {
		isManifest := strings.HasPrefix(e.Path, area+"/"+manifest.FilePrefix)
		isTag := e.Path == path.Join(dir, store.WorkDirTag) && len(entries) > 1
		if !e.Mode.IsRegular() || !isManifest && !isTag && e.Path != path.Join(dir, ownerFile) {
			return errNotEmpty
		}
		names = append(names, e.Path)
	}

	if err := t.checkHeld(ctx); err != nil {
		return err
	}
	if err := t.discard(ctx, names...); err != nil {
		return cmp.Or(ignoreDenied(err), errNotEmpty)
	}
	if err := t.removeDir(ctx, area); err != nil {
		return err
	}
	return t.removeDir(ctx, dir)
}

// isAreaUsed reports whether the work area needs its tag, without which it would pass for a directory of the user.
func (b *bucket) isAreaUsed(ctx context.Context) (bool, error) {
	if items, err := b.listItems(ctx); err != nil || len(items) > 0 {
		return true, err
	}

	files, err := b.store.ListManifest(ctx)
	return len(files) > 0, err
}
