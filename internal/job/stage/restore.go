package stage

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc/wire"
)

// RestoreOptions are the settings of [Restore]. All are optional.
type RestoreOptions struct {
	Report func(transfer.Progress) // as for [Run]

	// Omit has paths at the drain's destination that are not part of the drained state.
	Omit []string

	// TakeOver gets the stored path of each directory below the top that may have a work area of its own, concurrently,
	// and reports whether it has. It may then have changed the directory. The area is left out.
	TakeOver func(ctx context.Context, dir string) (hasArea bool, err error)

	// Manifest is what earlier jobs have recorded. Missing gets the stored paths of its files and empty directories
	// that the destination no longer has, sorted, if there are any.
	Manifest manifest.Manifest
	Missing  func(files []string)

	// Record gets each file and directory that has been restored, including the top ".", serially and in no order: its
	// entry for the new manifest, and its final attributes in BenchFS. The version of a prefix that lacks its marker
	// is empty.
	Record func(manifest.Entry, posix.Attr)
}

// Restore gives a drain's directory in BenchFS the state of its destination, exactly: with hard links, FIFOs and
// sockets, with symlinks as they are, and with all modes and mtimes, also those of the top. It leaves out the work
// area, devices, unreadable directories and the job's own files, and replaces files that are in the way.
//
// Regular files come back released, so their readers need fetchers for [PlanDestination]. Only those that no fetcher
// could open, or that are almost all holes, are copied. A call may be repeated after any failure.
// Errors are as for [Run].
//
// The caller must have locked and recovered the destination l, so that it has a work area. Others may add and
// remove files of their own meanwhile.
func Restore(
	ctx context.Context, fsys *client.FS, spec Spec, l store.Location, o RestoreOptions,
) (transfer.Progress, error) {
	r := &restorer{
		options:  o,
		route:    transfer.Route{Source: l, Drained: true, Excluded: listExcluded(spec), Manifest: o.Manifest},
		sourceID: string(DestinationSecret(l).ID()),
		fsys:     filetree.NewRemote(ctx, fsys),
		volume:   volume.Unwrap(fsys),
	}
	r.dst = dir.NewTree(r.fsys, spec.Path, store.Options{})
	for _, name := range o.Omit {
		r.route.Omit = append(r.route.Omit, store.RawString(name))
	}

	stopReports := r.tally.StartReports(o.Report)
	err := r.run(ctx)
	stopReports()
	return r.tally.Get(), Spec{Drain: true, External: spec.External}.WrapError(err)
}

// restorer is one call of [Restore].
type restorer struct {
	options  RestoreOptions
	route    transfer.Route
	src      store.Store // the destination as the job saw it
	stored   *dir.Tree   // the same under its real names, in which modes can be changed; nil for S3
	sourceID string

	fsys   filetree.FS
	volume *volume.Volume
	dst    *dir.Tree // the drained directory in fsys

	entries     manifest.Manifest // all that is restored, by the paths that the job sees
	leftOut     sync.Map          // its keys are paths that were listed, but are unreadable or have vanished since
	firstNames  map[string]string // by the path of each further hard link
	mostlyHoles sync.Map          // its keys are paths
	tally       transfer.Tally
	failures    failureList
	recording   sync.Mutex // serializes options.Record
}

func (r *restorer) run(ctx context.Context) (err error) {
	src, view, err := r.route.OpenSource()
	if err != nil {
		return err
	}
	r.src = src

	// Modes that a killed restore has changed must be put back before they are listed, and those that this one changes
	// however it ends.
	if !r.route.Source.IsS3() {
		view.OnExclude = r.tally.AddExclusion
		stored, openErr := access.Open(r.route.Source)
		if openErr != nil {
			return openErr
		}
		defer stored.Close()

		r.stored = stored.(*dir.Tree)
		if err := r.stored.Relock(); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, r.stored.Relock()) }()
	}
	if err := r.fsys.MkdirAll(r.dst.Join("."), 0o755); err != nil {
		return err
	}

	levels := r.survey(ctx)
	dirs := slices.Concat(levels...)
	r.firstNames = findFirstNames(dirs)
	r.visitFiles(ctx, dirs, r.mayBeMostlyHoles, r.measureHoles)
	r.addMissingSums(ctx, dirs)

	for _, level := range levels {
		r.visitDirs(ctx, level, r.importDir)
	}
	r.visitFiles(ctx, dirs, r.needsCopy, r.copyFile)
	r.visitFiles(ctx, dirs, r.isFurtherName, r.createLink)

	// This works upwards, since a directory's final mode may deny access to what is below it.
	for _, level := range slices.Backward(levels) {
		r.visitDirs(ctx, level, r.finishDir)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return r.failures.err()
}

// These are the numbers of directories or files that a restore works on at a time. They list the usual tens of
// checkpoints in one or two turns, and stay well within a login's 1,024 descriptors or threads.
const (
	bucketParallelism = 64 // each takes two connections
	treeParallelism   = 32 // each takes up to 16 threads
)

