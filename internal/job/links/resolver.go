package links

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

// errForeign means that a path leads to something that staging does not read: from BenchFS to a host's own files, or
// from those to an excluded one.
var errForeign = errors.New("path leaves the source")

// FS is what a [Resolver] reads. It gets only paths whose directories are no symlinks.
type FS interface {
	// Readlink fails with EINVAL for a file that exists and is not a symlink.
	Readlink(name string) (string, error)
	Lstat(name string) (fs.FileInfo, error)
}

// Resolver decides what the symlinks of one source become. All paths are clean and absolute. It remembers the
// directories that it has resolved, and is safe for concurrent use once its fields are set.
type Resolver struct {
	FS        FS
	Top       string   // the directory that is copied
	Single    bool     // only one entry of Top is copied
	Verbatim  bool     // all links stay as they are
	InCluster bool     // FS is BenchFS, where an absolute target is foreign unless it is in one of Mounts
	Mounts    []string // the paths at which programs see BenchFS; the first has no symlinks
	Excluded  []string // paths without symlinks that are not copied

	dirs sync.Map // results of ResolveDir, by argument
}

// Plan is what a symlink becomes.
type Plan struct {
	Data     fs.FileInfo // the file or directory that is copied in its place, or nil
	Resolved string      // the path of Data, without symlinks
	Target   string      // without Data, the target of the link in the copy
	Broken   bool        // it does not resolve, or leads to data that cannot be copied
}

// Plan decides on the symlink name, whose path may lead through links that are followed.
func (r *Resolver) Plan(name string) (Plan, error) {
	dir := path.Dir(name)
	realDir, err := r.ResolveDir(dir)
	if err != nil {
		return Plan{}, err
	}
	text, err := r.FS.Readlink(path.Join(realDir, path.Base(name)))
	if err != nil {
		return Plan{}, err
	}

	// Most links are of this kind, and need no further requests.
	if r.Verbatim || r.staysInside(dir, realDir, text) {
		return Plan{Target: text}, nil
	}

	// An outage must not pass for a dangling link, or the copy would succeed without the data.
	resolved, err := r.resolve(realDir, text)
	if err == errForeign {
		return r.linkToHost(text, resolved), nil
	}
	dangles := err != nil
	if dangles && !isUnresolvable(err) {
		return Plan{}, err
	}

	// The copy of an ancestor would contain itself. On a host, an absolute link still finds it. A path in BenchFS
	// means nothing once the job has ended.
	inCopy, isAncestor := r.locate(dir, resolved)
	switch {
	case inCopy != "":
		target, err := filepath.Rel(dir, inCopy)
		return Plan{Target: target, Broken: dangles}, err
	case dangles, isAncestor && r.InCluster:
		return Plan{Target: text, Broken: true}, nil
	case isAncestor:
		return Plan{Target: resolved, Broken: true}, nil
	}

	info, err := r.FS.Lstat(resolved)
	switch {
	case err != nil:
		return Plan{}, err
	case new(filetree.Attr(info)).IsAttached(): // its data is not in BenchFS
		return Plan{Target: text, Broken: true}, nil
	case info.IsDir(), info.Mode().IsRegular():
		return Plan{Data: info, Resolved: resolved}, nil
	}
	return r.linkToHost(text, resolved), nil
}

// ResolvePath returns the path without symlinks that name leads to.
func (r *Resolver) ResolvePath(name string) (string, error) {
	dir, err := r.ResolveDir(path.Dir(name))
	if err != nil {
		return "", err
	}
	return r.resolve(dir, path.Base(name))
}

// ResolveDir is like [Resolver.ResolvePath], but remembers its result.
func (r *Resolver) ResolveDir(dir string) (string, error) {
	if dir == path.Dir(dir) {
		return dir, nil
	}
	if known, ok := r.dirs.Load(dir); ok {
		return known.(string), nil
	}

	resolved, err := r.ResolvePath(dir)
	if err == nil {
		r.dirs.Store(dir, resolved)
	}
	return resolved, err
}

