package state

import (
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// mendRounds bounds how often the namespace is checked again: removing a name may leave an inode without one, and that takes
// its number of links with it.
const mendRounds = 8

func (c *change) mend(m *command.Mend) command.Result {
	for range mendRounds {
		var faults []Fault
		if m.Names {
			faults = c.check()
		}
		if len(faults) == 0 {
			break
		}
		names := slices.DeleteFunc(slices.Clone(faults), func(f Fault) bool { return f.Kind.counts() })
		for i := range names {
			c.mendName(&names[i])
		}
		if len(names) == 0 {
			for i := range faults {
				c.mendCount(&faults[i])
			}
		}
	}
	for _, ino := range m.Cut {
		if n := c.inodes.edit(ino); n != nil && n.Mode.IsRegular() && !c.written(ino) {
			c.trims.Set(trim{ino, n.Size})
			c.touch(n)
		}
	}
	return command.Result{}
}

func (c *change) mendName(f *Fault) {
	switch f.Kind {
	case Dangling, Double, Loop:
		if dir := c.inodes.edit(f.Dir); dir != nil && dir.Mode.IsDir() {
			c.removeEntry(dir, f.Name)
		} else {
			c.dentries.Delete(dentry{dir: f.Dir, name: f.Name})
		}
	case Parent:
		c.dentries.Set(dentryOf(f.Ino, "..", c.inodes.get(f.Dir)))
	case Lost:
		dir := c.lostFound()
		n := c.inodes.edit(f.Ino)
		c.setEntry(c.inodes.edit(dir), fmt.Sprintf("#%d", f.Ino), n)
		if n.Mode.IsDir() {
			c.dentries.Set(dentryOf(f.Ino, "..", c.inodes.get(dir)))
		}
	}
}

// lostFound returns the directory for what has lost its name: /lost+found, which is made if need be, or the root when that is
// something else.
func (c *change) lostFound() posix.Ino {
	root := c.inodes.get(posix.RootIno)
	p := place{dir: root, name: "lost+found"}
	d, ok := c.dentries.Get(dentry{dir: root.Ino, name: p.name})
	switch {
	case !ok:
		return c.make(p, syscall.S_IFDIR|0o700, 0).Ino
	case d.mode().IsDir():
		return d.ino()
	}
	return root.Ino
}

func (c *change) mendCount(f *Fault) {
	n := c.inodes.edit(f.Ino)
	if f.Kind == Entries {
		n.Size = f.is
	} else {
		n.Nlink = uint32(f.is)
		c.orphans.Delete(f.Ino)
	}
	c.touch(n)
}
