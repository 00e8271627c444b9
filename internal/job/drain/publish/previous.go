package publish

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
)

// A set holds the old versions of what the transactions with one [Transaction.Keep] have replaced or removed. They are
// plain files under their own paths, in one directory of the work area. Only the first version of each path is kept,
// so a set does not grow while a job rewrites the same files.

// keptFile, in the directory of a transaction, says that its old versions have been dealt with.
const keptFile = "kept"

// set is the index of such a directory.
type set struct {
	First, Last string // the ids of its transactions
	InS3        bool
	IsPartial   bool // it was removed while its job ran, and has begun again
	Files       map[string]*oldFile
	Dirs        map[string]dirStep // as first seen

	// Inherited has, by path, the version that the last failure before this set has left. The earlier sets, which know
	// that too, may expire first.
	Inherited map[string]string

	OthersHash uint64 // see hashOthers

	item      item
	isCorrupt bool // the index is unreadable, so only the user can tell what the files are
	hasGap    bool // see [Undone].HasGap; only loadSince sets it
}

// oldFile is what a path had before a set. Its Version is None if the path was unused.
type oldFile struct {
	manifest.Entry
	Header   map[string]string // in S3, where it has the attributes
	Now      string            // the version that the last transaction has left at the path
	NowSums  manifest.Sums
	Recorded *manifest.Entry // of the manifest, which may have attributes that the storage cannot keep

	// The old contents are the first Size bytes of Copy, or of the file at the path if that has only been appended to.
	// With neither, they are lost.
	Copy     Name
	Appended bool
	Doubtful bool // the file has also changed in ways that no set has seen, so only Sums can vouch for those bytes
}

func newSet(it item) *set {
	return &set{item: it, Files: map[string]*oldFile{}, Dirs: map[string]dirStep{}}
}

// locateIndex returns the one path in a set that no old version can have.
func (s *set) locateIndex() string { return s.item.dir() + "/" + store.WorkDir }

// loadSet returns an empty set if there is no index.
func loadSet(ctx context.Context, b backend, it item) (*set, error) {
	s := newSet(it)
	_, err := load(ctx, b, s.locateIndex(), s)
	return s, err
}

// addFile notes a change of a path that follows those that s has.
func (s *set) addFile(later *oldFile) {
	f := s.Files[later.Path]
	if f == nil {
		s.Files[later.Path] = later
		return
	}

	// A copy of the first version is final. Without one, the old contents are the start of the file that has changed.
	if f.Appended {
		wasEditedBetween := f.Now != later.Version
		f.Doubtful = f.Doubtful || later.Doubtful || wasEditedBetween

		switch {
		case later.Copy.Path != "":
			// The file has been replaced, so they are now the start of its copy.
			f.Copy = later.Copy
			f.Appended = false
		case !later.Appended:
			// The file had been purged, or could not be copied. The job's new one may still start with them.
			f.Doubtful = true
		}
	}
	f.Now = later.Now
	f.NowSums = later.NowSums
}

// hashOthers returns a hash of the entries in m that s has not changed. An undo leaves those alone, so it leads back
// to the state before s only if they still have the same hash.
func (s *set) hashOthers(m manifest.Manifest) (sum uint64) {
	for name, e := range m {
		// Addition does not depend on the order. The version of a directory says nothing that its entries do not.
		_, hasDir := s.Dirs[name]
		switch {
		case s.Files[name] != nil || hasDir:
		case e.Mode.IsDir():
			sum += xxhash.Sum64String(fmt.Sprintln(name, e.Mode.Perm()))
		default:
			// The version alone would miss new contents with the same size and mtime. The price is a needless warning
			// if a later restore has computed checksums that were missing.
			sum += xxhash.Sum64String(fmt.Sprintln(name, e.Mode.Perm(), e.Version, e.Sums))
		}
	}
	return sum
}

