package plan

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Steps is a [Change] in terms of manifest entries. Each list is sorted by path.
type Steps struct {
	Files    [][]manifest.Entry // for each inode that needs publishing, all its hard links
	Dirs     []manifest.Entry   // the new and changed ones
	Removals []manifest.Entry   // each file and directory that goes, or gives way to one of the other kind
}

// Between returns the steps that turn the entries have into want, as an undo needs them. Two entries are equal if their
// attributes and versions are. Parents need not be listed, and a path that is in neither list is left alone.
func Between(have, want []manifest.Entry) (steps Steps) {
	// The comparison goes by the states of inodes, so equal entries get the same inode number.
	inos := map[[5]any]posix.Ino{}
	describe := func(e manifest.Entry) *posix.Attr {
		key := [5]any{e.Mode, e.Mtime, e.Size, e.Target, e.Version}
		if inos[key] == 0 {
			inos[key] = posix.Ino(len(inos) + 1)
		}
		return &posix.Attr{Ino: inos[key], Mode: filemode.ToPosix(e.Mode)}
	}

	m := NewPlanner(nil, 0)
	had := map[string]manifest.Entry{}
	for _, e := range have {
		had[e.Path] = e
		m.Adopt(e.Path, Copy{IsDir: e.Mode.IsDir(), State: manifest.HashState(describe(e))})
	}

	m.top = newDirNode()
	wanted := map[string]manifest.Entry{}
	groups := map[string]*Node{}
	for _, e := range want {
		wanted[e.Path] = e
		n := m.top.makePath(e.Path)
		n.Attr = *describe(e)
		if first := groups[e.LinkGroup]; first != nil {
			n.links[0].dir.link(n.links[0].name, first)
		} else if e.LinkGroup != "" {
			groups[e.LinkGroup] = n
		}
	}

	// The parents that have been added on either side are not the caller's to change.
	change := m.diff(nil)
	for _, name := range change.Removals {
		if e, isListed := had[name.Path]; isListed {
			steps.Removals = append(steps.Removals, e)
		}
	}
	for _, d := range change.Dirs {
		if e, isListed := wanted[d.Path]; isListed {
			steps.Dirs = append(steps.Dirs, e)
		}
	}
	for _, f := range change.Files {
		var links []manifest.Entry
		for _, name := range f.Names {
			links = append(links, wanted[name.Path])
		}
		steps.Files = append(steps.Files, links)
	}
	return steps
}

// newDirNode returns a directory that belongs to no [Tree].
func newDirNode() *Node {
	n := &Node{}
	n.Attr.Mode = syscall.S_IFDIR
	return n
}

// makePath returns the node at a path below n, after adding the missing components as directories.
func (n *Node) makePath(path string) *Node {
	for name := range splitPath(path) {
		if n.children[name] == nil {
			n.link(name, newDirNode())
		}
		n = n.children[name]
	}
	return n
}
