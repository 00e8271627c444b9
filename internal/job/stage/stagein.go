package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"sync"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Run stages in: it copies spec.External into spec.Path, which it creates if necessary. It replaces files that differ,
// and deletes nothing but its own temporary files. Running it again after any failure resumes the transfer.
//
// The workers must be connected to the same cluster as fsys. One that fails, hangs or cannot see the source is dropped;
// without any, Run does the copying itself. report may be nil; see [transfer.Tally.StartReports].
//
// Run continues after a file has failed, and the error then lists the first failures. The error matches
// [io/fs.ErrNotExist] only if the source itself is missing, and [client.ErrUnavailable] if any file has failed for that
// reason.
func Run(
	ctx context.Context, fsys *client.FS, spec Spec, workers []transfer.Worker, report func(transfer.Progress),
) (transfer.Progress, error) {
	return run(ctx, filetree.Remote{FS: fsys}, spec, workers, report)
}

func run(
	ctx context.Context, cluster filetree.FS, spec Spec, workers []transfer.Worker, report func(transfer.Progress),
) (transfer.Progress, error) {
	// Copying in the wrong direction would replace the job's results.
	if spec.Out {
		return transfer.Progress{}, spec.WrapError(errors.ErrUnsupported)
	}

	s := new(stageIn)
	stopReports := s.tally.StartReports(report)
	err := s.copyTree(ctx, cluster, spec, workers)
	stopReports()
	return s.tally.Get(), spec.WrapError(err)
}

// stageIn is the [transfer.Policy] of [Run].
type stageIn struct {
	route  transfer.Route
	walker *transfer.Walker
	tally  transfer.Tally

	pending  sync.Map // sourceState by path, for the files that have neither failed nor been recorded
	failures failureList

	seed     *Seed
	realTop  string         // of the source; see [store.Location.RealPath]
	resolver links.Resolver // for the directories of a local source
}

// sourceState is what the listing of the source has said about a file.
type sourceState struct {
	version string
	size    int64
}

func (s *stageIn) copyTree(ctx context.Context, cluster filetree.FS, spec Spec, workers []transfer.Worker) (err error) {
	s.route, err = planStageIn(ctx, spec)
	if err != nil {
		return err
	}
	s.realTop = s.route.Source.RealPath()
	s.resolver.FS = filetree.Local{}

	s.seed = NewSeed(cluster.WithContext(ctx))
	if err := s.seed.Load(path.Clean(cmp.Or(spec.SeedDir, string(s.route.Dir)))); err != nil {
		return err
	}

	// The results of an earlier job in these would otherwise look like files that their owner has added since.
	for _, name := range s.route.Excluded {
		s.seed.addDir(excludedPrefix, string(name), path.Clean(string(s.route.Dir)))
	}

	s.walker, err = transfer.OpenImport(ctx, cluster, s.route, workers, &s.tally)
	if err != nil {
		return err
	}
	top := store.NewImpliedDir(".")
	s.walker.Walk(s, top, &top)
	s.walker.FinishDirs()

	aborted := s.walker.Close()
	failed := s.failures.err()
	if aborted != nil {
		return errors.Join(aborted, failed)
	}
	return errors.Join(s.saveSeed(), failed)
}

func (s *stageIn) saveSeed() error {
	err := s.seed.Save()
	if err == nil {
		return nil
	}

	// Without the seed, a stage-out would revert edits at the source. That is worth another attempt, but if none
	// can succeed, the user gets the data and a warning.
	s.tally.Update(func(p *transfer.Progress) { p.SeedError = store.DescribeError(err) })
	if isUnstorable(err) {
		return nil
	}
	return fmt.Errorf("record what was copied: %w", err)
}

func (s *stageIn) Admit(ctx context.Context, e store.Entry) bool {
	return admit(ctx, &s.route, s.walker.Src, e, &s.tally)
}

func (s *stageIn) EnterDir(ctx context.Context, dir *transfer.Dir) error {
	// A prefix has its attributes from the listing of its parent, and no version to compare later.
	if !s.route.Source.IsS3() {
		if err := s.refreshDir(ctx, dir); err != nil {
			return err
		}
	}

	// Only the contents of the source are copied. A read-only data set must not make the job's root read-only.
	if dir.Path == "." {
		dir.Implied = true
		return nil
	}
	return s.walker.Dst.MakeDir(ctx, dir.Entry, dir.Old)
}

