package stage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Any name may hold a colon or an asterisk, so the spelling of a location seldom proves a mistake. The functions here
// therefore look at what exists, and most only explain a failure that has happened anyway.

// wildcards are the characters that start a shell's patterns.
const wildcards = "*?[{"

// AddHint appends a corrected location to the error of opening s, if s is a pattern or has its sides swapped.
func (s Spec) AddHint(err error) error {
	if err == nil {
		return nil
	}
	hint := s.SuggestSwap()
	if hint == "" && errors.Is(err, fs.ErrNotExist) {
		hint = s.suggestWithout(wildcards)
	}
	if hint == "" {
		return err
	}
	return fmt.Errorf("%w\nhint: %s", err, hint)
}

// SuggestSwap returns a hint if the path after the colon fits this host better than the one before it, or else "".
func (s Spec) SuggestSwap() string {
	if s.IsS3() {
		return ""
	}
	swapped := s
	swapped.External = s.Path
	swapped.Path = s.External
	if s.Job != nil {
		for _, mount := range s.Job.Mounts {
			if filetree.Contains(mount, s.External) {
				swapped.Path = path.Join("/", s.External[len(mount):])
			}
		}
	}

	// A source must exist, while a destination may be new. A mistyped /lustre/me/sett:/data is not taken for a swap
	// even if this host has a /data, because more of its first path exists.
	if !s.Out && !exists(swapped.External) || countExisting(swapped.External) <= countExisting(swapped.Path) {
		return ""
	}
	return swapped.describeSwap()
}

func (s Spec) describeSwap() string {
	return "the directory in BenchFS comes after the colon; did you mean " + s.quote() + "?"
}

// SuggestLiteral returns a hint if s would succeed in creating a directory with an asterisk in its name, or else "".
// The other wildcards are too common in names to question those.
func (s Spec) SuggestLiteral() string {
	if !s.Out && !strings.Contains(s.Path, "*") {
		return ""
	}
	return s.suggestWithout("*")
}

// suggestWithout returns a hint that cuts both sides of s before the first component with one of chars, or else "".
func (s Spec) suggestWithout(chars string) string {
	fixed := s
	fixed.Path = trimPattern(s.Path, chars)
	name, settings := store.SplitSettings(s.External)
	if dir := trimPattern(name, chars); dir != name {
		fixed.External = dir
		if settings != "" {
			fixed.External += "?" + settings
		}
	}
	if fixed == s {
		return ""
	}
	return fixed.describePattern()
}

func (s Spec) describePattern() string {
	return "a location names a whole directory, and takes no wildcards; did you mean " + s.quote() + "?"
}

// trimPattern returns the directory above the first component of name that has one of chars, and does not exist.
func trimPattern(name, chars string) string {
	parts := strings.Split(name, "/")
	for i, part := range parts {
		if !strings.ContainsAny(part, chars) || exists(strings.Join(parts[:i+1], "/")) {
			continue
		}
		if i == 1 {
			return "/"
		}
		return strings.Join(parts[:i], "/")
	}
	return name
}

// SuggestParent returns a hint if a shell may have made two arguments of one pattern, or else "". The hint has dir as
// the directory in BenchFS, unless they name one.
func SuggestParent(first, second, dir string) string {
	a, errA := ParseIn(first)
	b, errB := ParseIn(second)
	if errA != nil || errB != nil || a.Path != b.Path || !exists(a.External) || !exists(b.External) ||
		a.External == b.External || strings.Count(first, "/") != strings.Count(second, "/") {
		return ""
	}
	for !filetree.Contains(a.External, b.External) {
		a.External = path.Dir(a.External)
	}
	if a.Path == "/" {
		a.Path = dir
	}
	return a.describePattern()
}

// swappedURLPattern matches DIR:URL.
var swappedURLPattern = regexp.MustCompile(`(?s)^([^:]+):((?:s3|gs|az|rclone)://.*)`)

// checkSwappedURL refuses DIR:URL. It would parse as a local path that ends in ":s3", which a drain would create.
func checkSwappedURL(arg string, s Spec) error {
	m := swappedURLPattern.FindStringSubmatch(arg)
	if m == nil || store.FindScheme(arg) != "" {
		return nil
	}

	// The URL is repeated only once it has parsed, and so holds no password.
	swapped, err := parse(m[2]+":"+path.Join("/", m[1]), s)
	if err != nil {
		return err
	}
	return fmt.Errorf("invalid location %s\nhint: %s", filetree.Quote(arg), swapped.describeSwap())
}

// suggestRelativeSwap is [Spec.SuggestSwap] for /DIR:PATH with a relative path, which does not parse.
func suggestRelativeSwap(arg string, s Spec) string {
	dir, name, _ := strings.Cut(arg, ":")
	external, err := parseExternal(name)
	if err != nil || !path.IsAbs(dir) || !path.IsAbs(external) {
		return ""
	}

	// The working directory always exists, and says nothing. A first path of which some part exists more likely has
	// only the slash missing after it, unless the second is spelled as only local ones are.
	first, _, _ := strings.Cut(name, "/")
	isLocal := first == "." || first == ".." || strings.HasPrefix(first, "~")
	if !isLocal && countExisting(dir) > 0 {
		return ""
	}
	s.External = path.Clean(dir)
	s.Path = external
	return s.SuggestSwap()
}

// quote returns the whole argument, quoted for a message.
func (s Spec) quote() string {
	if s.Writable {
		return filetree.Quote(s.String() + ":rw")
	}
	return filetree.Quote(s.String())
}

func exists(name string) bool {
	_, err := os.Lstat(name)
	return err == nil
}

// countExisting returns how many leading components of an absolute path exist on this host.
func countExisting(name string) int {
	for name = path.Clean(name); name != "/"; name = path.Dir(name) {
		if exists(name) {
			return strings.Count(name, "/")
		}
	}
	return 0
}
