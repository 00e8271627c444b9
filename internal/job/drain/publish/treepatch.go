package publish

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"golang.org/x/sys/unix"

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

// shouldPatch reports whether the destination's copy of s is to be changed in place.
func (p *preparation) shouldPatch(s *source) bool {
	d := s.delta
	if d == nil || p.users[d.base.id()] != 1 || d.base.Inode.UID != p.uid || d.base.Mode&s.Mode&0o400 == 0 {
		return false
	}

	// A link that the transaction does not know, such as one in a backup, must keep the old contents. Readers of a
	// stashed link would not notice a new mode.
	links := uint64(len(p.names[d.base.id()]))
	if s.HasStashedLink && len(d.extents) == 0 && s.Size == d.base.Size && s.Mtime == d.base.Mtime {
		links++
	}
	if d.base.links != links || !d.isAppend() && slices.Contains(p.reopened, d.base.id().ino) {
		return false
	}

	// A temporary file that has been completed and renamed is no log, and is not worth writing a second time.
	keepsName := slices.ContainsFunc(s.Names, func(name Name) bool { return name.Path == d.base.Path })
	if s.Staged != "" && !keepsName && s.Size-d.base.Size > blockBytes {
		return false
	}

	// To keep the old version takes a copy if the file is patched, and only a link if it is replaced.
	cost := d.rewritten
	if p.t.Keep != "" {
		cost += d.cut
	}
	unchanged := d.base.Size - d.rewritten - d.cut
	return cost <= maxRewrittenBytes || unchanged >= max(minUnchangedBytes, cost)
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
		t.addConflict(t.Steps[k].Path, "")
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
	if file.version != p.Version {
		if err := tr.checkHalfPatched(ctx, t, s, file); err != nil {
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
	result, err := tr.updateAttrs(ctx, file.Path, p.New.Mode, p.New.Mtime)
	if err != nil {
		return err
	}
	if err := tr.syncFile(f); err != nil || file.version == p.Version || p.HasCopy || p.Sums == "" {
		return err
	}

	// An edit outside the extents has survived, just as if it had been made afterwards. But the new mtime hides it, and
	// the manifest must not vouch for such a file.
	isIntact, err := t.dest.isExpected(ctx, result, Name{Path: file.Path, Sums: p.Sums})
	if err == nil && !isIntact {
		return errBaseLost
	}
	return err
}

func (tr *tree) noteReopened(ctx context.Context, t *txn, file *entry) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	var inodes []uint64
	_, err := load(ctx, tr, reopenedFile, &inodes)
	if ignoreDenied(err) != nil || slices.Contains(inodes, file.id().ino) {
		return err
	}
	return save(ctx, tr, reopenedFile, append(inodes[max(len(inodes)-maxReopened, 0):], file.id().ino))
}

// checkHalfPatched returns errBaseLost unless an interrupted patch explains why a file lacks its old version. Days can
// pass before a recovery, and patching a file that the user has put there meanwhile would leave neither version whole.
func (tr *tree) checkHalfPatched(ctx context.Context, t *txn, s *step, file *entry) error {
	p := s.Patch
	if !t.recovering && !t.resumed || file.Size < min(p.OldSize, p.New.Size) || file.Size > max(p.OldSize, p.New.Size) {
		return errBaseLost
	}

	// Within the old size, a page is either old or new. Beyond it, a power failure can leave zeros.
	check := func(page extent, have, want []byte) error {
		if sum, ok := p.OldPages[page.Off]; ok && sum == crc32.Checksum(have, castagnoli) {
			return nil
		}
		for i := range have {
			if page.Off < p.OldSize || have[i] != want[i] && have[i] != 0 {
				return errBaseLost
			}
		}
		return nil
	}

	extents := p.Extents
	if p.HasCopy {
		extents = []extent{{Len: p.New.Size, Source: t.join(s.Slot)}}
	}
	for _, x := range extents {
		for _, part := range []extent{x.clip(0, p.OldSize), x.clip(p.OldSize, file.Size)} {
			if err := comparePages(ctx, tr, file.Path, part, check); err != nil {
				return err
			}
		}
	}
	return nil
}
