package oldstage

import (
	"io/fs"
	"os"
	"path"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// fileSystem is the part of [filetree.FS] that a [tree] needs.
type fileSystem interface {
	OpenFile(name string, flag int, perm fs.FileMode) (file, error)
	Stat(name string) (fs.FileInfo, error)
	Lstat(name string) (fs.FileInfo, error)
	Mkdir(name string, perm fs.FileMode) error
	Chmod(name string, mode fs.FileMode) error
	Lchtimes(name string, atime, mtime time.Time) error
	Remove(name string) error
	Rename(from, to string) error
	Symlink(target, name string) error
	Readlink(name string) (string, error)
}

type file = filetree.File

// confinedFS is a local directory. [os.Root] confines it, even if symlinks are planted during the copy.
type confinedFS struct{ *os.Root }

func (c confinedFS) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	return filetree.WrapFile(c.Root.OpenFile(name, flag, perm))
}

func (c confinedFS) Lchtimes(name string, atime, mtime time.Time) error {
	dir, err := c.Root.OpenFile(path.Dir(name), os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()
	return filetree.Local{}.Lchtimes(filetree.LocalFile{File: dir}.ProcPath()+"/"+path.Base(name), atime, mtime)
}
