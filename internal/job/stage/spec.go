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

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// Spec describes one transfer, which copies the contents of a directory, or one file, into a directory.
type Spec struct {
	Out      bool   // from BenchFS to External
	Path     string // absolute path in BenchFS
	External string // absolute path, or URL with its settings; see [store.ParseAddress]

	// Drain makes External follow Path while the job runs, after a [Restore].
	Drain bool
	// Writable lets programs change an attached tree. The changes never reach External.
	Writable bool
	// Job may be nil.
	Job *JobPaths
	// SeedDir is the directory in BenchFS, by default Path, in whose attributes a stage-in records what it has
	// copied. A stage-out finds the record if its own Path is within that directory or contains it.
	SeedDir string
}

// JobPaths are the absolute local paths that belong to the job around a transfer.
type JobPaths struct {
	Mounts    []string // from [ListMountPaths]; stage-out resolves symlinks into them, and stage-in leaves them out
	Excluded  []string // without symlinks; stage-in leaves them out, as it does this process's log
	IsPrivate bool     // the cluster is the job's own, so an attached tree has the same modes as a copy
}

// ListMountPaths returns the paths by which programs know a mount point, which may be empty. The first has no symlinks.
func ListMountPaths(mount string) []string {
	if !filepath.IsAbs(mount) {
		return nil
	}
	return slices.Compact([]string{filetree.RealPath(mount), filepath.Clean(mount)})
}

// ParseIn parses SRC[:/DIR]. SRC is a path, which may start with ~, or a URL, and DIR is a directory in
// BenchFS, by default the root. The last ":/" separates the two.
func ParseIn(arg string) (Spec, error) { return parse(arg, Spec{}) }

// ParseAttachment is like [ParseIn], with an optional :ro or :rw as for the volumes of a container.
func ParseAttachment(arg string) (Spec, error) {
	arg, writable := strings.CutSuffix(arg, ":rw")
	return parse(strings.TrimSuffix(arg, ":ro"), Spec{Writable: writable})
}

// ParseOut parses DST[:/DIR], with the syntax of [ParseIn].
func ParseOut(arg string) (Spec, error) { return parse(arg, Spec{Out: true}) }

// ParseDrain is like [ParseOut], and sets Drain.
func ParseDrain(arg string) (Spec, error) { return parse(arg, Spec{Out: true, Drain: true}) }

var timePattern = regexp.MustCompile(`\d\d(:\d\d)+`)

// parse returns s with its two paths set.
func parse(arg string, s Spec) (_ Spec, err error) {
	if err := checkSwappedURL(arg, s); err != nil {
		return Spec{}, err
	}
	external, dir := splitDir(arg)
	s.Path = path.Clean("/" + dir)
	name, _ := store.SplitSettings(external)

	s.External, err = parseExternal(external)
	switch {
	case err != nil && store.FindScheme(arg) != "":
		// What is wrong with it may be that it holds a password or a signature, which must not reach the job's log.
		if i := strings.IndexAny(arg, "?,"); i >= 0 {
			arg = arg[:i+1] + "..."
		}
		if _, host, found := strings.CutLast(arg, "@"); found {
			arg = store.FindScheme(arg) + "...@" + host
		}
	case err != nil:
	case s.Out && s.IsRclone():
		err = store.ErrReadOnly
	case strings.HasSuffix(dir, ":rw"):
		err = errors.New("only an attachment takes :rw")
	case dir == "":
		err = checkColon(name, store.FindScheme(name))
		if hint := suggestRelativeSwap(arg, s); err != nil && hint != "" {
			err = errors.New("expected :/DIR at its end\nhint: " + hint)
		}
	}
	if err != nil {
		return Spec{}, fmt.Errorf("invalid location %s: %w", filetree.Quote(arg), err)
	}
	return s, nil
}

// endpointPattern matches a URL up to the colon after the scheme of its endpoint.
var endpointPattern = regexp.MustCompile(`(?s)://.*[?,&]endpoint=\w+$`)

