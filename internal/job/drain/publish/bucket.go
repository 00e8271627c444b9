package publish

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// bucket is a destination in S3. This file has its work area.
//
// A prefix cannot be renamed, so the name of a transaction with its holder is that of a small object, its token. With
// credentials that cannot delete, objects of the work area are emptied instead, and an empty one counts as missing.
type bucket struct {
	store  *s3.Bucket
	copies chan struct{} // holds a value for each part that is being copied

	cannotDelete atomic.Bool
	markers      markerSupport
}

// Amazon's limits.
const (
	maxKeyBytes = 1024
	maxParts    = 10_000
	maxListed   = 1000 // in one request, also to delete
)

func (b *bucket) close() {
	b.store.Close()
}

func (b *bucket) checkName(name string) error {
	switch {
	case len(b.store.Key(name)) > maxKeyBytes:
		return fmt.Errorf("S3 allows only %d bytes in a key; shorten the path", maxKeyBytes)
	case !utf8.ValidString(name):
		return errors.New("S3 allows only UTF-8 in a key; rename the file")
	}
	return nil
}

// copiedHeaders are what a copy preserves, beside the user metadata.
var copiedHeaders = []string{"Content-Type", "Content-Encoding", "Content-Disposition", "Cache-Control"}

const metadataPrefix = "X-Amz-Meta-"

// stat returns every object as a regular file.
func (b *bucket) stat(ctx context.Context, name string) (*entry, error) {
	o, err := b.store.Client().StatObject(ctx, b.store.Name(), b.store.Key(name), minio.StatObjectOptions{})
	if err != nil {
		return nil, ignoreMissing(err)
	}

	e := &entry{Entry: store.Entry{Path: name, Size: o.Size, Version: o.ETag}, version: o.ETag}

	// The server's time has been rounded down to a whole second, so an mtime within that second is not in the future.
	e.written = posix.TimeOf(o.LastModified)
	mtime, hasMtime := s3.DecodeMtime(o.UserMetadata)
	if hasMtime && mtime < posix.TimeOf(o.LastModified.Add(time.Second)) {
		e.written = mtime
	}

	e.header = map[string]string{}
	for key := range o.Headers {
		if strings.HasPrefix(key, metadataPrefix) || slices.Contains(copiedHeaders, key) {
			e.header[key] = o.Headers.Get(key)
		}
	}
	return e, nil
}

func (b *bucket) statDir(ctx context.Context, name string) (*entry, error) {
	dir, err := b.store.StatDir(ctx, name)
	if ignoreMissing(err) != nil {
		return nil, err
	}

	if err != nil && name != "." {
		below, err := b.listBelow(ctx, name+"/", 1)
		if err != nil {
			return nil, err
		}

		if len(below) == 0 {
			return b.statObstacle(ctx, name)
		}
	}

	if err != nil || dir.Implied {
		dir = store.NewImpliedDir(name)
		dir.Mtime = posix.TimeOf(time.Now())
	}
	return &entry{Entry: dir}, nil
}

// statObstacle ignores an empty object, which is how some programs mark a directory.
func (b *bucket) statObstacle(ctx context.Context, name string) (*entry, error) {
	e, err := b.stat(ctx, name)
	if e == nil || e.Size == 0 {
		return nil, err
	}
	return e, nil
}

// listBelow returns the objects whose paths start with prefix: at most limit, unless that is 0.
func (b *bucket) listBelow(ctx context.Context, prefix string, limit int) (entries []store.Entry, _ error) {
	options := minio.ListObjectsOptions{Prefix: b.store.Key(prefix), Recursive: true, MaxKeys: limit}
	for o := range b.store.Client().ListObjectsIter(ctx, b.store.Name(), options) {
		if o.Err != nil {
			return nil, o.Err
		}

		entries = append(entries, store.Entry{Path: prefix + strings.TrimPrefix(o.Key, options.Prefix), Size: o.Size})
		if len(entries) == limit {
			break
		}
	}
	return entries, ctx.Err() // the iterator ends silently when canceled
}

func (b *bucket) list(ctx context.Context, dir string) (entries []store.Entry, _ error) {
	err := b.store.List(ctx, dir, func(page []store.Entry) { entries = append(entries, page...) })
	return entries, err
}

func (b *bucket) enter(ctx context.Context, lockFile item) error {
	if lockFile.job.isDrain() {
		if err := b.checkDeletable(ctx); err != nil {
			return err
		}
	}

	if err := b.create(ctx, lockFile); err != nil {
		return err
	}

	return b.write(ctx, store.WorkDirTag, []byte(areaNotice))
}

