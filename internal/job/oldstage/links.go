package oldstage

import (
	"errors"
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// errForeign means that a path leads to something that staging does not read: from BenchFS to a host's own files,
// or from those to an excluded one.
var errForeign = errors.New("path leaves the source")

// linkResolver decides what the symlinks of a source become in its copy. The result depends only on the source, so
// all workers agree on it, and so does a resumed transfer. Paths are clean and absolute.
type linkResolver struct {
	fs        filetree.FS
	top       string
	single    bool        // only one entry of top is copied
	verbatim  bool        // all links stay as they are
	kept      []rawString // and so do those into these directories
	inCluster bool        // fs is BenchFS, where an absolute target is foreign unless it is in one of mounts
	mounts    []string    // the paths at which programs see BenchFS
	excluded  []string    // without symlinks

	dirs sync.Map // results of resolveDir, by argument
}

// linkPlan is what a symlink becomes.
type linkPlan struct {
	data   fs.FileInfo // the file or directory that is copied in its place, or nil
	target string      // otherwise, the target of the link
	broken bool        // it does not resolve, or leads to data that cannot be copied
}

// resolve returns the path without symlinks that target names from dir, which has none. After an error it returns
// the part that it has resolved, followed by the rest.
func (r *linkResolver) resolve(dir, target string) (string, error) {
	for links := 0; target != ""; {
		if path.IsAbs(target) {
			inside, ok := r.cutRoot(target)
			if !ok {
				return target, errForeign
			}
			dir, target = "/", strings.TrimLeft(inside, "/")
		}
		first, rest, _ := strings.Cut(target, "/")
		next, rest := path.Join(dir, first), strings.TrimLeft(rest, "/")
		if r.inCluster && dir == "/" && first == ".." && len(r.mounts) > 0 {
			target = path.Join(r.mounts[0], target)
			continue
		} else if r.inCluster && dir == "/" && first == ".." {
			return target, syscall.ENOENT
		} else if slices.Contains(r.excluded, next) {
			return path.Join(next, rest), errForeign
		}
		text, err := r.fs.Readlink(next)
		switch {
		case errors.Is(err, syscall.EINVAL): // not a symlink
			dir, target = next, rest
		case err != nil:
			return path.Join(next, rest), err
		case links == filetree.MaxLinks:
			return next, syscall.ELOOP
		case rest == "":
			links, target = links+1, text
		default:
			links, target = links+1, filetree.Join(text, rest)
		}
	}
	return dir, nil
}

// cutRoot converts an absolute target to a path in r.fs.
func (r *linkResolver) cutRoot(target string) (string, bool) {
	if !r.inCluster {
		return target, true
	}
	for _, spelling := range []string{target, path.Clean(target)} {
		for _, mount := range r.mounts {
			if filetree.Contains(mount, spelling) {
				return spelling[len(mount):], true
			}
		}
	}
	return "", false
}

// resolveDir returns the path of a directory without symlinks.
func (r *linkResolver) resolveDir(dir string) (string, error) {
	if dir == path.Dir(dir) {
		return dir, nil
	} else if known, ok := r.dirs.Load(dir); ok {
		return known.(string), nil
	}
	resolved, err := r.resolvePath(dir)
	if err == nil {
		r.dirs.Store(dir, resolved)
	}
	return resolved, err
}

func (r *linkResolver) resolvePath(name string) (string, error) {
	dir, err := r.resolveDir(path.Dir(name))
	if err != nil {
		return "", err
	}
	return r.resolve(dir, path.Base(name))
}

// plan decides on the symlink name, whose path may lead through links that are followed.
func (r *linkResolver) plan(name string) (linkPlan, error) {
	dir := path.Dir(name)
	realDir, err := r.resolveDir(dir)
	if err != nil {
		return linkPlan{}, err
	}
	text, err := r.fs.Readlink(path.Join(realDir, path.Base(name)))
	if err != nil || r.verbatim || r.staysInside(dir, realDir, text) {
		return linkPlan{target: text}, err
	}
	resolved, err := r.resolve(realDir, text)
	if err == errForeign {
		return r.keep(text, resolved), nil
	} else if err != nil && !isUnresolvable(err) {
		return linkPlan{}, err
	}
	inCopy, isAncestor := r.locate(dir, resolved)
	switch {
	case inCopy != "":
		target, relErr := filepath.Rel(dir, inCopy)
		return linkPlan{target: target, broken: err != nil}, relErr
	case slices.ContainsFunc(r.kept, func(dir rawString) bool { return filetree.Contains(string(dir), resolved) }):
		return linkPlan{target: text}, nil
	case err != nil, isAncestor && r.inCluster:
		return linkPlan{target: text, broken: true}, nil
	case isAncestor: // its copy would contain itself
		return linkPlan{target: resolved, broken: true}, nil
	}
	info, err := r.fs.Lstat(resolved)
	if err == nil && new(filetree.Attr(info)).IsAttached() {
		return linkPlan{target: text, broken: true}, nil
	} else if err != nil || info.IsDir() || info.Mode().IsRegular() {
		return linkPlan{data: info}, err
	}
	return r.keep(text, resolved), nil
}

// keep returns a link to a file of the host.
func (r *linkResolver) keep(text, resolved string) linkPlan {
	if _, ours := r.cutRoot(text); path.IsAbs(text) && !(r.inCluster && ours) {
		return linkPlan{target: text}
	}
	return linkPlan{target: resolved}
}

func isUnresolvable(err error) bool {
	errnos := []error{
		syscall.ENOENT, syscall.ENOTDIR, syscall.ELOOP, syscall.EACCES, syscall.ENAMETOOLONG, syscall.EREMOTE,
	}
	return slices.ContainsFunc(errnos, func(errno error) bool { return errors.Is(err, errno) })
}

// staysInside reports whether a target means the same in the copy: it ascends only through directories that are
// copied in place, and then only descends. Links on its way down get plans of their own.
func (r *linkResolver) staysInside(dir, realDir, target string) bool {
	if r.single || path.IsAbs(target) {
		return false
	}
	parts := strings.Split(target, "/")
	for ; len(parts) > 0 && (parts[0] == ".." || parts[0] == "."); parts = parts[1:] {
		if dir == r.top && parts[0] == ".." {
			return false
		}
		dir, realDir = path.Join(dir, parts[0]), path.Join(realDir, parts[0])
	}
	resolved, err := r.resolveDir(dir)
	return err == nil && resolved == realDir && !slices.Contains(parts, "..")
}

// locate returns the path at which the copy of dir or of one of its ancestors includes resolved. Otherwise it
// reports whether resolved contains one of them.
func (r *linkResolver) locate(dir, resolved string) (inCopy string, isAncestor bool) {
	for more := !r.single; more; dir, more = path.Dir(dir), dir != r.top && dir != "/" {
		realDir, _ := r.resolveDir(dir) // known since dir was resolved
		if filetree.Contains(realDir, resolved) {
			return path.Join(dir, resolved[len(realDir):]), false
		}
		isAncestor = isAncestor || filetree.Contains(resolved, realDir)
	}
	return "", isAncestor
}
