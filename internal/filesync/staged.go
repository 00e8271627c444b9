package filesync

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// staged is a file that has yet to get its name. Where the file system allows it, it has none until it is whole: then nothing
// is left of a process that was killed.
type staged struct {
	*os.File
	name string
	temp string // "" while it has no name
}

// stage begins a file that is to be called name, in the same directory.
func stage(name string) (*staged, error) {
	dir := filepath.Dir(name)
	if f, err := os.OpenFile(dir, os.O_RDWR|unix.O_TMPFILE, 0o600); err == nil {
		return &staged{File: f, name: name}, nil
	}
	f, err := os.CreateTemp(dir, ".benchfs-*")
	if err != nil {
		return nil, &fs.PathError{Op: "create", Path: name, Err: errors.Unwrap(err)}
	}
	return &staged{File: f, name: name, temp: f.Name()}, nil
}

// Commit implements [Draft].
func (s *staged) Commit(mode fs.FileMode, mtime time.Time) error {
	var err error
	if !mtime.IsZero() {
		err = s.dress(mode, mtime)
	}
	if err == nil {
		err = s.publish()
	}
	if err != nil {
		s.Discard()
	}
	return err
}

func (s *staged) dress(mode fs.FileMode, mtime time.Time) error {
	if err := s.Chmod(mode); err != nil {
		return err
	}
	return os.Chtimes(s.link(), time.Time{}, mtime)
}

// link returns a name that leads to the file while it is open.
func (s *staged) link() string { return fmt.Sprintf("/proc/self/fd/%d", s.Fd()) }

// publish closes the file and gives it its name. Only what has a name can take the place of another file.
func (s *staged) publish() error {
	if s.temp == "" {
		err := s.linkAs(s.name)
		if err == nil {
			return s.Close()
		} else if !errors.Is(err, syscall.EEXIST) {
			return err
		}
		temp := filepath.Join(filepath.Dir(s.name), ".benchfs-"+rand.Text())
		if err := s.linkAs(temp); err != nil {
			return err
		}
		s.temp = temp
	}
	if err := s.Close(); err != nil {
		return err
	}
	return os.Rename(s.temp, s.name)
}

func (s *staged) linkAs(name string) error {
	return pathError("create", name, unix.Linkat(unix.AT_FDCWD, s.link(), unix.AT_FDCWD, name, unix.AT_SYMLINK_FOLLOW))
}

// Discard implements [Draft].
func (s *staged) Discard() {
	_ = s.Close()
	if s.temp != "" {
		os.Remove(s.temp)
	}
}
