package plan

import (
	"iter"
	"maps"
	"slices"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Change takes a destination from its manifest to the state of the tree. It is valid until either changes.
type Change struct {
	Files    []*File
	Dirs     []Dir    // the new and changed ones; sorted
	Removals []Name   // each file and directory that goes, or gives way to one of the other kind; sorted
	Devices  []string // are left out, since only root could create them

	Unstorable []string // are left out too; see [Planner.Unstorable]
}

// Name is a path at the destination.
type Name struct {
	Path string
	Old  *Copy // what it has now; nil if it is unused, or will be after the removals
}

// Dir is a directory that must exist, with the attributes of Node.
type Dir struct {
	Path string
	Node *Node
}

// File is an inode other than a directory that needs publishing under at least one name.
type File struct {
	Node  *Node
	Names []Name // all its hard links, sorted
	// Base is a file at the destination that has its data, except for Patches and the size. Without one, the data of
	// a regular file must be copied in full.
	Base    *Name
	Patches []Range
	Chunks  *manifest.Chunks // of Node, or nil if they were not listed
	Sums    blocksum.Sums    // of Node; the caller sets them before the commit

	earlier *Name // a copy of older data, of which FindPatches may make a base
}

// FindEarlier returns the path at which the destination has older data of the same inode, or "".
func (f *File) FindEarlier() string {
	if f.earlier == nil {
		return ""
	}
	return f.earlier.Path
}

// IsEmpty reports whether the destination is up to date.
func (c *Change) IsEmpty() bool { return len(c.Files)+len(c.Dirs)+len(c.Removals) == 0 }

// Paths returns the paths that c changes. One that changes its kind appears twice.
func (c *Change) Paths() iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, name := range c.Removals {
			if !yield(name.Path) {
				return
			}
		}
		for _, d := range c.Dirs {
			if !yield(d.Path) {
				return
			}
		}
		for _, f := range c.Files {
			for _, name := range f.Names {
				if !yield(name.Path) {
					return
				}
			}
		}
	}
}

// comparison is the state of one call of [Planner.Plan].
type comparison struct {
	*Planner
	stageOut *StageOut // nil for an exact copy
	change   Change
	planned  map[*Node]bool // the files with several links that change has
}

// Plan compares the marked paths. It returns ENOENT or ENOTDIR unless the drained root is a directory: a job that has
// moved its top away for a moment must not find its destination emptied.
func (m *Planner) Plan() (*Change, error) {
	if m.top == nil {
		return nil, syscall.ENOENT
	} else if !m.top.Attr.Mode.IsDir() {
		return nil, syscall.ENOTDIR
	}
	return m.diff(nil), nil
}

// diff is the comparison that drains, stage-outs and undos share.
func (m *Planner) diff(stageOut *StageOut) *Change {
	p := comparison{Planner: m, stageOut: stageOut, planned: map[*Node]bool{}}
	if !p.compare(".", m.top, m.manifest.top, m.marks) {
		m.marks = &mark{}
	}

	c := p.change
	slices.SortFunc(c.Dirs, func(a, b Dir) int { return strings.Compare(a.Path, b.Path) })
	slices.SortFunc(c.Files, func(a, b *File) int { return strings.Compare(a.Names[0].Path, b.Names[0].Path) })
	slices.SortFunc(c.Removals, func(a, b Name) int { return strings.Compare(a.Path, b.Path) })
	return &c
}

// compare plans a path and what is marked below it, and reports whether anything differs. want and have may be nil.
func (p *comparison) compare(path string, want *Node, have *entry, k *mark) (differs bool) {
	if p.stageOut != nil && p.stageOut.Links[path] != nil {
		want = p.stageOut.Links[path]
	}
	if want != nil && (want.Attr.Mode.Type() == syscall.S_IFCHR || want.Attr.Mode.Type() == syscall.S_IFBLK) {
		p.change.Devices = append(p.change.Devices, path)
		want = nil
	}
	if want != nil && slices.Contains(p.Unstorable, want.Attr.Mode.Type()) {
		p.change.Unstorable = append(p.change.Unstorable, path)
		want = nil
	}

	if have != nil && (want == nil || want.Attr.Mode.IsDir() != have.IsDir) {
		have.walk(path, func(path string, e *entry) bool {
			p.change.Removals = append(p.change.Removals, Name{path, &e.Copy})
			return true
		})
		have = nil
		differs = true
	}
	if want == nil {
		return differs
	}

	differs = have == nil || have.State != manifest.HashState(&want.Attr)
	if !want.Attr.Mode.IsDir() {
		if differs {
			p.addFile(path, want)
		}
		return differs
	}

	if differs {
		p.change.Dirs = append(p.change.Dirs, Dir{path, want})
	}
	return p.compareEntries(path, want, have, k) || differs
}

func (p *comparison) compareEntries(dir string, want *Node, have *entry, k *mark) (differs bool) {
	if !k.whole {
		// Marks without a difference are dropped. A job's temporary names would otherwise pile up for as long as no
		// round is committed.
		maps.DeleteFunc(k.children, func(name string, child *mark) bool {
			return !p.compare(joinPath(dir, name), want.Child(name), have.child(name), child)
		})
		return len(k.children) > 0
	}

	for name := range want.children {
		differs = p.compare(joinPath(dir, name), want.Child(name), have.child(name), k) || differs
	}
	if have == nil {
		return differs
	}
	for name, child := range have.children {
		if want.children[name] == nil {
			differs = p.compare(joinPath(dir, name), nil, child, k) || differs
		}
	}
	return differs
}

// addFile plans all names of n, since they have to be one inode at the destination too.
func (p *comparison) addFile(path string, n *Node) {
	// A stage-out makes a separate file for each path.
	if p.stageOut != nil {
		p.change.Files = append(p.change.Files, &File{Node: n, Names: []Name{{Path: path}}})
		return
	}

	if p.planned[n] {
		return
	}
	if len(n.links) > 1 {
		p.planned[n] = true
	}

	f := &File{Node: n}
	p.change.Files = append(p.change.Files, f)
	for _, path := range n.ListPaths(p.top) {
		name := Name{Path: path}
		if old := p.Find(path); old != nil && !old.IsDir {
			name.Old = old
		}
		f.Names = append(f.Names, name)
	}

	copies := p.manifest.byIno[n.Attr.Ino]
	if len(copies) == 0 {
		return
	}
	base := &Name{copies[0].formatPath(), &copies[0].Copy}
	if base.Old.hasDataOf(&n.Attr) {
		f.Base = base
		f.Chunks = base.Old.Chunks
	} else {
		f.earlier = base
	}
}

func (c *Copy) hasDataOf(a *posix.Attr) bool {
	return c.dataVersion == a.DataVersion && c.Size == a.Size
}
