package stage

import (
	"context"
	"path"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/store"
)

// concurrentLookups hides the round trips of addUnlisted.
const concurrentLookups = 32

// addUnlisted asks a bucket for each path of the manifest that its listings lack, and adds those that exist. With
// versioning, MinIO lists nothing in a directory whose name has ever been that of a file.
func (r *restorer) addUnlisted(ctx context.Context, listed []*drainedDir) {
	dirs := map[string]*drainedDir{}
	isListed := map[string]bool{}
	for _, dir := range listed {
		dirs[dir.Path] = dir
		isListed[dir.Path] = true
		for _, f := range dir.files {
			isListed[f.Path] = true
		}
	}

	// addDir returns nil if a file is in the way.
	var addDir func(name string) *drainedDir
	addDir = func(name string) *drainedDir {
		if dirs[name] != nil || isListed[name] {
			return dirs[name]
		}
		if parent := addDir(path.Dir(name)); parent != nil {
			dirs[name] = &drainedDir{Entry: store.NewImpliedDir(name), isReal: true}
			parent.subdirs = append(parent.subdirs, dirs[name])
		}
		return dirs[name]
	}

	var mu sync.Mutex // guards dirs and their contents
	var lookups errgroup.Group
	lookups.SetLimit(concurrentLookups)
	for stored, old := range r.options.Manifest {
		name := store.Unescape(stored)
		if isListed[name] || r.isLeftOut(name) {
			continue
		}
		stat := r.src.Stat
		if old.Mode.IsDir() {
			stat = r.src.StatDir
		}

		lookups.Go(func() error {
			e, err := stat(ctx, name)

			mu.Lock()
			defer mu.Unlock()
			switch {
			case store.IsMissing(err), store.IsDenied(err): // without the right to list it, a missing key is denied
			case err != nil:
				r.failures.add(name, err)
			case old.Mode.IsDir():
				if !e.Implied && addDir(name) != nil {
					dirs[name].Entry = e
				}
			default:
				if dir := addDir(path.Dir(name)); dir != nil {
					dir.files = append(dir.files, e)
				}
			}
			return nil
		})
	}
	_ = lookups.Wait() // r.failures has the errors
}
