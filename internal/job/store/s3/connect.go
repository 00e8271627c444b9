package s3

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/rclone"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Clients opens buckets that share their connections and their credentials. The zero value is ready, and it is safe for
// concurrent use.
type Clients struct {
	mu      sync.Mutex
	clients map[s3client.Config]*minio.Core
}

// Open returns the bucket at l.
func (c *Clients) Open(l store.Location, options store.Options) (*Bucket, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.clients == nil {
		c.clients = map[s3client.Config]*minio.Core{}
	}
	if c.clients[l.S3] == nil {
		s3, err := s3client.New(l.S3)
		if err != nil {
			return nil, err
		}
		c.clients[l.S3] = &minio.Core{Client: s3}
	}

	name, prefix := l.SplitBucket()
	return &Bucket{
		s3: c.clients[l.S3], name: name, prefix: prefix, options: options,
		isRclone: l.S3.Remote != "", examining: semaphore.NewWeighted(maxExamining),
	}, nil
}

// Connect verifies that l can be listed, and adds its region.
func Connect(ctx context.Context, l *store.Location) error {
	return connect(ctx, l, func(ctx context.Context, b *Bucket) error {
		_, err := b.hasObjects(ctx, b.prefix)
		return err
	})
}

// ConnectSource is like [Connect] for a prefix or an object that must exist. It reports which of the two l is.
func ConnectSource(ctx context.Context, l *store.Location) (isFile bool, err error) {
	err = connect(ctx, l, func(ctx context.Context, b *Bucket) (err error) {
		isFile, err = inspectPrefix(ctx, b)
		return err
	})
	return isFile, err
}

var errNoObjects = fmt.Errorf("no such object or prefix: %w", fs.ErrNotExist)

func inspectPrefix(ctx context.Context, b *Bucket) (isFile bool, _ error) {
	// A prefix takes precedence over an object of the same name, which may be its folder marker.
	found, listErr := b.hasObjects(ctx, b.prefix)
	if found {
		return false, nil
	}

	// An object may be readable without the permission to list, so that error counts only if this fails too.
	if _, err := b.head(ctx, strings.TrimSuffix(b.prefix, "/")); err != nil {
		return false, cmp.Or(listErr, errNoObjects)
	}
	return true, nil
}

// connectTimeout bounds the first requests to S3. It allows for one that stalls, which package s3client retries after
// 20 s.
const connectTimeout = time.Minute

// connect completes l.S3 to a configuration with which inspect succeeds.
func connect(ctx context.Context, l *store.Location, inspect func(context.Context, *Bucket) error) (err error) {
	unbounded := ctx
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	if l.S3.Remote != "" {
		if err := rclone.FindGateway(l.S3.Remote).Check(ctx); err != nil {
			return fmt.Errorf("%w (%s)", err, l.SuggestRemedy())
		}

		// rclone responds only when it has listed a whole directory. Its own timeouts end a listing that is stuck.
		ctx = unbounded
	} else if err := l.S3.CheckCredentials(ctx); err != nil {
		return err
	}

	try := func() error {
		b, err := new(Clients).Open(*l, store.Options{})
		if err != nil {
			return err
		}

		// With the region in the location, the other hosts need not each query it.
		if l.S3.Region == "" {
			l.S3.Region, err = s3client.FindRegion(ctx, b.s3.Client, b.name)
			if err != nil {
				return err
			}
		}
		return inspect(ctx, b)
	}

	// Like the AWS tools, follow a bucket that is not in the configured region.
	err = try()
	if region := minio.ToErrorResponse(err).Region; region != "" && region != l.S3.Region {
		l.S3.Region = region
		err = try()
	}

	if err == nil || err == errNoObjects {
		return err
	}
	return fmt.Errorf("%w (%s)", err, l.SuggestRemedy())
}
