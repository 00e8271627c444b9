package oldstage

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

var (
	errIncomplete  = errors.New("incomplete, since it was still being written")
	errHeld        = errors.New("held back, since it may belong with a missing file")
	errBehindLink  = errors.New("behind a symbolic link, which stage-out does not follow")
	errCollision   = errors.New("another file of the job has the same destination")
	errInterrupted = errors.New("not copied, since stage-out was interrupted")
)

// Missing is a file or directory that is not at its destination.
type Missing struct {
	Path    string // where it belongs: an absolute path or an S3 URL
	Err     error
	SavedAs string // where it is instead, or ""
}

// String returns one line for the user.
func (m Missing) String() string {
	line := filetree.Quote(m.Path) + ": " + describeError(m.Err)
	if m.SavedAs != "" && m.SavedAs != m.Path {
		line += "; saved as " + filetree.Quote(m.SavedAs)
	}
	return line
}

// MissingError lists all that a stage-out has not published.
type MissingError []Missing

// Error has a line for each file, with causes before their consequences.
func (e MissingError) Error() string {
	rank := func(m Missing) int { return slices.Index([]error{errHeld, errInterrupted}, m.Err) }
	sorted := slices.SortedStableFunc(slices.Values(e), func(a, b Missing) int { return cmp.Compare(rank(a), rank(b)) })
	lines := []string{english.Plural(len(e), "file is", "files are") + " missing or incomplete at the destination:"}
	for _, m := range sorted {
		lines = append(lines, m.String())
	}
	return strings.Join(lines, "\n  ")
}

// NeedsNode reports whether a file is missing because a node is down.
func (e MissingError) NeedsNode() bool {
	return slices.ContainsFunc(e, func(m Missing) bool { return m.Err == errOffline })
}

// IsFinal reports whether all files have been copied, if only under other names, and another run would do no better.
func (e MissingError) IsFinal() bool {
	return !slices.ContainsFunc(e, func(m Missing) bool { return m.SavedAs == "" && m.Err != errHeld })
}

// summarize returns one line that names a cause.
func (e MissingError) summarize() error {
	cause := e[max(slices.IndexFunc(e, func(m Missing) bool { return m.Err != errHeld }), 0)]
	if cause.SavedAs = ""; len(e) == 1 {
		return errors.New(cause.String())
	}
	return errors.New(cause.String() + "; " + english.Plural(len(e)-1, "more file is", "more files are") + " affected")
}
