package filesync

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
)

// dress gives dst the owner, the extended attributes, the mode and the time that src has. is describes dst; nil means that it
// was made or filled just now. Each step may undo a later one, so their order matters.
func (s *Syncer) dress(src, dst string, info, is fs.FileInfo) error {
	told := is == nil
	switch {
	case told && s.Dry:
		return nil
	case told:
		var err error
		if is, err = s.To.Lstat(dst); err != nil {
			return err
		}
	}
	act := func(change func() error) error {
		if !told {
			s.Tell("change", dst)
		}
		if told = true; s.Dry {
			return nil
		}
		return change()
	}
	want, have := Attr(info), Attr(is)
	moved := os.Geteuid() == 0 && (want.UID != have.UID || want.GID != have.GID)
	if moved {
		if err := act(func() error { return s.To.Lchown(dst, int(want.UID), int(want.GID)) }); err != nil {
			return err
		}
	}
	if !want.Mode.IsSymlink() {
		if err := s.permit(src, dst, info, is, moved, act); err != nil {
			return err
		}
	}
	if info.ModTime().Equal(is.ModTime()) {
		return nil
	}
	return act(func() error { return s.To.Lchtimes(dst, time.Time{}, info.ModTime()) })
}

// permit copies extended attributes, ACLs among them, and the mode.
func (s *Syncer) permit(src, dst string, info, is fs.FileInfo, moved bool, act func(func() error) error) error {
	changed, err := s.xattrs(src, dst, act)
	if err != nil {
		return err
	}
	mode := info.Mode() & modeBits
	if os.Geteuid() != 0 {
		mode = keptMode(info)
	}
	if !moved && !changed && mode == is.Mode()&modeBits {
		return nil
	}
	return act(func() error { return s.To.Chmod(dst, mode) })
}

// xattrs gives dst the extended attributes that src has, and reports whether there was something to do.
func (s *Syncer) xattrs(src, dst string, act func(func() error) error) (changed bool, err error) {
	want, err := xattrNames(s.From, src)
	if err != nil {
		return false, err
	}
	have, err := xattrNames(s.To, dst)
	if err != nil {
		return false, err
	}
	for _, name := range want {
		value, err := s.From.Getxattr(src, name)
		if err != nil {
			return changed, err
		}
		if slices.Contains(have, name) {
			is, err := s.To.Getxattr(dst, name)
			if err == nil && bytes.Equal(is, value) {
				continue
			}
		}
		changed = true
		if err := act(func() error { return s.To.Setxattr(dst, name, value, 0) }); err != nil {
			return changed, err
		}
	}
	for _, name := range have {
		if slices.Contains(want, name) {
			continue
		}
		changed = true
		err := act(func() error { return s.To.Removexattr(dst, name) })
		if err != nil && !errors.Is(err, syscall.ENODATA) {
			return changed, err
		}
	}
	return changed, nil
}

// xattrNames returns the attributes that a copy keeps: those that a cluster can hold and this user may set. What a security
// module says of a file is the machine's own.
func xattrNames(fsys FS, name string) ([]string, error) {
	names, err := fsys.Listxattr(name)
	return slices.DeleteFunc(names, func(attr string) bool {
		private := strings.HasPrefix(attr, "trusted.") || strings.HasPrefix(attr, "security.")
		return posix.XattrSpace(attr) != 0 || private && os.Geteuid() != 0 || attr == "security.selinux"
	}), err
}
