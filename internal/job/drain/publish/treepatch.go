package publish

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// A patch changes a file in place. That saves copying a large file, and reaches the readers that have a log open. It
// only rolls forward: it writes staged bytes at fixed offsets, so a recovery simply repeats it.
//
// A file with one name that stays is patched through that name, in the turn of its step. That needs no hard links. Any
// other is patched through its slots, which are links to it, before the steps give it its new names.

// minUnchangedBytes is how much must stay of a file that is not a log. Less is copied in the time of the patch's
// additional syncs. Tests lower it.
var minUnchangedBytes int64 = 1 << 20

// reopenedFile lists the inodes whose patches a recovery has repeated. The interrupted job may only be paused, and
// nothing can fence its next write. That write is harmless for as long as these files are only appended to.
const reopenedFile = store.WorkDir + "/reopened"

// maxReopened bounds that list. A recovery adds only the files that a job can have had open.
const maxReopened = 4096

// shouldPatch reports whether the destination's copy of s is to be changed in place. Otherwise it is replaced.
func (p *preparation) shouldPatch(ctx context.Context, s *source) bool {
	if s.delta == nil || !p.ownsBase(s) || p.isProgram(ctx, s.delta.base) {
		return false
	}
	if s.delta.isAppend() {
		return !s.isCompletedTemp()
	}
	return p.mayOverwrite(s) && s.delta.isWorthPatching(p.t.Keep != "")
}

// ownsBase reports whether this user can patch the earlier copy of s, and nothing else is known to need it unchanged.
func (p *preparation) ownsBase(s *source) bool {
	base := s.delta.base
	staysReadable := base.Mode&s.Mode&0o400 != 0 // a recovery has to compare it
	if base.Inode.UID != p.uid || !staysReadable || p.users[base.id()] != 1 {
		return false
	}

	// A link that the transaction does not know, such as one in a backup, must keep the old contents. Readers of a
	// stashed link would not notice a new mode.
	knownLinks := uint64(len(p.names[base.id()]))
	changesOnlyMode := len(s.delta.extents) == 0 && s.Size == base.Size && s.Mtime == base.Mtime
	if s.HasStashedLink && changesOnlyMode {
		knownLinks++
	}
	return base.links == knownLinks
}

// isProgram reports whether e may be an executable binary. Someone can start that at any time, even after the record,
// and it cannot be opened for writing while it runs. The mode alone cannot tell, since some mounts give all files 0755.
func (tr *tree) isProgram(ctx context.Context, e *entry) bool {
	const elfMagic = "\x7fELF"
	start := make([]byte, len(elfMagic))
	if e.Mode&0o111 == 0 || e.Size < int64(len(start)) {
		return false
	}

	err := readAt(ctx, tr, e.Path, start, 0)
	return err != nil || string(start) == elfMagic
}

// isCompletedTemp recognizes a file that has grown much and been renamed. It is no log, and a patch would write the
// staged data a second time.
func (s *source) isCompletedTemp() bool {
	return s.Staged != "" && !s.hasName(s.delta.base.Path) && s.Size-s.delta.base.Size > blockBytes
}

func (s *source) hasName(name string) bool {
	return slices.ContainsFunc(s.Names, func(n Name) bool { return n.Path == name })
}

// mayOverwrite reports whether a patch may destroy bytes of the earlier copy of s, which an append never does.
func (p *preparation) mayOverwrite(s *source) bool {
	id := s.delta.base.id()

	// sshfs shows one link for every file, so any of them may be part of a backup.
	if p.limits.Has(store.NoHardLinks) {
		return false
	}

	// A late write of a paused job would bring older bytes back.
	if slices.Contains(p.reopened, id.ino) {
		return false
	}

	// Patches precede renames. The job may have written only after its rename, so that the readers of the old name
	// count on a whole file.
	losesName := slices.ContainsFunc(p.names[id], func(i int) bool { return !slices.Contains(s.steps, i) })
	return !losesName
}

