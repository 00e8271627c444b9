package ioprofile

import "github.com/benchfs/benchfs/internal/volume/route"

// Op is a kind of request. Those that no caller waits for, such as RELEASE, are not recorded.
type Op int8

// Operations.
const (
	// on file data
	OpRead Op = iota
	OpWrite
	OpCopy
	OpFsync
	OpClose // flushes buffered writes
	OpFallocate

	// on any inode
	OpOpen
	OpGetAttr
	OpSetAttr
	OpXattr
	OpReadlink
	OpSeek
	OpLock
	OpStatFS

	// on a directory
	OpLookup
	OpCreate
	OpMkdir
	OpLink
	OpRename
	OpUnlink
	OpRmdir
	OpOpenDir
	OpReadDir
	OpFsyncDir
	numOps
)

var opNames = [numOps]string{
	OpRead: "read", OpWrite: "write", OpCopy: "copy_file_range", OpFsync: "fsync", OpClose: "close",
	OpFallocate: "fallocate", OpOpen: "open", OpGetAttr: "getattr", OpSetAttr: "setattr", OpXattr: "xattr",
	OpReadlink: "readlink", OpSeek: "lseek", OpLock: "lock", OpStatFS: "statfs", OpLookup: "lookup",
	OpCreate: "create", OpMkdir: "mkdir", OpLink: "link", OpRename: "rename", OpUnlink: "unlink", OpRmdir: "rmdir",
	OpOpenDir: "opendir", OpReadDir: "readdir", OpFsyncDir: "fsyncdir",
}

func (o Op) isData() bool { return o < OpOpen }

// findActivity returns which of the client's waits can hold up a request.
func (o Op) findActivity() route.Activity {
	switch {
	case o == OpRead:
		return route.Reading
	case o.isData():
		return route.Writing
	}
	return route.Anything
}

// findClass returns the class of a request whose size and history do not put it in another.
func (o Op) findClass() Cause {
	if o.isData() && o != OpClose { // apart from its calls, a close only gives up a handle
		return Copying
	}
	return Metadata
}
