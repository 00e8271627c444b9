// Package stage is the copy engine. [Run] stages a tree between BenchFS and a directory or S3, using
// workers on several nodes. [Copy] and [Mirror] run the same engine in one process.
//
// A coordinator walks the source, and a [policy] decides what each entry needs. Batches of small files
// and ranges of large ones go to the workers as tasks. Decision 20 explains the design.
package stage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

const s3Scheme = "s3://"

// Spec describes one transfer, which copies the contents of a directory, or one file, into a directory.
type Spec struct {
	Out      bool   // from BenchFS to External
	Path     string // absolute path in BenchFS
	External string // absolute path, or s3://BUCKET[/KEY]

	// Drain makes a stage-out also remove and replace what the job has. It requires an earlier [Restore].
	Drain bool
	Job   *JobPaths // may be nil
	// BaselineDir is the directory in BenchFS, by default Path, in whose attributes a stage-in records what it has
	// copied. A stage-out finds the record if its own Path is within that directory or contains it.
	BaselineDir string
}

// JobPaths are the absolute local paths that belong to the job around a transfer.
type JobPaths struct {
	Mounts   []string // from [ListMountPaths]; stage-out resolves symlinks into them, and stage-in leaves them out
	Excluded []string // without symlinks; stage-in leaves them out, as it does this process's log
	Drained  []string // in BenchFS; a drain keeps the symlinks that lead there
}

// ListMountPaths returns the paths by which programs know a mount point, which may be empty. The first has no symlinks.
func ListMountPaths(mount string) []string {
	if !filepath.IsAbs(mount) {
		return nil
	}
	return slices.Compact([]string{filetree.RealPath(mount), filepath.Clean(mount)})
}

// ParseIn parses SRC[:/DIR]. SRC is a path, which may start with ~, or s3://BUCKET[/KEY], and DIR is a directory in
// BenchFS, by default the root. The last ":/" separates the two.
func ParseIn(arg string) (Spec, error) { return parse(arg, false) }

// ParseOut parses DST[:/DIR], with the syntax of [ParseIn].
func ParseOut(arg string) (Spec, error) { return parse(arg, true) }

// ParseDrain is like [ParseOut], and sets Drain.
func ParseDrain(arg string) (Spec, error) {
	s, err := ParseOut(arg)
	s.Drain = true
	return s, err
}

var (
	schemePattern = regexp.MustCompile(`^[a-zA-Z][a-zA-Z0-9+]*://`)
	timePattern   = regexp.MustCompile(`\d\d(:\d\d)+`)
)

// checkColon refuses what is probably EXTERNAL:/DIR without the slash: a colon, other than in a time of day or in the
// name of something that exists.
func checkColon(arg, scheme string) error {
	if !strings.Contains(timePattern.ReplaceAllString(arg[len(scheme):], ""), ":") {
		return nil
	} else if _, err := os.Lstat(arg); err == nil {
		return nil
	}
	i := strings.LastIndex(arg, ":")
	return fmt.Errorf("the directory in BenchFS must start with a slash, as in %s; if the colon is part of the name, "+
		"append :/", filetree.Quote(arg[:i]+":/"+arg[i+1:]))
}

func parse(arg string, out bool) (s Spec, err error) {
	scheme := schemePattern.FindString(arg)
	external := arg[len(scheme):]
	s = Spec{Out: out, Path: "/"}
	if i := strings.LastIndex(external, ":/"); i >= 0 {
		external, s.Path = external[:i], path.Clean(external[i+1:])
	} else {
		err = checkColon(arg, scheme)
	}
	switch {
	case err != nil:
	case external == "" || scheme != "" && scheme != s3Scheme:
		err = errors.New("expected a directory or s3://BUCKET/PREFIX, optionally followed by :/DIR")
	case scheme == "":
		if external, err = filetree.ExpandHome(external); err == nil {
			s.External, err = filepath.Abs(external)
		}
	default:
		name, _, _ := strings.Cut(external, "/")
		s.External, err = scheme+strings.TrimRight(external, "/"), s3utils.CheckValidBucketName(name)
	}
	if err != nil {
		return Spec{}, fmt.Errorf("invalid location %s: %w", filetree.Quote(arg), err)
	}
	return s, nil
}

// String returns the argument that parses to s.
func (s Spec) String() string {
	if s.Path == "/" && !strings.Contains(strings.TrimPrefix(s.External, s3Scheme), ":") {
		return s.External
	}
	return s.External + ":" + s.Path
}

// IsS3 reports whether External is an S3 URL.
func (s Spec) IsS3() bool { return strings.HasPrefix(s.External, s3Scheme) }

// Check verifies that the external side of s can be read or, for stage-out, written. It creates a
// missing destination directory.
func Check(ctx context.Context, s Spec) error {
	var x executor
	r, err := x.planExternal(ctx, s)
	if err != nil || !s.Out {
		return s.wrapError(err)
	}
	external, err := x.openExternal(r, true)
	if err != nil {
		return s.wrapError(err)
	}
	defer external.close()
	return s.wrapError(external.checkWritable(ctx))
}

func (s Spec) wrapError(err error) error {
	switch {
	case err == nil:
		return nil
	case s.Drain && s.Out:
		return fmt.Errorf("drain to %s: %w", filetree.Quote(s.External), err)
	case s.Drain:
		return fmt.Errorf("restore from %s: %w", filetree.Quote(s.External), err)
	case s.Out:
		return fmt.Errorf("stage out to %s: %w", filetree.Quote(s.External), err)
	}
	return fmt.Errorf("stage in from %s: %w", filetree.Quote(s.External), err)
}
