package publish

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Transaction takes one destination from a state to the next. Its paths are relative to the top, clean, and already
// escaped by [store.Escape].
type Transaction struct {
	Dest  *Dest
	Files []File
	// Dirs are created if necessary, and get these attributes. "." is the top. A plain stage-out leaves the top alone,
	// and the mode of a directory that exists. Parents need not be listed: missing ones are created, and in a drain
	// the others keep their attributes.
	Dirs []Dir
	// Removals lists every file and directory that goes, also below a directory that goes, and also if an entry of
	// the other kind takes its path. The version of a directory is [Directory].
	Removals []Name
	// Keep names the set that keeps what is replaced or removed, for [Undo]. It has up to 64 letters, digits,
	// hyphens and underscores. If it is empty, nothing is kept.
	Keep string
	// Recopies are the tops of trees that had vanished from the destination, and are only being put back. They belong
	// to the earlier state too, so an undo does not take them for additions.
	Recopies []string
	// IsLate is for a plain stage-out after which other jobs may have run. As in a recovery, it leaves the name to an
	// unexpected version.
	IsLate bool
	// SparesNewer exempts a file from [Any] if it was written after the last change of the [File] that would replace
	// it. Jobs that share a destination can publish in any order, as when one is suspended for an hour. With this, the
	// name still ends up with the results that were written last.
	SparesNewer bool
}

// Name is a path at the destination, and what the caller expects there. Anything else is an edit by the owner.
type Name struct {
	Path string
	// Version is a version from a [Result], the Version or StableVersion of a [store.Entry], or a constant below.
	Version string
	// Sums may be unknown. Otherwise a file with these contents is the expected one, whatever its version.
	Sums manifest.Sums
	// IsRestored is [manifest.Origin.IsRestored] for one name of a new file. A further hard link leaves it set.
	IsRestored bool
}

// Special values of [Name.Version].
const (
	None      = ""  // no file is expected
	Any       = "*" // any file may be replaced, but see [Transaction.SparesNewer]
	Directory = "/" // in a removal
)

// File is an inode other than a directory. A regular file has either Staged or Base, or neither if it is empty.
type File struct {
	Names   []Name      // all its hard links, also those that it already has
	Mode    fs.FileMode // with the type: regular, symlink, FIFO or socket
	Mtime   posix.Time
	Changed posix.Time // its ctime; names appear in this order; 0 means Mtime
	Size    int64      // in bytes, of a regular file

	Target  string  // of a symlink
	Staged  string  // the name in the staging directory that has all the contents
	Base    Name    // a file of the destination that has the contents, except for Patches; it may be one of Names
	Patches []Patch // ascending and disjoint; see [Dest.PatchAlignment]

	// Earlier is the path of an older copy of the same inode, if the file has no Base. Only that may be changed in
	// place, so a file that the job has replaced by a rename is replaced by one here too.
	Earlier string

	Sums   manifest.Sums // of the new contents
	Origin manifest.Origin

	HasStashedLink bool // [Dest.Stash] has linked Base, which need not be copied for a new mode all the same
}

// Patch replaces a range of a base, in bytes, with all of a staged file.
type Patch struct {
	Off, Len int64
	Staged   string
}

// Dir holds the attributes of a directory.
type Dir struct {
	Path  string
	Mode  fs.FileMode
	Mtime posix.Time
	IsNew bool // a drain has neither restored nor published it, so one that exists is another program's

	Origin manifest.Origin
}

// Result is the outcome of a transaction.
type Result struct {
	// Versions has the new version for each name of a file. It lacks the names that a conflict has kept from the file.
	Versions  map[string]string
	Conflicts []Conflict
}

// Conflict is a path that both the job and the owner have changed.
type Conflict struct {
	Path string
	// SavedAs is the path of the owner's version. It is empty if the owner has changed a base after the commit:
	// the job's version must then be staged in full.
	SavedAs string
	// IsOvertaken means that the owner's version has kept the path, and SavedAs is the job's. See [Transaction.IsLate]
	// and [Transaction.SparesNewer].
	IsOvertaken bool
}

// ErrSuperseded means that another process has taken the destination. The [Dest] can only be closed.
var ErrSuperseded = errors.New("the destination's .benchfs was removed, or another job or command has taken it over")

// ErrNotKept means that the destination has no such set to go back to.
var ErrNotKept = errors.New("no earlier state is kept there")

// StaleError lists the sources of a transaction that cannot be used. Nothing has been committed.
type StaleError struct {
	Dest   *Dest
	Bases  []string // paths that have changed or cannot be read; stage those files in full
	Staged []string // names that are missing or have the wrong size; discard them and stage them again
}

func (e *StaleError) Error() string {
	if len(e.Bases) > 0 {
		return fmt.Sprintf("%q has changed at the destination, or cannot be read", e.Bases[0])
	}

	return fmt.Sprintf("the staged file %q is missing or incomplete", e.Staged[0])
}

// FullError tells which destination lacks space; see [FullError.MakeRoom].
type FullError struct {
	error
	Dest *Dest
}

// Unwrap returns the cause.
func (e *FullError) Unwrap() error { return e.error }
