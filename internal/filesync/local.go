package filesync

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Local is the file system of this machine.
type Local struct{}

// WithContext implements [FS]; calls to the local disk are not cut short.
func (l Local) WithContext(context.Context) FS { return l }

// Open implements [FS].
func (Local) Open(name string) (File, error) { return file(os.Open(name)) }

// OpenFile implements [FS].
func (Local) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	return file(os.OpenFile(name, flag, perm))
}

func file(f *os.File, err error) (File, error) {
	if err != nil {
		return nil, err // not a nil *os.File inside an interface
	}
	return f, nil
}

// Create implements [FS]. The content is written beside the file and takes its place at the end, so that an interrupted
// copy leaves no half file.
func (l Local) Create(name string, _ fs.FileMode) (Draft, error) {
	if err := mayBeFile(name); err != nil {
		return nil, err
	}
	real, err := filepath.EvalSymlinks(name)
	if errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Lstat(name); err == nil {
			return nil, &fs.PathError{Op: "create", Path: name, Err: syscall.ENOENT} // a link to nowhere
		}
		return stage(name)
	}
	f, err := os.OpenFile(name, os.O_WRONLY, 0) // whoever may not write to it may not replace it either
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err == nil && !info.Mode().IsRegular() {
		return device{f}, nil
	}
	if err == nil && replaceable(l, real, info) {
		if next, err := stage(real); err == nil { // the directory may be another user's
			return next, f.Close()
		}
	}
	if err == nil {
		err = f.Truncate(0)
	}
	if err != nil {
		_ = f.Close()
		return nil, err
	}
	return &inPlace{File: f, fsys: l, name: name}, nil
}

// device is something that takes data but holds no file, as /dev/null or a pipe.
type device struct{ *os.File }

func (d device) Commit(fs.FileMode, time.Time) error { return d.Close() }
func (d device) Discard()                            { d.Close() }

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
	value, err := grow(func(p []byte) (int, error) { return unix.Getxattr(name, attr, p) })
	return value, pathError("getxattr", name, err)
}

// Listxattr implements [FS].
func (Local) Listxattr(name string) ([]string, error) {
	list, err := grow(func(p []byte) (int, error) { return unix.Listxattr(name, p) })
	if errors.Is(err, syscall.EOPNOTSUPP) {
		return nil, nil // the file system has none
	}
	names := strings.Split(string(list), "\x00")
	return names[:len(names)-1], pathError("listxattr", name, err)
}

// grow calls read with larger buffers until one is large enough, and returns what it has read.
func grow(read func([]byte) (int, error)) ([]byte, error) {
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

// Sync implements [FS]. The local disk is left to the system, as other programs do.
func (Local) Sync() error { return nil }
