package stage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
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

	IsPrivate     bool // see JobPaths
	IsDestination bool // see PlanDestination
}

// PlanSource inspects the external side of a stage-in. Its errors do not name that.
func PlanSource(ctx context.Context, s Spec) (p SourcePlan, err error) {
	p.IsPrivate = s.Job != nil && s.Job.IsPrivate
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

	if p.IsDestination && view != nil {
		src = p.openDestinationDir()
	}

	s := &Source{plan: p, src: src, view: view}
	s.tree, _ = src.(*dir.Tree)
	s.bucket, _ = src.(*s3.Bucket)
	s.omissions.named = map[error]map[string]bool{}
	if view != nil {
		view.OnExclude = func(name string) { s.warnOmitted(name, errJobFile) }
	}
	return s, nil
}

// Source gives random access to what a stage-in would copy, and to nothing else, whichever paths it is asked for. Those
// are relative, and "." is the top. It is safe for concurrent use.
type Source struct {
	// Warn, if set before the first use, gets a line that names an entry which is left out.
	Warn      func(line string)
	omissions omissions

	plan   SourcePlan
	src    store.Store
	bucket *s3.Bucket  // src, or nil
	tree   *dir.Tree   // src, or nil
	view   *links.View // of tree

	dirs   sync.Map      // set of the paths that are known to be directories
	public sync.Map      // results of isPublic
	top    atomic.Uint64 // the inode number on this host, where that differs from the plan's
}

// Probe verifies that this host sees the same source as the one that has made the plan.
func (s *Source) Probe(ctx context.Context) error { return s.src.Probe(ctx, s.plan.Proof) }

// Explain returns the errno for a failure, and a message that names the file at the source. ESTALE means that it has
// changed since it was listed, and EIO that a retry may succeed.
func (s *Source) Explain(name string, err error) (syscall.Errno, string) {
	where := s.quotePath(name)
	switch {
	case errors.Is(err, errUnlistedLink), errors.Is(err, store.ErrCorrupt):
		return syscall.ESTALE, where + ": " + err.Error()
	case store.IsStale(err) && s.plan.IsDestination:
		return syscall.ESTALE, where + ": changed or removed since it was drained or restored; " +
			"put it back with its old modification time, or run the job again to use the destination as it is now"
	case store.IsStale(err):
		return syscall.ESTALE, where + ": changed or removed since it was attached"
	case store.IsDenied(err):
		return syscall.EACCES, where + ": " + store.DescribeError(err)
	}
	return syscall.EIO, where + ": " + store.DescribeError(err)
}

// quotePath does not clean the name, whose flaw may be just that.
func (s *Source) quotePath(name string) string {
	if name == "." {
		return filetree.Quote(s.plan.Route.Source.String())
	}
	return filetree.Quote(filetree.Join(s.plan.Route.Source.String(), name))
}

// Scan passes the entries of a directory to visit, in no order. It calls visit for each page of the source, possibly
// without entries. After a failed request to S3 it continues at that page if retry, which may be nil, returns true.
func (s *Source) Scan(ctx context.Context, dir string, retry func(error) bool, visit func([]wire.SourceEntry)) error {
	listErr := s.list(ctx, dir, visit, func(err error) bool { return retry != nil && retry(err) })

	// This is needed after success too. A bare mount point lists as empty, and that would be cached for the whole job.
	mountErr := s.checkMounted(ctx)
	return cmp.Or(mountErr, listErr)
}

func (s *Source) list(ctx context.Context, dir string, visit func([]wire.SourceEntry), retry func(error) bool) error {
	err := s.checkDir(ctx, dir)
	if err != nil {
		return err
	}

	var page []wire.SourceEntry
	var entryErr error
	add := func(e store.Entry, followed bool) {
		if entryErr == nil && s.isSelected(e.Path) && s.admit(ctx, dir, e) {
			page, entryErr = s.appendEntry(page, e, followed)
		}
	}
	flush := func() {
		visit(page)
		page = nil
	}

	switch {
	case s.plan.Route.Only != "": // its directory may be huge, or unreadable
		page, err = s.find(ctx, string(s.plan.Route.Only))
		flush()
	case s.bucket != nil:
		err = s.bucket.ListComplete(ctx, dir, func(entries []store.Entry) {
			page = slices.Grow(page, len(entries))
			for _, e := range entries {
				add(e, false)
			}
			flush()
		}, retry)
	default:
		err = s.tree.ListInfos(ctx, dir, func(infos []fs.FileInfo) {
			for _, info := range infos {
				add(store.NewEntry(path.Join(dir, info.Name()), info), links.IsFollowed(info))
			}
			flush()
		})
	}
	return cmp.Or(err, entryErr)
}

