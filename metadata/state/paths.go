package state

import (
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// FindPaths is like [Frozen.Paths], but reads only the directories above inos, and at most limit
// dentries. It omits the inodes that it has not found by then, and files that have had links in several directories.
func (s *Frozen) FindPaths(inos []posix.Ino, limit int) map[posix.Ino]string {
	t := reveal(s.hidden)
	wanted := map[posix.Ino]bool{}
	missing := map[posix.Ino]int{} // by directory

	// An inode knows its directory but not its name. So first walk up, counting the names that each directory has
	// to supply. One scan per directory then finds them all, and can stop at the last.
	for _, ino := range inos {
		for n := t.inodes.get(ino); n != nil && n.Ino != posix.RootIno && !wanted[n.Ino]; {
			dir := n.Parent
			if n.Mode.IsDir() {
				dir = t.parent(n.Ino)
			}
			wanted[n.Ino] = true
			missing[dir]++
			n = t.inodes.get(dir)
		}
	}

	names := map[posix.Ino]dentry{}
	left := len(missing)
	for dir, count := range missing {
		// Each directory gets an equal part of what is left, so that a huge one does not hide the names in others.
		// What it does not use goes back.
		share := limit / left
		limit -= share
		left--
		t.dentries.Ascend(dentry{dir: dir}, func(d dentry) bool {
			// A ".." entry points to a wanted ancestor too, but is not its name.
			if d.dir == dir && d.name != ".." && wanted[d.ino()] {
				names[d.ino()] = d
				delete(wanted, d.ino()) // it may have another link here
				count--
			}
			share--
			return d.dir == dir && count > 0 && share > 0
		})
		limit += max(share, 0)
	}
	return buildPaths(names, slices.Values(inos))
}
