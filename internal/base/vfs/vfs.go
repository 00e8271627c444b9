// Package vfs abstracts the local file system that holds all persistent state, so that tests can
// simulate power loss, I/O errors, full disks and latency.
package vfs

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// FS is a file system. Paths follow the conventions of package os.
type FS interface {
	OpenFile(name string, flag int, perm fs.FileMode) (File, error)
	MkdirAll(name string, perm fs.FileMode) error
	Rename(oldname, newname string) error
	// Link creates newname, which must not exist, as a hard link to a regular file.
	Link(oldname, newname string) error
	Remove(name string) error
	ReadDir(name string) ([]fs.DirEntry, error) // sorted by name
	Stat(name string) (fs.FileInfo, error)
	// SyncDir makes the entries of a directory durable. Until then a power loss may undo a create,
	// rename or remove, even if the file's content was synced.
	SyncDir(name string) error
	// Free returns the available and total bytes of the file system containing name.
	Free(name string) (free, total int64, err error)
}

// File is an open file.
type File interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
	// Sync makes all data written so far durable (fdatasync).
	Sync() error
	Truncate(size int64) error
	// Allocate reserves space for n bytes at off, extending the file with zeros if needed.
	Allocate(off, n int64) error
	// Punch frees the space of n bytes at off, which then read as zeros. Both must be multiples of 4 KiB. The size is
	// unchanged. Some file systems return EOPNOTSUPP.
	Punch(off, n int64) error
	Size() (int64, error)
}

// Descriptor is implemented by files backed by a kernel file descriptor, as io_uring requires.
type Descriptor interface{ Fd() uintptr }

// OS is the operating system's file system.
var OS FS = osFS{}

// BootID returns the kernel's boot ID. As long as it is unchanged, unsynced writes to [OS] are
// still visible.
func BootID() (string, error) {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id)), err
}

type osFS struct{}

type osFile struct{ *os.File }

func (osFS) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	f, err := os.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return osFile{f}, nil
}

func (osFS) MkdirAll(name string, perm fs.FileMode) error { return os.MkdirAll(name, perm) }
func (osFS) Rename(oldname, newname string) error         { return os.Rename(oldname, newname) }
func (osFS) Link(oldname, newname string) error           { return os.Link(oldname, newname) }
func (osFS) Remove(name string) error                     { return os.Remove(name) }
func (osFS) ReadDir(name string) ([]fs.DirEntry, error)   { return os.ReadDir(name) }
func (osFS) Stat(name string) (fs.FileInfo, error)        { return os.Stat(name) }

func (osFS) SyncDir(name string) error {
	d, err := os.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func (osFS) Free(name string) (free, total int64, err error) {
	var s unix.Statfs_t
	if err := unix.Statfs(name, &s); err != nil {
		return 0, 0, &fs.PathError{Op: "statfs", Path: name, Err: err}
	}
	return int64(s.Bavail) * s.Bsize, int64(s.Blocks) * s.Bsize, nil
}

func (f osFile) Sync() error {
	if err := unix.Fdatasync(int(f.Fd())); err != nil {
		return &fs.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
	}
	return nil
}

func (f osFile) Allocate(off, n int64) error { return f.fallocate(0, off, n) }

func (f osFile) Punch(off, n int64) error {
	return f.fallocate(unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, n)
}

func (f osFile) fallocate(mode uint32, off, n int64) error {
	for {
		switch err := unix.Fallocate(int(f.Fd()), mode, off, n); {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return &fs.PathError{Op: "fallocate", Path: f.Name(), Err: err}
		default:
			return nil
		}
	}
}

func (f osFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

// MkdirAllSync durably creates a directory and any missing parents.
func MkdirAllSync(fsys FS, name string, perm fs.FileMode) error {
	name = filepath.Clean(name)
	var changed []string // directories that gain an entry
	for dir := filepath.Dir(name); ; dir = filepath.Dir(dir) {
		changed = append(changed, dir)
		if _, err := fsys.Stat(dir); err == nil || dir == filepath.Dir(dir) {
			break
		}
	}
	if err := fsys.MkdirAll(name, perm); err != nil {
		return err
	}
	for _, dir := range changed {
		if err := fsys.SyncDir(dir); err != nil {
			return err
		}
	}
	return nil
}

// WriteFile atomically and durably replaces the named file. A crash leaves either the old or the
// new content.
func WriteFile(fsys FS, name string, data []byte, perm fs.FileMode) (err error) {
	tmp := name + ".tmp"
	f, err := fsys.OpenFile(tmp, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, perm)
	if err != nil {
		return err
	}
	if _, err := f.WriteAt(data, 0); err != nil {
		return errors.Join(err, f.Close(), fsys.Remove(tmp))
	}

	// The data must be durable before the rename, or power loss could leave the new name with no contents.
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		return errors.Join(err, fsys.Remove(tmp))
	}
	if err := fsys.Rename(tmp, name); err != nil {
		return errors.Join(err, fsys.Remove(tmp))
	}
	return fsys.SyncDir(filepath.Dir(name))
}

// Replace atomically replaces a regular file of the operating system with one of mode 0600. Unlike [WriteFile],
// it does not sync, and several processes may call it at once.
func Replace(name string, data []byte) error {
	if info, err := os.Lstat(name); err == nil && !info.Mode().IsRegular() {
		return errors.New("not a regular file") // such as /dev/stdout
	}
	f, err := os.CreateTemp(filepath.Dir(name), ".benchfs-new-")
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	if err = errors.Join(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), name)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}

// RemoveAll removes name recursively. It returns nil if name does not exist.
func RemoveAll(fsys FS, name string) error {
	st, err := fsys.Stat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	if st.IsDir() {
		entries, err := fsys.ReadDir(name)
		if err != nil {
			return err
		}
		for _, e := range entries {
			if err := RemoveAll(fsys, filepath.Join(name, e.Name())); err != nil {
				return err
			}
		}
	}
	return fsys.Remove(name)
}

// ReadFile returns the content of a file.
func ReadFile(fsys FS, name string) ([]byte, error) {
	f, err := fsys.OpenFile(name, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close() // read-only
	n, err := f.Size()
	if err != nil {
		return nil, err
	}
	b := make([]byte, n)
	if _, err := f.ReadAt(b, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return b, nil
}
