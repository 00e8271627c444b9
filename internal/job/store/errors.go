package store

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"syscall"

	"github.com/minio/minio-go/v7"
)

var (
	// ErrChanged means that a source no longer has the version that was listed.
	ErrChanged = errors.New("source changed during the copy")
	// ErrChecksum means that a copy differs from its source.
	ErrChecksum = errors.New("checksum mismatch")
	// ErrRestart means that a large file must be copied again, without resuming.
	ErrRestart = errors.New("restart the file")
	// ErrNotDir means that a directory cannot be created, because its name is taken.
	ErrNotDir = errors.New("the destination has a file or symbolic link in place of a directory")
)

// ErrCannotResume means that a file system can take results, but that a job could not rely on what it reads back.
// [Store.Check] returns it only if all else works, along with the limits.
var ErrCannotResume = errors.New("the file system is not fit for --drain")

// The reasons for [ErrCannotResume].
var (
	// ErrStaleCache means that a file system keeps showing old attributes, even to a caller that asks for current ones.
	ErrStaleCache = fmt.Errorf("%w: it shows outdated sizes from a cache that cannot be bypassed, "+
		"so a job could resume from outdated files; "+
		"mount it without that cache (sshfs: -o dir_cache=no), or use --stage-out", ErrCannotResume)

	// ErrHiddenLinks means that a file system stores symbolic links whose targets it then refuses to return.
	ErrHiddenLinks = fmt.Errorf("%w: it refuses to read symbolic links that are absolute or contain '..', "+
		"so a job that has saved one could not resume; if you trust its server, "+
		"mount it without that restriction (sshfs: -o no_contain_symlinks), or else use --stage-out", ErrCannotResume)
)

// IsMissing reports whether err says that a file or object does not exist.
func IsMissing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || FindStatus(err) == http.StatusNotFound
}

// IsStale reports whether err, from reading an entry, says that it has changed or vanished since it was listed.
func IsStale(err error) bool {
	return errors.Is(err, ErrChanged) || IsMissing(err) || FindStatus(err) == http.StatusRequestedRangeNotSatisfiable
}

// IsDenied reports whether err says that the user lacks a permission.
func IsDenied(err error) bool {
	return errors.Is(err, fs.ErrPermission) || FindStatus(err) == http.StatusForbidden
}

// IsFull reports whether err says that a store has run out of space or quota.
func IsFull(err error) bool {
	if response, ok := errors.AsType[minio.ErrorResponse](err); ok {
		// Amazon has no quotas. Ceph and MinIO each have their own code.
		overQuota := strings.HasSuffix(response.Code, "QuotaExceeded")
		return overQuota || response.StatusCode == http.StatusInsufficientStorage
	}
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// FindStatus returns the HTTP status of an error from S3, or 0.
func FindStatus(err error) int {
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return response.StatusCode
}

// IgnoreUnsupported drops the error from setting an attribute that the file system does not have, or one of a file that
// belongs to another user.
func IgnoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EPERM) {
		return nil
	}
	return err
}

// DescribeError returns the text of err without its path, which may be a temporary one that means nothing to the user.
func DescribeError(err error) string {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return trimAt(e.Op) + ": " + e.Err.Error()
	}
	if e, ok := errors.AsType[*os.LinkError](err); ok {
		return trimAt(e.Op) + ": " + e.Err.Error()
	}
	return err.Error()
}

// trimAt turns the name of a system call such as openat into the more familiar open.
func trimAt(op string) string {
	if strings.HasSuffix(op, "stat") {
		return op
	}
	return strings.TrimSuffix(op, "at")
}

// DropPath returns the errno of a path error, for a caller that names the file itself.
func DropPath(err error) error {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return e.Err
	}
	return err
}
