package s3

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/benchfs/benchfs/internal/base/rclone"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Amazon's limits.
const (
	pageKeys    = 1000 // in one response to a listing
	maxKeyBytes = 1024
)

// object is a key of a listing. That of a subdirectory ends with a slash, and comes without the other fields.
type object struct {
	Key      string
	ETag     string
	Size     int64
	Modified time.Time

	Attrs *objectAttrs // nil until it has been examined

	isSkipped bool // see rclone.SkippedClass
	isDeleted bool // it is a prefix without any object
}

func (o *object) isPrefix() bool { return strings.HasSuffix(o.Key, "/") }

func (b *Bucket) hasObjects(ctx context.Context, prefix string) (bool, error) {
	first, err := b.findFirstKey(ctx, prefix)
	return first != "", err
}

// findFirstKey returns an empty string if no key has the prefix.
func (b *Bucket) findFirstKey(ctx context.Context, prefix string) (string, error) {
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix, MaxKeys: 1}) {
		return o.Key, o.Err
	}
	return "", ctx.Err()
}

// List implements [store.Store]. Without [store.Options.Drained], a file may look like a regular one with a default
// mode and the time of its upload, until its download completes the entry.
func (b *Bucket) List(ctx context.Context, dir string, visit func([]store.Entry)) error {
	if b.options.Only != "" {
		return store.ListOnly(ctx, b, b.options.Only, visit)
	}

	r := dirReader{bucket: b, dir: dir, complete: b.options.Drained, searchesAbove: !b.options.Drained}
	return r.list(ctx, visit, func(error) bool { return false })
}

// ListComplete is List for a caller that must show the entries before it downloads them. It calls visit about once for
// each page, possibly without entries. After a failed request it continues at that page if retry returns true.
func (b *Bucket) ListComplete(
	ctx context.Context, dir string, visit func([]store.Entry), retry func(error) bool,
) error {
	r := dirReader{bucket: b, dir: dir, complete: true, searchesAbove: true}
	return r.list(ctx, visit, retry)
}

func (r *dirReader) list(ctx context.Context, visit func([]store.Entry), retry func(error) bool) error {
	isEmpty := true
	hasEntries := false
	isEntry := func(o object) bool { return o.Key != r.bucket.dirPrefix(r.dir) }
	err := r.bucket.listBatches(ctx, r.dir, retry, func(batch []object) error {
		isEmpty = isEmpty && len(batch) == 0
		hasEntries = hasEntries || slices.ContainsFunc(batch, isEntry)
		for {
			entries, err := r.read(ctx, batch)
			if err == nil {
				visit(entries)
				return ctx.Err()
			}
			if !retry(err) {
				return err
			}
		}
	})
	if err != nil || hasEntries || !r.bucket.options.FolderMarkers {
		return err
	}
	if isEmpty {
		return r.bucket.checkEmptyDir(ctx, r.dir)
	}
	return r.bucket.checkListable(ctx, r.dir)
}

// checkEmptyDir fails if a directory of a source has no keys because it has vanished. One that is really empty still
// has a key in its parent.
func (b *Bucket) checkEmptyDir(ctx context.Context, dir string) error {
	if dir == "." { // it had keys when it was located
		return errNoObjects
	}

	key := b.Key(dir)
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: key}) {
		switch {
		case isUnreadable(o.Err): // some servers and policies allow only prefixes that end with a slash
			return nil
		case o.Err != nil, o.Key == key, o.Key == key+"/", o.Key == key+hadoopSuffix:
			return o.Err
		}
	}
	return cmp.Or(ctx.Err(), errNoObjects)
}

// listBatches passes the keys of a directory to visit, so that all that can stand for one name are in one batch. The
// directory's own key is in the first batch that is not empty.
func (b *Bucket) listBatches(
	ctx context.Context, dir string, retry func(error) bool, visit func([]object) error,
) error {
	options := minio.ListObjectsOptions{Prefix: b.dirPrefix(dir), MaxKeys: pageKeys}
	isOrdered := !s3utils.IsS3ExpressBucket(b.name)

	var pending []object
	var greatest string
	for count := 0; ; options.StartAfter = greatest {
		var listErr error
		for o := range b.s3.ListObjectsIter(ctx, b.name, options) {
			if o.Err != nil {
				listErr = o.Err
				break
			}
			if !strings.HasPrefix(o.Key, options.Prefix) {
				return fmt.Errorf("%w %q", store.ErrUnrelatedKey, o.Key)
			}
			if o.Key == options.StartAfter { // a prefix appears again for the keys below it
				continue
			}

			greatest = max(greatest, o.Key)
			pending = append(pending, object{
				Key: o.Key, ETag: o.ETag, Size: o.Size, Modified: o.LastModified,
				isSkipped: o.StorageClass == rclone.SkippedClass,
			})
			count++

			// splitBatch holds back a page, so it would find nothing in the first.
			if count%pageKeys != 0 || count == pageKeys {
				continue
			}

			var batch []object
			if isOrdered {
				batch, pending = splitBatch(options.Prefix, pending)
			}
			if err := visit(batch); err != nil {
				return err
			}
		}

		switch {
		case ctx.Err() != nil: // the iterator then ends silently, and the listing would look complete
			return ctx.Err()
		case listErr == nil:
			return visit(pending)
		case !isOrdered || !retry(listErr):
			return listErr
		}
	}
}

