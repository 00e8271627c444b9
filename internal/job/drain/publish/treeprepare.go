package publish

import (
	"context"
	"crypto/rand"
	"io/fs"
	"os"
	"path"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// reserveFile takes the space that apply will need, so that a full disk shows before the record.
const reserveFile = "reserve"

// reservePerName is an estimate, in bytes, of a directory entry and a step in the outcome. minReserve is for the few
// small files that follow the record.
const (
	reservePerName = 256
	minReserve     = 64 << 10
)

// preparation fills the slots of one transaction in a tree.
type preparation struct {
	*tree
	t    *txn
	plan *plan

	area     inheritedAttrs
	coarse   bool              // the file system keeps mtimes in seconds, as Lustre does
	places   map[string]*place // for each directory
	users    map[inodeID]int   // the number of sources that are made from an inode
	names    map[inodeID][]int // the steps that have found an inode, and expected it
	reopened []uint64          // see reopenedFile

	grouping  sync.Mutex
	groupDirs map[inheritedAttrs]string // see findGroupDir
}

// place describes a directory that gets new entries.
type place struct {
	inheritedAttrs
	found *entry // nil if it is new
}

func (tr *tree) prepare(ctx context.Context, t *txn, plan *plan) error {
	p := &preparation{tree: tr, t: t, plan: plan, places: map[string]*place{}, users: map[inodeID]int{}}
	p.groupDirs = map[inheritedAttrs]string{}
	if err := p.prepareDirs(ctx); err != nil {
		return err
	}

	// What the permissions would refuse after the record is refused now, while nothing has changed.
	for i := range t.Steps {
		s := &t.Steps[i]
		if t.Exact || t.mayDestroy(s, plan.found[i]) {
			if err := tr.checkRemovable(p.places[path.Dir(s.Path)].found, plan.found[i]); err != nil {
				return err
			}
		}

		if s.Remove {
			continue
		}

		// The step would give a directory that is in its way a conflict name.
		if t.Exact && plan.found[i].isDir() {
			if err := tr.checkNotPrivate(plan.found[i]); err != nil {
				return err
			}
		}
		s.Slot = p.chooseSlot(s.Path, formatIndexed(newKind, i))
	}

	if err := p.countUsers(ctx); err != nil {
		return err
	}

	err := forEach(ctx, len(plan.sources), func(i int) error { return p.prepareFile(ctx, plan.sources[i]) })
	if err != nil {
		return err
	}
	p.markReused()
	if err := p.reserveSpace(ctx); err != nil {
		return err
	}
	p.reportReplacedLogs()

	// An empty slot means that its step is done, so no slot may be lost while the record survives.
	err = forEach(ctx, len(t.Dirs), func(i int) error {
		if t.Dirs[i].Slot == "" {
			return nil
		}
		return tr.syncDir(t.join(t.Dirs[i].Slot))
	})
	if err != nil {
		return err
	}
	return tr.syncDir(t.item.path())
}

// countUsers finds out who else depends on the inodes that could be reused or patched.
func (p *preparation) countUsers(ctx context.Context) error {
	p.names = map[inodeID][]int{}
	for i, found := range p.plan.found {
		if found.hasVersion(p.t.Steps[i].Old) {
			p.names[found.id()] = append(p.names[found.id()], i)
		}
	}

	for _, s := range p.plan.sources {
		if s.origin != nil {
			p.users[s.origin.id()]++
		}
		if s.delta != nil && s.delta.base.Path != s.from {
			p.users[s.delta.base.id()]++
		}
	}

	// Another user's list is about that user's files, which are not patched.
	_, err := load(ctx, p.tree, reopenedFile, &p.reopened)
	return ignoreDenied(err)
}

// markReused goes by versions, since sshfs shows neither link counts nor which names belong to one inode.
func (p *preparation) markReused() {
	isReused := map[string]bool{}
	for _, s := range p.plan.sources {
		if p.canReuse(s) {
			isReused[s.origin.version] = true
		} else if patch := p.t.Steps[s.steps[0]].Patch; patch != nil {
			isReused[patch.Version] = true
		}
	}

	for i, s := range p.t.Steps {
		p.t.Steps[i].Reused = isReused[s.Old]
	}
}

// chooseSlot puts an entry of a new directory into the slot of that, so that one rename installs them all.
func (p *preparation) chooseSlot(name, own string) string {
	if parent := p.t.findParent(name); parent.Slot != "" {
		return parent.Slot + "/" + path.Base(name)
	}
	return own
}

func (p *preparation) prepareDirs(ctx context.Context) error {
	t := p.t
	own, err := p.statExisting(ctx, t.item.path())
	if err != nil {
		return err
	}

	p.coarse = own.Mtime.Time().Nanosecond() == 0
	p.area, err = p.readInheritedAttrs(own)
	if err != nil {
		return err
	}

	for i := range t.Dirs {
		d := &t.Dirs[i]
		p.places[d.Path] = &place{}
		if d.Create && !d.Existed {
			d.Slot = p.chooseSlot(d.Path, formatIndexed("dir", i))
		}
	}

	for _, level := range t.splitLevels() {
		if err := forEach(ctx, len(level), func(i int) error { return p.prepareDir(ctx, &level[i]) }); err != nil {
			return err
		}
	}
	return nil
}

func (p *preparation) prepareDir(ctx context.Context, d *dirStep) error {
	here := p.places[d.Path]
	if !d.Existed {
		here.inheritedAttrs = p.places[path.Dir(d.Path)].inheritedAttrs
	} else if err := p.inspectDir(ctx, d, here); err != nil {
		return err
	}

	switch {
	case !d.Existed && !d.Listed:
		d.New.Mode = here.applyTo(fs.ModeDir | fs.ModePerm&^readUmask())
	case !p.t.Exact:
		d.New.Mode = here.applyTo(d.New.Mode)
	case here.gid != os.Getegid():
		// An exact mode would end the inheritance of a project's group.
		d.New.Mode |= fs.ModeSetgid
	}

	if d.Path == "." {
		d.New.Mode |= 0o500 // or no process could reach the work area
	}
	if d.Slot == "" {
		return nil
	}

	mode := d.New.Mode | 0o700
	return p.createSlot(ctx, p.t.join(d.Slot), path.Dir(d.Path), mode, func(name string, _ bool) error {
		return p.mkdir(name, mode)
	})
}

func (p *preparation) inspectDir(ctx context.Context, d *dirStep, here *place) (err error) {
	here.found, err = p.statExisting(ctx, d.Path)
	if err != nil {
		return err
	}

	here.inheritedAttrs, err = p.readInheritedAttrs(here.found)
	if err != nil {
		return err
	}

	if d.Remove {
		if err := p.checkRemovable(p.places[path.Dir(d.Path)].found, here.found); err != nil {
			return err
		}
	}
	if d.Changes {
		return p.checkWritable(here.found)
	}
	return nil
}

// prepareFile fills the slots of all names of a file.
func (p *preparation) prepareFile(ctx context.Context, s *source) error {
	t := p.t
	first := s.steps[0]
	if old := p.plan.found[first]; !t.Exact && (old == nil || old.Mode != s.Mode) {
		s.Mode = p.places[path.Dir(t.Steps[first].Path)].applyTo(s.Mode)
	}

	// Otherwise each renamed file would seem to need a new mtime, and might be copied for that.
	if p.coarse {
		s.Mtime -= posix.Time(s.Mtime.Time().Nanosecond())
	}

	if !p.canReuse(s) && p.shouldPatch(ctx, s) {
		isPatched, err := p.preparePatch(ctx, s)
		if isPatched && err == nil {
			return nil
		}
		if hasVanished(err) {
			p.plan.addStale(s.delta.base.Path)
			return nil
		}
		if err != nil {
			return err
		}
	}

	slot := t.join(t.Steps[first].Slot)
	filled, err := p.fillSlot(ctx, s, slot)
	if isPublic(s.from) || IsStashed(s.from) {
		// The owner may have changed the base while it was being linked or copied.
		now, statErr := p.stat(ctx, s.from)
		if statErr != nil {
			return statErr
		}

		if store.IsDenied(err) || !now.hasVersion(s.origin.version) {
			p.plan.addStale(s.from)
			return nil
		}
	}
	if err != nil {
		return err
	}

	t.Steps[first].New = filled.version
	for _, i := range s.steps[1:] {
		step := &t.Steps[i]
		if err := p.linkOrCopy(ctx, filled, t.join(step.Slot)); err != nil {
			return err
		}

		// A copy has a version of its own where its mtime cannot be set.
		further, err := p.statExisting(ctx, t.join(step.Slot))
		if err != nil {
			return err
		}
		step.New = further.version
	}
	return nil
}

// canReuse reports whether s is its base under other names. An old version is never linked, since an edit of the file
// that an undo has brought back would change it.
func (p *preparation) canReuse(s *source) bool {
	return s.origin != nil && s.Staged == "" && len(s.extents) == 0 && p.users[s.origin.id()] == 1 &&
		s.origin.attrs() == attrs{Mode: s.Mode, Mtime: s.Mtime, Size: s.Size} &&
		(s.old == nil || isPublic(s.from) && s.origin.links == uint64(len(s.steps)))
}

// fillSlot takes the cheapest way that changes no file of the destination, and returns the slot's entry.
func (p *preparation) fillSlot(ctx context.Context, s *source, slot string) (*entry, error) {
	isSoleUser := s.origin != nil && p.users[s.origin.id()] == 1
	if p.canReuse(s) {
		if err := p.linkOrCopy(ctx, s.origin, slot); err != nil {
			return nil, err
		}
		return p.statExisting(ctx, slot)
	}

	err := p.createSlot(ctx, slot, path.Dir(s.Names[0].Path), s.Mode, func(name string, mayLink bool) error {
		switch {
		case s.origin == nil:
			return p.createNode(name, s.Mode, s.data)
		case !s.origin.Mode.IsRegular():
			return p.copyNode(ctx, s.origin, name)
		case mayLink && s.Staged != "" && isSoleUser && s.origin.links <= 1:
			return p.linkOrCopy(ctx, s.origin, name)
		}
		return p.assemble(ctx, name, s.origin, s.extents, s.Size)
	})
	if err != nil {
		return nil, err
	}
	return p.initFile(ctx, s, slot)
}

// initFile sets the attributes of a new inode.
func (p *preparation) initFile(ctx context.Context, s *source, slot string) (*entry, error) {
	// The group bits of a file with an ACL are its mask. Without that ACL they would become rights of the group.
	old := p.plan.found[s.steps[0]]
	if old == nil && s.old != nil {
		old = s.origin
	}
	if old != nil && old.Mode.IsRegular() && s.Mode.IsRegular() {
		acl, err := p.readACL(old.Path, posix.XattrACLAccess)
		if acl != "" {
			err = p.setACL(slot, posix.XattrACLAccess, acl)
		}
		if err != nil {
			return nil, err
		}
	}

	return p.updateAttrs(ctx, slot, s.Mode, s.Mtime)
}

// updateAttrs returns the entry as it is afterwards, since the file system may round the mtime.
func (tr *tree) updateAttrs(ctx context.Context, name string, mode fs.FileMode, mtime posix.Time) (*entry, error) {
	e, err := tr.statExisting(ctx, name)
	if err != nil || e.Mode == mode && e.Mtime == mtime {
		return e, err
	}

	if err := tr.setAttrs(e, mode, mtime); err != nil {
		return nil, err
	}
	return tr.statExisting(ctx, name)
}

// reserveError is the failure to reserve space, with the size that was needed.
type reserveError struct {
	error
	bytes int64
}

func (e *reserveError) Unwrap() error { return e.error }

func (p *preparation) reserveSpace(ctx context.Context) error {
	var growth int64
	for _, s := range p.t.Steps {
		if s.Patch != nil && !s.Patch.HasCopy {
			growth += s.Patch.growth
		}
	}
	size := minReserve + reservePerName*int64(len(p.t.Steps)+len(p.t.Dirs)) + growth

	// The patched files themselves cannot be extended yet, since that would change their mtimes.
	err := p.createFile(p.t.join(reserveFile), func(f *os.File) error {
		err := p.run(operation{call: "fallocate", path: f.Name()}, func() error {
			return unix.Fallocate(int(f.Fd()), 0, 0, size)
		})
		if err == nil || store.IsFull(err) {
			return err
		}

		// Many network file systems cannot allocate space. Yet that is where a growing file meets its quota: the patch
		// fits once, but not twice, and the file would stay half patched.
		if growth == 0 {
			return nil
		}
		return p.fillReserve(ctx, f, size)
	})
	if err != nil {
		return &reserveError{error: err, bytes: size}
	}
	return nil
}

// fillReserve writes random bytes, since a file system that compresses would give zeros no space.
func (tr *tree) fillReserve(ctx context.Context, f *os.File, size int64) error {
	block := make([]byte, min(size, blockBytes))
	_, _ = rand.Read(block) // it never fails

	for off := int64(0); off < size; off += blockBytes {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := tr.writeAt(f, block[:min(size-off, blockBytes)], off); err != nil {
			return err
		}
	}
	return tr.syncFile(f)
}
