package dir

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// hasBytesOf reports whether a file that is now e still counts as the one that was listed: it has the same inode, size
// and mtime. So a write that keeps the size and sets the mtime back is not noticed. Its only trace is a new ctime,
// which a link, a rename, a chmod or an extended attribute leaves too.
func hasBytesOf(e store.Entry, listed *store.Entry) bool {
	// This covers file systems that number their inodes differently on each host.
	if e.Version == listed.Version {
		return true
	}

	// Another file can have the same size and mtime, since some tools set a fixed one.
	isSameFile := e.FileID != "" && e.FileID == listed.FileID
	return isSameFile && strings.HasPrefix(listed.Version, fmt.Sprintf("%d-%d-", e.Size, e.Mtime))
}

// findListedCtime returns the ctime in the version of a tree's file, or 0. Unlike e.Inode, it reaches other hosts.
func findListedCtime(e *store.Entry) posix.Time {
	last := e.Version[strings.LastIndexByte(e.Version, '-')+1:]
	ctime, _ := strconv.ParseInt(last, 10, 64) // a malformed version matches no file anyway
	return posix.Time(ctime)
}