// resolve returns the path without symlinks that target names from dir, which has none. After an error it returns the
// part that it has resolved, followed by the rest.
func (r *Resolver) resolve(dir, target string) (string, error) {
	// As in the kernel, the target is consumed one component at a time. Cleaning it first would be wrong, since ".."
	// after a symlink leads to the parent of that link's target.
	for followed := 0; target != ""; {
		if path.IsAbs(target) {
			inside, ok := r.trimMount(target)
			if !ok {
				return target, errForeign
			}
			dir = "/"
			target = strings.TrimLeft(inside, "/")
		}
		first, rest, _ := strings.Cut(target, "/")
		rest = strings.TrimLeft(rest, "/")
		next := path.Join(dir, first)

		// For the job, the parent of the root was the host's directory that holds the mount point.
		if r.InCluster && dir == "/" && first == ".." {
			if len(r.Mounts) == 0 {
				return target, syscall.ENOENT
			}
			target = path.Join(r.Mounts[0], target)
			continue
		}

		// An excluded path is not even looked at, since it may be the job's own mount, which does not respond yet.
		if slices.Contains(r.Excluded, next) {
			return path.Join(next, rest), errForeign
		}

		text, err := r.FS.Readlink(next)
		switch {
		case errors.Is(err, syscall.EINVAL): // not a symlink
			dir = next
			target = rest
			continue
		case err != nil:
			return path.Join(next, rest), err
		case followed == filetree.MaxLinks:
			return next, syscall.ELOOP
		}

		followed++
		target = text
		if rest != "" {
			target = filetree.Join(text, rest)
		}
	}
	return dir, nil
}

// trimMount converts an absolute target to a path in r.FS, and reports whether there is one.
func (r *Resolver) trimMount(target string) (string, bool) {
	if !r.InCluster {
		return target, true
	}

	for _, spelling := range []string{target, path.Clean(target)} {
		for _, mount := range r.Mounts {
			if filetree.Contains(mount, spelling) {
				return spelling[len(mount):], true
			}
		}
	}
	return "", false
}

// linkToHost returns a link to a file that is not copied. It keeps the text if that means the same everywhere.
func (r *Resolver) linkToHost(text, resolved string) Plan {
	_, isInFS := r.trimMount(text)
	if !path.IsAbs(text) || r.InCluster && isInFS {
		return Plan{Target: resolved}
	}
	return Plan{Target: text}
}

// isUnresolvable reports whether err says that a path leads nowhere, as opposed to a failure to find out.
func isUnresolvable(err error) bool {
	errnos := []error{
		syscall.ENOENT, syscall.ENOTDIR, syscall.ELOOP, syscall.EACCES, syscall.ENAMETOOLONG, syscall.EREMOTE,
	}
	return slices.ContainsFunc(errnos, func(errno error) bool { return errors.Is(err, errno) })
}

// staysInside reports whether a target means the same in the copy: it ascends only through directories that are copied
// in place, and then only descends. Links on its way down get plans of their own.
func (r *Resolver) staysInside(dir, realDir, target string) bool {
	if r.Single || path.IsAbs(target) {
		return false
	}

	parts := strings.Split(target, "/")
	for len(parts) > 0 && (parts[0] == ".." || parts[0] == ".") {
		if dir == r.Top && parts[0] == ".." {
			return false
		}
		dir = path.Join(dir, parts[0])
		realDir = path.Join(realDir, parts[0])
		parts = parts[1:]
	}

	// The two differ if the ascent has left a directory that is copied in place of a link.
	resolved, err := r.ResolveDir(dir)
	return err == nil && resolved == realDir && !slices.Contains(parts, "..")
}

// locate returns the path at which the copy of dir, or of one of its ancestors, includes resolved. Otherwise it reports
// whether resolved contains one of them.
func (r *Resolver) locate(dir, resolved string) (inCopy string, isAncestor bool) {
	if r.Single {
		return "", false
	}

	for ; ; dir = path.Dir(dir) {
		realDir, _ := r.ResolveDir(dir) // known since the link's own directory was resolved
		if filetree.Contains(realDir, resolved) {
			return path.Join(dir, resolved[len(realDir):]), false
		}

		isAncestor = isAncestor || filetree.Contains(resolved, realDir)
		if dir == r.Top || dir == path.Dir(dir) {
			return "", isAncestor
		}
	}
}
