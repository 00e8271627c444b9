package release

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Rescue redirects the stubs of lost files of which another hard link has a copy. It returns ErrRetry if that, or a
// fetch since the snapshot, has saved any.
func (s *Stubs) Rescue(ctx context.Context, lost map[posix.Ino]error) error {
	if len(lost) == 0 {
		return nil
	}

	// A job that takes the destination removes the stashed files.
	if err := s.checkOwner(ctx); err != nil {
		return err
	}
	if err := s.Load(ctx); err != nil {
		return err
	}
	files, err := s.refresh(ctx, slices.Sorted(maps.Keys(lost)))
	if err != nil {
		return err
	}

	spares, err := s.stashSpares(ctx, files)
	if err != nil {
		return err
	}
	if len(files) == len(lost) && !slices.ContainsFunc(spares, func(p Place) bool { return p.Drain != nil }) {
		return ctx.Err()
	}
	return cmp.Or(s.redirect(ctx, files, spares), ErrRetry)
}

// stashSpares returns another copy of each file whose stub names a lost one, or no place. The copies are stashed, since
// the next commit may remove them.
func (s *Stubs) stashSpares(ctx context.Context, files []wire.StubInfo) ([]Place, error) {
	spares := make([]Place, len(files))
	parallel.ForEach(len(files), concurrentRequests, func(i int) {
		spares[i] = s.findIntactCopy(ctx, &files[i])
	})
	return s.stash(ctx, spares)
}

// redirectLost precedes a commit that changes the paths at which the copies of these files have been lost.
func (s *Stubs) redirectLost(ctx context.Context, files []wire.StubInfo) error {
	// Another hard link is now the only copy, and the same commit may remove that.
	places, err := s.stashSpares(ctx, files)
	if err != nil {
		return err
	}

	// The next file at the old path may have the same size and mtime, and would then be read in place of the lost one.
	for i, f := range files {
		if places[i].Drain == nil {
			places[i] = s.Locate(f.Stub)
			places[i].Version = lostVersion
			places[i].Sums = ""
		}
	}
	return s.redirect(ctx, files, places)
}

// findIntactCopy returns a published file with the data of an inode that is not known to be lost, if there is one.
func (s *Stubs) findIntactCopy(ctx context.Context, f *wire.StubInfo) Place {
	lost := s.Locate(f.Stub)
	for _, d := range s.drains {
		for _, c := range d.Planner.ListSpares(&f.Attr, lost.Version, lost.Sums) {
			if name := publish.ConvertName(c); !publish.IsLost(d.Dest.CheckFile(ctx, name, false)) {
				return Place{d, name}
			}
		}
	}
	return Place{}
}
