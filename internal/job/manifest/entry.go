// Package manifest records what a destination holds: each file and directory, with its attributes and checksums.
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
}
