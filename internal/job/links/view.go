package links

import (
	"errors"
	"io/fs"
	"path"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// concurrentLinks is the number of symlinks of a directory that are resolved at a time. Each takes several round trips
// to a metadata server that others use too.
const concurrentLinks = 16

// View shows a source as its copy will be: without excluded files, and with each symlink replaced according to its
// [Plan]. That applies to OpenFile, Lstat, Readlink and the pages of a directory.
type View struct {
	filetree.FS
	Resolver *Resolver // over FS

	// These may be nil. They get what a listing finds, possibly concurrently, with paths relative to the top.
	OnLink    func(name string, p Plan)
	OnExclude func(name string)
}

// OpenFile implements [filetree.FS].
func (v *View) OpenFile(name string, flag int, perm fs.FileMode) (filetree.File, error) {
	// The caller takes a followed link for a plain file, and opens it with O_NOFOLLOW. The path is resolved only after
	// that has failed, since most paths have no link, and resolving costs a round trip per component.
	f, err := v.FS.OpenFile(name, flag, perm)
	if isUnresolvable(err) && !v.Resolver.Verbatim {
		if resolved, resolveErr := v.Resolver.ResolvePath(path.Clean(name)); resolveErr == nil {
			f, err = v.FS.OpenFile(resolved, flag, perm)
		}
	}

	if err != nil || flag&syscall.O_DIRECTORY == 0 {
		return f, err
	}
	return viewDir{File: f, view: v, name: name}, nil
}

// Lstat implements [filetree.FS].
func (v *View) Lstat(name string) (fs.FileInfo, error) {
	// The kernel limits the links in a whole path, and the resolver only those of each component.
	info, err := v.FS.Lstat(name)
	if errors.Is(err, syscall.ELOOP) {
		if dir, resolveErr := v.Resolver.ResolveDir(path.Dir(name)); resolveErr == nil {
			info, err = v.FS.Lstat(path.Join(dir, path.Base(name)))
		}
	}
	if err != nil || info.Mode()&fs.ModeSymlink == 0 {
		return info, err
	}

	plan, err := v.Resolver.Plan(name)
	return plan.apply(info), err
}

// Readlink implements [filetree.FS]. It returns [store.ErrChanged] for a link that is followed, since the caller can
// only have seen it as a link before its target appeared.
func (v *View) Readlink(name string) (string, error) {
	plan, err := v.Resolver.Plan(name)
	if plan.Data != nil {
		return "", store.ErrChanged
	}
	return plan.Target, err
}

// IsFollowed reports whether a view shows info in place of a symlink.
func IsFollowed(info fs.FileInfo) bool {
	_, ok := info.(followedInfo)
	return ok
}

// followedInfo is the target of a symlink, under the name of the link.
type followedInfo struct {
	fs.FileInfo
	name string
}

func (i followedInfo) Name() string { return i.name }

// apply returns the directory entry that takes the place of link.
func (p Plan) apply(link fs.FileInfo) fs.FileInfo {
	if p.Data == nil {
		return link
	}
	return followedInfo{p.Data, link.Name()}
}

// viewDir is an open directory of a [View].
type viewDir struct {
	filetree.File
	view *View
	name string
}

func (d viewDir) ReadPage(fresh bool) ([]fs.FileInfo, error) {
	infos, err := d.File.ReadPage(fresh)
	if err != nil {
		return nil, err
	}
	infos, err = d.removeExcluded(infos)
	if err != nil {
		return nil, err
	}

	var g errgroup.Group
	g.SetLimit(concurrentLinks)
	for i, info := range infos {
		if info.Mode()&fs.ModeSymlink == 0 {
			continue
		}
		g.Go(func() error {
			// After an error it stays a link. Its copy then fails under its own name, and the rest of the directory
			// is still copied.
			plan, _ := d.view.Resolver.Plan(path.Join(d.name, info.Name()))
			infos[i] = plan.apply(info)
			if d.view.OnLink != nil {
				d.view.OnLink(d.formatPath(info), plan)
			}
			return nil
		})
	}
	return infos, g.Wait()
}

func (d viewDir) removeExcluded(infos []fs.FileInfo) ([]fs.FileInfo, error) {
	r := d.view.Resolver
	if len(r.Excluded) == 0 {
		return infos, nil
	}
	realDir, err := r.ResolveDir(d.name)
	if err != nil {
		return nil, err
	}

	return slices.DeleteFunc(infos, func(info fs.FileInfo) bool {
		excluded := slices.Contains(r.Excluded, filetree.Join(realDir, info.Name()))
		if excluded && d.view.OnExclude != nil {
			d.view.OnExclude(d.formatPath(info))
		}
		return excluded
	}), nil
}

// formatPath returns the path of an entry of d relative to the top.
func (d viewDir) formatPath(info fs.FileInfo) string {
	return strings.TrimPrefix(path.Join(d.name, info.Name()), filetree.Join(d.view.Resolver.Top, ""))
}