// splitDir cuts EXTERNAL:/DIR at the last ":/", unless that belongs to the scheme of the URL or of its endpoint.
func splitDir(arg string) (external, dir string) {
	i := strings.LastIndex(arg, ":/")
	if i < len(store.FindScheme(arg)) || strings.HasPrefix(arg[i:], "://") && endpointPattern.MatchString(arg[:i]) {
		return arg, ""
	}
	return arg[:i], arg[i+1:]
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

	external, dir, _ := strings.CutLast(arg, ":")
	return fmt.Errorf("the directory in BenchFS must start with a slash, as in %s; if the colon is part of the name, "+
		"append :/", filetree.Quote(external+":/"+dir))
}

func parseExternal(external string) (string, error) {
	switch {
	case external == "":
		return "", errors.New("expected a directory or s3://BUCKET/PREFIX, optionally followed by :/DIR")
	case store.FindScheme(external) != "":
		l, err := store.ParseAddress(external)
		return l.Address(), err
	case strings.HasPrefix(external, "rclone:"): // as restic spells it
		return "", errors.New("write rclone://REMOTE/PATH, or start the name of a directory with ./")
	}

	// Workers have another working directory.
	name, err := filetree.ExpandHome(external)
	if err != nil {
		return "", err
	}
	return filepath.Abs(name)
}

// String returns the argument that parses to s.
func (s Spec) String() string {
	name, _ := store.SplitSettings(s.External)
	if s.Path == "/" && !strings.Contains(name[len(store.FindScheme(name)):], ":") {
		return s.External
	}
	return s.External + ":" + s.Path
}

// IsS3 is like [store.Location.IsS3].
func (s Spec) IsS3() bool { return store.FindScheme(s.External) != "" }

// IsRclone reports whether External is read through rclone.
func (s Spec) IsRclone() bool { return store.IsRclone(s.External) }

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
// directory. warn gets a line about each known flaw of a server. Of a directory it checks only the permissions, since
// trying its storage needs a work area.
func Check(ctx context.Context, s Spec, warn func(string)) (err error) {
	switch {
	case !s.Out:
		err = checkSource(ctx, s, warn)
	case s.IsS3():
		err = checkBucket(ctx, s, warn)
	default:
		err = checkDir(s)
	}
	return s.AddHint(s.WrapError(err))
}

func checkSource(ctx context.Context, s Spec, warn func(string)) error {
	location, only, err := access.LocateSource(ctx, s.External)
	if err == nil && only == "" {
		warnOfHiddenObjects(ctx, location, warn)
	}
	return err
}

func checkBucket(ctx context.Context, s Spec, warn func(string)) error {
	location, err := access.Locate(ctx, s.External)
	if err != nil {
		return err
	}
	dst, err := access.Create(location)
	if err != nil {
		return err
	}
	defer dst.Close()

	if s.Drain {
		warnOfHiddenObjects(ctx, location, warn)
	}
	if bucket, ok := dst.(*s3.Bucket); ok && bucket.MayDeleteObjects(ctx) {
		warn(filetree.Quote(location.String()) + ": SeaweedFS deletes a file that takes the name of a directory, " +
			"unless its administrator has set Seaweed-X-Amz-Allow-Empty-Folders=true on the bucket")
	}

	_, err = dst.Check(ctx, store.WorkDir) // a bucket has no limits
	if s.Drain && store.IsFull(err) {
		return nil // the drain removes old versions when it opens the destination, and fails then if it has no room
	}
	return err
}

func checkDir(s Spec) error {
	dir := s.External
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}

	// The mtime and mode of a drain's directory are part of its state. Creating a file would change the first, and
	// the second may be read-only, which does not stop the drain of its owner.
	err = unix.Access(dir, unix.R_OK|unix.W_OK|unix.X_OK)
	isOwner := int(filetree.Attr(info).UID) == os.Geteuid()
	if err == nil || err == unix.EACCES && isOwner && s.Drain {
		return nil
	}
	return fmt.Errorf("cannot create files there: %w", err)
}
