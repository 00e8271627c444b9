package s3

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Bucket is a [store.Store] under a prefix of an S3 bucket. Slashes in keys separate directories, whose attributes are
// those of an empty marker object.
type Bucket struct {
	s3      *minio.Core
	name    string
	prefix  string // empty, or ends with a slash
	options store.Options

	isRclone  bool
	examining *semaphore.Weighted // see maxExamining
	manifests manifestCache
}

// concurrentHeads is the number of HEAD requests of one call at a time. It hides most of their latency, and leaves
// descriptors for the other calls.
const concurrentHeads = 32

// maxExamining limits those of all listings together, to a quarter of a login's 1,024 descriptors.
const maxExamining = 256

// Client returns the client through which b makes its requests.
func (b *Bucket) Client() *minio.Core { return b.s3 }

// Name returns the name of the bucket.
func (b *Bucket) Name() string { return b.name }

// Key returns the key of a file.
func (b *Bucket) Key(name string) string { return b.prefix + b.options.ToStored(name) }

// DirKey returns the key of a directory's marker.
func (b *Bucket) DirKey(name string) string {
	// The top of a whole bucket would have the empty key, which S3 does not allow.
	if name == "." && b.prefix == "" {
		return store.WorkDir + "/"
	}
	return b.dirPrefix(name)
}

// dirPrefix returns the start of all keys in a directory.
func (b *Bucket) dirPrefix(name string) string {
	if name == "." {
		return b.prefix
	}
	return b.Key(name) + "/"
}

// Close implements [store.Store].
func (b *Bucket) Close() {}

// Identify implements [store.Store]. A bucket needs no proof, because its location names the server.
func (b *Bucket) Identify(context.Context) (store.Proof, error) { return store.Proof{}, nil }

// PlaceProof implements [store.Store].
func (b *Bucket) PlaceProof(string) (store.Proof, func(), error) {
	return store.Proof{}, func() {}, nil
}

// Probe implements [store.Store].
func (b *Bucket) Probe(ctx context.Context, _ store.Proof) error {
	if b.options.Only != "" { // the user may lack the permission to list
		_, err := b.Stat(ctx, b.options.Only)
		return err
	}

	// rclone would list the whole top, which can take any time. A response about any one name shows as well that this
	// host has the program, its configuration and a route.
	if b.isRclone {
		if _, err := b.Stat(ctx, store.WorkDirTag); !store.IsMissing(err) {
			return err
		}
		return nil
	}

	_, err := b.hasObjects(ctx, b.prefix)
	return err
}

func (b *Bucket) head(ctx context.Context, key string) (minio.ObjectInfo, error) {
	return b.s3.StatObject(ctx, b.name, key, minio.StatObjectOptions{})
}

// Stat implements [store.Store].
func (b *Bucket) Stat(ctx context.Context, name string) (store.Entry, error) {
	o, err := b.head(ctx, b.Key(name))
	if err != nil {
		return store.Entry{}, err
	}

	e := store.Entry{Path: name, Size: o.Size}
	b.complete(&e, o)
	return e, nil
}

// StatDir implements [store.Store].
func (b *Bucket) StatDir(ctx context.Context, name string) (store.Entry, error) {
	o, err := b.head(ctx, b.DirKey(name))
	if err != nil {
		return store.Entry{}, err
	}

	// A marker without attributes is like none, so that a drain stores those that its job sees.
	e := store.NewImpliedDir(name)
	decodeAttrs(&e, o.UserMetadata)
	if !e.Implied {
		e.Version = o.ETag
	}
	return e, nil
}

var md5ETagPattern = regexp.MustCompile(`^[0-9a-f]{32}(-[1-9][0-9]{0,4})?$`)

// complete fills in what the response to a HEAD or GET says. It keeps the size, since a GET may be for a range.
func (b *Bucket) complete(e *store.Entry, o minio.ObjectInfo) {
	e.Version = o.ETag
	e.Mode = store.DefaultFileMode
	e.Mtime = posix.TimeOf(o.LastModified)
	decodeAttrs(e, o.UserMetadata)
	e.Unsafe = b.findUnsafe(e.Mode)

	// These two kinds of objects have ETags that look like MD5 sums, but are none.
	encrypted := strings.HasPrefix(o.Headers.Get("X-Amz-Server-Side-Encryption"), "aws:kms")
	e.ETagIsMD5 = md5ETagPattern.MatchString(o.ETag) && !encrypted && !s3utils.IsS3ExpressBucket(b.name)
}

// findUnsafe returns a value for Entry.Unsafe. An object does not say who has written it, so only the destination of
// the user's own drain is trusted.
func (b *Bucket) findUnsafe(mode fs.FileMode) fs.FileMode {
	if b.options.Drained {
		return 0
	}
	return mode & (fs.ModeSetuid | fs.ModeSetgid)
}

