package stage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SourcePlan is what processes need in order to read the same [Source]. It is opaque to callers, survives a round trip
// through JSON, and holds no credentials.
type SourcePlan struct {
	Route transfer.Route
	Proof store.Proof
	Top   posix.Ino // of a directory, on the host that has made the plan
}

// PlanSource inspects the external side of a stage-in. Its errors do not name that.
func PlanSource(ctx context.Context, s Spec) (p SourcePlan, err error) {
	p.Route, err = planStageIn(ctx, s)
	if err != nil {
		return p, err
	}
	src, _, err := p.Route.OpenSource()
	if err != nil {
		return p, err
	}

	p.Proof, err = src.Identify(ctx)
	if err != nil || s.IsS3() {
		return p, err
	}
	top, err := src.Stat(ctx, ".")
	p.Top = top.Inode.Ino
	return p, err
}

// Dir returns the directory in BenchFS that corresponds to the top of the source.
func (p SourcePlan) Dir() string { return string(p.Route.Dir) }

// Open uses this process's user and AWS credentials. The result need not be closed.
func (p SourcePlan) Open() (*Source, error) {
	src, view, err := p.Route.OpenSource()
	if err != nil {
		return nil, err
	}

	s := &Source{plan: p, src: src, view: view}
	s.tree, _ = src.(*store.Tree)
	s.bucket, _ = src.(*store.Bucket)
	return s, nil
}

// Source gives random access to what a stage-in would copy, and to nothing else, whichever paths it is asked for. Those
// are relative, and "." is the top. It is safe for concurrent use.
type Source struct {
	plan   SourcePlan
	src    store.Store
	bucket *store.Bucket // src, or nil
	tree   *store.Tree   // src, or nil
	view   *links.View   // of tree

	dirs   sync.Map      // set of the paths that are known to be directories
	public sync.Map      // results of isPublic
	top    atomic.Uint64 // the inode number on this host, where that differs from the plan's
}

// Probe verifies that this host sees the same source as the one that has made the plan.
func (s *Source) Probe(ctx context.Context) error { return s.src.Probe(ctx, s.plan.Proof) }

// Explain returns the errno for a failure, and a message that names the file at the source. ESTALE means that it has
// changed since it was listed, and EIO that a retry may succeed.
func (s *Source) Explain(name string, err error) (syscall.Errno, string) {
	where := filetree.Quote(strings.TrimSuffix(filetree.Join(s.plan.Route.Source.String(), name), "/."))
	switch {
	case store.IsStale(err):
		return syscall.ESTALE, where + ": changed or removed since it was attached"
	case store.IsDenied(err):
		return syscall.EACCES, where + ": " + store.DescribeError(err)
	}
	return syscall.EIO, where + ": " + store.DescribeError(err)
}

// List returns the entries of a directory, sorted by name. It omits special files, and keys that are not file names. A
// large directory takes minutes, so it calls progress after each page.
func (s *Source) List(ctx context.Context, dir string, progress func()) ([]wire.SourceEntry, error) {
	list, listErr := s.listUnsorted(ctx, dir, progress)

	// This is needed after success too. A bare mount point lists as empty, and that would be cached for the whole job.
	if err := s.checkMounted(ctx); err != nil {
		return nil, err
	}
	if listErr != nil {
		return nil, listErr
	}

	// An object hides a prefix of the same name, as in Find. S_IFREG is greater than S_IFDIR.
	slices.SortFunc(list, func(a, b wire.SourceEntry) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), cmp.Compare(b.Mode, a.Mode))
	})
	return slices.CompactFunc(list, func(a, b wire.SourceEntry) bool { return a.Name == b.Name }), nil
}

func (s *Source) listUnsorted(ctx context.Context, dir string, progress func()) (list []wire.SourceEntry, err error) {
	if err := s.checkDir(ctx, dir); err != nil {
		return nil, err
	}

	var entryErr error
	add := func(e store.Entry, followed bool) {
		if entryErr == nil && s.isListed(dir, e.Path) {
			list, entryErr = s.appendEntry(list, e, followed)
		}
	}

	switch {
	case s.bucket != nil:
		err = s.bucket.List(ctx, dir, func(page []store.Entry) {
			progress()
			for _, e := range page {
				add(e, false)
			}
		})
	case s.plan.Route.Only != "": // its directory may be huge, or unreadable
		return s.find(ctx, string(s.plan.Route.Only))
	default:
		err = s.tree.ListInfos(ctx, dir, func(infos []fs.FileInfo) {
			progress()
			for _, info := range infos {
				add(store.NewEntry(path.Join(dir, info.Name()), info), links.IsFollowed(info))
			}
		})
	}
	return list, cmp.Or(err, entryErr)
}

// Find returns the part of the listing that has this path: one entry or none.
func (s *Source) Find(ctx context.Context, name string) ([]wire.SourceEntry, error) {
	found, err := s.find(ctx, name)
	if store.IsMissing(err) {
		return nil, s.checkMounted(ctx)
	}
	return found, err
}

func (s *Source) find(ctx context.Context, name string) ([]wire.SourceEntry, error) {
	if err := s.checkPath(ctx, name); err != nil {
		return nil, err
	}

	if s.bucket != nil {
		e, err := s.bucket.Find(ctx, name)
		if err != nil {
			return nil, err
		}
		return s.appendEntry(nil, e, false)
	}

	info, err := s.view.Lstat(s.tree.Join(name))
	if err != nil {
		return nil, err
	}
	return s.appendEntry(nil, store.NewEntry(name, info), links.IsFollowed(info))
}