func (s *stageIn) VisitFile(_ context.Context, j *transfer.Job, old *store.Entry) {
	// This must precede anything that can fail the file.
	s.pending.Store(j.File.Path, sourceState{j.File.Version, j.File.Size})

	// Files that probably need only a comparison go last, so that a run which is cut short has done new work.
	j.Compare = old != nil && s.mayBeEqual(j.File, *old)
	if j.Compare {
		s.walker.Postpone(j)
	} else {
		s.walker.Enqueue(j)
	}
}

func (s *stageIn) FinishDir(ctx context.Context, dir transfer.Dir) error {
	internal := path.Join(string(s.route.Dir), dir.Path)

	// Behind a symlink that was followed, a directory has two external paths, and a stage-out may use either.
	externals := []string{path.Join(s.realTop, dir.Path)}
	if !s.route.Source.IsS3() {
		if resolved, err := s.resolver.ResolveDir(externals[0]); err == nil && resolved != externals[0] {
			externals = append(externals, resolved)
		}
	}

	// The record of a directory says that any file in it without a record is new. That does not hold for the directory
	// of a single file.
	if s.route.Only == "" {
		for _, external := range externals {
			s.seed.addDir(copiedPrefix, external, internal)
		}

		// If a symlink on the way to the top is redirected during the job, the files behind it must count as new too.
		spelled := path.Clean(s.route.Source.String())
		if dir.Path == "." && spelled != s.realTop && !s.route.Source.IsS3() {
			s.seed.addDir(copiedPrefix, spelled, internal)
		}
	}

	return s.finishDir(ctx, dir.Entry, func(name, version string, a posix.Attr) {
		name = path.Base(name)
		for _, external := range externals {
			s.seed.Add(path.Join(external, name), path.Join(internal, name), version, &a)
		}
	})
}

// refreshDir takes the state of a directory just before it is listed, to which finishDir compares it. The listing of
// its parent may be much older, and a change before now does no harm.
func (s *stageIn) refreshDir(ctx context.Context, dir *transfer.Dir) error {
	now, err := s.walker.Src.StatDir(ctx, dir.Path)
	if err != nil {
		return err
	}
	if !now.Mode.IsDir() {
		return store.ErrChanged
	}

	dir.Entry = now
	return nil
}

// mayBeEqual reports whether comparing the contents is likely to save the copy.
func (s *stageIn) mayBeEqual(src, dst store.Entry) bool {
	if !src.Mode.IsRegular() || !dst.Mode.IsRegular() || src.Size != dst.Size {
		return false
	}

	// A listing of objects has only their upload times, and some file systems keep only whole seconds.
	return s.route.Source.IsS3() || src.Mtime.Time().Unix() == dst.Mtime.Time().Unix()
}

// VisitExtra implements [transfer.Policy].
func (s *stageIn) VisitExtra(_ context.Context, old store.Entry) {
	if store.IsAbandoned(old) {
		s.walker.Dst.Discard(old, s.walker.Dst.Join(old.Path))
	}
}

// NoteFailure implements [transfer.Policy].
func (s *stageIn) NoteFailure(e store.Entry, err error) {
	// BenchFS may have an older file of that name, which must not be recorded as a copy of this version.
	s.pending.Delete(e.Path)
	s.failures.add(e.Path, err)
}

// finishDir passes each copy in a directory to record, with the version of its source and its attributes in BenchFS. It
// then completes the directory, and checks that its source has neither gained nor lost entries.
func (s *stageIn) finishDir(
	ctx context.Context, dir store.Entry, record func(name, version string, a posix.Attr),
) error {
	// One listing is far cheaper than a request for each file. It must precede the final mode, which may forbid it.
	listErr := s.walker.Dst.ListInfos(ctx, dir.Path, func(infos []fs.FileInfo) {
		for _, info := range infos {
			name := path.Join(dir.Path, info.Name())
			value, _ := s.pending.LoadAndDelete(name)
			source, wasCopied := value.(sourceState)

			// Another size means that a client has already changed the copy, except that a symlink may have been
			// adapted.
			a := filetree.Attr(info)
			if wasCopied && (a.Size == source.size || a.Mode.IsSymlink()) {
				record(name, source.version, a)
			}
		}
	})

	// The neighbors of a single file do not matter.
	var changeErr error
	if s.route.Only == "" {
		changeErr = s.walker.Src.CheckUnchanged(ctx, new(dir))
	}

	// Whatever has failed, the directory must not stay more open than its source.
	finishErr := s.walker.Dst.FinishDir(dir)
	return cmp.Or(listErr, changeErr, finishErr)
}
