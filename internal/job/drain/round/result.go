package round

import (
	"errors"
	"path"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// Result is the outcome of the last round.
type Result struct {
	Specs       []SpecResult // in the order of the engine's specs
	Salvageable bool         // another attempt could do better, so the cluster's data should be kept
}

// Err returns nil if all destinations have the final state.
func (r Result) Err() (err error) {
	for _, s := range r.Specs {
		err = errors.Join(err, s.Err())
	}
	return err
}

// SpecResult is the outcome of the last round for one destination.
type SpecResult struct {
	transfer.Progress // for a drain, it counts only the files that have changed since the previous round

	Failure   error // why the final state was not published
	Missing   MissingError
	Notices   []string // lines for the user, such as on conflicts and on where the survivors are
	Survivors string   // the path or URL of the directory that has what could not be published, or ""

	// Undo has an entry for each earlier state that a failed job has kept, newest first and in step with the other
	// specs. It is the ID of the set whose undo leads there, or "" if this destination has not changed since.
	Undo []string
}

// Err returns nil if all files are at the destination.
func (r SpecResult) Err() error {
	if len(r.Missing) == 0 {
		return r.Failure
	}
	return errors.Join(r.Failure, r.Missing)
}

// Missing is a file or directory that is lost, incomplete, or not where it belongs.
type Missing struct {
	Path    string // where it belongs: an absolute path or an S3 URL
	Err     error
	SavedAs string // where it is instead, or ""
}

// String returns one line for the user.
func (m Missing) String() string {
	line := filetree.Quote(m.Path) + ": " + store.DescribeError(m.Err)
	if m.SavedAs != "" {
		line += "; saved " + describeSaved(m.Path, m.SavedAs)
	}
	return line
}

// describeSaved says where a version of a file is, without repeating a directory that the message has named already.
func describeSaved(name, savedAs string) string {
	if path.Dir(name) == path.Dir(savedAs) {
		return "beside it as " + filetree.Quote(path.Base(savedAs))
	}
	return "as " + filetree.Quote(savedAs)
}

// MissingError lists what has not arrived.
type MissingError []Missing

// Error has a line for each file.
func (e MissingError) Error() string {
	lines := []string{english.Plural(len(e), "file is", "files are") + " missing or incomplete at the destination:"}
	for _, m := range e {
		lines = append(lines, m.String())
	}
	return strings.Join(lines, "\n  ")
}
