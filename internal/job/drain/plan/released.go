package plan

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// IsLocked reports whether the mode of n keeps its owner from reading the file, or from reaching a directory's files.
func IsLocked(n *Node) bool {
	if n.Attr.Mode.IsDir() {
		return n.Attr.Mode&0o100 == 0
	}
	return n.Attr.Mode&0o400 == 0
}

// ListOriginals returns the regular files of which the destination has copies.
func (m *Planner) ListOriginals() iter.Seq[posix.Ino] { return maps.Keys(m.manifest.byIno) }

// ListCopies returns the files at the destination that have the data of the inode with these attributes.
func (m *Planner) ListCopies(a *posix.Attr) (copies []Name) {
	for _, e := range m.manifest.byIno[a.Ino] {
		if e.hasDataOf(a) {
			copies = append(copies, Name{e.formatPath(), &e.Copy})
		}
	}
	return copies
}

// ListSpares is ListCopies for a released file whose stub has this version and these checksums. It also finds the
// copies that a successor could not match with their inode, because that had left the directory or been touched.
func (m *Planner) ListSpares(a *posix.Attr, version string, sums blocksum.Sums) (copies []Name) {
	for _, e := range m.manifest.byIno[a.Ino] {
		// Hard links have one version in a directory. In S3, only their checksums need to be equal.
		if e.hasDataOf(a) || e.Size == a.Size && (e.Version == version || sums != "" && e.Sums == sums) {
			copies = append(copies, Name{e.formatPath(), &e.Copy})
		}
	}
	return copies
}

// IsHome reports whether a stub may name a result of [Planner.ListCopies]: its owner can read it.
func (m *Planner) IsHome(path string) bool {
	// The top always stays searchable.
	for e := m.manifest.find(path); e.parent != nil; e = e.parent {
		if e.isLocked {
			return false
		}
	}
	return true
}

// Omit takes files whose data is lost out of the last plan, and returns the removals that it has added for them. After
// the commit, their paths are not compared again until they change or [Planner.MarkOmitted] is called.
func (m *Planner) Omit(c *Change, lost map[*File]bool) (removals []Name) {
	c.Files = slices.DeleteFunc(c.Files, func(f *File) bool { return lost[f] })
	for f := range lost {
		a := &f.Node.Attr
		for _, name := range f.Names {
			m.omitted[name.Path] = true

			// What the owner has made of the file stays. Another file that it has replaced must not pass for it.
			if name.Old != nil && name.Old.ino != a.Ino && name.Old.State != manifest.HashState(a) {
				removals = append(removals, name)
			}
		}
	}

	c.Removals = append(c.Removals, removals...)
	slices.SortFunc(c.Removals, func(a, b Name) int { return strings.Compare(a.Path, b.Path) })
	return removals
}

// MarkOmitted makes the next plan include what [Planner.Omit] has left out.
func (m *Planner) MarkOmitted() {
	for path := range m.omitted {
		m.marks.add(path, false)
	}
	clear(m.omitted)
}

// PathIndex finds inodes by the paths that their stubs name. The zero value is empty.
type PathIndex struct {
	inos     []posix.Ino
	children map[string]*PathIndex
}

// Add enters an inode under a path.
func (x *PathIndex) Add(path string, ino posix.Ino) {
	for name := range splitPath(path) {
		if x.children == nil {
			x.children = map[string]*PathIndex{}
		}
		if x.children[name] == nil {
			x.children[name] = &PathIndex{}
		}
		x = x.children[name]
	}
	x.inos = append(x.inos, ino)
}

// Remove reverses an Add.
func (x *PathIndex) Remove(path string, ino posix.Ino) {
	name, rest, isDeeper := strings.Cut(path, "/")
	child := x.children[name]
	if isDeeper {
		child.Remove(rest, ino)
	} else {
		child.inos = slices.DeleteFunc(child.inos, func(other posix.Ino) bool { return other == ino })
	}

	if len(child.inos)+len(child.children) == 0 {
		delete(x.children, name)
	}
}

// Collect adds the inodes at a path to found, and with whole also those below it.
func (x *PathIndex) Collect(path string, whole bool, found map[posix.Ino]bool) {
	for name := range splitPath(path) {
		x = x.children[name]
		if x == nil {
			return
		}
	}

	for _, ino := range x.inos {
		found[ino] = true
	}
	if whole {
		for _, child := range x.children {
			child.Collect(".", true, found)
		}
	}
}
