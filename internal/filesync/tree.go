// Package filesync copies, removes and walks trees of files, on the local disk and in a cluster alike.
package filesync

import (
	"context"
	"io"
	"io/fs"
	"path"
	"time"
)

// FS is what the command line needs of a file system. Names are paths with slashes; errors are those of package os.
type FS interface {
	// WithContext returns the same files with calls that end when ctx does.
	WithContext(ctx context.Context) FS
	Open(name string) (File, error)
	OpenFile(name string, flag int, perm fs.FileMode) (File, error)
	// Create starts a new content for the file name.
	Create(name string, perm fs.FileMode) (Draft, error)
	Stat(name string) (fs.FileInfo, error)
	Lstat(name string) (fs.FileInfo, error)
	ReadDir(name string) ([]fs.DirEntry, error)
	Mkdir(name string, perm fs.FileMode) error
	MkdirAll(name string, perm fs.FileMode) error
	Remove(name string) error
	Rename(from, to string) error
	Link(from, to string) error
	Symlink(target, name string) error
	Readlink(name string) (string, error)
	Chmod(name string, mode fs.FileMode) error
	Chown(name string, uid, gid int) error
	Lchown(name string, uid, gid int) error
	Chtimes(name string, atime, mtime time.Time) error
	// Lchtimes is Chtimes of a symbolic link itself.
	Lchtimes(name string, atime, mtime time.Time) error
	Getxattr(name, attr string) ([]byte, error)
	Listxattr(name string) ([]string, error)
	Setxattr(name, attr string, value []byte, flags int) error
	Removexattr(name, attr string) error
	// Sync returns when what was copied to a cluster would survive a loss of power.
	Sync() error
}

// File is an open file.
type File interface {
	io.Reader
	io.Writer
	io.Seeker
	io.Closer
	io.ReaderAt
	io.WriterAt
	Name() string
	Stat() (fs.FileInfo, error)
	Truncate(size int64) error
	Sync() error
}

// Draft is the content of a file in the making. It ends with Commit, Discard or [Failed].
type Draft interface {
	File
	// Commit gives the file its mode and time, or leaves them as Create made them when mtime is zero. The file is whole under
	// its name when Commit returns nil.
	Commit(mode fs.FileMode, mtime time.Time) error
	// Discard removes what was written. A file that Create found is as it was, unless it could not be replaced: then it may keep a part.
	Discard()
}

// Walk calls visit for name and, when it is a directory, for all below it, each directory before its entries and these by
// name. Links are not followed. A directory that cannot be read is visited a second time, with err. Walk ends with the
// first error of visit; [fs.SkipDir] leaves out a directory's entries.
func Walk(fsys FS, name string, visit func(name string, info fs.FileInfo, err error) error) error {
	info, err := fsys.Lstat(name)
	if err != nil {
		return visit(name, nil, err)
	}
	return walk(fsys, name, info, visit)
}

func walk(fsys FS, name string, info fs.FileInfo, visit func(string, fs.FileInfo, error) error) error {
	err := visit(name, info, nil)
	switch {
	case err == fs.SkipDir && info.IsDir():
		return nil
	case err != nil || !info.IsDir():
		return err
	}
	entries, err := fsys.ReadDir(name)
	if err != nil {
		if err = visit(name, info, err); err != nil {
			return err
		}
	}
	for _, e := range entries {
		below := Join(name, e.Name())
		if info, err = e.Info(); err != nil {
			err = visit(below, nil, err)
		} else {
			err = walk(fsys, below, info, visit)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Size returns the bytes in files of the given names and below them, as far as they can be read before ctx ends.
func Size(ctx context.Context, fsys FS, names []string) (sum int64) {
	fsys = fsys.WithContext(ctx)
	for _, name := range names {
		_ = Walk(fsys, name, func(_ string, info fs.FileInfo, err error) error {
			if err == nil && info.Mode().IsRegular() {
				sum += info.Size()
			}
			return ctx.Err()
		})
	}
	return sum
}

// Join appends an entry's name to its directory's, which it leaves as the user wrote it.
func Join(dir, name string) string {
	if dir == "" || dir[len(dir)-1] == '/' {
		return dir + name
	}
	return dir + "/" + name
}

// Into returns the name that src gets inside the directory dir. As for coreutils, "d/." and "d/.." mean the entries of a directory, not
// the directory.
func Into(dir, src string) string {
	switch base := path.Base(src); base {
	case ".", "..", "/":
		return dir
	default:
		return Join(dir, base)
	}
}
