package round

import (
	"cmp"
	"io/fs"
	"maps"
	"path"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// snapshotView shows BenchFS to the resolver of symlinks: the watched trees as a snapshot has them, and the rest as it
// is now. Its paths are absolute, and have no symlinks before their last component.
type snapshotView struct {
	live    *client.FS
	tree    *plan.Tree
	roots   map[string]*plan.Node // nil for one that is absent
	lacking map[string]bool       // paths that are needed, but outside the trees
}

func newSnapshotView(live *client.FS, tree *plan.Tree, roots []string) *snapshotView {
	v := &snapshotView{live: live, tree: tree, roots: map[string]*plan.Node{}, lacking: map[string]bool{}}
	for i, root := range roots {
		v.roots[root] = tree.Root(i)
	}
	return v
}

// find returns the inode at a path, or nil, and whether the path is within the trees.
func (v *snapshotView) find(name string) (_ *plan.Node, isWatched bool) {
	if n, ok := v.roots[name]; ok || name == "/" {
		return n, ok
	}

	dir, isWatched := v.find(path.Dir(name))
	if dir == nil {
		return nil, isWatched
	}
	return dir.Child(path.Base(name)), true
}

// require is like find, but notes a path that the next snapshot has to include.
func (v *snapshotView) require(name string) *plan.Node {
	n, isWatched := v.find(name)
	if !isWatched {
		v.lacking[name] = true
	}
	return n
}

// extendRoots appends the lacking paths that roots does not have yet.
func (v *snapshotView) extendRoots(roots []string) []string {
	for _, root := range roots {
		delete(v.lacking, root)
	}
	return append(roots, slices.Sorted(maps.Keys(v.lacking))...)
}

func (v *snapshotView) Readlink(name string) (string, error) {
	n, isWatched := v.find(name)
	switch {
	case !isWatched:
		// No snapshot has the entries of an attachment. A read-only one gives this error by itself.
		if dir, err := v.live.Lstat(path.Dir(name)); err == nil && new(filetree.Attr(dir)).IsAttached() {
			return "", syscall.EREMOTE
		}
		return v.live.Readlink(name)
	case n == nil:
		return "", syscall.ENOENT
	case !n.Attr.Mode.IsSymlink():
		return "", syscall.EINVAL
	}
	return n.Target, nil
}

// Lstat only serves to decide whether a link is followed. What is copied then comes from a snapshot.
func (v *snapshotView) Lstat(name string) (fs.FileInfo, error) { return v.live.Lstat(name) }

// source is the directory or file of a plain stage-out as its copy will be: with each symlink kept, rewritten or
// replaced by its target. Its paths are relative to dir.
type source struct {
	view      *snapshotView
	resolver  *links.Resolver
	dir       string                // absolute, as the user has spelled it
	top       *plan.Node            // the directory, or the only file
	only      string                // the name of that file, or ""
	links     map[string]sourceLink // the symlinks that are not copied as they are
	counts    transfer.Tally        // of links, and the totals
	xattrDirs []string              // absolute paths of the directories below the top that have extended attributes
	err       error
}

// sourceLink is a symlink that is rewritten or followed.
type sourceLink struct {
	original *plan.Node
	copied   *plan.Node
	resolved string // the absolute path of copied if the link is followed, or ""
}

// newSource is valid only if the view lacks nothing afterwards.
func newSource(o *output, view *snapshotView) *source {
	s := &source{view: view, dir: o.spec.Path, links: map[string]sourceLink{}}
	s.resolver = &links.Resolver{FS: view, Top: s.dir, InCluster: true, Mounts: o.listMounts()}

	resolved := s.dir
	if s.dir != "/" {
		resolved, s.err = s.resolver.ResolvePath(s.dir)
	}
	if s.err != nil {
		return s
	}

	s.top = view.require(resolved)
	switch {
	case s.top == nil:
		s.err = syscall.ENOENT
	case s.top.Attr.IsAttached():
		s.err = syscall.EREMOTE
	case s.top.Attr.Mode.IsDir():
		s.resolveLinks(".", s.top)
	case s.top.Attr.Mode.IsRegular():
		s.count(s.top)
		s.only = path.Base(s.dir)
		s.dir = path.Dir(s.dir)
	default:
		s.err = syscall.ENOTDIR
	}
	return s
}

// resolveLinks decides on the symlinks below a directory, and takes note of what else is there.
func (s *source) resolveLinks(dir string, n *plan.Node) {
	for name, child := range n.Children() {
		if child.Attr.Mode.IsSymlink() {
			child = s.resolveLink(path.Join(dir, name), child)
		}
		if !child.Attr.Mode.IsDir() {
			s.count(child)
			continue
		}
		if child.Attr.HasXattrs {
			s.xattrDirs = append(s.xattrDirs, path.Join(s.dir, dir, name))
		}
		s.resolveLinks(path.Join(dir, name), child)
	}
}

func (s *source) count(n *plan.Node) {
	s.counts.Update(func(p *transfer.Progress) {
		if n.Attr.Mode.IsRegular() {
			p.TotalFiles++
			p.TotalBytes += n.Attr.Size
		} else if n.Attr.Mode.IsSymlink() {
			p.TotalFiles++
		}
	})
}

// resolveLink returns the inode that is copied for a symlink.
func (s *source) resolveLink(name string, link *plan.Node) *plan.Node {
	decision, err := s.resolver.Plan(path.Join(s.dir, name))
	s.err = cmp.Or(s.err, err)
	s.counts.AddLink(name, decision)

	if decision.Data != nil {
		if n := s.view.require(decision.Resolved); n != nil {
			s.links[name] = sourceLink{original: link, copied: n, resolved: decision.Resolved}
			return n
		}
	}

	if decision.Target != "" && decision.Target != link.Target {
		rewritten := &plan.Node{Inode: link.Inode}
		rewritten.Target = decision.Target
		rewritten.Attr.Size = int64(len(decision.Target))
		s.links[name] = sourceLink{original: link, copied: rewritten}
	}
	return link
}

// listSeedDirs returns the directories in which stage-ins may have recorded files of s, parents first.
func (s *source) listSeedDirs() []string {
	dirs := []string{s.dir}
	for dirs[0] != path.Dir(dirs[0]) {
		dirs = slices.Insert(dirs, 0, path.Dir(dirs[0]))
	}
	return append(dirs, s.xattrDirs...)
}

// listPaths returns the paths at which the source shows an inode.
func (s *source) listPaths(ino posix.Ino) (paths []string) {
	n := s.view.tree.Find(ino)
	if n == nil {
		return nil
	}

	for _, name := range n.ListPaths(s.top) {
		paths = append(paths, path.Join(s.only, name))
	}
	for at, link := range s.links {
		if link.resolved != "" {
			for _, name := range n.ListPaths(link.copied) {
				paths = append(paths, path.Join(at, name))
			}
		}
	}
	return paths
}
