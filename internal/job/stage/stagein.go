package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/baseline"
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
	importer
	base     *baseline.Baseline
	realTop  string         // of the source; see [store.Location.RealPath]
	resolver links.Resolver // for the directories of a local source
}

func (s *stageIn) copyTree(ctx context.Context, cluster filetree.FS, spec Spec, workers []transfer.Worker) (err error) {
	s.route, err = planStageIn(ctx, spec)
	if err != nil {
		return err
	}
	s.realTop = s.route.Source.RealPath()
	s.resolver.FS = filetree.Local{}

	s.base, err = baseline.Load(cluster.WithContext(ctx), cmp.Or(spec.BaselineDir, string(s.route.Dir)), nil)
	if err != nil {
		return err
	}
	for _, name := range s.route.Excluded {
		s.base.AddExclusion(string(name))
	}

	if err := s.open(ctx, cluster, workers); err != nil {
		return err
	}
	top := store.NewImpliedDir(".")
	s.walker.Walk(s, top, &top)
	s.walker.FinishDirs()

	aborted, failed := s.close()
	if aborted != nil {
		return errors.Join(aborted, failed)
	}
	return errors.Join(s.saveBaseline(), failed)
}

func (s *stageIn) saveBaseline() error {
	err := s.base.Save(s.fsys)
	if err == nil {
		return nil
	}

	// Without the baseline, a stage-out would revert edits at the source. That is worth another attempt, but if none
	// can succeed, the user gets the data and a warning.
	s.tally.Update(func(p *transfer.Progress) { p.BaselineError = store.DescribeError(err) })
	if baseline.IsPermanent(err) {
		return nil
	}
	return fmt.Errorf("record what was copied: %w", err)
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
	s.expectFile(j.File)
	s.queueFile(j, old)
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
			s.base.AddDir(external, internal)
		}

		// If a symlink on the way to the top is redirected during the job, the files behind it must count as new too.
		spelled := path.Clean(s.route.Source.String())
		if dir.Path == "." && spelled != s.realTop && !s.route.Source.IsS3() {
			s.base.AddDir(spelled, internal)
		}
	}

	return s.finishDir(ctx, dir.Entry, func(name, version string, a posix.Attr) {
		name = path.Base(name)
		for _, external := range externals {
			s.base.AddFile(path.Join(external, name), path.Join(internal, name), version, baseline.HashState(&a))
		}
	})
}