// isWorthPatching reports whether the change is as small as that of a log, or leaves most of a large file alone.
func (d *delta) isWorthPatching(keepsOldVersion bool) bool {
	// To keep the old version takes a copy if the file is patched, and only a link if it is replaced.
	cost := d.rewritten
	if keepsOldVersion {
		cost += d.cut
	}
	unchanged := d.base.Size - d.rewritten - d.cut
	return cost <= maxRewrittenBytes || unchanged >= max(minUnchangedBytes, cost)
}

// reportReplacedLogs names the files that have only grown, and yet get new inodes. Their readers see no error.
func (p *preparation) reportReplacedLogs() {
	var logs []string
	for _, s := range p.plan.sources {
		d := s.delta
		isLog := d != nil && d.isAppend() && s.Size > d.base.Size && s.hasName(d.base.Path)
		if isLog && !p.ownsBase(s) {
			logs = append(logs, d.base.Path)
		}
	}
	if len(logs) == 0 || p.plan.checkStale() != nil {
		return
	}

	subject := filetree.Quote(logs[0])
	if len(logs) > 1 {
		subject += fmt.Sprintf(" and %d more", len(logs)-1)
	}
	p.t.dest.warn(fmt.Sprintf("replacing %s instead of appending, because of another hard link (as in a backup) or "+
		"the permissions; restart any 'tail -f' or other reader, or use 'tail -F'", subject))
}

// preparePatch fills the slots of a file that is to be patched. It returns false if that needs links and has none.
func (p *preparation) preparePatch(ctx context.Context, s *source) (bool, error) {
	t, d := p.t, s.delta
	first := &t.Steps[s.steps[0]]
	oldNames := p.names[d.base.id()]
	change := &patch{Version: d.base.version, OldSize: d.base.Size, Extents: d.extents, OldPages: map[int64]uint32{}}
	change.Sums = s.Sums
	change.New = attrs{Mode: s.Mode, Mtime: s.Mtime, Size: s.Size}

	// The slot of a patch through the name only says that it is not done. If all contents are at hand, it holds
	// those, so that the step can fall back on a rename.
	marker := t.join(first.Slot)
	if len(s.steps) > 1 || !slices.Equal(oldNames, s.steps) {
		if ok, err := p.linkSlots(ctx, s); !ok {
			return false, err
		}
		change.Linked = s.steps
		marker = t.joinIndexed("time", s.steps[0])
	}
	change.HasCopy = change.Linked == nil && s.from != d.base.Path

	var err error
	if change.HasCopy {
		_, err = p.fillSlot(ctx, s, marker)
	} else {
		err = p.createFile(marker, nil)
	}
	if err != nil {
		return false, err
	}

	// The record needs the new version, and only the file system knows how it rounds an mtime.
	result, err := p.updateAttrs(ctx, marker, s.Mode, s.Mtime)
	if err != nil {
		return false, err
	}
	result.Size = s.Size
	for _, i := range s.steps {
		t.Steps[i].New = result.StableVersion()
	}
	for _, i := range oldNames {
		if change.Linked != nil {
			t.Steps[i].Patched = first.New
		}
	}

	for _, x := range d.extents {
		err := comparePages(ctx, p.tree, d.base.Path, x.clip(0, d.base.Size), func(page extent, old, _ []byte) error {
			change.OldPages[page.Off] = crc32.Checksum(old, castagnoli)
			return nil
		})
		if err != nil {
			return false, err
		}

		staged, err := p.statExisting(ctx, x.Source)
		if err != nil {
			return false, err
		}
		change.growth = min(change.growth+min(x.Len, staged.allocated), max(s.Size-d.base.allocated, 0))
	}

	if err := p.takeSample(ctx, d.base, change); err != nil {
		return false, err
	}

	first.Patch = change
	return true, nil
}

// linkSlots makes either all slots of s links to its earlier copy, or none.
func (p *preparation) linkSlots(ctx context.Context, s *source) (bool, error) {
	var slots []string
	for _, i := range s.steps {
		slot := p.t.join(p.t.Steps[i].Slot)
		err := p.link(s.delta.base.Path, slot)
		if cannotLink(err) {
			return false, p.discard(ctx, slots...)
		} else if err != nil {
			return false, err
		}
		slots = append(slots, slot)
	}
	return true, nil
}