// addOtherLinks adds the paths in m that are hard links of the files that s has just kept, and that have not changed.
// An undo makes a new inode, so it has to replace all names of the old one, or they would become separate files.
func (s *set) addOtherLinks(kept []*oldFile, m manifest.Manifest) {
	// A group's name can outlive its file, as when a tool edits an object and keeps its metadata. As in a restore,
	// links must agree in more than that name, or the undo would give a path another file's contents.
	type inode struct {
		group       string
		size, mtime int64
	}
	identify := func(e *manifest.Entry) inode { return inode{e.LinkGroup, e.Size, int64(e.Mtime)} }

	byInode := map[inode]*oldFile{}
	for _, f := range kept {
		if f.Recorded != nil && f.Recorded.LinkGroup != "" && f.Copy.Path != "" {
			byInode[identify(f.Recorded)] = f
		}
	}

	for name, e := range m {
		f := byInode[identify(&e)]
		if f == nil || s.Files[name] != nil {
			continue
		}

		link := *f
		link.Path = name
		link.Version = e.Version
		link.Now = e.Version
		link.NowSums = e.Sums
		s.addFile(&link)
	}
}

func (s *set) addDir(d dirStep) {
	if _, seen := s.Dirs[d.Path]; !seen {
		s.Dirs[d.Path] = d
	}
}

// nameCopy returns where to keep the old version of a path. That is under a hash if the key would be too long, or if
// the user has turned a file into a directory, or the reverse, since the set began.
func (s *set) nameCopy(d *Dest, name string) string {
	own := s.item.dir() + "/" + name
	isUsable := d.checkLength(own) == nil && !s.Dirs[name].Existed
	for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
		isUsable = isUsable && (s.Files[dir] == nil || s.Files[dir].Copy.Path == "")
	}

	if isUsable {
		return own
	}
	return fmt.Sprintf("%s-%x", s.locateIndex(), sha256.Sum256([]byte(name)))
}

func (t *txn) setItem() item { return item{role: roleSet, job: t.item.job, id: t.Keep} }

// keepOldVersions precedes all changes of files. It follows the record because a copy may outlast the time that a
// terminated job has left; a recovery then completes it, and the job's last results are not lost.
func (t *txn) keepOldVersions(ctx context.Context) error {
	if t.Keep == "" {
		return nil
	}

	// Once a step may have run, the destination no longer shows the old versions. The index cannot tell that, since
	// the set may have given way to those very steps.
	if isDone, err := load(ctx, t.backend, t.join(keptFile), new(bool)); isDone || err != nil {
		return err
	}

	err := t.extendSet(ctx)
	if t.Undoes && store.IsFull(err) {
		return fmt.Errorf("%w: %w", errNoReverseSet, err)
	}
	for t.mayMakeRoom(err) && t.dest.makeRoom(ctx, demand{bytes: 1, forSet: t.setItem()}) {
		err = t.extendSet(ctx)
	}
	if t.mayMakeRoom(err) {
		// A part of a set would let an undo mix two states.
		t.dest.warn("there is no room to keep the old versions of the files that this job replaces, " +
			"so 'benchfs drain undo' cannot bring them back; removing any that were already kept as " + t.Keep)
		err = t.dest.removeKept(ctx, t.setItem())
	}
	if err != nil {
		return err
	}
	return save(ctx, t.backend, t.join(keptFile), true)
}

func (t *txn) extendSet(ctx context.Context) error {
	s, err := loadSet(ctx, t.backend, t.setItem())
	if err != nil || s.Last == t.item.id {
		return err
	}
	if s.First == "" {
		earlier, err := t.loadEarlierSets(ctx)
		if err != nil {
			return err
		}
		s.follow(earlier)
	}

	if err := save(ctx, t.backend, s.item.path(), true); err != nil {
		return err
	}
	if err := t.create(ctx, s.item); err != nil {
		return err
	}

	found := make([]*entry, len(t.Steps))
	err = forEach(ctx, len(t.Steps), func(i int) (err error) {
		if t.findParent(t.Steps[i].Path).Existed {
			found[i], err = t.stat(ctx, t.Steps[i].Path)
		}
		return err
	})
	if err != nil {
		return err
	}

	files, copies := t.planOldVersions(s, found)
	if err := t.duplicate(ctx, t, copies); err != nil {
		return err
	}

	// The manifest still describes the old versions. Without it, an undo can verify neither them nor its outcome,
	// which is no reason to hold back the job's last results.
	recorded, err := t.dest.ReadManifest(ctx)
	if err != nil {
		t.dest.warn("the old versions are kept without their checksums: " + err.Error())
	}

	versions := map[string]string{}
	for _, c := range copies {
		versions[c.to] = c.version
	}
	for _, f := range files {
		f.Copy.Version = versions[f.Copy.Path]
		if f.Copy.Version == None {
			f.Copy = Name{}
		}
		if e, ok := recorded[f.Path]; ok && e.Version == f.Version && (t.tree == nil || e.StoredMode == f.Mode) {
			e.Origin = manifest.Origin{}
			f.Recorded = &e
			f.Sums = e.Sums
			if e.LinkGroup != "" {
				f.LinkGroup = cmp.Or(f.LinkGroup, e.LinkGroup+e.Version)
			}
		}
		s.addFile(f)
	}
	if t.Exact {
		s.addOtherLinks(files, recorded)
	}

	dirs, err := t.listOldDirs(ctx, recorded)
	if err != nil {
		return err
	}
	for _, d := range dirs {
		if d.Existed || d.Create && !t.isRecopy(d.Path) {
			s.addDir(d)
		}
	}

	if s.First == "" {
		s.First = t.item.id
		s.IsPartial = t.Continues
	}
	s.Last = t.item.id
	s.OthersHash = s.hashOthers(recorded)
	s.InS3 = t.dest.location.IsS3()
	return t.saveSet(ctx, s)
}

