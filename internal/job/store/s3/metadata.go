package s3

import (
	"io/fs"
	"strconv"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Keys of the user metadata that holds what S3 has no field for.
const (
	modeKey  = "Benchfs-Mode"  // the 12 permission bits, in octal
	mtimeKey = "Benchfs-Mtime" // RFC 3339, with nanoseconds
	typeKey  = "Benchfs-Type"  // see typeNames; absent for a regular file or a directory
	LinkKey  = "Benchfs-Link"  // Entry.LinkGroup
	sinceKey = "Benchfs-Since" // RFC 3339; see mark
	topKey   = "Benchfs-Top"   // see mark
)

// typeNames has the values of typeKey. The object of a symlink holds its target, and the others are empty.
var typeNames = map[fs.FileMode]string{fs.ModeSymlink: "symlink", fs.ModeNamedPipe: "fifo", fs.ModeSocket: "socket"}

// EncodeAttrs returns the user metadata that stores the type, mode, mtime and link group of e, which must not be a
// device. A link group must be printable ASCII, and differ from those of all other files below the prefix.
func EncodeAttrs(e store.Entry) map[string]string {
	metadata := map[string]string{
		modeKey:  strconv.FormatUint(uint64(filemode.ToPosix(e.SafeMode()).Perm()), 8),
		mtimeKey: e.Mtime.Time().UTC().Format(time.RFC3339Nano),
	}
	if name, ok := typeNames[e.Mode.Type()]; ok {
		metadata[typeKey] = name
	}
	if e.LinkGroup != "" {
		metadata[LinkKey] = e.LinkGroup
	}
	return metadata
}

// DecodeMtime returns the mtime that [EncodeAttrs] has stored in user metadata, or false if there is no valid one.
func DecodeMtime(metadata map[string]string) (posix.Time, bool) {
	mtime, err := time.Parse(time.RFC3339Nano, metadata[mtimeKey])
	if err != nil {
		return 0, false
	}
	return posix.TimeOf(mtime), true
}

func hasAttrs(metadata map[string]string) bool {
	return metadata[modeKey] != "" || metadata[mtimeKey] != "" || metadata[typeKey] != ""
}

// decodeAttrs applies user metadata to an entry that has its size, its version and a default mode. Anyone who may write
// to the bucket can set any metadata, so values that make no sense are ignored.
func decodeAttrs(e *store.Entry, metadata map[string]string) {
	if bits, err := strconv.ParseUint(metadata[modeKey], 8, 32); err == nil {
		e.Mode = e.Mode.Type() | filemode.FromPosix(posix.Mode(bits))&^fs.ModeType
	}
	if mtime, ok := DecodeMtime(metadata); ok {
		e.Mtime = mtime
		e.Implied = false
	}
	if e.Mode.IsDir() {
		return
	}

	e.LinkGroup = metadata[LinkKey]
	for fileType, name := range typeNames {
		if metadata[typeKey] == name && fitsType(fileType, e.Size, e.Version) {
			e.Mode |= fileType
		}
	}
}

// fitsType reports whether an object can have a type. One that is too large for it stays a regular file, so that its
// data is not dropped. So does a multipart object, which is copied in ranges.
func fitsType(fileType fs.FileMode, size int64, etag string) bool {
	switch fileType {
	case fs.ModeDir:
		return size == 0
	case fs.ModeNamedPipe, fs.ModeSocket:
		return size == 0 && !store.IsMultipart(etag)
	case fs.ModeSymlink:
		return size >= 0 && size < syscall.PathMax && !store.IsMultipart(etag)
	}
	return fileType == 0
}
