package state

import (
	"cmp"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Root is the owner and mode of the root directory.
type Root struct {
	UID, GID uint32
	Mode     posix.Mode // permission bits; 0 means 0755
}

// NewWithRoot is like [New], but gives the root directory the owner and mode in r.
func NewWithRoot(defaultLayout placement.Layout, r Root) *State {
	s := New(defaultLayout)
	t := reveal(s.hidden)
	root := t.inodes.edit(posix.RootIno)
	t.accountInode(root, -1)
	root.UID = r.UID
	root.GID = r.GID
	root.Mode = root.Mode.Type() | cmp.Or(r.Mode, root.Mode).Perm()
	t.accountInode(root, 1)
	return s
}

// RootLayout returns the layout that new files in the root directory request.
func (s *State) RootLayout() placement.Layout {
	t := readLock(s)
	defer s.mu.RUnlock()
	l, _ := t.resolveLayout(t.inodes.get(posix.RootIno), placement.Layout{})
	return l
}

// Root returns the current owner and mode of the root directory.
func (s *State) Root() Root {
	t := readLock(s)
	defer s.mu.RUnlock()
	root := t.inodes.get(posix.RootIno)
	return Root{UID: root.UID, GID: root.GID, Mode: root.Mode.Perm()}
}
