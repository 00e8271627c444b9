package state

import (
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxRepairPasses bounds the check-and-repair loop. Several passes are needed because removing a dentry can leave an
// inode unattached, and reattaching it changes link counts. The bound has a margin. Without a bound, a repair that does
// not converge would hang every replica.
const maxRepairPasses = 8

func (c *applier) repair(m *command.Repair) command.Result {
	// The problems are found here and not taken from fsck, because the namespace may have changed since its scan.
	for range maxRepairPasses {
		var problems []Inconsistency
		if m.Namespace {
			problems = c.checkNamespace()
		}
		if len(problems) == 0 {
			break
		}

		// Repairing a dentry changes the counts, so those are corrected only in a pass that finds nothing else.
		structural := slices.DeleteFunc(slices.Clone(problems), func(f Inconsistency) bool { return f.Kind.isCount() })
		for i := range structural {
			c.repairDentry(&structural[i])
		}
		if len(structural) == 0 {
			for i := range problems {
				c.repairCount(&problems[i])
			}
		}
	}

	// What is derived from the dentries may be as wrong as they were.
	if m.Namespace {
		c.rebuildHardLinks()
		c.repairUsage()
		c.modifications = append(c.modifications, Modification{Version: c.version, Repaired: true})
	}

	// A fence makes the targets discard all data past the size. A file that is being written is skipped, since such
	// data may be a write that has not been reported yet.
	for _, ino := range m.Truncate {
		if n := c.inodes.edit(ino); n != nil && n.Mode.IsRegular() && !n.Writing {
			// Writing also covers a pending fence, so none is overwritten here. The stray chunks can be anywhere,
			// even where the inode records no data, so the range is the largest possible.
			c.fences.Set(fence{ino: ino, end: posix.FileSizeMax})
			c.markHasData(n, posix.FileSizeMax)
			if n.Released {
				c.discardChunks(n)
				continue
			}
			c.advanceGeneration(n)
			c.updateWriting(n)
		}
	}
	return command.Result{}
}

func (c *applier) repairDentry(f *Inconsistency) {
	switch f.Kind {
	case DanglingDentry, DuplicateDirLink, DirCycle:
		if dir := c.inodes.edit(f.Dir); dir != nil && dir.Mode.IsDir() {
			c.removeEntry(dir, f.Name)
		} else {
			c.dentries.Delete(dentry{dir: f.Dir, name: f.Name})
		}
	case WrongParent:
		c.dentries.Set(newDentry(f.Ino, "..", c.inodes.get(f.Dir)))
	case UnattachedInode:
		dir := c.ensureLostFound()
		n := c.inodes.edit(f.Ino)
		c.setEntry(c.inodes.edit(dir), fmt.Sprintf("#%d", f.Ino), n)
		if n.Mode.IsDir() {
			c.dentries.Set(newDentry(f.Ino, "..", c.inodes.get(dir)))
		}
	}
}

// ensureLostFound returns /lost+found, creating it if necessary. If that name is not a directory
// and cannot become one, it returns the root.
func (c *applier) ensureLostFound() posix.Ino {
	root := c.inodes.get(posix.RootIno)
	p := resolvedPath{dir: root, name: "lost+found"}
	d, ok := c.dentries.Get(dentry{dir: root.Ino, name: p.name})
	switch {
	case !ok && c.hasInos(1):
		// The directory belongs to the owner of the file system's root, who may be an unprivileged user.
		owner := &command.SetAttr{Mask: setOwner, UID: root.UID, GID: root.GID}
		n := c.createInode(p, syscall.S_IFDIR|0o700, 0)
		c.chown(n, owner)
		return n.Ino
	case ok && d.mode().IsDir():
		return d.ino()
	}
	return root.Ino
}

func (c *applier) repairCount(f *Inconsistency) {
	n := c.inodes.edit(f.Ino)
	if f.Kind == WrongEntryCount {
		n.Size = f.want
	} else {
		c.setNlink(n, uint32(f.want))

		// The links that the wrong count has hidden may be outside Parent. 0 is always safe, since
		// rebuildHardLinks then records the file's directories.
		n.Parent = 0
		c.orphans.Delete(f.Ino)
	}
	c.touchInode(n)
}
