package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"regexp"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// WorkDir is the directory at the top of a destination in which BenchFS prepares what it publishes.
	WorkDir = ".benchfs"
	// WorkDirTag is the file that tells a work area from a user's directory of the same name.
	WorkDirTag = WorkDir + "/README"
)

// Escape converts a path below a job's directory to the path at its destination. The result is never within [WorkDir],
// and never makes a subdirectory look like the work area of another drain, which a restore would leave out. Each
// component that isReserved recognizes gets one more underscore.
func Escape(name string) string {
	return mapReserved(name, func(part string) string { return part + "_" })
}

// Unescape is the inverse of [Escape]. It returns a path within [WorkDir] unchanged.
func Unescape(stored string) string {
	return mapReserved(stored, func(part string) string { return strings.TrimSuffix(part, "_") })
}

// mapReserved applies convert to the reserved components of a path.
func mapReserved(name string, convert func(string) string) string {
	if !strings.Contains(name, WorkDir) {
		return name
	}

	parts := strings.Split(name, "/")
	for i := range parts {
		if isReserved(parts, i) {
			parts[i] = convert(parts[i])
		}
	}
	return strings.Join(parts, "/")
}

// isReserved reports whether component i of a path is [WorkDir] at the top, or the tag in a deeper WorkDir. Trailing
// underscores do not count, or an escaped name could collide with another of the job's names.
func isReserved(parts []string, i int) bool {
	bare := strings.TrimRight(parts[i], "_")
	if i == 0 {
		return bare == WorkDir
	}
	return i > 1 && parts[i-1]+"/"+bare == WorkDirTag
}

// IsChild reports whether name is dir plus one ordinary component.
func IsChild(dir, name string) bool {
	if dir != "." {
		rest, isBelow := strings.CutPrefix(name, dir+"/")
		if !isBelow {
			return false
		}
		name = rest
	}
	return name != "" && name != "." && name != ".." && !strings.Contains(name, "/") && !strings.Contains(name, "\x00")
}

var (
	errInvalidName = errors.New("key is not a valid file name")
	errLongName    = fmt.Errorf("name is longer than %d bytes", posix.NameMax)
)

// CheckListed returns why an entry from the listing of dir cannot exist in a file system, or nil.
func CheckListed(dir string, e Entry) error {
	switch {
	case !IsChild(dir, e.Path): // a key with ".." would lead out of the destination
		return errInvalidName
	case len(e.Name()) > posix.NameMax:
		return errLongName
	}
	return e.Flaw
}

// A temporary name is tempPrefix and three hexadecimal numbers. The first two are hashes of the file's name and of its
// source's version, by which a later copy recognizes it. The third is random, so that no two attempts share a file.
const (
	tempPrefix    = ".benchfs-stage-"
	nameTagLen    = len(tempPrefix + "0123456789abcdef-")
	journalSuffix = "journal"
)

var tempPattern = regexp.MustCompile(`^\.benchfs-stage-[0-9a-f]{16}-([0-9a-f]{16}-[0-9a-f]{16}|journal)$`)

// nameTag returns the start of all temporary names of a file.
func nameTag(name string) string {
	return fmt.Sprintf("%s%016x-", tempPrefix, xxhash.Sum64String(name))
}

// versionTag returns the start of the temporary names of one version of a file.
func versionTag(e Entry) string {
	return fmt.Sprintf("%s%016x-", nameTag(e.Name()), xxhash.Sum64String(e.Version))
}

// NewTempName returns an unused name for a copy of e.
func NewTempName(e Entry) string { return fmt.Sprintf("%s%016x", versionTag(e), rand.Uint64()) }

// JournalName returns the temporary name under which a copy from source may keep notes for its next attempt.
func JournalName(source Location) string { return nameTag(source.String()) + journalSuffix }

// IsTemp reports whether the last component of a path is a temporary name.
func IsTemp(name string) bool {
	name = path.Base(name)
	return strings.HasPrefix(name, tempPrefix) && tempPattern.MatchString(name)
}

// abandonedAfter is far longer than a live copy leaves its temporary file untouched.
const abandonedAfter = time.Hour

// IsAbandoned reports whether e is a temporary file that may be removed although its source is unknown. A younger one
// may belong to another job with the same destination.
func IsAbandoned(e Entry) bool {
	isJournal := strings.HasSuffix(e.Path, journalSuffix)
	return IsTemp(e.Path) && !isJournal && time.Since(e.Inode.Ctime.Time()) > abandonedAfter
}

// Leftovers holds the temporary files that earlier copies have left in one directory. Its keys are opaque.
type Leftovers map[string][]Entry

// Add ignores an entry that is not a temporary file.
func (l Leftovers) Add(e Entry) {
	if IsTemp(e.Path) {
		tag := e.Name()[:nameTagLen]
		l[tag] = append(l[tag], e)
	}
}

// Take returns the temporary files of all versions of e, and removes them from l.
func (l Leftovers) Take(e Entry) []Entry {
	if len(l) == 0 {
		return nil
	}

	tag := nameTag(e.Name())
	temps := l[tag]
	delete(l, tag)
	return temps
}

// CanResume reports whether temp is an unfinished copy of this version of e.
func CanResume(e, temp Entry) bool {
	// In a shared directory, another user could plant a file of that name, or a hard link to a file of this user.
	isOurs := temp.Mode.IsRegular() && temp.IsPrivate()
	return isOurs && temp.Size == e.Size && strings.HasPrefix(temp.Name(), versionTag(e))
}
