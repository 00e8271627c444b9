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
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Spec describes one transfer, which copies the contents of a directory, or one file, into a directory.
type Spec struct {
	Out      bool   // from BenchFS to External
	Path     string // absolute path in BenchFS
	External string // absolute path, or s3://BUCKET[/KEY]

	// Drain makes External follow Path while the job runs, after a [Restore].
	Drain bool
	// Job may be nil.
	Job *JobPaths
	// BaselineDir is the directory in BenchFS, by default Path, in whose attributes a stage-in records what it has
	// copied. A stage-out finds the record if its own Path is within that directory or contains it.
	BaselineDir string
}

// JobPaths are the absolute local paths that belong to the job around a transfer.
type JobPaths struct {
	Mounts   []string // from [ListMountPaths]; stage-out resolves symlinks into them, and stage-in leaves them out
	Excluded []string // without symlinks; stage-in leaves them out, as it does this process's log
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
func ParseIn(arg string) (Spec, error) { return parse(arg, Spec{}) }

// ParseOut parses DST[:/DIR], with the syntax of [ParseIn].
func ParseOut(arg string) (Spec, error) { return parse(arg, Spec{Out: true}) }

// ParseDrain is like [ParseOut], and sets Drain.
func ParseDrain(arg string) (Spec, error) { return parse(arg, Spec{Out: true, Drain: true}) }

var (
	schemePattern = regexp.MustCompile(`^[a-zA-Z][a-zA-Z0-9+]*://`)
	timePattern   = regexp.MustCompile(`\d\d(:\d\d)+`)
)

// parse returns s with its two paths set.
func parse(arg string, s Spec) (_ Spec, err error) {
	// The scheme is cut off first, since it has a ":/" of its own.
	scheme := schemePattern.FindString(arg)
	external := arg[len(scheme):]
	if i := strings.LastIndex(external, ":/"); i >= 0 {
		s.Path = path.Clean(external[i+1:])
		external = external[:i]
	} else {
		s.Path = "/"
		err = checkColon(arg, scheme)
	}

	if err == nil {
		s.External, err = parseExternal(scheme, external)
	}
	if err != nil {
		return Spec{}, fmt.Errorf("invalid location %s: %w", filetree.Quote(arg), err)
	}
	return s, nil
}

// checkColon refuses what is probably EXTERNAL:/DIR without the slash: a colon, other than in a time of day or in the
// name of something that exists.
func checkColon(arg, scheme string) error {
	if !strings.Contains(timePattern.ReplaceAllString(arg[len(scheme):], ""), ":") {
		return nil
	}
	if _, err := os.Lstat(arg); err == nil {
		return nil
	}

	i := strings.LastIndex(arg, ":")
	return fmt.Errorf("the directory in BenchFS must start with a slash, as in %s; if the colon is part of the name, "+
		"append :/", filetree.Quote(arg[:i]+":/"+arg[i+1:]))
}

func parseExternal(scheme, rest string) (string, error) {
	if rest == "" || scheme != "" && scheme != store.S3Scheme {
		return "", errors.New("expected a directory or s3://BUCKET/PREFIX, optionally followed by :/DIR")
	}
	if scheme == store.S3Scheme {
		bucket, _, _ := strings.Cut(rest, "/")
		return scheme + strings.TrimRight(rest, "/"), s3utils.CheckValidBucketName(bucket)
	}

	// Workers have another working directory.
	name, err := filetree.ExpandHome(rest)
	if err != nil {
		return "", err
	}
	return filepath.Abs(name)
}

// String returns the argument that parses to s.
func (s Spec) String() string {
	if s.Path == "/" && !strings.Contains(strings.TrimPrefix(s.External, store.S3Scheme), ":") {
		return s.External
	}
	return s.External + ":" + s.Path
}

// IsS3 reports whether External is an S3 URL.
func (s Spec) IsS3() bool { return strings.HasPrefix(s.External, store.S3Scheme) }

// WrapError adds the kind of the transfer and its external side to err, unless that is nil.
func (s Spec) WrapError(err error) error {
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

// Check verifies that the external side of s can be read or, if s.Out is set, written. It creates a missing destination
// directory.
func Check(ctx context.Context, s Spec) (err error) {
	switch {
	case !s.Out:
		_, _, err = store.LocateSource(ctx, s.External)
	case s.Drain && !s.IsS3():
		err = checkDrainDir(s.External)
	default:
		err = checkDestination(ctx, s.External)
	}
	return s.WrapError(err)
}

func checkDestination(ctx context.Context, external string) error {
	location, err := store.Locate(ctx, external)
	if err != nil {
		return err
	}
	dst, err := store.Create(location)
	if err != nil {
		return err
	}
	defer dst.Close()

	return dst.CheckWritable(ctx)
}

func checkDrainDir(dir string) error {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}

	// The directory's mtime and mode are part of the drained state. Creating a file would change the first, and the
	// second may be read-only, which does not stop the drain of its owner.
	err = unix.Access(dir, unix.R_OK|unix.W_OK|unix.X_OK)
	isOwner := int(filetree.Attr(info).UID) == os.Geteuid()
	if err == nil || err == unix.EACCES && isOwner {
		return nil
	}
	return fmt.Errorf("cannot create files there: %w", err)
}