// CheckUnchanged implements [store.Source]. Nothing shows whether a prefix has gained or lost objects.
func (b *Bucket) CheckUnchanged(ctx context.Context, e *store.Entry) error {
	if e.Mode.IsDir() {
		return nil
	}
	now, err := b.Stat(ctx, e.Path)
	if err != nil {
		return err
	}
	if now.Version != e.Version {
		return store.ErrChanged
	}

	*e = now
	return nil
}

// Split implements [store.Source]. It follows the parts of a multipart object, so that the sums of the ranges yield its
// ETag. It clears e.ETagIsMD5 if the server does not report their sizes.
func (b *Bucket) Split(ctx context.Context, e *store.Entry) ([]store.Span, error) {
	if err := b.CheckUnchanged(ctx, e); err != nil {
		return nil, err
	}
	if !e.ETagIsMD5 || !store.IsMultipart(e.Version) {
		return store.SplitEvenly(e.Size), nil
	}

	_, suffix, _ := strings.Cut(e.Version, "-")
	count, _ := strconv.Atoi(suffix) // md5ETagPattern has matched
	spans := make([]store.Span, count)
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentHeads)
	for i := range spans {
		g.Go(func() error {
			o, err := b.s3.StatObject(ctx, b.name, b.Key(e.Path), minio.StatObjectOptions{PartNumber: i + 1})
			spans[i].Len = max(o.Size, 0)
			return err
		})
	}
	err := g.Wait()

	var total int64
	for i := range spans {
		spans[i].Off = total
		total += spans[i].Len
	}

	// A server that does not know part numbers either refuses them, or returns the whole size for each.
	refusals := []int{http.StatusBadRequest, http.StatusRequestedRangeNotSatisfiable, http.StatusNotImplemented}
	switch {
	case err == nil && total == e.Size:
		return spans, nil
	case err == nil, slices.Contains(refusals, store.FindStatus(err)):
		e.ETagIsMD5 = false
		return store.SplitEvenly(e.Size), nil
	}
	return nil, err
}

// maxReconnects limits how often the download of one segment is retried after it has broken off or stalled. A request
// that fails outright is retried by the client, with its own backoff.
const maxReconnects = 5

// Read implements [store.Source].
func (b *Bucket) Read(ctx context.Context, e *store.Entry, s store.Span, visit store.SegmentFunc) error {
	if s.Len == 0 { // HTTP has no empty ranges
		return b.CheckUnchanged(ctx, e)
	}

	d := &download{ctx: ctx, bucket: b, file: e, end: s.Off + s.Len}
	defer d.disconnect()
	return store.Scan(ctx, d, s, nil, visit)
}

// download reads consecutive segments of an object with as few requests as it can.
type download struct {
	ctx    context.Context
	bucket *Bucket
	file   *store.Entry
	end    int64
	body   io.ReadCloser // positioned at the next segment, or nil
}

// ReadAt must continue where the previous call has ended.
func (d *download) ReadAt(p []byte, off int64) (int, error) {
	for reconnects := 0; ; reconnects++ {
		if d.body == nil {
			if err := d.connect(off); err != nil {
				return 0, err
			}
		}

		_, err := io.ReadFull(stepReader{d.body, &d.bucket.options}, p)
		if err == nil {
			return len(p), nil
		}
		if reconnects == maxReconnects {
			return 0, fmt.Errorf("download: %w", err)
		}
		d.disconnect()
	}
}

func (d *download) connect(off int64) error {
	var opts minio.GetObjectOptions
	if d.end-off < d.file.Size {
		if err := opts.SetRange(off, d.end-1); err != nil {
			return err
		}
	}

	b := d.bucket
	body, o, header, err := b.s3.GetObject(d.ctx, b.name, b.Key(d.file.Path), opts)
	if err != nil {
		return err
	}
	d.body = body

	// Each response is checked, since the object may be replaced between two requests for the same file.
	if o.ETag != d.file.Version {
		return store.ErrChanged
	}
	if o.Size >= 0 && o.Size != d.end-off {
		return store.ErrWrongRange
	}

	// A proxy may drop both the range and the length. The start of the object must not pass for a later part then.
	if o.Size < 0 && off > 0 && !strings.HasPrefix(header.Get("Content-Range"), fmt.Sprintf("bytes %d-", off)) {
		return store.ErrWrongRange
	}
	b.complete(d.file, o)
	return nil
}

func (d *download) disconnect() {
	if d.body != nil {
		d.body.Close()
		d.body = nil
	}
}

// stepReader counts each read as a step, since a whole segment can take long on a slow link.
type stepReader struct {
	io.Reader
	options *store.Options
}

func (r stepReader) Read(p []byte) (int, error) {
	r.options.CountStep()
	return r.Reader.Read(p)
}
