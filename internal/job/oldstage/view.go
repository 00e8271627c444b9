package oldstage

import (
	"cmp"
	"io/fs"
	"path"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// concurrentLinks is the number of symlinks of a directory that are resolved at a time.
const concurrentLinks = 16

// view shows the source of staging as its copy will be: without excluded files, and with each symlink replaced
// according to its [linkPlan].
type view struct {
	filetree.FS
	links *linkResolver
	note  func(func(*Progress)) // records what a listing has found; nil in workers, which do not list
}

// newView returns the view of the source of r, which is in fsys.
func newView(fsys filetree.FS, r route, note func(func(*Progress))) *view {
	links := &linkResolver{fs: fsys, top: string(r.External), single: r.Only != "", inCluster: r.Out}
	if links.verbatim, links.kept = r.Drain && !r.Out, r.Drained; r.Out {
		links.top = string(r.Path)
	}
	for _, name := range r.Mounts {
		links.mounts = append(links.mounts, string(name))
	}
	for _, name := range r.Excluded {
		links.excluded = append(links.excluded, string(name))
	}
	return &view{FS: fsys, links: links, note: note}
}

// follow calls f with name, and again without symlinks if one may have been in the way. Most paths have none, and
// resolving costs a round trip per component.
func follow[T any](v *view, name string, f func(string) (T, error)) (T, error) {
	result, err := f(name)
	if isUnresolvable(err) {
		if resolved, err := v.links.resolvePath(path.Clean(name)); err == nil {
			return f(resolved)
		}
	}
	return result, err
}

func (v *view) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	f, err := follow(v, name, func(name string) (file, error) { return v.FS.OpenFile(name, flag, perm) })
	if err != nil || flag&syscall.O_DIRECTORY == 0 {
		return f, err
	}
	return viewDir{f, v, name}, nil
}

func (v *view) Stat(name string) (fs.FileInfo, error) { return follow(v, name, v.FS.Stat) }

func (v *view) Lstat(name string) (fs.FileInfo, error) {
	lstat := func(dir string) (fs.FileInfo, error) { return v.FS.Lstat(path.Join(dir, path.Base(name))) }
	info, err := follow(v, path.Dir(name), lstat)
	if err != nil || info.Mode()&fs.ModeSymlink == 0 {
		return info, err
	}
	plan, err := v.links.plan(name)
	return plan.apply(info), err
}

func (v *view) Readlink(name string) (string, error) {
	plan, err := v.links.plan(name)
	if plan.data != nil {
		return "", errChanged
	}
	return plan.target, err
}

// apply returns the directory entry that takes the place of link.
func (p linkPlan) apply(link fs.FileInfo) fs.FileInfo {
	if p.data == nil {
		return link
	}
	return renamedInfo{p.data, link.Name()}
}

type renamedInfo struct {
	fs.FileInfo
	name string
}

func (i renamedInfo) Name() string { return i.name }

// viewDir is an open directory of a [view].
type viewDir struct {
	file
	view *view
	path string
}

func (d viewDir) ReadPage() ([]fs.FileInfo, error) {
	infos, err := d.file.ReadPage()
	if err != nil {
		return nil, err
	}
	if infos, err = d.exclude(infos); err != nil {
		return nil, err
	}
	var g errgroup.Group
	g.SetLimit(concurrentLinks)
	for i, info := range infos {
		if info.Mode()&fs.ModeSymlink != 0 {
			g.Go(func() error {
				infos[i] = d.replaceLink(info)
				return nil
			})
		}
	}
	return infos, g.Wait()
}

func (d viewDir) exclude(infos []fs.FileInfo) ([]fs.FileInfo, error) {
	infos = slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return new(filetree.Attr(info)).IsAttached() })
	if len(d.view.links.excluded) == 0 {
		return infos, nil
	}
	dir, err := d.view.links.resolveDir(d.path)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(infos, func(info fs.FileInfo) bool {
		if !slices.Contains(d.view.links.excluded, filetree.Join(dir, info.Name())) {
			return false
		}
		d.view.note(func(p *Progress) { p.Excluded = strings.TrimPrefix(p.Excluded+", "+d.quote(info), ", ") })
		return true
	}), nil
}

func (d viewDir) replaceLink(link fs.FileInfo) fs.FileInfo {
	plan, _ := d.view.links.plan(path.Join(d.path, link.Name())) // the copy fails, and names the link
	d.view.note(func(p *Progress) {
		if plan.data != nil {
			p.FollowedLinks++
		} else if plan.broken {
			p.BrokenLinks, p.BrokenLink = p.BrokenLinks+1, cmp.Or(p.BrokenLink, d.quote(link))
		}
	})
	return plan.apply(link)
}

func (d viewDir) quote(info fs.FileInfo) string {
	return filetree.Quote(strings.TrimPrefix(path.Join(d.path, info.Name()), filetree.Join(d.view.links.top, "")))
}
