package s3

import (
	"context"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
)

// Some servers keep listing a prefix after its last object has been deleted, as MinIO does with versioning. Only a
// recursive listing shows whether a prefix still has an object.

// prefixesPerPage is how many doubtful prefixes are worth one page of a recursive listing of their parent.
const prefixesPerPage = 8

// findDeleted sets isDeleted in those prefixes of the directory that have no objects. A job that has removed a thousand
// checkpoints leaves as many, so it first tries to rule on all of them at once. If that is not worthwhile or takes too
// many pages, it makes a request for each that mustKnow selects.
func (r *dirReader) findDeleted(ctx context.Context, prefixes []*object, mustKnow func(*object) bool) error {
	b := r.bucket
	if pages := len(prefixes) / prefixesPerPage; pages > 0 {
		unseen := map[string]bool{}
		for _, o := range prefixes {
			unseen[o.Key] = true
		}

		// Servers differ in the order of such a listing, so only its end proves that a prefix is absent.
		parent := b.dirPrefix(r.dir)
		left := pages * pageKeys
		for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: parent, Recursive: true}) {
			if o.Err != nil {
				return o.Err
			}
			if name, _, isBelow := strings.Cut(strings.TrimPrefix(o.Key, parent), "/"); isBelow {
				delete(unseen, parent+name+"/")
			}
			left--
			if left == 0 || len(unseen) == 0 {
				break
			}
		}
		if ctx.Err() != nil { // the iterator then ends silently
			return ctx.Err()
		}

		prefixes = slices.DeleteFunc(prefixes, func(o *object) bool { return !unseen[o.Key] })
		if left > 0 {
			for _, o := range prefixes {
				o.isDeleted = true
			}
			return nil
		}
	}

	prefixes = slices.DeleteFunc(prefixes, func(o *object) bool { return !mustKnow(o) })
	return examineAll(ctx, prefixes, func(ctx context.Context, o *object) error {
		if err := b.examining.Acquire(ctx, 1); err != nil {
			return err
		}
		defer b.examining.Release(1)

		options := minio.ListObjectsOptions{Prefix: o.Key, Recursive: true, MaxKeys: 1}
		for first := range b.s3.ListObjectsIter(ctx, b.name, options) {
			if isUnreadable(first.Err) { // its own listing reports that under its name
				return nil
			}
			return first.Err
		}
		o.isDeleted = ctx.Err() == nil
		return ctx.Err()
	})
}

// hideDeleted finds the deleted prefixes of a batch whose markers have been examined. It looks only where BenchFS may
// have removed directories, so that listing a dataset costs nothing more.
func (r *dirReader) hideDeleted(ctx context.Context, batch []object) error {
	b := r.bucket
	isMarked := r.mark != nil && r.mark.isSet
	if !isMarked && r.dir != store.WorkDir {
		return nil
	}

	var doubtful []*object
	clashes := map[string]bool{}
	for _, o := range batch {
		clashes[o.Key+"/"] = true
	}
	for i := range batch {
		o := &batch[i]
		if name, visible := r.findName(o); !visible || !o.isPrefix() || !store.IsChild(r.dir, name) || o.Attrs != nil {
			continue
		}
		if clashes[o.Key] || !b.options.Manifest[strings.TrimSuffix(o.Key[len(b.prefix):], "/")].Mode.IsDir() {
			doubtful = append(doubtful, o)
		}
	}

	// A restore enters each directory anyway, and finds out then. In a work area, a deleted prefix costs only requests.
	return r.findDeleted(ctx, doubtful, func(o *object) bool {
		return isMarked && (!b.options.Drained || clashes[o.Key])
	})
}
