package s3

import (
	"context"
	"errors"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
)

// isServer reports whether the server is known to be the named product. It is only for faults that no quick check can
// provoke. It asks for an object that does not exist, since the client passes on the name only in errors with a body.
func (b *Bucket) isServer(ctx context.Context, product string) bool {
	body, _, _, err := b.s3.GetObject(ctx, b.name, b.prefix+store.WorkDir+"/probe", minio.GetObjectOptions{})
	if err == nil {
		body.Close()
	}
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return strings.HasPrefix(response.Server, product)
}

// MayDeleteObjects reports whether the server is known to be one that can delete an object by itself.
//
// SeaweedFS notes the path of each directory that loses an entry. Seconds or minutes later, it deletes that path unless
// there are entries below it, even if the path is that of a file by then. A setting of the bucket turns that off, but
// S3 does not show the setting.
func (b *Bucket) MayDeleteObjects(ctx context.Context) bool { return b.isServer(ctx, "SeaweedFS") }
