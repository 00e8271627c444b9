package state

import (
	"fmt"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// relink makes a state of the tables of a snapshot: it checks that they fit together and derives what follows from them. Names
// are left to [Snapshot.Check]: what they lead to may be missing.
func (t *tables) relink() error {
	root := t.inodes.get(posix.RootIno)
	if root == nil || !root.Mode.IsDir() || t.parent(posix.RootIno) != posix.RootIno {
		return fmt.Errorf("%w: no root directory", codec.ErrMalformed)
	}
	for _, p := range t.cluster.Pools {
		if len(p) != 0 && len(p) != placement.Groups {
			return fmt.Errorf("%w: pool of %d chains", codec.ErrMalformed, len(p))
		}
	}
	var wrong error
	t.inodes.all(func(n *inode) bool {
		wrong = t.relinkInode(n)
		return wrong == nil
	})
	check(&wrong, t.links, func(l symlink) bool { return l.target != "" && t.inodes.get(l.ino) != nil })
	check(&wrong, t.xattrs, func(x xattr) bool { return t.inodes.get(x.ino) != nil })
	check(&wrong, t.trims, func(x trim) bool { return t.inodes.get(x.ino) != nil })
	check(&wrong, t.writers, func(w writer) bool {
		_, ok := t.sessions.Get(session{id: w.session})
		return ok && t.inodes.get(w.ino) != nil
	})
	check(&wrong, t.locks, func(l lock) bool {
		_, ok := t.sessions.Get(session{id: l.session})
		return ok && t.inodes.get(l.Ino) != nil && l.Start >= 0 && l.Start <= l.End
	})
	check(&wrong, t.claims, func(x Claim) bool {
		_, ok := t.sessions.Get(session{id: x.Session})
		return ok && t.inodes.get(x.Dir) != nil
	})
	check(&wrong, t.outcomes, func(o outcome) bool {
		s, ok := t.sessions.Get(session{id: o.session})
		if s.kept++; ok {
			t.sessions.Set(s)
		}
		return ok
	})
	return wrong
}

type scanner[T any] interface{ Scan(func(T) bool) }

// check notes in wrong the first entry that does not fit.
func check[T any](wrong *error, tree scanner[T], fits func(T) bool) {
	if *wrong != nil {
		return
	}
	tree.Scan(func(v T) bool {
		if !fits(v) {
			*wrong = fmt.Errorf("%w: %T %+v leads nowhere", codec.ErrMalformed, v, v)
		}
		return *wrong == nil
	})
}

func (t *tables) relinkInode(n *inode) error {
	t.own(n, 1)
	if n.flags&hasData != 0 {
		t.stored[n.pool()]++
	}
	if n.flags&hasRest != 0 {
		t.rests.Load(n.Ino)
	}
	if n.Nlink == 0 {
		t.orphans.Load(n.Ino)
	}
	if n.Mode.IsSymlink() && t.target(n) == "" {
		return fmt.Errorf("%w: symbolic link %d without a target", codec.ErrMalformed, n.Ino)
	}
	return nil
}
