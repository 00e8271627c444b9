// Package posix defines the file system types shared across BenchFS (inode numbers, attributes,
// credentials and directory entries) and implements the POSIX permission rules as pure functions.
package posix

import (
	"math"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Ino is an inode number. Numbers are never reused.
type Ino uint64

// RootIno is the inode of the file system's root directory.
const RootIno Ino = 1

// Limits, as in Linux's limits.h and xattr.h.
const (
	NameMax      = 255       // bytes in one name
	PathMax      = 4096      // bytes in a path, including the terminating NUL
	SymlinkMax   = 40        // symbolic links followed in one resolution
	LinkMax      = 1 << 31   // hard links to one inode
	XattrNameMax = 255       // bytes in an attribute's name
	XattrSizeMax = 64 << 10  // bytes in an attribute's value
	XattrListMax = 64 << 10  // bytes in the list of names
	FileSizeMax  = 1<<63 - 1 // bytes; larger offsets fail with EFBIG
)

// Mode is st_mode: the file type and the twelve permission bits.
type Mode uint32

// Type returns the file type bits (S_IFREG, S_IFDIR, …).
func (m Mode) Type() Mode { return m & syscall.S_IFMT }

// Perm returns the permission, setuid, setgid and sticky bits.
func (m Mode) Perm() Mode { return m & 0o7777 }

// IsDir reports whether m describes a directory.
func (m Mode) IsDir() bool { return m.Type() == syscall.S_IFDIR }

// IsRegular reports whether m describes a regular file.
func (m Mode) IsRegular() bool { return m.Type() == syscall.S_IFREG }

// IsSymlink reports whether m describes a symbolic link.
func (m Mode) IsSymlink() bool { return m.Type() == syscall.S_IFLNK }

// Time is a timestamp in nanoseconds since the Unix epoch.
type Time int64

// TimeOf converts t, clamping it to the representable range (years 1677 to 2262).
func TimeOf(t time.Time) Time {
	const second = int64(time.Second)
	switch s := t.Unix(); {
	case s <= math.MinInt64/second:
		return math.MinInt64
	case s >= math.MaxInt64/second:
		return math.MaxInt64
	}
	return Time(t.UnixNano())
}

// Time converts t to the standard library's type, in local time.
func (t Time) Time() time.Time { return time.Unix(0, int64(t)) }

// Cred holds a caller's credentials. UID 0 is the superuser.
type Cred struct {
	UID, GID  uint32
	Groups    []uint32   // supplementary groups
	approvals []approval // set only by mounts
}

// Code implements [codec.Message].
func (c *Cred) Code(k *codec.Coder) {
	codec.Uint(k, &c.UID)
	codec.Uint(k, &c.GID)
	codec.Slice(k, &c.Groups, codec.Uint[uint32])
	codec.Messages(k, &c.approvals)
}

// Attr holds an inode's attributes, as returned by stat(2).
type Attr struct {
	Ino      Ino
	Mode     Mode
	Nlink    uint32
	UID, GID uint32
	Rdev     uint32 // device number of a device node
	// Writing indicates that the attributes must not be cached, usually because a client has the
	// file open for writing.
	Writing                    bool
	HasXattrs                  bool  // extended attributes or ACLs may exist
	Released                   bool  // the contents are only where its [Stub] says, and any chunks mean nothing
	Size                       int64 // bytes; entry count for a directory, target length for a symlink
	Blocks                     int64 // allocated, in units of 512 bytes
	Atime, Mtime, Ctime, Btime Time
	Version                    uint64 // increases with each committed change; never 0
	Generation                 uint64 // increases when the file shrinks, is fenced, or is written after a snapshot
	DataVersion                uint64 // Version of the last committed change to a file's contents, or 0
	// Parent is the directory that holds all links of a non-directory. It is 0 if that is not known, as after a hard
	// link from another directory.
	Parent Ino
}

// Scope returns the directory whose delegation covers the inode, or 0 if none can.
func (a *Attr) Scope() Ino {
	if a.Mode.IsDir() {
		return a.Ino
	}
	return a.Parent
}

// Code implements [codec.Message].
func (a *Attr) Code(c *codec.Coder) {
	codec.Uint(c, &a.Ino)
	codec.Uint(c, &a.Mode)
	codec.Uint(c, &a.Nlink)
	codec.Uint(c, &a.UID)
	codec.Uint(c, &a.GID)
	codec.Uint(c, &a.Rdev)
	codec.Int(c, &a.Size)
	codec.Int(c, &a.Blocks)
	codec.Int(c, &a.Atime)
	codec.Int(c, &a.Mtime)
	codec.Int(c, &a.Ctime)
	codec.Int(c, &a.Btime)
	codec.Uint(c, &a.Version)
	codec.Uint(c, &a.Generation)
	codec.Uint(c, &a.DataVersion)
	codec.Uint(c, &a.Parent)
	c.Bits(&a.Writing, &a.HasXattrs, &a.Released)
}

// Dirent is one entry of a directory.
type Dirent struct {
	Name string
	Ino  Ino
	Type Mode // file type bits only
}

// Code implements [codec.Message].
func (d *Dirent) Code(c *codec.Coder) {
	c.String(&d.Name)
	codec.Uint(c, &d.Ino)
	codec.Uint(c, &d.Type)
}