// loadEarlierSets returns the sets on which a new set of t builds, oldest first.
func (t *txn) loadEarlierSets(ctx context.Context) ([]*set, error) {
	items, err := t.dest.listItems(ctx)
	if err != nil {
		return nil, err
	}

	items = slices.DeleteFunc(items, func(it item) bool { return it == t.setItem() || !t.item.job.excludes(it.job) })
	return t.dest.loadSets(ctx, items)
}

// listOldDirs returns t.Dirs with the old attributes that a restore would have given them. Where a server keeps none in
// its markers, only the manifest has them, and an undo would otherwise replace them with defaults.
func (t *txn) listOldDirs(ctx context.Context, recorded manifest.Manifest) ([]dirStep, error) {
	dirs := slices.Clone(t.Dirs)
	return dirs, forEach(ctx, len(dirs), func(i int) error {
		d := &dirs[i]
		e := recorded[d.Path]
		if t.tree != nil || !d.Existed || !e.Mode.IsDir() || e.Mtime == d.Old.Mtime {
			return nil
		}

		found, err := t.statDir(ctx, d.Path)
		if found.isDir() && found.Implied {
			d.Old.Mode = e.Mode
			d.Old.Mtime = e.Mtime
		}
		return err
	})
}

// planOldVersions takes what is at the path of each step. It does no I/O.
func (t *txn) planOldVersions(s *set, found []*entry) (files []*oldFile, copies []*duplication) {
	// An old version may be a link only if its inode loses all its other names. Otherwise an edit or a patch through
	// one of those would change it too.
	lostNames := map[inodeID]uint64{}
	for i, e := range found {
		if step := &t.Steps[i]; t.mayDestroy(step, e) && !step.Reused {
			lostNames[e.id()]++
		}
	}

	for i, e := range found {
		step := &t.Steps[i]

		// The step will leave this file to its job, so an undo has nothing to bring back.
		if t.isSpared(step, e) && !t.mayDestroy(step, e) {
			continue
		}

		earlier := s.Files[step.Path]
		f := &oldFile{Path: step.Path, Version: step.Old}
		if !e.isFile() {
			// If a file was expected, it has been purged. Its version stays, so no undo takes the path for a new one.
			if earlier != nil || !t.isRecopy(step.Path) {
				files = append(files, f)
			}
			continue
		}

		if e.version == step.Old && e.Mode == step.OldMode|0o400 {
			e.Mode = step.OldMode // see copyUnreadable
		}
		f.Entry = manifest.Entry{Path: e.Path, Mode: e.Mode, Mtime: e.Mtime, Size: e.Size, Version: e.version}
		f.Header = e.header
		if e.links > 1 {
			f.LinkGroup = fmt.Sprint(e.id(), e.version)
		}
		if e.version == step.Old {
			f.Sums = step.OldSums
			f.Appended = step.Appends
		}
		files = append(files, f)

		if !f.Appended && (earlier == nil || earlier.Appended) {
			f.Copy.Path = s.nameCopy(t.dest, e.Path)
			copies = append(copies, &duplication{from: e, to: f.Copy.Path, mustCopy: e.links != lostNames[e.id()]})
		}
	}
	return files, copies
}

