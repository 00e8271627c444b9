package plan

import (
	"math"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Copy is a file or directory that a drain has at its destination.
type Copy struct {
	IsDir   bool
	Version string         // of a file, at the destination; "" if its owner is known to have edited it
	State   manifest.State // of the original when it was copied, or 0 if that is not known
	Size    int64          // of a file, in bytes
	Mtime   posix.Time
	Chunks  *manifest.Chunks // nil if they were not listed
	Sums    blocksum.Sums    // of a regular file, if they are known

	ino          posix.Ino // of the original, if this is a regular file that can serve as a base; otherwise 0
	dataVersion  uint64    // of the original, or unknownDataVersion
	isLocked     bool      // see IsLocked
	isDistrusted bool      // see Planner.Distrust
}

// unknownDataVersion is that of no file.
const unknownDataVersion = math.MaxUint64

// NewRecordedCopy returns the copy that an entry of the stored manifest describes, for [Planner.Adopt].
func NewRecordedCopy(e manifest.Entry) Copy {
	c := Copy{IsDir: e.Mode.IsDir(), State: e.Origin.State, Size: e.Size, Mtime: e.Mtime}
	if !c.IsDir {
		c.Version = e.Version
		c.Sums = e.Sums
		c.Chunks = e.Origin.Chunks
		c.ino = e.Origin.Ino
		c.dataVersion = unknownDataVersion
	}
	return c
}

func newCopy(n *Node, version string) Copy {
	a := &n.Attr
	c := Copy{IsDir: a.Mode.IsDir(), Version: version, State: manifest.HashState(a), Size: a.Size, Mtime: a.Mtime}
	c.isLocked = IsLocked(n)
	if a.Mode.IsRegular() && version != "" {
		c.ino = a.Ino
		c.dataVersion = a.DataVersion
	}
	return c
}

// entry is a name in a manifest.
type entry struct {
	Copy
	parent   *entry // nil for the top
	name     string
	children map[string]*entry
}

func (e *entry) formatPath() string {
	if e.parent == nil {
		return "."
	}
	return joinPath(e.parent.formatPath(), e.name)
}

// child accepts a nil entry.
func (e *entry) child(name string) *entry {
	if e == nil {
		return nil
	}
	return e.children[name]
}

// walk visits e, whose path is given, and then what is below it, until visit returns false.
func (e *entry) walk(path string, visit func(string, *entry) bool) bool {
	if !visit(path, e) {
		return false
	}
	for name, child := range e.children {
		if !child.walk(joinPath(path, name), visit) {
			return false
		}
	}
	return true
}

// copyTree is the manifest of a destination in memory. Other files there are their owner's, and are not listed.
type copyTree struct {
	top   *entry
	byIno map[posix.Ino][]*entry
	count int // of entries
}

func newCopyTree() copyTree {
	return copyTree{top: &entry{IsDir: true}, byIno: map[posix.Ino][]*entry{}, count: 1}
}

// find returns nil for a path that is not listed.
func (m *copyTree) find(path string) *entry {
	e := m.top
	for name := range splitPath(path) {
		e = e.child(name)
	}
	return e
}

// set adds or replaces an entry. Missing ancestors become directories in an unknown state.
func (m *copyTree) set(path string, c Copy) {
	e := m.top
	for name := range splitPath(path) {
		if e.children == nil {
			e.children = map[string]*entry{}
		}
		if e.children[name] == nil {
			name = strings.Clone(name) // or each entry would keep its whole path in memory
			e.children[name] = &entry{IsDir: true, parent: e, name: name}
			m.count++
		}
		e = e.children[name]
	}
	m.update(e, c)
}

func (m *copyTree) update(e *entry, c Copy) {
	if !c.IsDir {
		for _, child := range e.children {
			m.remove(child)
		}
	}

	if e.ino != c.ino && e.ino != 0 {
		m.byIno[e.ino] = slices.DeleteFunc(m.byIno[e.ino], func(other *entry) bool { return other == e })
		if len(m.byIno[e.ino]) == 0 {
			delete(m.byIno, e.ino)
		}
	}
	if e.ino != c.ino && c.ino != 0 {
		m.byIno[c.ino] = append(m.byIno[c.ino], e)
	}
	e.Copy = c
}

// remove takes out e, which may be nil, and what is below it.
func (m *copyTree) remove(e *entry) {
	if e != nil {
		m.update(e, Copy{})
		delete(e.parent.children, e.name)
		m.count--
	}
}
