package plan

import (
	"cmp"
	"iter"
	"slices"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// Planner plans the rounds of one destination, which is to equal one root of a [Tree].
type Planner struct {
	tree     *Tree
	root     int
	top      *Node // as of the last Note
	manifest copyTree
	marks    *mark
	adopted  bool            // some entries of the manifest have yet to be matched with their inodes
	omitted  map[string]bool // see Omit

	Unstorable []posix.Mode // the file types that the destination cannot store; may grow between plans
}

// mark is a path that has to be compared. Its ancestors are marked too.
type mark struct {
	whole    bool // everything below it has to be compared too
	children map[string]*mark
}

func (k *mark) add(path string, whole bool) {
	for name := range splitPath(path) {
		if k.whole {
			return
		}
		if k.children == nil {
			k.children = map[string]*mark{}
		}
		if k.children[name] == nil {
			k.children[name] = &mark{}
		}
		k = k.children[name]
	}
	if whole {
		*k = mark{whole: true}
	}
}

// NewPlanner returns the planner of a tree's root with this index, for a destination that has nothing yet.
func NewPlanner(tree *Tree, root int) *Planner {
	return &Planner{
		tree: tree, root: root, manifest: newCopyTree(), marks: &mark{whole: true}, omitted: map[string]bool{},
	}
}

// Adopt adds what a restore or a predecessor has left at the destination, in any order, before the first plan.
func (m *Planner) Adopt(path string, c Copy) {
	// If the original has changed since, its state no longer leads to it, but its chunks still do.
	if c.Chunks != nil {
		c.ino = c.Chunks.Ino
		c.dataVersion = unknownDataVersion
	}
	m.manifest.set(path, c)
	m.adopted = true
}

// Note must follow each [Tree.Apply], with the same diff.
func (m *Planner) Note(d Diff) {
	if m.adopted {
		m.matchAdopted()
	}

	// A full diff replaces all nodes, so this covers it as well as a top that the job has replaced.
	if top := m.tree.Root(m.root); top != m.top || top == nil {
		m.top = top
		m.marks.add(".", true)
		return
	}

	// If a path leads to another inode than at the previous snapshot, some entry on its way has changed. The first of
	// those is in a directory that has the same path in both snapshots, so no old paths are needed.
	for _, e := range d.Dentries {
		for _, dir := range m.ListPaths(e.Dir) {
			m.marks.add(joinPath(dir, e.Name), true)
		}
	}
	for i := range d.Inodes {
		for _, path := range m.ListPaths(d.Inodes[i].Attr.Ino) {
			m.marks.add(path, false)
		}
	}
}

// matchAdopted finds the originals of the adopted files. It goes by their states, so it also finds renamed ones.
func (m *Planner) matchAdopted() {
	originals := make(map[manifest.State]*Node, len(m.tree.nodes))
	for _, n := range m.tree.nodes {
		originals[manifest.HashState(&n.Attr)] = n
	}

	m.manifest.top.walk(".", func(_ string, e *entry) bool {
		if n := originals[e.State]; n != nil {
			matched := newCopy(n, e.Version)
			matched.Chunks = e.Chunks
			matched.Sums = e.Sums
			m.manifest.update(e, matched)
		}
		return true
	})
	m.adopted = false
}

// ListPaths returns the paths that an inode has in the drained directory.
func (m *Planner) ListPaths(ino posix.Ino) []string {
	if n := m.tree.Find(ino); n != nil {
		return n.ListPaths(m.top)
	}
	return nil
}

// ListUnversioned returns the large files that the destination has in their present state, but without the versions of
// their chunks. Unless [Planner.SetChunks] supplies those before a file changes, it is copied in full. The cost is
// proportional to the manifest.
func (m *Planner) ListUnversioned() (files []*Node) {
	for ino, entries := range m.manifest.byIno {
		n := m.tree.Find(ino)
		if n != nil && IsLarge(n) && !n.Attr.Released && entries[0].Chunks == nil && entries[0].hasDataOf(&n.Attr) {
			files = append(files, n)
		}
	}
	slices.SortFunc(files, func(a, b *Node) int { return cmp.Compare(a.Attr.Ino, b.Attr.Ino) })
	return files
}

// SetChunks completes a result of [Planner.ListUnversioned], and returns the paths of its copies.
func (m *Planner) SetChunks(n *Node, chunks []snapmeta.ChunkVersion) (paths []string) {
	for _, e := range m.manifest.byIno[n.Attr.Ino] {
		if e.hasDataOf(&n.Attr) {
			e.Chunks = &manifest.Chunks{Ino: n.Attr.Ino, Versions: chunks}
			paths = append(paths, e.formatPath())
		}
	}
	return paths
}

// Distrust notes that the file at a path has been edited or deleted at the destination. Neither it nor its hard links
// serve as a base again. It is replaced only when its original changes.
func (m *Planner) Distrust(path string) {
	if e := m.manifest.find(path); e != nil {
		e.isDistrusted = true
		links := m.manifest.byIno[e.ino]
		delete(m.manifest.byIno, e.ino)
		for _, l := range links {
			l.ino = 0
			l.Chunks = nil
			l.isDistrusted = true
		}
	}
}

// Invalidate notes that a file has not reached its path after all. The next plan copies it in full.
func (m *Planner) Invalidate(path string) {
	if e := m.manifest.find(path); e != nil {
		m.Distrust(path)
		e.State = 0
		m.marks.add(path, false)
	}
}

// Forget notes that a path below the top has vanished from the destination. The next plan brings it back, and with it
// the mtime of its directory.
func (m *Planner) Forget(path string) {
	if e := m.manifest.find(path); e != nil {
		e.parent.State = 0
		m.manifest.remove(e)
		m.marks.add(path, true)
	}
}

// Find returns what the destination has at a path, or nil. The result is valid until the manifest changes.
func (m *Planner) Find(path string) *Copy {
	if e := m.manifest.find(path); e != nil {
		return &e.Copy
	}
	return nil
}

// Len returns the number of entries of [Planner.All].
func (m *Planner) Len() int { return m.manifest.count }

// All returns the manifest.
func (m *Planner) All() iter.Seq2[string, *Copy] {
	return func(yield func(string, *Copy) bool) {
		m.manifest.top.walk(".", func(path string, e *entry) bool { return yield(path, &e.Copy) })
	}
}

// Commit notes that the last plan has been published. The tree must not have changed since. findVersion returns the
// version that a file has got at the destination.
func (m *Planner) Commit(c *Change, findVersion func(path string) string) {
	for _, name := range c.Removals {
		m.manifest.remove(m.manifest.find(name.Path))
	}
	for _, d := range c.Dirs {
		m.manifest.set(d.Path, newCopy(d.Node, ""))
	}
	for _, f := range c.Files {
		for _, name := range f.Names {
			published := newCopy(f.Node, findVersion(name.Path))
			published.Chunks = f.Chunks
			published.Sums = f.Sums
			m.manifest.set(name.Path, published)
		}
	}
	m.marks = &mark{}
}
