package command

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Replace gives a copy of a regular file the file's name, owner, mode, times and extended attributes. It fails with
// [ErrCopyOutdated] if the file is no longer as it was copied, with EBUSY if it is open for writing or locked, and with
// EMLINK if it has several links. The caller must own the file, and be allowed to remove its name.
type Replace struct {
	At      At        // a final symbolic link is followed
	Ino     posix.Ino // the inode that At led to before the copy began
	Version uint64    // the version of that inode at the time
	Copy    posix.Ino // a synced O_TMPFILE file that the session has open for writing
}

// ErrCopyOutdated means that a file was opened for writing, changed, renamed or removed while it was being copied.
const ErrCopyOutdated = syscall.ECANCELED

// Code implements [codec.Message].
func (m *Replace) Code(c *codec.Coder) {
	m.At.Code(c)
	codec.Uint(c, &m.Ino)
	codec.Uint(c, &m.Version)
	codec.Uint(c, &m.Copy)
}
