package state

import (
	"iter"
	"strings"

	"github.com/benchfs/benchfs/internal/posix"
)

// NextIno returns the number that no inode had yet, nor any after it.
func (s *Snapshot) NextIno() posix.Ino { return s.nextIno }

// Len returns the number of inodes.
func (s *Snapshot) Len() int { return s.inodes.count }

// Inodes returns all inodes in the order of their numbers, without the targets of symbolic links.
func (s *Snapshot) Inodes() iter.Seq[Found] {
	return func(yield func(Found) bool) {
		s.inodes.all(func(n *inode) bool { return yield(Found{Attr: n.Attr, Layout: n.layout()}) })
	}
}

// Paths returns one path for each of the given inodes that has a name.
func (s *Snapshot) Paths(of map[posix.Ino]bool) map[posix.Ino]string {
	names := map[posix.Ino]dentry{}
	s.dentries.Scan(func(d dentry) bool {
		if d.name != ".." && (d.mode().IsDir() || of[d.ino()]) {
			names[d.ino()] = d
		}
		return true
	})
	paths := make(map[posix.Ino]string, len(of))
	for ino := range of {
		if path, ok := pathOf(names, ino); ok {
			paths[ino] = path
		}
	}
	return paths
}

// pathOf goes up from an inode to the root.
func pathOf(names map[posix.Ino]dentry, ino posix.Ino) (string, bool) {
	var up []string
	for ; ino != posix.RootIno; ino = names[ino].dir {
		d, ok := names[ino]
		if !ok || len(up) > len(names) { // it lies below itself
			return "", false
		}
		up = append(up, d.name)
	}
	var b strings.Builder
	for i := len(up) - 1; i >= 0; i-- {
		b.WriteString("/" + up[i])
	}
	if b.Len() == 0 {
		return "/", true
	}
	return b.String(), true
}
