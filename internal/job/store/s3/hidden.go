package s3

import (
	"context"
	"fmt"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
)

// With versioning, MinIO lists nothing below NAME/ while it keeps old versions of an object NAME. A listing of versions
// has the same gap. The directory's marker still shows, if there is one, and each object can be read by its key.

func (b *Bucket) isMinIO(ctx context.Context) bool { return b.isServer(ctx, "MinIO") }

// MayHideObjects reports whether the bucket is known to be one whose listings can lack objects.
func (b *Bucket) MayHideObjects(ctx context.Context) bool {
	if b.isRclone {
		return false
	}

	config, err := b.s3.GetBucketVersioning(ctx, b.name)
	if err == nil {
		return (config.Enabled() || config.Suspended()) && b.isMinIO(ctx)
	}
	if !store.IsDenied(err) || !b.isMinIO(ctx) {
		return false
	}

	// A user who may not read the bucket's settings can still see that an object has a version.
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: b.prefix, Recursive: true}) {
		if !strings.HasSuffix(o.Key, "/") { // markers have none
			info, _ := b.head(ctx, o.Key)
			return info.VersionID != ""
		}
	}
	return false
}

// checkListable fails if a directory that has shown nothing but its marker may have hidden objects.
func (b *Bucket) checkListable(ctx context.Context, dir string) error {
	key := strings.TrimSuffix(b.dirPrefix(dir), "/")
	info, err := b.head(ctx, key)
	if info.IsDeleteMarker && b.isMinIO(ctx) {
		return fmt.Errorf("%w, because it keeps a deleted file of the same name; delete all versions of the object %q",
			store.ErrUnlistable, key)
	}
	if isUnreadable(err) {
		return nil
	}
	return err
}
