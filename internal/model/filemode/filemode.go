// Package filemode converts between the modes of POSIX and those of package io/fs.
package filemode

import (
	"io/fs"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// modeBits maps the special permission bits between fs.FileMode and st_mode.
var modeBits = [...]struct {
	file fs.FileMode
	bit  posix.Mode
}{
	{fs.ModeSetuid, syscall.S_ISUID},
	{fs.ModeSetgid, syscall.S_ISGID},
	{fs.ModeSticky, syscall.S_ISVTX},
}

var modeTypes = map[posix.Mode]fs.FileMode{
	syscall.S_IFREG:  0,
	syscall.S_IFDIR:  fs.ModeDir,
	syscall.S_IFLNK:  fs.ModeSymlink,
	syscall.S_IFIFO:  fs.ModeNamedPipe,
	syscall.S_IFSOCK: fs.ModeSocket,
	syscall.S_IFBLK:  fs.ModeDevice,
	syscall.S_IFCHR:  fs.ModeDevice | fs.ModeCharDevice,
}

// FromPosix converts an st_mode to an fs.FileMode.
func FromPosix(m posix.Mode) fs.FileMode {
	f, ok := modeTypes[m.Type()]
	if !ok {
		f = fs.ModeIrregular
	}
	for _, b := range modeBits {
		if m&b.bit != 0 {
			f |= b.file
		}
	}
	return f | fs.FileMode(m&0o777)
}

// Perm converts the permission bits of f, including setuid, setgid and sticky, to st_mode.
func Perm(f fs.FileMode) posix.Mode {
	m := posix.Mode(f.Perm())
	for _, b := range modeBits {
		if f&b.file != 0 {
			m |= b.bit
		}
	}
	return m
}

// ToPosix is the inverse of [FromPosix].
func ToPosix(f fs.FileMode) posix.Mode {
	m := Perm(f)
	for posixType, fileType := range modeTypes {
		if f.Type() == fileType {
			m |= posixType
		}
	}
	return m
}
