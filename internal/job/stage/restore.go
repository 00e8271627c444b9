package stage

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"sync"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// RestoreOptions are the settings of [Restore]. All are optional.
type RestoreOptions struct {
	Workers []transfer.Worker       // as for [Run]
	Report  func(transfer.Progress) // as for [Run]

	// Omit has paths at the drain's destination that are not part of the drained state.
	Omit []string

	// TakeOver gets the stored path of each directory below the top, concurrently, and may change it before it is read.
	// It reports whether the directory has a work area of its own, which is then left out.
	TakeOver func(ctx context.Context, dir string) (hasArea bool, err error)

	// Record gets each file and directory that has been restored, including the top ".", serially and in no order. The
	// path and the stable version are those at the drain's destination, and the attributes are the final ones in
	// BenchFS. The version of a prefix without attributes is empty.
	Record func(path, version string, a posix.Attr)
}

// Restore copies the destination of a drain into its directory in BenchFS, exactly: with hard links, FIFOs and sockets,
// with symlinks as they are, and with all modes and mtimes, also those of the top. It leaves out the work area, devices
// and the job's own files. Resuming and errors are as for [Run].
//
// The caller must have claimed and recovered the destination, so that it has a work area and does not change.
func Restore(ctx context.Context, fsys *client.FS, spec Spec, o RestoreOptions) (transfer.Progress, error) {
	r := &restorer{options: o, groups: map[linkGroup][]store.Entry{}}
	stopReports := r.tally.StartReports(o.Report)
	err := r.copyTree(ctx, filetree.Remote{FS: fsys}, spec)
	stopReports()

	return r.tally.Get(), Spec{Drain: true, External: spec.External}.WrapError(err)
}

// restorer is the [transfer.Policy] of [Restore].
type restorer struct {
	importer
	options    RestoreOptions
	stored     *store.Tree // the source under its real names, in which modes can be changed; nil for S3
	innerAreas sync.Map    // its keys are the paths of the work areas below the top

	recording sync.Mutex                  // serializes options.Record
	linking   sync.Mutex                  // guards groups
	groups    map[linkGroup][]store.Entry // the names of each file, of which only the first is copied
}

// linkGroup identifies a file that has several names. In S3 those are separate objects, and a tool that keeps metadata
// may have rewritten one of them.
type linkGroup struct {
	id       string
	fileType fs.FileMode
	size     int64
	mtime    posix.Time
}

func (r *restorer) copyTree(ctx context.Context, cluster filetree.FS, spec Spec) (err error) {
	source, err := store.Locate(ctx, spec.External)
	if err != nil {
		return err
	}
	r.route = transfer.Route{Source: source, Dir: store.RawString(spec.Path), Drained: true}
	r.route.Excluded = listExcluded(spec)
	for _, name := range r.options.Omit {
		r.route.Omit = append(r.route.Omit, store.RawString(name))
	}

	// Modes that a killed restore has changed must be put back before they are listed, and those that this one changes
	// however it ends.
	if !source.IsS3() {
		stored, openErr := store.Open(source)
		if openErr != nil {
			return openErr
		}
		defer stored.Close()

		r.stored = stored.(*store.Tree)
		if err := r.stored.Relock(); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, r.stored.Relock()) }()
	}

	if err := r.open(ctx, cluster, r.options.Workers); err != nil {
		return err
	}
	top := store.NewImpliedDir(".")
	r.walker.Walk(r, top, &top)

	// A link needs the finished copy of its first name, and changes the mtime of its directory.
	for _, group := range r.groups {
		for _, e := range group[1:] {
			r.walker.Go(e, func() error { return r.createLink(ctx, group[0], e) })
		}
	}
	r.walker.Wait()

	r.walker.FinishDirs()
	return errors.Join(r.close())
}

// Admit also leaves out the inner work areas that have been taken over.
func (r *restorer) Admit(ctx context.Context, e store.Entry) bool {
	_, isArea := r.innerAreas.Load(e.Path)
	return !isArea && r.importer.Admit(ctx, e)
}

