package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Selection says what to fill in the background.
type Selection struct {
	Paths     []string // in BenchFS
	IsDefault bool     // the user has not chosen
}

// ParseSelection parses "all", "none", or paths in the attached or drained directories. userLimit is that of
// [pace.NewController].
func ParseSelection(args []string, specs []stage.Spec, userLimit int) (s Selection, _ error) {
	s.IsDefault = len(args) == 0

	// If only one request is allowed, it is left to the readers.
	if s.IsDefault && userLimit != 1 {
		s.Paths = []string{"/"}
	}
	for _, arg := range args {
		name := path.Clean(arg)
		isSelected := func(spec stage.Spec) bool {
			return filetree.Contains(spec.Path, name) || filetree.Contains(name, spec.Path)
		}
		switch {
		case (arg == "all" || arg == "none") && len(args) > 1:
			return s, fmt.Errorf("%s cannot be combined with other values", arg)
		case arg == "none":
		case arg == "all":
			s.Paths = []string{"/"}
		case slices.ContainsFunc(specs, isSelected):
			s.Paths = append(s.Paths, name)
		default:
			err := fmt.Errorf("%s is not all, none, or an attached or drained path without the mount point",
				filetree.Quote(arg))
			return s, explainPattern(arg, err)
		}
	}
	return s, nil
}

// explainPattern adds a hint to the error for a path that was not found, if that looks like a pattern of a shell. Such
// a path cannot be refused earlier, since a file may have that name.
func explainPattern(name string, err error) error {
	if !strings.ContainsAny(name, "*?[{") {
		return err
	}
	return fmt.Errorf("%w; patterns are not expanded, so name a directory or each file", err)
}

// ListPaths returns what is selected of an attached or drained directory, relative to that.
func (s Selection) ListPaths(dir string) (paths []string) {
	for _, name := range s.Paths {
		if filetree.Contains(name, dir) {
			paths = append(paths, ".")
		} else if rest, ok := strings.CutPrefix(name, strings.TrimSuffix(dir, "/")+"/"); ok {
			paths = append(paths, rest)
		}
	}
	return paths
}

// ErrNotAttached means that a path is neither an attached or drained directory nor inside one.
var ErrNotAttached = errors.New("not in an attached or drained directory")

// OpenFills returns a fill for each attached or drained directory that names are in, for a user who waits. It takes
// only the right to read those.
func OpenFills(fsys *client.FS, names []string) (fills []*Fill, _ error) {
	for _, name := range names {
		name = path.Join("/", name)
		fill, err := openFill(fsys, name)
		if err != nil {
			return nil, &fs.PathError{Op: "fill", Path: name, Err: err}
		}
		i := slices.IndexFunc(fills, func(f *Fill) bool { return f.Dir == fill.Dir })
		if i < 0 {
			i = len(fills)
			fills = append(fills, fill)
		}
		fills[i].paths = append(fills[i].paths, path.Join(".", name[len(fill.Dir):]))
	}
	return fills, nil
}

// openFill returns a fill without paths for the directory that has a clean, absolute path.
func openFill(fsys *client.FS, name string) (*Fill, error) {
	dir, id, err := findAttachment(fsys, name)
	if err == ErrNotAttached {
		return openRestoreFill(fsys, name)
	} else if err != nil {
		return nil, err
	}
	tree := &attached.Tree{Cluster: volume.Unwrap(fsys).Cluster, ID: id}
	return &Fill{Dir: dir, tree: tree, requests: pace.InitialRequests}, nil
}

// findAttachment returns the attached directory on a clean, absolute path.
func findAttachment(fsys *client.FS, name string) (dir string, _ wire.AttachmentID, _ error) {
	for step := range strings.SplitSeq(name[1:], "/") {
		dir += "/" + step
		info, err := fsys.Stat(dir)
		if errors.Is(err, fs.ErrNotExist) {
			break
		} else if err != nil {
			return "", "", errors.Unwrap(err)
		}
		if attr := filetree.Attr(info); attr.IsAttached() {
			id, _, err := readID(fsys, dir)
			return dir, id, errors.Unwrap(err)
		}
	}
	return "", "", ErrNotAttached
}
