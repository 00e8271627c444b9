package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/semaphore"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/rclone"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// Location is what any host needs in order to open the same store. It survives a round trip through JSON, and holds no
// credentials.
type Location struct {
	Path     RawString         // an absolute path, or a URL without settings and without a final slash
	Settings s3client.Settings `json:",omitzero"` // as in the address
	S3       s3client.Config   `json:",omitzero"` // what they and the environment have selected
}

// String returns the path or URL.
func (l Location) String() string { return string(l.Path) }

// IsS3 reports whether l is opened as a [Bucket]. That includes what is read through rclone.
func (l Location) IsS3() bool { return FindScheme(l.String()) != "" }

// RealPath returns a clean path that is the same for all spellings of l. It is for comparisons only.
func (l Location) RealPath() string {
	if l.IsS3() {
		// Two servers can have buckets of the same name.
		bucket, prefix := l.splitBucket()
		server := l.S3.Remote
		if server == "" {
			server = s3client.IdentifyServer(l.S3.Endpoint)
		}
		return path.Join("s3:"+url.PathEscape(server), bucket, prefix)
	}
	return filetree.RealPath(l.String())
}

// Locate returns the location of an address, which need not exist. It verifies that a bucket can be listed.
func Locate(ctx context.Context, external string) (Location, error) {
	l, err := Resolve(ctx, external)
	if err != nil || !l.IsS3() {
		return l, err
	}

	err = l.connect(ctx, func(ctx context.Context, b *Bucket) error {
		_, err := b.hasObjects(ctx, b.prefix)
		return err
	})
	return l, err
}

var errNoObjects = fmt.Errorf("no such object or prefix: %w", fs.ErrNotExist)

// LocateSource is like [Locate] for something that must exist and be readable. If that is one file or object, it
// returns the location of its directory, and its name for [Options.Only]. Errors do not name the source, and match
// [fs.ErrNotExist] if it is missing.
func LocateSource(ctx context.Context, external string) (l Location, only string, err error) {
	l, err = Resolve(ctx, external)
	if err != nil {
		return l, "", err
	}

	var isFile bool
	if l.IsS3() {
		err = l.connect(ctx, func(ctx context.Context, b *Bucket) (err error) {
			isFile, err = inspectPrefix(ctx, b)
			return err
		})
	} else {
		isFile, err = inspectPath(external)
	}
	if err != nil || !isFile {
		return l, "", err
	}

	dir, only := path.Split(l.String())
	if dir != "/" {
		dir = strings.TrimSuffix(dir, "/")
	}
	l.Path = RawString(dir)
	return l, only, nil
}

func inspectPath(name string) (isFile bool, _ error) {
	info, err := os.Stat(name)
	switch {
	case err != nil:
		return false, dropPath(err)
	case info.IsDir():
		return false, unix.Access(name, unix.R_OK|unix.X_OK)
	case info.Mode().IsRegular():
		return true, unix.Access(name, unix.R_OK)
	}
	return false, errors.New("not a directory or a regular file")
}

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
func (l *Location) connect(ctx context.Context, inspect func(context.Context, *Bucket) error) (err error) {
	unbounded := ctx
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	if l.S3.Remote != "" {
		if err := rclone.FindGateway(l.S3.Remote).Check(ctx); err != nil {
			return fmt.Errorf("%w (%s)", err, l.suggestRemedy())
		}

		// rclone responds only when it has listed a whole directory. Its own timeouts end a listing that is stuck.
		ctx = unbounded
	} else if err := l.S3.CheckCredentials(ctx); err != nil {
		return err
	}

	try := func() error {
		b, err := new(Opener).openBucket(*l, Options{})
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
	return fmt.Errorf("%w (%s)", err, l.suggestRemedy())
}

// Open opens a store without options, with this process's user and AWS credentials. The caller must close it. Errors do
// not name the location.
func Open(l Location) (Store, error) { return new(Opener).Open(l, Options{}) }

// Create is like [Open], but first creates a missing directory and its parents.
func Create(l Location) (Store, error) {
	if !l.IsS3() {
		if err := os.MkdirAll(l.String(), 0o777); err != nil {
			return nil, err
		}
	}
	return Open(l)
}

// Opener opens stores that share their connections to S3 and their credentials. The zero value is ready, and it is safe
// for concurrent use.
type Opener struct {
	mu      sync.Mutex
	clients map[s3client.Config]*minio.Core
}

// Open is like the function [Open], with options.
func (o *Opener) Open(l Location, options Options) (Store, error) {
	if l.IsS3() {
		b, err := o.openBucket(l, options)
		if err != nil {
			return nil, err
		}
		return b, nil
	}

	// With the final dot, opening a FIFO fails instead of waiting for a writer.
	root, err := os.OpenRoot(l.String() + "/.")
	if err != nil {
		return nil, dropPath(err)
	}
	return &Tree{fs: confinedFS{root}, top: ".", options: options}, nil
}

func (o *Opener) openBucket(l Location, options Options) (*Bucket, error) {
	o.mu.Lock()
	defer o.mu.Unlock()

	if o.clients == nil {
		o.clients = map[s3client.Config]*minio.Core{}
	}
	if o.clients[l.S3] == nil {
		s3, err := s3client.New(l.S3)
		if err != nil {
			return nil, err
		}
		o.clients[l.S3] = &minio.Core{Client: s3}
	}

	name, prefix := l.splitBucket()
	return &Bucket{
		s3: o.clients[l.S3], name: name, prefix: prefix, options: options,
		isRclone: l.S3.Remote != "", examining: semaphore.NewWeighted(maxExamining),
	}, nil
}