func (r *restorer) EnterDir(ctx context.Context, dir *transfer.Dir) error {
	// This cannot wait until the listing shows a work area. By then, files of a half-published state are being copied.
	if dir.Path != "." && r.options.TakeOver != nil {
		hasArea, err := r.options.TakeOver(ctx, store.Escape(dir.Path))
		if err != nil {
			return err
		}
		if hasArea {
			r.innerAreas.Store(path.Join(dir.Path, store.WorkDir), true)
		}
	}

	// A prefix that the owner has filled has no marker, and keeps the default attributes.
	err := r.refreshDir(ctx, dir)
	if err != nil && !(r.route.Source.IsS3() && store.IsMissing(err)) {
		return err
	}

	// The mode has been taken, and may change now.
	if err := r.unlock(dir.Entry); err != nil {
		return err
	}

	// No listing has shown the top in BenchFS, which an earlier attempt may have made read-only.
	if dir.Path == "." {
		top, err := r.walker.Dst.Stat(ctx, ".")
		if err != nil {
			return err
		}
		dir.Old = &top
	}
	return r.walker.Dst.MakeDir(ctx, dir.Entry, dir.Old)
}

// unlock makes an entry of the source readable for all workers.
func (r *restorer) unlock(e store.Entry) error {
	if r.stored == nil {
		return nil
	}

	e.Path = store.Escape(e.Path)
	return r.stored.Unlock(e)
}

func (r *restorer) VisitFile(_ context.Context, j *transfer.Job, old *store.Entry) {
	e := j.File
	r.expectFile(e)

	// The first name is chosen before the file is unlocked. Its other names may be listed with the changed mode, but
	// their modes are not used.
	if r.addHardLink(e) {
		r.walker.Dst.Discard(e, j.Leftover) // an earlier attempt may have found this name first
		return
	}
	if e.IsSpecial() {
		r.walker.Go(e, func() error { return r.createSpecial(e, old) })
		return
	}

	if err := r.unlock(e); err != nil {
		r.walker.Fail(e, err)
		return
	}
	r.queueFile(j, old)
}

// addHardLink reports whether the walk has already found another name of the same file.
func (r *restorer) addHardLink(e store.Entry) bool {
	if e.LinkGroup == "" {
		return false
	}
	key := linkGroup{e.LinkGroup, e.Mode.Type(), e.Size, e.Mtime}

	r.linking.Lock()
	defer r.linking.Unlock()
	r.groups[key] = append(r.groups[key], e)
	return len(r.groups[key]) > 1
}

func (r *restorer) createLink(ctx context.Context, first, e store.Entry) error {
	if _, wasCopied := r.pending.Load(first.Path); !wasCopied {
		return fmt.Errorf("hard link to %s, which was not copied", filetree.Quote(first.Path))
	}
	if err := r.walker.Dst.Link(ctx, first.Path, e.Path); err != nil {
		return err
	}

	r.tally.AddBytes(e.Size, false)
	r.tally.AddFile(false)
	return nil
}

// createSpecial creates a FIFO or a socket. It needs no temporary name, because every attempt replaces it.
func (r *restorer) createSpecial(e store.Entry, old *store.Entry) error {
	name := r.walker.Dst.Join(e.Path)
	if old != nil {
		if err := r.fsys.Remove(name); err != nil {
			return err
		}
	}

	// The permissions are set separately, since a umask or a default ACL would narrow those of mknod.
	if err := r.fsys.Mknod(name, filemode.ToPosix(e.Mode.Type()), 0); err != nil {
		return err
	}
	if err := r.fsys.Chmod(name, e.SafeMode()); err != nil {
		return err
	}
	if err := r.fsys.Lchtimes(name, time.Time{}, e.Mtime.Time()); err != nil {
		return err
	}

	r.tally.AddFile(false)
	return nil
}

func (r *restorer) FinishDir(ctx context.Context, dir transfer.Dir) error {
	if err := r.finishDir(ctx, dir.Entry, r.record); err != nil {
		return err
	}

	// Its parent is finished later, and so can still be entered.
	info, err := r.fsys.Stat(r.walker.Dst.Join(dir.Path))
	if err != nil {
		return err
	}
	r.record(dir.Path, dir.Version, filetree.Attr(info))
	return nil
}

func (r *restorer) record(name, version string, a posix.Attr) {
	if r.options.Record == nil {
		return
	}

	r.recording.Lock()
	defer r.recording.Unlock()
	r.options.Record(store.Escape(name), version, a)
}