// admit reports whether a stage-in would copy an entry of dir, and otherwise names it.
func (s *Source) admit(ctx context.Context, dir string, e store.Entry) bool {
	reason := store.CheckListed(dir, e)
	if reason == nil {
		reason = checkShown(ctx, &s.plan.Route, s.src, e)
	}
	if reason == nil {
		return true
	}

	if e.Mode.IsDir() {
		e.Path += "/"
	}
	s.warnOmitted(e.Path, reason)
	return false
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
		if err != nil || !s.admit(ctx, path.Dir(name), e) {
			return nil, err
		}
		return s.appendEntry(nil, e, false)
	}

	info, err := s.view.Lstat(s.tree.Join(name))
	if err != nil {
		return nil, err
	}
	e := store.NewEntry(name, info)
	if !s.admit(ctx, path.Dir(name), e) {
		return nil, nil
	}
	return s.appendEntry(nil, e, links.IsFollowed(info))
}

var errUnlistedLink = errors.New("a symbolic link that was listed as a file, " +
	"since its directory lacks the folder marker of BenchFS; stage it in instead")

// Read fills p, which has b.Len bytes, with a range of the version of a file that b names.
func (s *Source) Read(ctx context.Context, b *wire.Blob, p []byte) error {
	e, err := s.parseBlob(ctx, b)
	if _, sums := ParseStubVersion(b.Version); err == nil && s.plan.IsDestination && sums != "" {
		err = s.readVerified(ctx, e, sums, p, b.Off)
	} else if err == nil {
		err = s.src.Read(ctx, e, store.Span{Off: b.Off, Len: b.Len}, func(off int64, segment []byte) error {
			if e.IsSymlink() {
				return errUnlistedLink
			}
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

// parseBlob returns the file that b is a range of, or why that may not be read.
func (s *Source) parseBlob(ctx context.Context, b *wire.Blob) (*store.Entry, error) {
	if s.plan.IsDestination {
		return parseStubBlob(b)
	}

	e := &store.Entry{Path: b.Path, Size: b.Size}
	e.UnpackVersion(b.Version)
	return e, s.checkPath(ctx, b.Path)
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

// isSelected reports whether the route includes a path.
func (s *Source) isSelected(name string) bool {
	r := &s.plan.Route
	return (r.Only == "" || name == string(r.Only)) && !slices.Contains(r.Omit, store.RawString(name))
}

// checkPath refuses a path that no listing leads to.
func (s *Source) checkPath(ctx context.Context, name string) error {
	// Any user of the cluster can send a path, and this process reads it with its own rights. Each ancestor is
	// therefore checked too, which rules out a symlink that the view keeps, such as one to a parent of the source.
	dir := path.Dir(name)
	if path.IsAbs(name) || !store.IsChild(dir, name) || !s.isSelected(name) {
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
	if err := s.checkPath(ctx, dir); err != nil {
		return err
	}
	if checkShown(ctx, &s.plan.Route, s.src, store.NewImpliedDir(dir)) != nil {
		return syscall.ENOENT
	}
	if s.tree == nil {
		return nil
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

// impliedDirTime is the mtime of a prefix that has none. It is the same in all jobs, since programs key caches by
// mtimes, and later than 1980, before which a zip file has no dates.
var impliedDirTime = posix.TimeOf(time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC))

// appendEntry adds an entry that has been admitted. followed says that it takes the place of a symlink.
func (s *Source) appendEntry(list []wire.SourceEntry, e store.Entry, followed bool) ([]wire.SourceEntry, error) {
	if e.IsSymlink() && s.tree != nil {
		target, err := s.view.Readlink(s.tree.Join(e.Path))
		if err != nil {
			return nil, err
		}
		e.Target = target
	}

	out := wire.SourceEntry{Name: e.Name(), Mode: s.choosePerm(e, followed), Mtime: e.Mtime}
	switch {
	case e.Mode.IsDir():
		out.Mode |= syscall.S_IFDIR
		if e.Implied {
			out.Mtime = impliedDirTime
		}
	case e.IsSymlink():
		out.Mode = syscall.S_IFLNK | 0o777
		out.Size = int64(len(e.Target))
		out.Version = e.Target
	default:
		out.Mode |= syscall.S_IFREG
		out.Size = e.Size
		out.Version = e.PackVersion()
	}
	return append(list, out), nil
}

// choosePerm returns the permissions of the source. Where the tree can be shared, it ensures that they give no user
// more access than the source does.
func (s *Source) choosePerm(e store.Entry, followed bool) posix.Mode {
	perm := posix.Mode(e.Mode.Perm())
	if s.plan.IsPrivate {
		return perm
	}

	// The entry will belong to the user who reads the source, so the source itself decides on that user's access.
	owner := perm&0o700 | 0o600
	if e.Mode.IsDir() {
		owner |= 0o100
	}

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
