package manifest

import (
	"io/fs"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Entry describes one path of a destination.
type Entry struct {
	Path string // relative to the top of the destination, which is ".", and escaped as it is stored there

	// These are the attributes that the job has seen. The storage may show others.
	Mode      fs.FileMode // with the type
	Mtime     posix.Time
	Size      int64  // in bytes, of a regular file
	Target    string // of a symlink
	LinkGroup string // the same for all hard links of a file, or "" if the file has one name

	// Version is what the storage showed for the file when the entry was made. While the storage shows the same
	// version, the file counts as unchanged without being read.
	Version string
	Sums    Sums // of a regular file

	// These are what a directory's file system showed then. They tell an attribute that it cannot keep from one that
	// the user has changed since.
	StoredMode   fs.FileMode
	StoredLinked bool

	// Recorded is a time at which the entry was already stored, by the storage's clock. A [Log] sets it when it reads.
	Recorded posix.Time

	Origin Origin
}

// Manifest has the entries of a destination by their paths.
type Manifest map[string]Entry

// Change is an update of a manifest. The removals take effect first, and each concerns only its own path.
type Change struct {
	Removals []string
	Entries  []Entry
}

// Apply updates m. Applying a change twice is the same as applying it once.
func (m Manifest) Apply(c Change) {
	for _, name := range c.Removals {
		delete(m, name)
	}
	for _, e := range c.Entries {
		m[e.Path] = e
	}
}

// combine returns one change that has the effect of all, in their order.
func combine(changes []Change) (combined Change) {
	m := Manifest{}
	removed := map[string]bool{}
	for _, c := range changes {
		m.Apply(c)
		for _, name := range c.Removals {
			removed[name] = true
		}
	}

	for name, e := range m {
		combined.Entries = append(combined.Entries, e)
		delete(removed, name)
	}
	for name := range removed {
		combined.Removals = append(combined.Removals, name)
	}
	return combined
}
