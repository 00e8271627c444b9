// Package filetree gives local and BenchFS file systems one interface, and walks and removes trees.
package filetree

import (
	"context"
	"io"
	"io/fs"
	"path"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// FS abstracts a local or remote file system. Paths are slash-separated and errors follow package
// os.
type FS interface {
	// WithContext returns a view of the file system whose operations are bound to ctx.
	WithContext(ctx context.Context) FS
	Open(name string) (File, error)
	OpenFile(name string, flag int, perm fs.FileMode) (File, error)
	Stat(name string) (fs.FileInfo, error)
	Lstat(name string) (fs.FileInfo, error)
	ReadDir(name string) ([]fs.DirEntry, error)
	Mkdir(name string, perm fs.FileMode) error
	MkdirAll(name string, perm fs.FileMode) error
	// Mknod creates a FIFO, a socket or a device. mode includes the type.
	Mknod(name string, mode posix.Mode, rdev uint32) error
	Remove(name string) error
	Rename(from, to string) error
	Link(from, to string) error
	Symlink(target, name string) error
	Readlink(name string) (string, error)
	Chmod(name string, mode fs.FileMode) error
	Chown(name string, uid, gid int) error
	Lchown(name string, uid, gid int) error
	Chtimes(name string, atime, mtime time.Time) error
	// Lchtimes is like Chtimes but does not follow symlinks.
	Lchtimes(name string, atime, mtime time.Time) error
	Getxattr(name, attr string) ([]byte, error)
	Listxattr(name string) ([]string, error)
	Setxattr(name, attr string, value []byte, flags int) error
	Removexattr(name, attr string) error
	// Sync makes earlier writes to a cluster durable. It is a no-op for local files.
	Sync() error
}

// PageEntries is the maximum length of a page of a directory. It is a compromise between round trips and the memory of
// a walk that has many directories open.
const PageEntries = 256

// File is an open file or directory.
type File interface {
	io.ReadWriteSeeker
	io.Closer
	io.ReaderAt
	io.WriterAt
	Name() string
	Stat() (fs.FileInfo, error)
	Truncate(size int64) error
	Sync() error
	// Attr returns attributes that are no older than the open call. Unlike Stat, it costs no round trip.
	Attr() (posix.Attr, error)
	SetAttrs(mode fs.FileMode, mtime posix.Time) error
	// ReadPage returns the next entries of a directory, or io.EOF. With fresh, their attributes include all changes
	// that other hosts have made, which costs a round trip per entry on a shared file system; see [RefreshAttrs].
	ReadPage(fresh bool) ([]fs.FileInfo, error)
}

// Walk calls visit for each file in the tree rooted at name, in lexical preorder, without following
// symlinks. An unreadable directory is visited a second time with the error. Walk stops at the
// first error from visit, except that [fs.SkipDir] skips a directory's entries.
func Walk(fsys FS, name string, visit func(name string, info fs.FileInfo, err error) error) error {
	info, err := fsys.Lstat(name)
	if err != nil {
		return visit(name, nil, err)
	}
	return walk(fsys, name, info, visit)
}

func walk(fsys FS, name string, info fs.FileInfo, visit func(string, fs.FileInfo, error) error) error {
	// A directory is visited before it is read, so that the caller can skip it, or change its mode to make it
	// readable.
	err := visit(name, info, nil)

	// Unlike in fs.WalkDir, SkipDir has a meaning only for a directory. For a file it ends the walk like any error.
	switch {
	case err == fs.SkipDir && info.IsDir():
		return nil
	case err != nil || !info.IsDir():
		return err
	}

	// The caller decides whether an error ends the walk, since commands like find report it and continue. ReadDir
	// may have returned some entries before it failed, and those are still visited.
	entries, err := fsys.ReadDir(name)
	if err != nil {
		if err = visit(name, info, err); err != nil {
			return err
		}
	}
	for _, e := range entries {
		child := Join(name, e.Name())

		// A local entry is examined only now, and may have been removed since the listing.
		info, err = e.Info()
		if err != nil {
			err = visit(child, nil, err)
		} else {
			err = walk(fsys, child, info, visit)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Join joins dir and name. Unlike [path.Join], it does not clean the result.
func Join(dir, name string) string {
	if dir == "" || dir[len(dir)-1] == '/' {
		return dir + name
	}
	return dir + "/" + name
}

// DestPath returns the destination path for copying src into dir. As in coreutils, "d/." and "d/.."
// refer to a directory's contents.
func DestPath(dir, src string) string {
	switch base := path.Base(src); base {
	case ".", "..", "/":
		return dir
	default:
		return Join(dir, base)
	}
}
