package dir

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// fileSystem is the part of [filetree.FS] that a [Tree] needs.
type fileSystem interface {
	OpenFile(name string, flag int, perm fs.FileMode) (filetree.File, error)
	Stat(name string) (fs.FileInfo, error)
	Lstat(name string) (fs.FileInfo, error)
	Mkdir(name string, perm fs.FileMode) error
	Chmod(name string, mode fs.FileMode) error
	Lchtimes(name string, atime, mtime time.Time) error
	Remove(name string) error
	Rename(from, to string) error
	Link(from, to string) error
	Symlink(target, name string) error
	Readlink(name string) (string, error)
}

// confinedFS is a local directory that no path can leave, even if symlinks are planted during a copy.
type confinedFS struct{ *os.Root }

func (c confinedFS) OpenFile(name string, flag int, perm fs.FileMode) (filetree.File, error) {
	return filetree.WrapFile(c.Root.OpenFile(name, flag, perm))
}

func (c confinedFS) Lchtimes(name string, atime, mtime time.Time) error {
	// os.Root has no such method. Going through the open parent keeps the confinement.
	dir, err := c.Root.OpenFile(path.Dir(name), os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()

	return filetree.Local{}.Lchtimes(filetree.LocalFile{File: dir}.ProcPath()+"/"+path.Base(name), atime, mtime)
}

// SyncDir makes the entries of an open directory durable, unless its file system cannot sync directories.
func SyncDir(dir interface{ Sync() error }) error {
	err := dir.Sync()
	if errors.Is(err, syscall.EINVAL) {
		return nil
	}
	return store.IgnoreUnsupported(err)
}

// ReadXattrs returns the extended attributes that a copy can preserve: those that BenchFS supports and this user may
// set. SELinux labels are specific to a host, and are left out.
func ReadXattrs(fsys filetree.FS, name string) (map[string]string, error) {
	names, err := fsys.Listxattr(name)
	if err != nil {
		return nil, err
	}

	attrs := map[string]string{}
	for _, attr := range names {
		privileged := strings.HasPrefix(attr, "trusted.") || strings.HasPrefix(attr, "security.")
		if posix.CheckXattrNamespace(attr) != 0 || privileged && os.Geteuid() != 0 || attr == "security.selinux" {
			continue
		}

		// BenchFS does not list these, so they come from another file system, where any owner of a file can forge them.
		// A copy would turn them into this user's attachment, with a secret that the forger knows, or a job's records.
		if posix.IsAttachmentXattr(attr) || posix.IsSyncStateXattr(attr) {
			continue
		}

		value, err := fsys.Getxattr(name, attr)
		if err != nil {
			return nil, err
		}
		attrs[attr] = string(value)
	}
	return attrs, nil
}
