package oldstage

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

type dirState uint8

const (
	dirAbsent  dirState = iota
	dirPartial          // a prefix with a guard
	dirWhole
)

// repair removes what an interrupted drain has left at its destination, and brings back the directories that it was
// replacing. It may itself be interrupted.
func repair(ctx context.Context, dst store) error {
	if b, ok := dst.(*bucket); ok {
		b.abortUploads(ctx)
	}
	_, err := repairDir(ctx, dst, ".", filetree.NewPool(concurrentDirs))
	return err
}

// repairDir leaves a partial directory to its caller.
func repairDir(ctx context.Context, dst store, dir string, limit filetree.Pool) (dirState, error) {
	entries, err := listAll(ctx, dst, dir)
	_, isS3 := dst.(*bucket)
	switch {
	case dir != "." && (errors.Is(err, fs.ErrPermission) || isMissing(err)): // not the drain's
		return dirWhole, nil
	case err != nil:
		return dirWhole, err
	case isS3 && dir != "." && slices.ContainsFunc(entries, func(e entry) bool { return e.name() == guardName }):
		return dirPartial, nil
	}
	var g errgroup.Group
	var mu sync.Mutex
	states := map[string]dirState{}
	for _, e := range entries {
		limit.Go(&g, func() (err error) {
			state := dirWhole
			switch {
			case !isChild(dir, e.path()):
				return nil
			case isTemp(e.path()) && e.Mode.IsDir():
				return dst.removeDir(ctx, e.path())
			case isTemp(e.path()):
				return dst.removeFile(ctx, e.path())
			case e.Mode.IsDir():
				state, err = repairDir(ctx, dst, e.path(), limit)
			}
			mu.Lock()
			defer mu.Unlock()
			states[e.path()] = state
			return err
		})
	}
	err = g.Wait()
	for _, e := range entries {
		name := path.Join(dir, strings.TrimSuffix(strings.TrimPrefix(e.name(), "."), previousSuffix))
		if err == nil && previousPath(name) == e.path() && states[e.path()] == dirWhole {
			err = dst.recoverPrevious(ctx, e, name, states[name])
			states[name] = dirWhole
		}
	}
	for name, state := range states {
		if err == nil && state == dirPartial {
			err = dst.removeDir(ctx, name)
		}
	}
	return dirWhole, err
}
