package oldstage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"net/http"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SourcePlan is what processes need in order to read the same [Source]. It is opaque to callers, survives a round trip
// through JSON, and holds no credentials.
type SourcePlan struct {
	Route  route
	Marker entry
	Top    posix.Ino // of a directory
}

// PlanSource inspects the external side of a stage-in.
func PlanSource(ctx context.Context, s Spec) (p SourcePlan, err error) {
	var x executor
	if p.Route, err = x.planExternal(ctx, s); err != nil {
		return p, err
	}
	external, err := x.openExternal(p.Route, false)
	if err == nil {
		p.Marker, _, err = external.placeMarker(ctx, false)
	}
	if t, ok := external.(*tree); ok && err == nil {
		var top entry
		top, err = t.stat(ctx, entry{Path: "."})
		p.Top = top.id.ino
	}
	return p, err
}

// Dir returns the directory in BenchFS that corresponds to the top of the source.
func (p SourcePlan) Dir() string { return string(p.Route.Path) }

// Source gives random access to what a stage-in would copy, and to nothing else, whichever paths it is asked for. Those
// are relative, and "." is the top. It is safe for concurrent use.
type Source struct {
	plan   SourcePlan
	store  store
	dirs   sync.Map      // set of the paths that are known to be directories
	public sync.Map      // results of isPublic
	top    atomic.Uint64 // the inode number on this host, where that differs from the plan's
}

// Open uses this process's user and AWS credentials.
func (p SourcePlan) Open() (*Source, error) {
	external, err := (&executor{note: func(func(*Progress)) {}}).openExternal(p.Route, false)
	return &Source{plan: p, store: external}, err
}

// Probe verifies that this host sees the same source as the one that has made the plan.
func (s *Source) Probe(ctx context.Context) error { return s.store.probe(ctx, s.plan.Marker) }

var errUnmounted = errors.New("the source directory has been unmounted, removed or replaced")

// checkMounted tells a host that has lost the source's file system from a source that has lost files.
func (s *Source) checkMounted(ctx context.Context) error {
	if s.plan.Route.isS3() {
		return nil
	}
	top, err := s.store.stat(ctx, entry{Path: "."})
	switch ino := top.id.ino; {
	case isMissing(err):
		return errUnmounted
	case err != nil, ino == s.plan.Top, uint64(ino) == s.top.Load():
		return err
	case s.Probe(ctx) != nil:
		return errUnmounted
	}
	s.top.Store(uint64(top.id.ino))
	return nil
}

// Explain returns the errno for a failure, and a message that names the file at the source. ESTALE means that it has
// changed since it was listed, and EIO that a retry may succeed.
func (s *Source) Explain(name string, err error) (syscall.Errno, string) {
	where := filetree.Quote(strings.TrimSuffix(filetree.Join(string(s.plan.Route.External), name), "/."))
	switch status := minio.ToErrorResponse(err).StatusCode; {
	case err == errChanged, isMissing(err), status == http.StatusRequestedRangeNotSatisfiable:
		return syscall.ESTALE, where + ": changed or removed since it was attached"
	case errors.Is(err, fs.ErrPermission), status == http.StatusForbidden:
		return syscall.EACCES, where + ": " + describeError(err)
	}
	return syscall.EIO, where + ": " + describeError(err)
}

func isMissing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) ||
		minio.ToErrorResponse(err).StatusCode == http.StatusNotFound
}

// checkPath refuses a path that no listing leads to, such as one through a symlink to a parent of the source.
func (s *Source) checkPath(ctx context.Context, name string) error {
	r, dir := s.plan.Route, path.Dir(name)
	if !isChild(dir, name) || path.IsAbs(name) || r.Only != "" && name != string(r.Only) {
		return syscall.ENOENT
	} else if err := s.checkDir(ctx, dir); err != nil || r.isS3() {
		return err
	}
	t := s.store.(*tree)
	links := t.fs.(*view).links
	resolved, err := links.resolveDir(t.join(dir))
	if slices.Contains(links.excluded, path.Join(resolved, path.Base(name))) {
		return syscall.ENOENT
	}
	return err
}

func (s *Source) checkDir(ctx context.Context, dir string) error {
	if _, known := s.dirs.Load(dir); known || dir == "." {
		return nil
	} else if err := s.checkPath(ctx, dir); err != nil || s.plan.Route.isS3() {
		return err
	} else if e, err := s.store.stat(ctx, entry{Path: rawString(dir)}); err != nil {
		return err
	} else if !e.Mode.IsDir() {
		return syscall.ENOTDIR
	}
	s.dirs.Store(dir, true)
	return nil
}

// List returns the entries of a directory, sorted by name. It omits special files, and keys that are not file names.
// A large directory takes minutes, so it calls progress after each page.
func (s *Source) List(ctx context.Context, dir string, progress func()) ([]wire.SourceEntry, error) {
	list, err := s.list(ctx, dir, progress)
	return list, cmp.Or(s.checkMounted(ctx), err) // a bare mount point lists as empty
}