// patchLinked applies the patch of step i if that goes through the slots.
func (tr *tree) patchLinked(ctx context.Context, t *txn, i int) error {
	s := &t.Steps[i]
	if s.Patch == nil || s.Patch.Linked == nil {
		return nil
	}

	// An empty slot means that the steps have begun, which they do only after all of these patches.
	var slots []string
	var file *entry
	for _, k := range s.Patch.Linked {
		slot, err := tr.stat(ctx, t.join(t.Steps[k].Slot))
		if slot == nil {
			return err
		}
		file = slot
		slots = append(slots, slot.Path)
	}

	if err := tr.applyPatch(ctx, t, s, file); !errors.Is(err, errBaseLost) {
		return err
	}

	// The edited file must not appear under the new names as the job's work. It still has its old ones.
	for _, k := range s.Patch.Linked {
		t.Steps[k].done = true
		t.conflicts.add(Conflict{Path: t.Steps[k].Path})
	}
	return tr.discard(ctx, slots...)
}

// patchNamed applies a patch that goes through the name, and reports whether that has completed the step.
func (tr *tree) patchNamed(ctx context.Context, t *txn, s *step, found *entry) (bool, error) {
	if s.Patch == nil || s.Patch.Linked != nil {
		return false, nil
	}

	err := tr.applyPatch(ctx, t, s, found)
	switch {
	case s.Patch.HasCopy && errors.Is(err, errBaseLost):
		return false, nil
	case s.Patch.HasCopy && store.IsFull(err):
		// No space is reserved for such a patch. The results count for more than a reader who has the file open.
		t.dest.warn(fmt.Sprintf("no room to append to %q, so it is replaced; readers must open it again", s.Path))
		return true, tr.rename(t.join(s.Slot), s.Path)
	case err != nil:
		return false, err
	}
	return true, tr.unlink(t.join(s.Slot))
}

// applyPatch gives a file its new contents and attributes durably. It returns errBaseLost if it is an edited one.
func (tr *tree) applyPatch(ctx context.Context, t *txn, s *step, file *entry) error {
	p := s.Patch
	if file == nil || !file.Mode.IsRegular() {
		return errBaseLost
	}

	// Only here is a file rejected: before any change, and never with one of the two versions that the steps of its
	// old names may delete. So a file that is denied its new names is not lost.
	if file.version != p.Version && file.version != s.New {
		err := tr.checkHalfPatched(ctx, t, s, file)
		if store.IsDenied(err) {
			return errBaseLost // no patch makes a file unreadable
		} else if err != nil {
			return err
		}
	}

	if t.recovering && len(p.Extents) > 0 {
		if err := tr.noteReopened(ctx, t, file); err != nil {
			return err
		}
	}

	if err := tr.setAttrs(file, file.Mode|0o600, file.Mtime); err != nil {
		return err
	}
	f, err := tr.open(file.Path, unix.O_RDWR)
	if err != nil {
		return err
	}
	defer f.Close()

	// The checks follow the open. So this is no newer file of a successor, and at most one write can come late. The
	// extents are ascending, so a reader at the end of the file never finds a gap that is filled afterwards.
	if err := tr.writeExtents(ctx, f, p.Extents, p.New.Size, func() error { return t.checkHeld(ctx) }); err != nil {
		return err
	}

	// The mtime follows the sync, since NFS would change it again when it flushes.
	if err := tr.setMtime(file.Path, p.New.Mtime); err != nil {
		return err
	}
	if _, err := tr.updateAttrs(ctx, file.Path, p.New.Mode, p.New.Mtime); err != nil {
		return err
	}
	return tr.syncFile(f)
}

func (tr *tree) noteReopened(ctx context.Context, t *txn, file *entry) error {
	t.reopening.Lock()
	defer t.reopening.Unlock()

	var inodes []uint64
	_, err := load(ctx, tr, reopenedFile, &inodes)
	if ignoreDenied(err) != nil || slices.Contains(inodes, file.id().ino) {
		return err
	}
	return save(ctx, tr, reopenedFile, append(inodes[max(len(inodes)-maxReopened, 0):], file.id().ino))
}
