package publish

import (
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Kinds of files that belong to a patch.
const (
	baseKind    = "base"    // a link to the file, which holds it whatever happens to its name
	reverseKind = "reverse" // a sparse file with the bytes that the patch destroys, at their offsets
	stateKind   = "patch"   // a patchState, from before the first write on
	pinKind     = "pin"     // see Dest.pinPatched
)

// minUnchangedBytes is how much of a file must stay for a patch in place. Less is copied in the time of the patch's
// additional syncs. Tests lower it.
var minUnchangedBytes int64 = 1 << 20

type patchState struct {
	Ended   bool
	Applied bool   // if not, the owner has changed the file
	Base    string // the version in which the base has been left
	New     string // the version of the slot, which is either the base or a copy
}

// listOverwritten returns the ranges of its base that s does not keep.
func (s *source) listOverwritten() (ranges []extent, total int64) {
	cut := extent{Off: s.Size, Len: s.origin.Size - s.Size}
	for _, x := range append(s.extents[:len(s.extents):len(s.extents)], cut) {
		x = x.clip(0, s.origin.Size)
		if x.Len > 0 {
			ranges = append(ranges, extent{Off: x.Off, Len: x.Len})
			total += x.Len
		}
	}
	return ranges, total
}

// countStashedLinks returns the number of links to the base of s whose readers would not notice a patch in place.
func (s *source) countStashedLinks() uint64 {
	if s.HasStashedLink && len(s.extents) == 0 && s.Size == s.origin.Size && s.Mtime == s.origin.Mtime {
		return 1
	}
	return 0
}

// canPatch reports whether the base of s may be changed in place, and whether that is cheaper than a copy. Its only
// name must be one that this transaction gives up, since any other would change too.
func (p *preparation) canPatch(s *source) bool {
	i, isGivenUp := p.t.steps[s.from]
	_, overwritten := s.listOverwritten()

	return isGivenUp && p.t.Steps[i].Old == s.origin.version && len(s.steps) == 1 &&
		s.origin.links == 1+s.countStashedLinks() && s.origin.Inode.UID == p.uid &&
		s.origin.Mode&0o600 == 0o600 && s.Mode&0o400 != 0 &&
		s.origin.Size-overwritten >= max(minUnchangedBytes, overwritten)
}

// preparePatch takes a slot that is a link to the base.
func (p *preparation) preparePatch(ctx context.Context, s *source, slot string) error {
	t := p.t
	patch := patchStep{From: t.steps[s.from], To: s.steps[0], Version: s.origin.version, Extents: s.extents}
	patch.Old = s.origin.attrs()
	patch.New = attrs{Mode: s.Mode, Mtime: s.Mtime, Size: s.Size}
	patch.StashedLinks = s.countStashedLinks()
	patch.Saved, _ = s.listOverwritten()
	patch.Keep = t.item.keep != "" && t.dest.history.needsRanges(s.from, patch.Saved)

	var growth int64
	for _, x := range s.extents {
		staged, err := p.statExisting(ctx, x.Source)
		if err != nil {
			return err
		}
		growth += min(x.Len, staged.allocated)
	}

	t.mu.Lock()
	k := len(t.Patches)
	t.Patches = append(t.Patches, patch)
	p.growth += min(growth, max(s.Size-s.origin.allocated, 0))
	t.mu.Unlock()

	if err := p.link(slot, t.joinIndexed(baseKind, k)); err != nil {
		return err
	}

	var saved []extent
	for _, x := range patch.Saved {
		saved = append(saved, extent{Off: x.Off, Len: x.Len, Source: slot, SourceOff: x.Off})
	}
	return p.createFile(t.joinIndexed(reverseKind, k), func(f *os.File) error {
		return p.writeExtents(ctx, f, saved, max(s.origin.Size, s.Size), nil)
	})
}

// applyPatch makes the slot of patch k hold the new contents, and updates what the steps of its names expect.
func (tr *tree) applyPatch(ctx context.Context, t *txn, k int) error {
	var state patchState
	started, err := load(ctx, tr, t.joinIndexed(stateKind, k), &state)
	if err != nil {
		return err
	}

	if !state.Ended {
		if err := beforeStep.Pass(); err != nil {
			return err
		}

		state, err = tr.runPatch(ctx, t, k, started)
		if errors.Is(err, errDiffers) {
			err = tr.putBack(ctx, t, t.Patches[k].From)
		}
		if err != nil {
			return err
		}

		state.Ended = true
		if err := save(ctx, tr, t.joinIndexed(stateKind, k), state); err != nil {
			return err
		}
	}

	p := &t.Patches[k]
	to := &t.Steps[p.To]
	p.Applied = state.Applied
	if !p.Applied {
		if !to.done {
			to.done = true
			t.addConflict(to.Path, "")
		}
		return nil
	}
	t.Steps[p.From].Old = state.Base
	to.New = state.New

	// A file that was patched in place is about to get a name again. An edit from then on is no conflict, but settle
	// would take it for one if it still found the file among those that were taken out.
	old, err := tr.stat(ctx, t.joinIndexed(oldKind, p.From))
	if old == nil {
		return err
	}
	slot, err := tr.stat(ctx, t.join(to.Slot))
	if !old.isSameFile(slot) {
		return err
	}
	return tr.unlink(old.Path)
}

// putBack reverses takeOut, if that has happened. If the name is taken by now, settle gives the file another.
func (tr *tree) putBack(ctx context.Context, t *txn, i int) error {
	old, err := tr.stat(ctx, t.joinIndexed(oldKind, i))
	if old == nil {
		return err
	}

	err = tr.renameNew(ctx, old.Path, t.Steps[i].Path)
	if errors.Is(err, errRaced) {
		return nil
	}
	return ignoreMissing(err)
}

// takeBase takes the name from the base of patch k, if that is unchanged. It returns the base as it is afterwards.
func (tr *tree) takeBase(ctx context.Context, t *txn, k int) (*entry, error) {
	p := &t.Patches[k]
	base, err := tr.statExisting(ctx, t.joinIndexed(baseKind, k))
	if err != nil {
		return nil, err
	}

	named, err := tr.stat(ctx, t.Steps[p.From].Path)
	if !base.isSameFile(named) || base.version != p.Version {
		return base, err
	}

	if err := tr.takeOut(ctx, t, p.From, named); err != nil {
		return nil, err
	}
	return tr.statExisting(ctx, base.Path)
}

// runPatch returns errDiffers if the owner has changed the base.
func (tr *tree) runPatch(ctx context.Context, t *txn, k int, started bool) (patchState, error) {
	p := &t.Patches[k]

	// The patch would overwrite an edit, or hide it by setting the mtime. Without a name the file cannot be opened for
	// one, neither now nor after a kill. The checks from here on are for descriptors that were open before.
	base, err := tr.takeBase(ctx, t, k)
	if err != nil {
		return patchState{}, err
	}

	if started {
		err = tr.checkHalfPatched(ctx, t, k, base)
	} else if base.version != p.Version {
		err = errDiffers
	}
	if err != nil {
		return patchState{}, err
	}

	// After a kill, the owner may have renamed or linked the file in order to keep it.
	const ownLinks = 3 // the old file, the slot and the base
	old, err := tr.stat(ctx, t.joinIndexed(oldKind, p.From))
	if err != nil {
		return patchState{}, err
	}
	isOurs := base.isSameFile(old) && base.links == ownLinks+p.StashedLinks

	// A predecessor that was only paused still has the file open, and nothing can fence its next write. So that inode
	// is given up, unless the lack of space would then prevent all recovery.
	if !isOurs || started && t.recovering {
		state, err := tr.patchCopy(ctx, t, p, base)
		if !isOurs || !store.IsFull(err) {
			return state, err
		}
	}

	if !started {
		if err := save(ctx, tr, t.joinIndexed(stateKind, k), patchState{}); err != nil {
			return patchState{}, err
		}
	}
	return tr.patchInPlace(ctx, t, p, base)
}

func (tr *tree) patchCopy(ctx context.Context, t *txn, p *patchStep, base *entry) (patchState, error) {
	var result *entry
	temp := base.Path + "-copy"
	err := tr.replace(temp, func(name string) error {
		if err := tr.assemble(ctx, name, base, p.Extents, p.New.Size); err != nil {
			return err
		}

		acl, err := tr.readACL(base.Path, posix.XattrACLAccess)
		if err != nil {
			return err
		}
		if err := tr.setGroup(name, base.Inode.GID); err != nil {
			return err
		}
		if err := tr.setACL(name, posix.XattrACLAccess, acl); err != nil {
			return err
		}

		result, err = tr.updateAttrs(ctx, name, p.New.Mode, p.New.Mtime)
		return err
	})
	if err != nil {
		return patchState{}, err
	}

	// The state must not be durable before the slot is.
	if err := tr.rename(temp, t.join(t.Steps[p.To].Slot)); err != nil {
		return patchState{}, err
	}
	return patchState{Applied: true, Base: base.version, New: result.version}, tr.syncDir(t.item.path())
}

func (tr *tree) patchInPlace(ctx context.Context, t *txn, p *patchStep, base *entry) (patchState, error) {
	// Noting the start has taken two syncs, in which the owner may have written.
	now, err := tr.statExisting(ctx, base.Path)
	if err != nil {
		return patchState{}, err
	}
	if now.version != base.version {
		return patchState{}, errDiffers
	}

	// An earlier attempt may have set the new mode.
	if err := tr.setAttrs(now, now.Mode|0o600, now.Mtime); err != nil {
		return patchState{}, err
	}

	f, err := tr.open(base.Path, unix.O_RDWR)
	if err != nil {
		return patchState{}, err
	}
	defer f.Close()

	check := func(expected int64) error {
		size, err := f.Seek(0, io.SeekEnd)
		if err != nil {
			return err
		}
		if size != expected {
			return errDiffers
		}
		return t.checkHeld(ctx)
	}
	if err := tr.writeExtents(ctx, f, p.Extents, p.New.Size, check); err != nil {
		return patchState{}, err
	}

	// The mtime follows the sync, since NFS would change it again when it flushes.
	result, err := tr.updateAttrs(ctx, base.Path, p.New.Mode, p.New.Mtime)
	if err != nil {
		return patchState{}, err
	}
	if result.Size != p.New.Size {
		return patchState{}, errDiffers
	}
	return patchState{Applied: true, Base: result.version, New: result.version}, tr.syncFile(f)
}

// checkHalfPatched returns errDiffers if completing an interrupted patch would destroy a byte of the owner. The mtime
// cannot tell, but each byte that the patch changes must be either the old or the new one. An edit elsewhere in the
// file survives the patch, just as if it had been made afterwards.
func (tr *tree) checkHalfPatched(ctx context.Context, t *txn, k int, base *entry) error {
	p := &t.Patches[k]
	smaller, larger := min(p.Old.Size, p.New.Size), max(p.Old.Size, p.New.Size)
	if base.Size < smaller || base.Size > larger {
		return errDiffers
	}

	f, err := tr.openSource(ctx, base.Path)
	if err != nil {
		return err
	}
	defer f.Close()

	reverse, err := tr.open(t.joinIndexed(reverseKind, k), unix.O_RDONLY)
	if err != nil {
		return err
	}
	defer reverse.Close()

	compare := func(off int64, after []byte) error {
		now, err := readPadded(f, off, len(after))
		if err != nil {
			return err
		}
		before, err := readPadded(reverse, off, len(after))
		if err != nil {
			return err
		}

		for i, b := range now {
			if b != before[i] && b != after[i] {
				return errDiffers
			}
		}
		return nil
	}

	tail := extent{Off: smaller, Len: larger - smaller, Source: reverse.Name(), SourceOff: smaller}
	for _, x := range append(tail.subtract(p.Extents), p.Extents...) {
		if x.Off < base.Size {
			if err := tr.scanExtent(ctx, x.clip(0, base.Size), f, compare); err != nil {
				return err
			}
		}
	}
	return nil
}
