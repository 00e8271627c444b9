package filetree

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Local implements [FS] for the local file system.
type Local struct{}

// WithContext implements [FS]. Local operations cannot be canceled.
func (l Local) WithContext(context.Context) FS { return l }

// Open implements [FS].
func (Local) Open(name string) (File, error) { return WrapFile(os.Open(name)) }

// OpenFile implements [FS].
func (Local) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	return WrapFile(os.OpenFile(name, flag, perm))
}

// Stat implements [FS].
func (Local) Stat(name string) (fs.FileInfo, error) { return os.Stat(name) }

// Lstat implements [FS].
func (Local) Lstat(name string) (fs.FileInfo, error) { return os.Lstat(name) }

// ReadDir implements [FS].
func (Local) ReadDir(name string) ([]fs.DirEntry, error) { return os.ReadDir(name) }

// Mkdir implements [FS].
func (Local) Mkdir(name string, perm fs.FileMode) error { return os.Mkdir(name, perm) }

// MkdirAll implements [FS].
func (Local) MkdirAll(name string, perm fs.FileMode) error { return os.MkdirAll(name, perm) }

// Mknod implements [FS].
func (Local) Mknod(name string, mode posix.Mode, rdev uint32) error {
	return pathError("mknod", name, unix.Mknod(name, uint32(mode), int(rdev)))
}

// Remove implements [FS].
func (Local) Remove(name string) error { return os.Remove(name) }

// Rename implements [FS].
func (Local) Rename(from, to string) error { return os.Rename(from, to) }

// Link implements [FS].
func (Local) Link(from, to string) error { return os.Link(from, to) }

// Symlink implements [FS].
func (Local) Symlink(target, name string) error { return os.Symlink(target, name) }

// Readlink implements [FS].
func (Local) Readlink(name string) (string, error) { return os.Readlink(name) }

// Chmod implements [FS].
func (Local) Chmod(name string, mode fs.FileMode) error { return os.Chmod(name, mode) }

// Chown implements [FS].
func (Local) Chown(name string, uid, gid int) error { return os.Chown(name, uid, gid) }

// Lchown implements [FS].
func (Local) Lchown(name string, uid, gid int) error { return os.Lchown(name, uid, gid) }

// Chtimes implements [FS].
func (Local) Chtimes(name string, atime, mtime time.Time) error {
	return os.Chtimes(name, atime, mtime)
}

// Lchtimes implements [FS].
func (Local) Lchtimes(name string, atime, mtime time.Time) error {
	times := []unix.Timespec{{Nsec: unix.UTIME_OMIT}, {Nsec: unix.UTIME_OMIT}}
	for i, t := range []time.Time{atime, mtime} {
		if !t.IsZero() {
			times[i] = unix.NsecToTimespec(t.UnixNano())
		}
	}
	return pathError("chtimes", name, unix.UtimesNanoAt(unix.AT_FDCWD, name, times, unix.AT_SYMLINK_NOFOLLOW))
}

// Getxattr implements [FS].
func (Local) Getxattr(name, attr string) ([]byte, error) {
	value, err := readGrowing(func(p []byte) (int, error) { return unix.Getxattr(name, attr, p) })
	return value, pathError("getxattr", name, err)
}

// Listxattr implements [FS].
func (Local) Listxattr(name string) ([]string, error) {
	list, err := readGrowing(func(p []byte) (int, error) { return unix.Listxattr(name, p) })
	if errors.Is(err, syscall.EOPNOTSUPP) {
		return nil, nil // no xattr support
	}

	// Each name ends with a NUL byte, so the last element is empty.
	names := strings.Split(string(list), "\x00")
	return names[:len(names)-1], pathError("listxattr", name, err)
}

// readGrowing retries read with a larger buffer while it returns ERANGE.
func readGrowing(read func([]byte) (int, error)) ([]byte, error) {
	for p := make([]byte, 256); ; p = make([]byte, 4*len(p)) {
		n, err := read(p)
		if err == nil {
			return p[:n], nil
		} else if !errors.Is(err, syscall.ERANGE) {
			return nil, err
		}
	}
}

// Setxattr implements [FS].
func (Local) Setxattr(name, attr string, value []byte, flags int) error {
	return pathError("setxattr", name, unix.Setxattr(name, attr, value, flags))
}

// Removexattr implements [FS].
func (Local) Removexattr(name, attr string) error {
	return pathError("removexattr", name, unix.Removexattr(name, attr))
}

func pathError(op, name string, err error) error {
	if err == nil {
		return nil
	}
	return &fs.PathError{Op: op, Path: name, Err: err}
}

// Sync implements [FS]. Like cp, it leaves writeback to the kernel.
func (Local) Sync() error { return nil }

// LocalFile implements [File] for the local file system.
type LocalFile struct{ *os.File }

// WrapFile converts the results of a call like [os.Open].
func WrapFile(f *os.File, err error) (File, error) {
	if err != nil {
		return nil, err
	}
	return LocalFile{f}, nil
}

// ProcPath returns a path that names the file while it is open, even if it is renamed or unlinked.
func (f LocalFile) ProcPath() string { return fmt.Sprintf("/proc/self/fd/%d", f.Fd()) }

// Attr implements [File].
func (f LocalFile) Attr() (posix.Attr, error) {
	info, err := f.Stat()
	if err != nil {
		return posix.Attr{}, err
	}
	return Attr(info), nil
}

// SetAttrs implements [File].
func (f LocalFile) SetAttrs(mode fs.FileMode, mtime posix.Time) error {
	// File systems on libfuse 2 silently ignore a call that sets only one of the times.
	if err := os.Chtimes(f.ProcPath(), time.Now(), mtime.Time()); err != nil {
		return pathError("chtimes", f.Name(), errors.Unwrap(err))
	}
	return f.Chmod(mode)
}

// concurrentStats limits the stat calls in flight. Each call occupies a thread, and loads a metadata server that others
// use too.
const concurrentStats = 16

// ReadPage implements [File]. It calls lstat concurrently, since each is a round trip on a shared file system.
func (f LocalFile) ReadPage(fresh bool) ([]fs.FileInfo, error) {
	names, err := f.Readdirnames(PageEntries)
	if err != nil {
		return nil, err
	}

	// Names are looked up in the open directory and not by its path, which may have been renamed or replaced by a
	// symlink.
	dir, err := os.OpenRoot(f.ProcPath())
	if err != nil {
		return nil, err
	}
	defer dir.Close()

	// Each goroutine has its own elements, so they need no lock and keep the order. A file that was removed since
	// the listing is no error: its element stays nil, and is dropped.
	infos := make([]fs.FileInfo, len(names))
	fd := int(f.Fd())
	var g errgroup.Group
	for first := range min(concurrentStats, len(names)) {
		g.Go(func() (err error) {
			for i := first; i < len(names); i += concurrentStats {
				if fresh {
					RefreshAttrs(fd, names[i])
				}
				infos[i], err = dir.Lstat(names[i])
				if err != nil && !os.IsNotExist(err) {
					// The error has only the name within dir, so it is rebuilt with the path that the user knows.
					return pathError("lstat", Join(f.Name(), names[i]), errors.Unwrap(err))
				}
			}
			return nil
		})
	}
	err = g.Wait()
	return slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return info == nil }), err
}
