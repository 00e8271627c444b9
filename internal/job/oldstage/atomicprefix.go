package oldstage

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/model/posix"
)

func (b *bucket) removeFile(ctx context.Context, name string) error {
	if err := beforeRemove.Pass(); err != nil {
		return err
	}
	return b.s3.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{})
}

// maxCopyBytes is the largest object that S3 copies with one request.
const maxCopyBytes = 5 << 30

func (b *bucket) saveFile(ctx context.Context, e entry, to string) (err error) {
	src := minio.CopySrcOptions{Bucket: b.name, Object: b.key(e)}
	if dst := (minio.CopyDestOptions{Bucket: b.name, Object: b.prefix + to}); e.Size <= maxCopyBytes {
		_, err = b.s3.Client.CopyObject(ctx, dst, src)
	} else {
		_, err = b.s3.ComposeObject(ctx, dst, src)
	}
	return err
}

// listObjects returns all below dir except its guard, newest first.
func (b *bucket) listObjects(ctx context.Context, dir string) (all []entry, _ error) {
	opts := minio.ListObjectsOptions{Prefix: b.prefix + dir + "/", Recursive: true}
	for o := range b.s3.ListObjectsIter(ctx, b.name, opts) {
		if name := strings.TrimPrefix(o.Key, b.prefix); o.Err != nil {
			return nil, o.Err
		} else if name != path.Join(dir, guardName) {
			e := entry{Path: rawString(name), Size: o.Size, Mtime: posix.TimeOf(o.LastModified), Version: o.ETag}
			if strings.HasSuffix(name, "/") && o.Size <= maxMarkerBytes {
				e.Mode = fs.ModeDir
			}
			all = append(all, e)
		}
	}
	sortNewestFirst(all)
	return all, ctx.Err()
}

// placeGuard takes the files below dir that are about to be written or removed.
func (b *bucket) placeGuard(ctx context.Context, dir string, files []entry) error {
	names := map[string]bool{}
	for _, e := range files {
		names[relativeKey(dir, e)] = true
	}
	text, _ := json.Marshal(names) // of strings
	key, opts := b.prefix+path.Join(dir, guardName), minio.PutObjectOptions{DisableContentSha256: true}
	sum := (&payload{sum: md5.Sum(text)}).base64Sum()
	_, err := b.s3.PutObject(ctx, b.name, key, bytes.NewReader(text), int64(len(text)), sum, "", opts)
	return err
}

func relativeKey(dir string, e entry) string {
	return strings.Trim(strings.TrimPrefix(e.path(), dir), "/")
}

// listGuarded divides the objects below dir according to its guard. Without one, none is foreign.
func (b *bucket) listGuarded(ctx context.Context, dir string) (owned, foreign []entry, _ error) {
	all, err := b.listObjects(ctx, dir)
	if err != nil {
		return nil, nil, err
	}
	body, _, _, err := b.s3.GetObject(ctx, b.name, b.prefix+path.Join(dir, guardName), minio.GetObjectOptions{})
	if isMissing(err) {
		return all, nil, nil
	} else if err != nil {
		return nil, nil, err
	}
	defer body.Close()
	text, err := io.ReadAll(body)
	var names map[string]bool
	_ = json.Unmarshal(text, &names) // a corrupt guard owns nothing
	for _, e := range all {
		reason := asidePattern.FindStringSubmatch(e.name())
		if names[relativeKey(dir, e)] || e.name() == guardName || reason != nil && reason[1] != "conflict" {
			owned = append(owned, e)
		} else {
			foreign = append(foreign, e)
		}
	}
	return owned, foreign, err
}

// copyObjects copies files from a result of listObjects, oldest first and under a guard.
func (b *bucket) copyObjects(ctx context.Context, from, to string, files []entry) error {
	copies := slices.Clone(files)
	for i, e := range copies {
		copies[i].Path, copies[i].As = rawString(to+strings.TrimPrefix(e.path(), from)), e.Path
	}
	slices.Reverse(copies)
	if err := b.placeGuard(ctx, to, copies); err != nil {
		return err
	} else if err := visitInOrder(copies, func(e entry) error { return b.saveFile(ctx, e, e.path()) }); err != nil {
		return err
	}
	return b.removeFile(ctx, path.Join(to, guardName))
}

func (b *bucket) removeObjects(ctx context.Context, files []entry) error {
	return visitInOrder(files, func(e entry) error { return b.removeFile(ctx, e.path()) })
}

func (b *bucket) moveDir(ctx context.Context, from, to string) error {
	owned, foreign, err := b.listGuarded(ctx, from)
	if err != nil {
		return err
	} else if err := b.copyObjects(ctx, from, to, owned); err != nil || len(foreign) > 0 { // repair does the rest
		return err
	}
	return b.removeDir(ctx, from)
}

// removeDir moves the foreign objects of a partial prefix aside, since its name alone may suggest a checkpoint.
func (b *bucket) removeDir(ctx context.Context, name string) error {
	owned, foreign, err := b.listGuarded(ctx, name)
	if err == nil && len(foreign) > 0 {
		id := xxhash.Sum64(fmt.Append(nil, foreign)) // the same in a second attempt
		err = b.copyObjects(ctx, name, conflictDir(name, uint32(id)), foreign)
	}
	all := append(owned, foreign...)
	if err != nil {
		return err
	} else if err := b.placeGuard(ctx, name, all); err != nil {
		return err
	} else if err := b.removeObjects(ctx, all); err != nil {
		return err
	}
	return b.removeFile(ctx, path.Join(name, guardName))
}

// abortUploads ignores errors, since a user may lack the permission to list uploads.
func (b *bucket) abortUploads(ctx context.Context) {
	for u := range b.s3.ListIncompleteUploads(ctx, b.name, b.prefix, true) {
		b.discard(entry{Path: rawString(strings.TrimPrefix(u.Key, b.prefix))}, u.UploadID)
	}
}

func (b *bucket) moveObject(ctx context.Context, e entry, to string) error {
	if err := b.saveFile(ctx, e, to); err != nil {
		return err
	}
	return b.removeFile(ctx, e.path())
}

func (b *bucket) recoverPrevious(ctx context.Context, previous entry, name string, state dirState) error {
	switch isDir := previous.Mode.IsDir(); {
	case state == dirWhole && isDir:
		return b.removeDir(ctx, previous.path())
	case state == dirWhole:
		return b.removeFile(ctx, previous.path())
	case !isDir:
		if err := b.removeDir(ctx, name); err != nil {
			return err
		}
		return b.moveObject(ctx, previous, name)
	case state == dirPartial:
		if owned, _, err := b.listGuarded(ctx, name); err != nil {
			return err
		} else if err := b.removeObjects(ctx, owned); err != nil {
			return err
		}
	}
	return b.moveDir(ctx, previous.path(), name)
}
