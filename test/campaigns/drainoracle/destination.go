package drainoracle

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// The names that a drain keeps for itself at the top of a destination.
const (
	workDir         = ".benchfs"
	survivorsPrefix = "benchfs-partial-"
)

// destination is a directory or a prefix in S3, as its owner sees it without BenchFS. It shares no code with the drain.
type destination interface {
	// read returns all but the work area, under the names that are stored.
	read() (tree, error)
	// lacks reports whether a single lookup finds that a stored name does not exist.
	lacks(name string) bool
	// isPublishing reports whether there is an unfinished commit record.
	isPublishing() (bool, error)
	// write creates or replaces a file, or overwrites it in place.
	write(name, data string, inPlace bool) error
}

var escapedPattern = regexp.MustCompile(`^(\.benchfs_*)_(/|$)`)

func decodeName(stored string) string { return escapedPattern.ReplaceAllString(stored, "$1$2") }

// decode returns the job's files in a stored tree, under the job's names.
func decode(stored tree) tree {
	t := tree{}
	for name, e := range stored {
		if !strings.HasPrefix(name, survivorsPrefix) {
			t[decodeName(name)] = e
		}
	}
	return t
}

// hasPendingRecord reports whether the files of the work area's transactions include an unfinished commit record.
func hasPendingRecord(names []string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		return path.Base(name) == "record" && !slices.Contains(names, path.Dir(name)+"/done")
	})
}

var errChanging = errors.New("the destination is being published")

// errAdvanced means that two reads in a row have found different files, or that a file was deleted during a read.
var errAdvanced = errors.New("the destination has changed between two reads")

// readLive reads the destination of a running job. It fails if a round interferes.
func readLive(d destination) (tree, error) {
	// What is equal before and after a moment without a record is what the destination held at that moment.
	before, err := d.read()
	if err != nil {
		return nil, err
	}
	isPublishing, err := d.isPublishing()
	if err != nil {
		return nil, err
	}
	after, err := d.read()
	if err != nil {
		return nil, err
	}
	if !maps.Equal(before, after) {
		return nil, errAdvanced
	}
	if isPublishing {
		return nil, errChanging
	}
	return after, nil
}

type directory string

func (d directory) read() (tree, error) {
	found, err := readTree(string(d), workDir)
	if e, ok := errors.AsType[*fs.PathError](err); ok && e.Path != path.Clean(string(d)) && wasRemoved(e) {
		return nil, fmt.Errorf("%w: %w", errAdvanced, err)
	}
	return found, err
}

// wasRemoved reports whether a call on a listed name has failed because that name has been removed since. A name that
// is still listed but cannot be found, as with a stale cache, fails each time and is no sign of progress.
func wasRemoved(failure *fs.PathError) bool {
	if !isMissing(failure) {
		return false
	}
	entries, err := os.ReadDir(path.Dir(failure.Path))
	if err != nil {
		return isMissing(err)
	}
	return !slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() == path.Base(failure.Path) })
}

func isMissing(err error) bool { return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOTDIR) }

func (d directory) lacks(name string) bool {
	_, err := os.Lstat(path.Join(string(d), name))
	return isMissing(err)
}

func (d directory) isPublishing() (bool, error) {
	names, err := filepath.Glob(path.Join(string(d), workDir, "tx.*", "*"))
	return hasPendingRecord(names), err
}

func (d directory) write(name, data string, inPlace bool) error {
	name = path.Join(string(d), name)
	if inPlace {
		return os.WriteFile(name, []byte(data), 0)
	}

	temporary := string(d) + ".edit"
	if err := os.WriteFile(temporary, []byte(data), 0o644); err != nil {
		return err
	}
	if err := os.Chown(temporary, sandbox.UserID, sandbox.UserID); err != nil {
		return err
	}
	return unix.Rename(temporary, name)
}