// runStep runs the tasks that list passes to start, and records their failures. It does nothing after an earlier step
// has had any, since each builds on the previous ones.
func (r *restorer) runStep(ctx context.Context, list func(start func(name string, task func() error))) {
	if r.failures.err() != nil {
		return
	}

	var g errgroup.Group
	g.SetLimit(treeParallelism)
	if r.route.Source.IsS3() {
		g.SetLimit(bucketParallelism)
	}
	list(func(name string, task func() error) {
		if ctx.Err() != nil {
			return
		}
		g.Go(func() error {
			if err := task(); err != nil {
				r.failures.add(name, err)
			}
			return nil
		})
	})
	_ = g.Wait() // no goroutine returns an error
}

func (r *restorer) visitDirs(ctx context.Context, dirs []*drainedDir, visit func(context.Context, *drainedDir) error) {
	r.runStep(ctx, func(start func(string, func() error)) {
		for _, dir := range dirs {
			start(dir.Path, func() error { return visit(ctx, dir) })
		}
	})
}

func (r *restorer) visitFiles(
	ctx context.Context, dirs []*drainedDir,
	selects func(*drainedDir, *store.Entry) bool, visit func(context.Context, *store.Entry) error,
) {
	r.runStep(ctx, func(start func(string, func() error)) {
		for _, dir := range dirs {
			for i := range dir.files {
				if e := &dir.files[i]; selects(dir, e) {
					start(e.Path, func() error { return visit(ctx, e) })
				}
			}
		}
	})
}

// findFirstNames returns a value for restorer.firstNames.
func findFirstNames(dirs []*drainedDir) map[string]string {
	// In S3 the names of a file are separate objects, and a tool that keeps metadata may have rewritten one of them.
	type linkGroup struct {
		id       string
		fileType fs.FileMode
		size     int64
		mtime    posix.Time
	}

	groups := map[linkGroup]string{}
	firstNames := map[string]string{}
	for _, dir := range dirs {
		for _, e := range dir.files {
			group := linkGroup{e.LinkGroup, e.Mode.Type(), e.Size, e.Mtime}
			if first, exists := groups[group]; exists {
				firstNames[e.Path] = first
			} else if e.LinkGroup != "" {
				groups[group] = e.Path
			}
		}
	}
	return firstNames
}

func (r *restorer) isFurtherName(_ *drainedDir, e *store.Entry) bool {
	return r.firstNames[e.Path] != ""
}

func (r *restorer) lacksTarget(_ *drainedDir, e *store.Entry) bool {
	return e.IsSymlink() && e.Target == ""
}

// needsCopy reports whether e has data that must not stay at the destination.
func (r *restorer) needsCopy(dir *drainedDir, e *store.Entry) bool {
	if r.stored == nil || !e.Mode.IsRegular() || e.Size == 0 || r.isFurtherName(dir, e) {
		return false
	}
	if _, ok := r.mostlyHoles.Load(e.Path); ok {
		return true
	}

	// Fetchers run without root, and change no modes.
	return dir.isClosed || e.Mode&0o400 == 0 || !FitsStub(r.route.Source, store.Escape(e.Path))
}

// maxSparseRatio is by how much the size of a released file may exceed its data. Its holes are read as zeros, which for
// a database that reserves a terabyte would take hours.
const maxSparseRatio = 8

func (r *restorer) mayBeMostlyHoles(dir *drainedDir, e *store.Entry) bool {
	return e.Sparse && e.Size > wire.SourceChunkBytes && !r.isFurtherName(dir, e) && !r.needsCopy(dir, e)
}

// measureHoles does not go by st_blocks, which is also small if a file is compressed or on tape.
func (r *restorer) measureHoles(_ context.Context, e *store.Entry) error {
	dataBytes, err := r.stored.CountDataBytes(store.Escape(e.Path), e.Size)
	if err == nil && dataBytes < e.Size/maxSparseRatio {
		r.mostlyHoles.Store(e.Path, true)
	}
	return err
}

// maxLinkReads bounds how often a symlink is read. Each further attempt needs another change within a few system calls.
const maxLinkReads = 5

func (r *restorer) readTarget(ctx context.Context, e *store.Entry) error {
	var err error
	for range maxLinkReads {
		err = r.src.Read(ctx, e, store.Span{Len: e.Size}, func(_ int64, target []byte) error {
			e.Target = string(target)
			return nil
		})
		if !store.IsStale(err) {
			return err
		}

		// Another program has replaced or removed the link since the listing.
		now, statErr := r.src.Stat(ctx, e.Path)
		if store.IsMissing(statErr) || statErr == nil && !now.IsSymlink() {
			r.leaveOut(e.Path, errVanished)
			return nil
		} else if statErr != nil {
			return statErr
		}
		*e = now
	}
	return err
}