// Read fills p, which has b.Len bytes, with a range of the version of a file that b names.
func (s *Source) Read(ctx context.Context, b *wire.Blob, p []byte) error {
	err := s.checkPath(ctx, b.Path)
	if err == nil {
		e := &store.Entry{Path: b.Path, Size: b.Size, Version: b.Version}
		err = s.src.Read(ctx, e, store.Span{Off: b.Off, Len: b.Len}, func(off int64, segment []byte) error {
			copy(p[off-b.Off:], segment)
			return nil
		})
	}
	if err == nil {
		return nil
	}

	// A file that is gone fails for good, but another host may still have the mount.
	mountErr := s.checkMounted(ctx)
	return cmp.Or(mountErr, err)
}

var errUnmounted = errors.New("the source directory has been unmounted, removed or replaced")

// checkMounted tells a host that has lost the source's file system from a source that has lost files.
func (s *Source) checkMounted(ctx context.Context) error {
	if s.tree == nil {
		return nil
	}

	top, err := s.tree.Stat(ctx, ".")
	if store.IsMissing(err) {
		return errUnmounted
	}
	if err != nil {
		return err
	}
	if top.Inode.Ino == s.plan.Top || uint64(top.Inode.Ino) == s.top.Load() {
		return nil
	}

	// Some file systems number their inodes differently on each host. The probe works for those too, but only until
	// the top changes, so its result is remembered.
	if s.Probe(ctx) != nil {
		return errUnmounted
	}
	s.top.Store(uint64(top.Inode.Ino))
	return nil
}

// isListed reports whether the listing of dir can have an entry with this path.
func (s *Source) isListed(dir, name string) bool {
	r := &s.plan.Route
	isSelected := r.Only == "" || name == string(r.Only)
	return store.IsChild(dir, name) && isSelected && !slices.Contains(r.Omit, store.RawString(name))
}

// checkPath refuses a path that no listing leads to.
func (s *Source) checkPath(ctx context.Context, name string) error {
	// Any user of the cluster can send a path, and this process reads it with its own rights. Each ancestor is
	// therefore checked too, which rules out a symlink that the view keeps, such as one to a parent of the source.
	dir := path.Dir(name)
	if path.IsAbs(name) || !s.isListed(dir, name) {
		return syscall.ENOENT
	}
	if err := s.checkDir(ctx, dir); err != nil || s.tree == nil {
		return err
	}

	realDir, err := s.view.Resolver.ResolveDir(s.tree.Join(dir))
	if err != nil {
		return err
	}
	if slices.Contains(s.view.Resolver.Excluded, path.Join(realDir, path.Base(name))) {
		return syscall.ENOENT
	}
	return nil
}

func (s *Source) checkDir(ctx context.Context, dir string) error {
	if _, known := s.dirs.Load(dir); known || dir == "." {
		return nil
	}
	if err := s.checkPath(ctx, dir); err != nil || s.tree == nil {
		return err
	}

	e, err := s.tree.Stat(ctx, dir)
	if err != nil {
		return err
	}
	if !e.Mode.IsDir() {
		return syscall.ENOTDIR
	}
	s.dirs.Store(dir, true)
	return nil
}

// appendEntry adds e unless it cannot be attached. followed says that it takes the place of a symlink.
func (s *Source) appendEntry(list []wire.SourceEntry, e store.Entry, followed bool) ([]wire.SourceEntry, error) {
	if e.IsSpecial() || store.IsTemp(e.Path) || len(e.Name()) > posix.NameMax {
		return list, nil
	}
	out := wire.SourceEntry{Name: e.Name(), Mode: s.choosePerm(e, followed), Mtime: e.Mtime}

	// List and Find must agree, but only a listing of S3 has fractions of a second.
	if s.bucket != nil {
		out.Mtime -= out.Mtime % posix.Time(time.Second)
	}

	switch {
	case e.Mode.IsDir():
		out.Mode |= syscall.S_IFDIR | 0o100
	case e.IsSymlink() && s.tree != nil:
		target, err := s.view.Readlink(s.tree.Join(e.Path))
		if err != nil {
			return nil, err
		}
		out.Mode = syscall.S_IFLNK | 0o777
		out.Size = int64(len(target))
		out.Version = target
	default:
		out.Mode |= syscall.S_IFREG
		out.Size = e.Size
		out.Version = e.Version
	}
	return append(list, out), nil
}

// choosePerm returns permissions that give no user more access than the source does.
func (s *Source) choosePerm(e store.Entry, followed bool) posix.Mode {
	// The entry will belong to the user who reads the source, so the source itself decides on that user's access.
	perm := posix.Mode(e.Mode.Perm())
	owner := perm&0o700 | 0o600

	// A user who plants a link in a shared source must not gain a file that only its directory protects.
	if followed {
		target, err := s.view.Resolver.ResolvePath(s.tree.Join(e.Path))
		if err != nil || !s.isPublic(path.Dir(target)) {
			return owner
		}
	}

	// The entry will have another group, so the group and all others get only the rights that both have.
	shared := perm & (perm >> 3) & 0o7
	return owner | shared<<3 | shared
}

// isPublic reports whether all users may enter a local directory and its ancestors.
func (s *Source) isPublic(dir string) bool {
	if public, known := s.public.Load(dir); known {
		return public.(bool)
	}

	info, err := os.Stat(dir)
	public := err == nil && info.Mode()&0o11 == 0o11 && (dir == "/" || s.isPublic(path.Dir(dir)))
	s.public.Store(dir, public)
	return public
}