// splitBatch separates the keys of those names for which no further key can follow. It needs at least a page of keys.
func splitBatch(prefix string, pending []object) (batch, rest []object) {
	// Pages ascend, but each has its prefixes after its objects, and the client does not show where one ends. So only
	// a key that is a whole page behind is certain to be less than all that follow.
	slices.SortFunc(pending, func(a, b object) int { return strings.Compare(a.Key, b.Key) })
	passed := pending[len(pending)-pageKeys].Key[len(prefix):]

	// The keys of a name all start with it, but any number of others can lie between "a" and "a/", such as "a.txt".
	batch = make([]object, 0, len(pending))
	rest = pending[:0]
	for _, o := range pending {
		name, _, _ := strings.Cut(strings.TrimSuffix(o.Key[len(prefix):], "/"), hadoopSuffix)
		if o.Key == prefix || name < passed && !strings.HasPrefix(passed, name) {
			batch = append(batch, o)
		} else {
			rest = append(rest, o)
		}
	}
	return batch, rest
}

// Find returns the entry that [Bucket.ListComplete] has for a file or directory, with a few requests.
func (b *Bucket) Find(ctx context.Context, name string) (store.Entry, error) {
	file, err := b.inspect(ctx, b.Key(name))
	if err != nil && (!store.IsMissing(err) || b.options.Only != "") {
		return store.Entry{}, err
	}
	if b.options.Only != "" { // the user may lack the permission to list
		return b.newEntry(name, file), nil
	}

	var batch []object
	var mayBeOurs bool
	if err == nil {
		batch = append(batch, file)
		mayBeOurs = file.Attrs.IsOurs
	}
	if err != nil || file.mayBeMarker() {
		keys, hasMarker, err := b.findDirKeys(ctx, name)
		if err != nil {
			return store.Entry{}, err
		}
		batch = append(batch, keys...)
		mayBeOurs = mayBeOurs || hasMarker
	}

	// The parent's marker decides whether a listing shows the attributes. Without any, it is not worth a request.
	r := dirReader{bucket: b, dir: path.Dir(name), complete: true, mark: new(mark)}
	if mayBeOurs {
		r.mark, err = b.readMark(ctx, r.dir)
		if err != nil {
			return store.Entry{}, err
		}
	}

	entries, err := r.read(ctx, batch)
	if err != nil {
		return store.Entry{}, err
	}
	for _, e := range entries {
		if e.Path == name && e.Flaw != errHiddenPrefix {
			return e, nil
		}
	}
	return store.Entry{}, fs.ErrNotExist
}

// findDirKeys returns the keys in a listing of the parent that may make name a directory, and whether NAME/ may exist
// or may have nothing but deleted prefixes.
func (b *Bucket) findDirKeys(ctx context.Context, name string) (_ []object, hasMarker bool, _ error) {
	prefix := b.dirPrefix(name)
	first, err := b.findFirstKey(ctx, prefix)
	if err != nil {
		return nil, false, err
	}
	if first != "" {
		return []object{{Key: prefix}}, strings.HasSuffix(first, "/") || s3utils.IsS3ExpressBucket(b.name), nil
	}

	key := b.Key(name) + hadoopSuffix
	if len(key) > maxKeyBytes {
		return nil, false, nil
	}
	o, err := b.inspect(ctx, key)
	if isUnreadable(err) {
		return nil, false, nil
	}
	return []object{o}, false, err
}

// isUnreadable recognizes the errors that concern one object, and that no retry overcomes. S3 calls a request bad if it
// lacks the object's encryption key, and MinIO if a part of the name is too long.
func isUnreadable(err error) bool {
	return store.IsStale(err) || store.IsDenied(err) || store.FindStatus(err) == http.StatusBadRequest
}