// importDir creates the entries of a directory, except for copies and further hard links.
func (r *restorer) importDir(ctx context.Context, dir *drainedDir) error {
	ino, err := r.prepareDir(ctx, dir)
	if err != nil {
		return err
	}

	// Subdirectories stay accessible until finishDir.
	var entries []command.ImportEntry
	for _, sub := range dir.subdirs {
		mode := filemode.ToPosix(sub.SafeMode() | 0o700)
		entries = append(entries, command.ImportEntry{Name: sub.Name(), Mode: mode, Mtime: posix.TimeOf(time.Now())})
	}

	for _, e := range dir.files {
		if r.isFurtherName(dir, &e) || r.needsCopy(dir, &e) {
			continue
		}
		entry := command.ImportEntry{
			Name: e.Name(), Mode: filemode.ToPosix(e.SafeMode()), Mtime: e.Mtime, Target: e.Target,
		}
		if e.Mode.IsRegular() {
			entry.Size = e.Size
			version := NewStubVersion(e.Version, r.entries[e.Path].Sums)
			entry.Stub = posix.Stub{Source: r.sourceID, Path: store.Escape(e.Path), Version: version}
		}
		entries = append(entries, entry)
		r.count(&e)
	}
	_, err = stub.Import(ctx, r.volume, ino, entries)
	return err
}

// prepareDir makes a directory in BenchFS writable, and frees the names of its files. A stage-in or an earlier attempt
// may have taken those, and an import would then skip them.
func (r *restorer) prepareDir(ctx context.Context, dir *drainedDir) (posix.Ino, error) {
	old, err := r.dst.Stat(ctx, dir.Path)
	if err != nil {
		return 0, err
	}
	if err := r.dst.MakeDir(ctx, dir.Entry, &old); err != nil {
		return 0, err
	}

	existing, err := r.listAttrs(ctx, dir)
	if err != nil {
		return 0, err
	}
	isNeeded := map[string]bool{}
	for _, e := range dir.files {
		isNeeded[e.Name()] = true
	}
	for name, a := range existing {
		// The drain would publish what an interrupted copy has left.
		isLeftover := store.IsTemp(name) && a.Mode.IsRegular()
		if !isNeeded[name] && !isLeftover {
			continue
		}
		name = path.Join(dir.Path, name)
		if err := r.fsys.Remove(r.dst.Join(name)); err != nil {
			r.failures.add(name, err)
		}
	}
	return old.Inode.Ino, nil
}

// listAttrs returns what a directory has in BenchFS, by name.
func (r *restorer) listAttrs(ctx context.Context, dir *drainedDir) (map[string]posix.Attr, error) {
	attrs := map[string]posix.Attr{}
	err := r.dst.ListInfos(ctx, dir.Path, func(infos []fs.FileInfo) {
		for _, info := range infos {
			attrs[info.Name()] = filetree.Attr(info)
		}
	})
	return attrs, err
}

func (r *restorer) copyFile(ctx context.Context, e *store.Entry) error {
	stored := *e
	stored.Mode = r.entries[e.Path].StoredMode
	if err := r.unlock(stored); err != nil {
		return err
	}
	whole := store.Piece{File: *e, Span: store.Span{Len: e.Size}, Temp: store.RawString(r.dst.NewTemp(*e))}

	// Storage such as sshfs hides holes. If their zeros were stored, a file that fitted on the previous job's disks
	// could fill this one's. So zeros become holes in any file, as they do when a released file is fetched.
	whole.File.Sparse = true

	src := &store.SummingSource{Source: r.src, Sums: r.entries[e.Path].Sums}
	if _, err := r.dst.CopyFile(ctx, src, whole); err != nil {
		return err
	}

	r.count(e)
	return nil
}

func (r *restorer) createLink(_ context.Context, e *store.Entry) error {
	r.count(e)
	return r.fsys.Link(r.dst.Join(r.firstNames[e.Path]), r.dst.Join(e.Path))
}

func (r *restorer) count(e *store.Entry) {
	r.tally.AddBytes(e.Size, false)
	r.tally.AddFile(false)
}

// finishDir gives a directory its attributes, and records it with its files.
func (r *restorer) finishDir(ctx context.Context, dir *drainedDir) error {
	// The listing must precede the final mode, which may forbid it.
	attrs, err := r.listAttrs(ctx, dir)
	if err != nil {
		return err
	}
	for _, e := range dir.files {
		// The drain would take a missing file for one that the job has removed, and delete its only copy.
		a, exists := attrs[e.Name()]
		if !exists {
			r.failures.add(e.Path, errors.New("it has vanished from BenchFS during the restore"))
			continue
		}
		r.record(e.Path, a)
	}
	if err := r.dst.FinishDir(dir.Entry); err != nil {
		return err
	}

	// Its parent is finished later, and so can still be entered.
	info, err := r.fsys.Stat(r.dst.Join(dir.Path))
	if err != nil {
		return err
	}
	r.record(dir.Path, filetree.Attr(info))
	return nil
}

func (r *restorer) record(name string, a posix.Attr) {
	if r.options.Record == nil {
		return
	}

	r.recording.Lock()
	defer r.recording.Unlock()
	entry := r.entries[name]
	entry.Mtime = a.Mtime // a prefix has had none
	r.options.Record(entry, a)
}
