package store

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strconv"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Entry is a file, directory or object. Except where noted, it survives a round trip through JSON, even if its path is
// not UTF-8. A struct that is encoded must not embed it, since it would inherit that encoding.
type Entry struct {
	Path  string      // relative to the top of the store, which is "."
	Mode  fs.FileMode // the type and all 12 permission bits
	Size  int64       // in bytes; 0 for a directory
	Mtime posix.Time

	// Version is opaque, and changes with the contents. In a directory it also changes with the ctime.
	Version string
	// FileID is the inode number of a file in a directory, by which a read recognizes it after a change of its ctime.
	FileID string `json:",omitempty"`
	// LinkGroup is equal in all hard links of a file, and empty if it has only one name.
	LinkGroup string `json:",omitempty"`
	// Sparse means that the file may have holes, which a copy should keep.
	Sparse bool `json:",omitempty"`
	// Unsafe has the setuid and setgid bits of Mode that would let another user's file run with this user's rights.
	Unsafe fs.FileMode `json:",omitempty"`
	// Implied marks a directory in S3 for which no mode and mtime are known.
	Implied bool `json:",omitempty"`

	// The remaining fields do not reach other hosts.

	Inode     Inode `json:"-"` // zero in S3
	Stream    bool  `json:"-"` // it is read until EOF, whatever its Size; only with Options.Unverified
	ETagIsMD5 bool  `json:"-"` // Version is a checksum of the object; not known from a listing

	Target string `json:"-"` // of a symlink in a complete listing of S3
	Flaw   error  `json:"-"` // see CheckListed
}

// Inode has the attributes of an [Entry] that only a file system knows.
type Inode struct {
	Dev      uint64
	Ino      posix.Ino
	Ctime    posix.Time
	UID, GID int
}

// NewEntry returns the entry of a local or remote file, as a tree without options would.
func NewEntry(name string, info fs.FileInfo) Entry {
	a := filetree.Attr(info)
	e := Entry{
		Path:  name,
		Mode:  info.Mode(),
		Mtime: a.Mtime,
		Inode: Inode{Ino: a.Ino, Ctime: a.Ctime, UID: int(a.UID), GID: int(a.GID)},
	}
	if st, ok := info.Sys().(*syscall.Stat_t); ok {
		e.Inode.Dev = st.Dev
	}

	if e.Mode&fs.ModeSetuid != 0 && e.Inode.UID != os.Geteuid() {
		e.Unsafe |= fs.ModeSetuid
	}
	if e.Mode&fs.ModeSetgid != 0 && e.Inode.GID != os.Getegid() {
		e.Unsafe |= fs.ModeSetgid
	}

	if info.IsDir() {
		e.Version = formatVersion(0, a.Mtime, 0)
		return e
	}

	// A program can set the mtime back after a write, but not the ctime. The inode number is left out, because some
	// file systems show a different one on each host.
	e.Version = formatVersion(a.Size, a.Mtime, a.Ctime)
	e.FileID = strconv.FormatUint(uint64(a.Ino), 16)
	e.Size = a.Size
	e.Sparse = a.Blocks*statBlockBytes < a.Size
	if a.Nlink > 1 {
		e.LinkGroup = fmt.Sprintf("%d-%d", e.Inode.Dev, a.Ino)
	}
	return e
}

// The modes of what other programs have stored are those that the usual umask of 022 yields.
const (
	DefaultFileMode fs.FileMode = 0o644
	DefaultDirMode              = fs.ModeDir | 0o755
)

// NewImpliedDir returns the entry of a directory whose attributes are not known.
func NewImpliedDir(name string) Entry { return Entry{Path: name, Mode: DefaultDirMode, Implied: true} }

// statBlockBytes is the unit of st_blocks.
const statBlockBytes = 512

func formatVersion(size int64, mtime, ctime posix.Time) string {
	return fmt.Sprintf("%d-%d-%d", size, mtime, ctime)
}

// StableVersion is like Version, but a rename, a new hard link or a chmod does not change it. It is only valid on the
// host that has listed e.
func (e Entry) StableVersion() string {
	if e.Inode == (Inode{}) {
		return e.Version
	}
	return formatVersion(e.Size, e.Mtime, 0)
}

// PackVersion returns all that [Source.Read] needs in order to recognize the contents of e.
func (e Entry) PackVersion() string { return e.FileID + "/" + e.Version }

// UnpackVersion is the inverse of [Entry.PackVersion].
func (e *Entry) UnpackVersion(packed string) { e.FileID, e.Version, _ = strings.Cut(packed, "/") }

// Name returns the last component of the path.
func (e Entry) Name() string { return path.Base(e.Path) }

// IsSymlink reports whether e is a symbolic link.
func (e Entry) IsSymlink() bool { return e.Mode&fs.ModeSymlink != 0 }

// IsSpecial reports whether e is a FIFO, a socket or a device.
func (e Entry) IsSpecial() bool { return !e.Mode.IsRegular() && !e.Mode.IsDir() && !e.IsSymlink() }

// SafeMode returns the mode for a copy that belongs to this user.
func (e Entry) SafeMode() fs.FileMode { return e.Mode &^ e.Unsafe }

// IsPrivate reports whether a change of the file affects neither another user nor another name.
func (e Entry) IsPrivate() bool { return e.LinkGroup == "" && e.Inode.UID == os.Geteuid() }

// entryFields is an Entry without its methods.
type entryFields Entry

// encodedEntry hides the path of an entry behind one that JSON does not mangle.
type encodedEntry struct {
	entryFields
	Path RawString
}

// MarshalJSON implements [json.Marshaler].
func (e Entry) MarshalJSON() ([]byte, error) {
	return json.Marshal(encodedEntry{entryFields(e), RawString(e.Path)})
}

// UnmarshalJSON implements [json.Unmarshaler].
func (e *Entry) UnmarshalJSON(text []byte) error {
	var encoded encodedEntry
	if err := json.Unmarshal(text, &encoded); err != nil {
		return err
	}

	*e = Entry(encoded.entryFields)
	e.Path = string(encoded.Path)
	return nil
}

// RawString is encoded in base64, because JSON would mangle file names that are not UTF-8. That does not apply to the
// keys of a map, which package json takes as they are.
type RawString string

// MarshalText implements [encoding.TextMarshaler].
func (s RawString) MarshalText() ([]byte, error) {
	return base64.StdEncoding.AppendEncode(nil, []byte(s)), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (s *RawString) UnmarshalText(text []byte) error {
	decoded, err := base64.StdEncoding.AppendDecode(nil, text)
	*s = RawString(decoded)
	return err
}
