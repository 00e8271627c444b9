package filetree

import (
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// RefreshAttrs makes the kernel fetch the attributes of a name in the directory fd, or of fd itself if name is empty.
// NFS and FUSE clients otherwise answer from a cache, which lacks what other hosts have changed lately, and end reads
// at the size that they have cached. An error is left to the call that follows.
func RefreshAttrs(fd int, name string) {
	const flags = unix.AT_STATX_FORCE_SYNC | unix.AT_SYMLINK_NOFOLLOW | unix.AT_EMPTY_PATH
	for unix.Statx(fd, name, flags, unix.STATX_BASIC_STATS, new(unix.Statx_t)) == unix.EINTR {
	}
}

// LstatFresh is [os.Lstat] after [RefreshAttrs].
func LstatFresh(name string) (fs.FileInfo, error) {
	RefreshAttrs(unix.AT_FDCWD, name)
	return os.Lstat(name)
}