func (b *bucket) leave(ctx context.Context) error {
	isUsed, err := b.isAreaUsed(ctx)
	if err != nil || isUsed || b.cannotDelete.Load() {
		return err
	}

	if err := b.discard(ctx, store.WorkDirTag); err != nil {
		return err
	}

	// Another job may have entered since the listing.
	isUsed, err = b.isAreaUsed(ctx)
	if err != nil || !isUsed {
		return err
	}
	return b.write(ctx, store.WorkDirTag, []byte(areaNotice))
}

// dataSuffix takes the place of the holder in the name of a transaction's directory.
const dataSuffix = "data"

func (b *bucket) locate(it item) string {
	if it.role != roleTransaction {
		return it.dir()
	}
	return it.heldBy(dataSuffix).path()
}

func (b *bucket) listItems(ctx context.Context) ([]item, error) {
	entries, err := b.list(ctx, store.WorkDir)

	// An interrupted handOver leaves two tokens, of which the greater counts.
	holders := map[item]string{}
	for _, e := range entries {
		it, ok := parseItem(e.Name())
		if !ok || e.Size == 0 && !e.Mode.IsDir() {
			continue
		}

		if it.isOpen() && it.holder != dataSuffix && e.Mode.IsDir() {
			// MinIO has listed a token as a prefix while other jobs were committing. Only a copy has objects below it.
			if err := checkCopied(ctx, b, it); err != nil {
				return nil, err
			}
			continue
		}

		key := it.heldBy("")
		if it.holder == dataSuffix {
			it.holder = ""
		}
		holders[key] = max(holders[key], it.holder)
	}

	items := slices.Collect(maps.Keys(holders))
	for i, it := range items {
		items[i].holder = holders[it]
		if it.role == roleTransaction && holders[it] == "" {
			// It may be what a fenced process has written late. But a listing of several pages can also miss a token
			// that is being created or handed over.
			tokens, err := b.listTokens(ctx, it)
			if err != nil {
				return nil, err
			}

			items[i].holder = holderNone
			if len(tokens) > 0 {
				items[i].holder = strings.TrimPrefix(path.Ext(slices.Max(tokens)), ".")
			}
		}
	}
	return items, err
}

// listTokens returns the paths of a transaction's tokens.
func (b *bucket) listTokens(ctx context.Context, it item) (tokens []string, _ error) {
	options := minio.ListObjectsOptions{Prefix: b.store.Key(strings.TrimSuffix(b.locate(it), dataSuffix))}
	for o := range b.store.Client().ListObjectsIter(ctx, b.store.Name(), options) {
		if o.Err != nil {
			return nil, o.Err
		}
		if o.Size > 0 {
			tokens = append(tokens, store.WorkDir+"/"+path.Base(o.Key))
		}
	}
	return tokens, ctx.Err()
}

func (b *bucket) has(ctx context.Context, it item) (bool, error) {
	e, err := b.stat(ctx, it.path())
	return e != nil && e.Size > 0, err
}

func (b *bucket) create(ctx context.Context, it item) error {
	if it.role == roleStaging || it.role == roleSet {
		return nil
	}
	return b.write(ctx, it.path(), []byte(formatLine))
}

// handOver needs no conditional write. A copy fails once the old token is gone, so of two processes that both copy it,
// each sees the other's token after it has deleted the old one. The greater holder wins: a later lock file over an
// earlier one, and the end of the transaction over any lock file.
func (b *bucket) handOver(ctx context.Context, from item, holder string) error {
	own := from.heldBy(holder).path()
	if own == from.path() {
		return nil
	}
	if own < from.path() {
		return ErrSuperseded
	}

	_, err := b.copyWhole(ctx, &object{Parts: []extent{{Source: from.path()}}}, own)
	if store.IsMissing(err) {
		return ErrSuperseded
	}
	if err != nil {
		return err
	}

	if err := b.discard(ctx, from.path()); err != nil {
		return err
	}

	tokens, err := b.listTokens(ctx, from)
	if err != nil {
		return err
	}
	if len(tokens) == 0 && holder == holderNone {
		return nil // another process has collected the garbage already
	}
	if len(tokens) == 0 {
		return ErrSuperseded
	}

	slices.Sort(tokens)
	if err := b.discard(ctx, tokens[:len(tokens)-1]...); err != nil {
		return err
	}
	if tokens[len(tokens)-1] != own {
		return ErrSuperseded
	}
	return nil
}

