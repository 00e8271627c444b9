package stage

import (
	"context"
	"path"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// WarnOfHiddenObjects tells the user if the listings of a source may be incomplete. Nothing shows whether they are,
// unless the affected directory has a marker.
func (p SourcePlan) WarnOfHiddenObjects(ctx context.Context, warn func(string)) {
	if p.Route.Only == "" {
		warnOfHiddenObjects(ctx, p.Route.Source, warn)
	}
}

func warnOfHiddenObjects(ctx context.Context, l store.Location, warn func(string)) {
	if !l.IsS3() {
		return
	}

	bucket, err := new(s3.Clients).Open(l, store.Options{})
	if err == nil && bucket.MayHideObjects(ctx) {
		warn(filetree.Quote(l.String()) + ": MinIO with versioning does not list a directory whose name was once " +
			"a file's, so BenchFS misses what other programs put there; delete all versions of any such file")
	}
}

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
