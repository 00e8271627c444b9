package release

import (
	"context"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Protect precedes a commit at d. Of the stubs that name published files there, listEndangered selects those whose
// files the commit changes. Protect points them to stashed copies, which it returns by their published paths.
func (s *Stubs) Protect(
	ctx context.Context, d *Drain, listEndangered func(*plan.PathIndex) []posix.Ino,
) (map[string]publish.Name, error) {
	if err := s.Load(ctx); err != nil {
		return nil, err
	}

	// The snapshot has ended, so a file that is gone has no reader left, and its removal costs no copy.
	files, err := s.refresh(ctx, listEndangered(s.table.published[d]))
	if err != nil {
		return nil, err
	}
	from := make([]Place, len(files))
	for i, f := range files {
		from[i] = s.Locate(f.Stub)
	}
	to, err := s.stash(ctx, from)
	if err != nil {
		return nil, err
	}

	stashed := map[string]publish.Name{}
	var lost []wire.StubInfo
	for i, f := range files {
		if to[i].Drain == nil {
			lost = append(lost, f)
		} else {
			stashed[from[i].Path] = to[i].Name
		}
	}
	if err := s.redirectLost(ctx, lost); err != nil {
		return nil, err
	}
	return stashed, s.redirect(ctx, files, to)
}

// stash returns a stashed copy of each place, or none if the place is zero or its file is lost.
func (s *Stubs) stash(ctx context.Context, from []Place) ([]Place, error) {
	to := make([]Place, len(from))
	for _, d := range s.drains {
		var indexes []int
		var names []publish.Name
		for i, p := range from {
			if p.Drain == d {
				indexes = append(indexes, i)
				names = append(names, p.Name)
			}
		}
		if len(names) == 0 {
			continue
		}

		stashed, err := d.Dest.Stash(ctx, names)
		if err != nil {
			s.table = nil // the next table finds what this has left
			return nil, err
		}
		for k, name := range stashed {
			if name.Path != "" {
				to[indexes[k]] = Place{d, name}
				s.table.garbage[d][name.Path] = true // until a stub names it
			}
		}
	}
	return to, nil
}

// Unstash points up to limit displaced stubs to published files, where there are any, and drops the garbage. What fails
// stays stashed until the next call. No commit may be pending.
func (s *Stubs) Unstash(ctx context.Context, limit int) {
	if s.table == nil {
		return
	}

	// The order of a map is random, so repeated calls get to all.
	var inos []posix.Ino
	for ino := range s.table.displaced {
		if len(inos) == limit {
			break
		}
		inos = append(inos, ino)
	}
	files, err := s.refresh(ctx, inos)
	if err == nil && s.redirect(ctx, files, s.findIntactHomes(ctx, files)) == nil {
		s.dropGarbage(ctx)
	}
}

func (s *Stubs) findIntactHomes(ctx context.Context, files []wire.StubInfo) []Place {
	homes := make([]Place, len(files))
	parallel.ForEach(len(files), concurrentRequests, func(i int) {
		home := s.FindHome(&files[i].Attr)
		if home.Drain != nil && home.Drain.Dest.CheckFile(ctx, home.Name, false) == nil {
			homes[i] = home
		}
	})
	return homes
}

func (s *Stubs) dropGarbage(ctx context.Context) {
	for _, d := range s.drains {
		garbage := s.table.garbage[d]
		if len(garbage) > 0 && d.Dest.DropStashed(ctx, slices.Collect(maps.Keys(garbage))) == nil {
			clear(garbage)
		}
	}
}
