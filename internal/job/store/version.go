package store

import (
	"fmt"
	"strings"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// sharedStatus ends the status of a file with several names.
const sharedStatus = "+"

// formatStatus returns a value for Entry.Status.
func formatStatus(a *posix.Attr) string {
	if a.Nlink > 1 {
		return fmt.Sprintf("%x-%s", uint64(a.Ino), sharedStatus)
	}
	return fmt.Sprintf("%x-%x-%x-%x-%x", uint64(a.Ino), a.Nlink, uint32(a.Mode), a.UID, a.GID)
}

// hasBytesOf reports whether a file that is now e still has the bytes that it had when it was listed.
func (e Entry) hasBytesOf(listed *Entry) bool {
	if e.Version == listed.Version {
		return true
	}

	// Only the ctime may differ. Another inode can have the same size and mtime, since some tools set a fixed one.
	ino, status, _ := strings.Cut(e.Status, "-")
	oldIno, oldStatus, _ := strings.Cut(listed.Status, "-")
	if ino == "" || ino != oldIno || !strings.HasPrefix(listed.Version, fmt.Sprintf("%d-%d-", e.Size, e.Mtime)) {
		return false
	}

	// A new ctime is also the only trace of a write after which the mtime was set back, so it needs another
	// explanation. The other names of a shared file come and go, or are renamed, without leaving one.
	return status != oldStatus || status == sharedStatus
}

// PackVersion returns all that [Source.Read] needs in order to recognize the contents of e.
func (e Entry) PackVersion() string { return e.Status + "/" + e.Version }

// UnpackVersion is the inverse of [Entry.PackVersion].
func (e *Entry) UnpackVersion(packed string) { e.Status, e.Version, _ = strings.Cut(packed, "/") }