func (s *Source) list(ctx context.Context, dir string, progress func()) (list []wire.SourceEntry, err error) {
	if err := s.checkDir(ctx, dir); err != nil {
		return nil, err
	}
	listErr := s.store.list(ctx, dir, func(page []entry) {
		progress()
		for _, e := range page {
			if err == nil && isChild(dir, e.path()) {
				list, err = s.appendEntry(list, e)
			}
		}
	})
	if listErr != nil {
		return nil, listErr
	}
	slices.SortFunc(list, func(a, b wire.SourceEntry) int {
		if a.Name == b.Name { // an object hides a prefix of the same name, as in Find
			return int(b.Mode) - int(a.Mode)
		}
		return strings.Compare(a.Name, b.Name)
	})
	return slices.CompactFunc(list, func(a, b wire.SourceEntry) bool { return a.Name == b.Name }), err
}

// Find returns the part of the listing that has this path: one entry or none.
func (s *Source) Find(ctx context.Context, name string) ([]wire.SourceEntry, error) {
	e, err := entry{Path: rawString(name)}, s.checkPath(ctx, name)
	if b, ok := s.store.(*bucket); ok && err == nil {
		e, err = b.find(ctx, e)
	} else if err == nil {
		e, err = s.store.stat(ctx, e)
	}
	if isMissing(err) {
		return nil, s.checkMounted(ctx)
	} else if err != nil {
		return nil, err
	}
	return s.appendEntry(nil, e)
}

// find is like stat, but also recognizes a directory, and returns only what a listing would.
func (b *bucket) find(ctx context.Context, e entry) (entry, error) {
	o, err := b.s3.StatObject(ctx, b.name, b.key(e), minio.StatObjectOptions{})
	if isMissing(err) || err == nil && o.Size == 0 {
		below := &bucket{s3: b.s3, name: b.name, prefix: b.key(e) + "/"}
		if found, err := below.hasObjects(ctx); found || err != nil {
			return entry{Path: e.Path, Mode: fs.ModeDir | 0o755}, err
		}
	}
	return entry{Path: e.Path, Mode: 0o644, Size: o.Size, Mtime: posix.TimeOf(o.LastModified), Version: o.ETag}, err
}

// appendEntry gives the group and others only the rights that both have, since the entry will not have the group that
// it has at the source. Whether its new owner may read it is for the source to decide.
func (s *Source) appendEntry(list []wire.SourceEntry, e entry) (_ []wire.SourceEntry, err error) {
	perm := posix.Mode(e.Mode.Perm())
	out := wire.SourceEntry{Name: e.name(), Mode: 0o600 | perm&0o700 | perm&(perm>>3)&7*0o11, Mtime: e.Mtime}
	t, isTree := s.store.(*tree)
	if e.followed {
		target, err := t.fs.(*view).links.resolvePath(t.join(e.path()))
		if err != nil || !s.isPublic(path.Dir(target)) {
			out.Mode &= 0o700
		}
	}
	if !isTree {
		out.Mtime -= out.Mtime % posix.Time(time.Second) // only listings have fractions
	}
	switch {
	case e.isSpecial() || isTemp(e.path()) || len(out.Name) > posix.NameMax:
		return list, nil
	case e.Mode.IsDir():
		out.Mode |= syscall.S_IFDIR | 0o100
	case e.isSymlink() && isTree:
		out.Version, err = t.fs.Readlink(t.join(e.path()))
		out.Mode, out.Size = syscall.S_IFLNK|0o777, int64(len(out.Version))
	default:
		out.Mode, out.Size, out.Version = out.Mode|syscall.S_IFREG, e.Size, e.Version
	}
	return append(list, out), err
}

// isPublic reports whether all users may enter a directory outside the source. A user who plants a link in a shared
// source could otherwise read the private files of the user who has attached it.
func (s *Source) isPublic(dir string) bool {
	public, known := s.public.Load(dir)
	if !known {
		info, err := os.Stat(dir)
		public = err == nil && info.Mode()&0o11 == 0o11 && (dir == "/" || s.isPublic(path.Dir(dir)))
		s.public.Store(dir, public)
	}
	return public.(bool)
}

// Read fills p, which has b.Len bytes, with a range of the version of a file that b names.
func (s *Source) Read(ctx context.Context, b *wire.Blob, p []byte) error {
	err := s.read(ctx, b, p)
	if err != nil {
		return cmp.Or(s.checkMounted(ctx), err)
	}
	return nil
}

func (s *Source) read(ctx context.Context, b *wire.Blob, p []byte) error {
	if err := s.checkPath(ctx, b.Path); err != nil {
		return err
	}
	e := &entry{Path: rawString(b.Path), Size: b.Size, Version: b.Version}
	return s.store.read(ctx, e, span{b.Off, b.Len}, func(off int64, segment []byte) error {
		copy(p[off-b.Off:], segment)
		return nil
	})
}
