package s3

import (
	"context"
	"errors"
	"fmt"
	"path"
	"sync"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const checkData = "check"

// Check implements [store.Store]. A bucket has no limits, since the metadata of its objects holds all attributes.
func (b *Bucket) Check(ctx context.Context, dir string) (store.Limits, error) {
	newEntry := func() store.Entry {
		name := path.Join(dir, store.NewTempName(store.Entry{}))
		return store.Entry{Path: name, Mode: 0o651, Mtime: posix.TimeOf(store.CheckMtime)}
	}
	source := store.Entry{Path: newEntry().Path}
	whole := newEntry()
	inParts := newEntry()

	if _, err := b.Put(ctx, source, []byte(checkData)); err != nil {
		return 0, fmt.Errorf("cannot write to the bucket: %w", err)
	}
	defer b.removeChecked(ctx, b.Key(source.Path), b.Key(whole.Path), b.Key(inParts.Path))

	// The job waits for this, so the checks run at once.
	var readErr, copyErr, partsErr error
	var running sync.WaitGroup
	running.Go(func() { _, readErr = b.Stat(ctx, source.Path) })
	running.Go(func() { copyErr = b.checkCopy(ctx, source, whole) })
	running.Go(func() { partsErr = b.checkPartCopy(ctx, source, inParts) })
	running.Wait()

	if readErr != nil {
		return 0, describeRefusal("read from the bucket", "s3:GetObject", readErr)
	}
	if copyErr != nil {
		return 0, describeRefusal("copy within the bucket", "CopyObject", copyErr)
	}
	return 0, describeRefusal("copy in parts within the bucket", "UploadPartCopy", partsErr)
}

// describeRefusal returns nil for a nil error.
func describeRefusal(action, feature string, err error) error {
	if err == nil {
		return nil
	}

	advice := "use a server that supports this, or a directory"
	if store.IsDenied(err) {
		advice = "use credentials that allow this"
	}
	return fmt.Errorf("cannot %s, as publishing in it requires (%s): %w; %s", action, feature, err, advice)
}

func (b *Bucket) checkCopy(ctx context.Context, from, to store.Entry) error {
	header := map[string]string{"X-Amz-Metadata-Directive": "REPLACE"}
	for key, value := range EncodeAttrs(to) {
		header["X-Amz-Meta-"+key] = value
	}

	_, err := b.s3.CopyObject(ctx, b.name, b.Key(from.Path), b.name, b.Key(to.Path), header,
		minio.CopySrcOptions{}, minio.PutObjectOptions{})
	if err != nil {
		return err
	}
	return b.checkArrival(ctx, to)
}

func (b *Bucket) checkPartCopy(ctx context.Context, from, to store.Entry) error {
	u, err := b.Begin(ctx, to, false, "")
	if err != nil {
		return err
	}

	key := b.Key(to.Path)
	part, err := b.s3.CopyObjectPart(ctx, b.name, b.Key(from.Path), b.name, key, u.Temp, 1, 0, -1, nil)
	if err == nil {
		parts := []minio.CompletePart{part}
		_, err = b.s3.CompleteMultipartUpload(ctx, b.name, key, u.Temp, parts, minio.PutObjectOptions{})
	}
	if err != nil {
		b.Discard(to, u.Temp)
		return err
	}
	return b.checkArrival(ctx, to)
}

// checkArrival looks at the result of a copy. A server that does not know copies takes one for an empty upload and
// reports success, which would destroy the old results.
func (b *Bucket) checkArrival(ctx context.Context, want store.Entry) error {
	got, err := b.Stat(ctx, want.Path)
	switch {
	case err != nil:
		return err
	case got.Size != int64(len(checkData)):
		return errors.New("the copy has the wrong size")
	case got.Mode != want.Mode || got.Mtime != want.Mtime:
		return errors.New("the copy lacks its metadata")
	}
	return nil
}

// removeChecked also works after cancellation. A stage-out needs no permission to delete, and then leaves the objects
// empty, like all else in its work area.
func (b *Bucket) removeChecked(ctx context.Context, keys ...string) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timing.CleanupTimeout)
	defer cancel()

	var running sync.WaitGroup
	for _, key := range keys {
		running.Go(func() {
			if store.IsDenied(b.s3.RemoveObject(ctx, b.name, key, minio.RemoveObjectOptions{})) {
				_, _ = b.putKey(ctx, key, newPayload(nil), newPutOptions(store.Entry{}))
			}
		})
	}
	running.Wait()
}
