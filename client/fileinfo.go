package client

import (
	"io/fs"
	"path"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// fileInfo implements fs.FileInfo. Sys returns an *Attr.
type fileInfo struct {
	name string
	attr posix.Attr
}

func newFileInfo(name string, a posix.Attr) *fileInfo {
	return &fileInfo{name: path.Base(name), attr: a}
}

func (i *fileInfo) Name() string       { return i.name }
func (i *fileInfo) Size() int64        { return i.attr.Size }
func (i *fileInfo) Mode() fs.FileMode  { return fileMode(i.attr.Mode) }
func (i *fileInfo) ModTime() time.Time { return i.attr.Mtime.Time() }
func (i *fileInfo) IsDir() bool        { return i.attr.Mode.IsDir() }
func (i *fileInfo) Sys() any           { return &i.attr }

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

// fileMode converts an st_mode to an fs.FileMode.
func fileMode(m posix.Mode) fs.FileMode {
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

// permBits converts the permission bits of f, including setuid, setgid and sticky, to st_mode.
func permBits(f fs.FileMode) posix.Mode {
	m := posix.Mode(f.Perm())
	for _, b := range modeBits {
		if f&b.file != 0 {
			m |= b.bit
		}
	}
	return m
}