func (b *bucket) destroy(ctx context.Context, it item) error {
	if it.role == roleStaging {
		// These are large files that were being staged. The user may lack the permission to list or abort them.
		prefix := b.store.Key(it.path() + "/")
		list, _ := b.store.Client().ListMultipartUploads(ctx, b.store.Name(), prefix, "", "", "", maxListed)
		for _, u := range list.Uploads {
			_ = b.store.Client().AbortMultipartUpload(ctx, b.store.Name(), u.Key, u.UploadID)
		}
	} else if it.role == roleTransaction {
		// The greatest token goes last, or an older one would open the transaction again.
		tokens, err := b.listTokens(ctx, it)
		if err != nil {
			return err
		}

		for _, token := range slices.Sorted(slices.Values(tokens)) {
			if err := b.discard(ctx, token); err != nil {
				return err
			}
		}
	}

	entries, err := b.listBelow(ctx, b.locate(it)+"/", 0)
	if err != nil {
		return err
	}

	var names []string
	for _, e := range entries {
		if e.Size > 0 || !b.cannotDelete.Load() {
			names = append(names, e.Path)
		}
	}
	if err := b.discard(ctx, names...); err != nil || it.role != roleSurvivors || b.cannotDelete.Load() {
		return err
	}

	// SeaweedFS has real directories, and keeps one whose marker is deleted before its contents. Survivors lie among
	// the results, so the next job would restore their empty directories.
	for _, markers := range slices.Backward(listMarkersByDepth(b.locate(it), names)) {
		if err := b.discard(ctx, markers...); err != nil {
			return err
		}
	}
	return nil
}

// listMarkersByDepth returns the markers of top and of all directories between top and the keys, which are below it.
// Element i has those that are i levels below top.
func listMarkersByDepth(top string, keys []string) [][]string {
	levels := [][]string{{top + "/"}}
	seen := map[string]bool{}
	for _, key := range keys {
		for dir := path.Dir(key); strings.HasPrefix(dir, top+"/") && !seen[dir]; dir = path.Dir(dir) {
			seen[dir] = true
			depth := strings.Count(dir[len(top):], "/")
			for len(levels) <= depth {
				levels = append(levels, nil)
			}
			levels[depth] = append(levels[depth], dir+"/")
		}
	}
	return levels
}

func (b *bucket) openRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	var options minio.GetObjectOptions
	if length != wholeFile {
		if err := options.SetRange(off, off+length-1); err != nil {
			return nil, err
		}
	}

	body, _, _, err := b.store.Client().GetObject(ctx, b.store.Name(), b.store.Key(name), options)
	return body, err
}

func (b *bucket) write(ctx context.Context, name string, data []byte) error {
	_, err := b.store.Put(ctx, store.Entry{Path: name, Mode: 0o600}, data)
	return err
}

func (b *bucket) delete(ctx context.Context, name string) error {
	return b.store.Client().RemoveObject(ctx, b.store.Name(), b.store.Key(name), minio.RemoveObjectOptions{})
}

func (b *bucket) checkDeletable(ctx context.Context) error {
	err := ignoreMissing(b.delete(ctx, store.WorkDir+"/probe"))
	if store.IsDenied(err) {
		return fmt.Errorf("a drain must be able to delete objects, so allow s3:DeleteObject: %w", err)
	}
	return err
}

func (b *bucket) discard(ctx context.Context, names ...string) error {
	if len(names) > 1 && b.deleteInBatches(ctx, names) == nil {
		return nil
	}

	// Some servers have no batches.
	return forEach(ctx, len(names), func(i int) error {
		err := b.delete(ctx, names[i])
		if !store.IsDenied(err) {
			return ignoreMissing(err)
		}

		b.cannotDelete.Store(true)
		return b.write(ctx, names[i], nil)
	})
}

func (b *bucket) deleteInBatches(ctx context.Context, names []string) error {
	batches := slices.Collect(slices.Chunk(names, maxListed))

	return forEach(ctx, len(batches), func(i int) (err error) {
		objects := make(chan minio.ObjectInfo, len(batches[i]))
		for _, name := range batches[i] {
			objects <- minio.ObjectInfo{Key: b.store.Key(name)}
		}
		close(objects)

		failures := b.store.Client().RemoveObjects(ctx, b.store.Name(), objects, minio.RemoveObjectsOptions{})
		for failure := range failures {
			err = failure.Err
		}
		return errors.Join(err, ctx.Err())
	})
}