// isRecopy reports whether name or one of its ancestors is among r.Recopies.
func (r *record) isRecopy(name string) bool {
	for ; name != "."; name = path.Dir(name) {
		if _, found := slices.BinarySearch(r.Recopies, name); found {
			return true
		}
	}
	return false
}

// noteNewVersions follows the steps. It tells an undo what to expect, which in S3 is known only now.
func (t *txn) noteNewVersions(ctx context.Context) error {
	if t.Keep == "" {
		return nil
	}
	s, err := loadSet(ctx, t.backend, t.setItem())
	if err != nil || s.Last != t.item.id {
		return err
	}

	for _, step := range t.Steps {
		if f := s.Files[step.Path]; f != nil {
			f.Now = step.New
			f.NowSums = ""
		}
	}
	for _, e := range t.Entries {
		if f := s.Files[e.Path]; f != nil {
			f.NowSums = e.Sums
		}
	}

	if t.recovering || t.resumed {
		if err := t.findEarlierConflicts(ctx, s); err != nil {
			return err
		}
	}
	conflicts := t.conflicts.list()
	conflictNames := map[string]bool{}
	for _, c := range conflicts {
		conflictNames[c.SavedAs] = true
	}

	// If an undo gives an edited file its own name back, the conflict name can go.
	for _, c := range conflicts {
		if f := s.Files[c.Path]; f != nil && c.SavedAs != "" && f.Copy.Path != "" {
			saved, err := t.stat(ctx, c.SavedAs)
			if err != nil {
				return err
			}
			if saved.hasVersion(f.Version) {
				s.addFile(&oldFile{Path: c.SavedAs, Now: saved.version})
				s.addConflictDirs(c.SavedAs, conflictNames)
			}
		}
	}
	return t.saveSet(ctx, s)
}

// findEarlierConflicts adds the conflicts in which an interrupted attempt has saved a file whose old version is in s.
// A step that is done does not meet its conflict again, and an undo would then leave the conflict name behind. No list
// of them is stored, since those names follow from the record.
func (t *txn) findEarlierConflicts(ctx context.Context, s *set) error {
	return forEach(ctx, len(t.Steps), func(i int) error {
		step := &t.Steps[i]
		f := s.Files[step.Path]
		if f == nil || f.Copy.Path == "" || f.Version == step.Old {
			return nil
		}

		name := t.nameConflictLink(step.Path, f.Version)
		if step.Remove {
			name = t.dest.nameConflict(step.Path, t.item.id)
		}
		saved, err := t.stat(ctx, name)
		if saved.hasVersion(f.Version) {
			t.conflicts.add(Conflict{Path: step.Path, SavedAs: name})
		}
		if saved != nil || err != nil {
			return ignoreDenied(err)
		}

		// The file may have left with the outermost directory that the transaction removes.
		removed := ""
		for dir := t.findParent(step.Path); dir.Remove; dir = t.findParent(dir.Path) {
			removed = dir.Path
		}
		rest, isBelow := strings.CutPrefix(name, removed+"/")
		if !isBelow {
			return nil
		}
		moved := t.dest.nameConflict(hideName(removed), t.item.id)
		saved, err = t.stat(ctx, moved+"/"+rest)
		if saved.hasVersion(f.Version) {
			t.conflicts.add(Conflict{Path: step.Path, SavedAs: saved.Path})
			t.conflicts.add(Conflict{Path: removed, SavedAs: moved})
		}
		return ignoreDenied(err)
	})
}

// addConflictDirs makes an undo remove the directories above the conflict name of a file, if they have got conflict
// names themselves and are then empty. The undo puts the file back into a new directory of the original name.
func (s *set) addConflictDirs(savedAs string, conflictNames map[string]bool) {
	// A directory counts only once we have found a conflict name at or above it.
	var pending []string
	for dir := path.Dir(savedAs); dir != "."; dir = path.Dir(dir) {
		pending = append(pending, dir)
		if !conflictNames[dir] {
			continue
		}
		for _, name := range pending {
			s.addDir(dirStep{Path: name})
		}
		pending = nil
	}
}

func (t *txn) saveSet(ctx context.Context, s *set) error {
	if err := t.checkHeld(ctx); err != nil {
		return err
	}
	return save(ctx, t.backend, s.locateIndex(), s)
}
