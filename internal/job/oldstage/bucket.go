package oldstage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Keys of the user metadata that holds what S3 has no field for.
const (
	modeKey  = "Benchfs-Mode"  // permissions in octal, or symlinkMode
	mtimeKey = "Benchfs-Mtime" // RFC 3339

	symlinkMode = "symlink" // the object's contents are the target
)

// bucket is a [store] under a prefix of an S3 bucket. Slashes in keys separate directories.
type bucket struct {
	s3     *minio.Core
	name   string
	prefix string // empty, or ends with a slash
	steps  *atomic.Int64

	isSource bool
	only     rawString // see route.Only
}

func (b *bucket) close() {}

func (b *bucket) key(e entry) string { return b.prefix + e.target() }

// checkWritable starts an upload which, unlike an object, is invisible and needs no permission to delete.
func (b *bucket) checkWritable(ctx context.Context) error {
	e := entry{Path: rawString(newTempPath("", entry{}))}
	u, err := b.begin(ctx, e, false, "")
	if err != nil {
		return fmt.Errorf("cannot write to the bucket: %w", err)
	}
	b.discard(e, u.temp)
	return nil
}

func (b *bucket) hasObjects(ctx context.Context) (bool, error) {
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: b.prefix, MaxKeys: 1}) {
		return true, o.Err
	}
	return false, ctx.Err()
}

// placeMarker needs no marker, because workers get the endpoint from the coordinator.
func (b *bucket) placeMarker(context.Context, bool) (entry, func(), error) {
	return entry{}, func() {}, nil
}

func (b *bucket) probe(ctx context.Context, _ entry) error {
	if b.only != "" {
		return listOnly(ctx, b, b.only, func([]entry) {})
	}
	_, err := b.hasObjects(ctx)
	return err
}

func (b *bucket) list(ctx context.Context, dir string, visit func([]entry)) error {
	if b.only != "" {
		return listOnly(ctx, b, b.only, visit)
	}
	prefix, markers := b.prefix, markerFilter{dirs: map[rawString]bool{}}
	if dir != "." {
		prefix += dir + "/"
	}
	var page []entry
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix}) {
		if o.Err != nil {
			return o.Err
		} else if o.Key == prefix && o.Size <= maxMarkerBytes {
			continue
		}
		name, ok := strings.CutPrefix(o.Key, b.prefix)
		if !ok {
			return fmt.Errorf("listing has the unrelated key %q", o.Key)
		}
		mtime := posix.TimeOf(o.LastModified)
		e := entry{Path: rawString(name), Mode: 0o644, Size: o.Size, Mtime: mtime, Version: o.ETag}
		if sub, isDir := strings.CutSuffix(name, "/"); isDir && o.Key != prefix {
			e = entry{Path: rawString(sub), Mode: fs.ModeDir | 0o755}
		}
		if b.isSource && markers.hold(e) {
			continue
		}
		if page = append(page, e); len(page) == filetree.PageEntries {
			visit(page)
			page = nil
		}
	}
	visit(append(page, markers.release(ctx, b)...))
	return ctx.Err() // the iterator ends silently when canceled
}

var md5ETagPattern = regexp.MustCompile(`^[0-9a-f]{32}(-[1-9][0-9]{0,4})?$`)

// complete fills in what a listing does not tell. Metadata cannot set the setuid or setgid bit.
func (b *bucket) complete(e *entry, o minio.ObjectInfo) {
	e.Version, e.Mode, e.Mtime = o.ETag, 0o644, posix.TimeOf(o.LastModified)
	if mode := o.UserMetadata[modeKey]; mode == symlinkMode && e.Size < syscall.PathMax && !isMultipart(o.ETag) {
		e.Mode = fs.ModeSymlink | fs.ModePerm
	} else if perm, err := strconv.ParseUint(mode, 8, 32); err == nil {
		e.Mode = fs.FileMode(perm).Perm()
	}
	if t, err := time.Parse(time.RFC3339Nano, o.UserMetadata[mtimeKey]); err == nil {
		e.Mtime = posix.TimeOf(t)
	}
	encrypted := strings.HasPrefix(o.Headers.Get("X-Amz-Server-Side-Encryption"), "aws:kms")
	e.etagIsMD5 = md5ETagPattern.MatchString(o.ETag) && !encrypted && !s3utils.IsS3ExpressBucket(b.name)
}

func isMultipart(etag string) bool { return strings.Contains(etag, "-") }

func (b *bucket) stat(ctx context.Context, e entry) (entry, error) {
	if e.Mode.IsDir() {
		return e, nil
	}
	o, err := b.s3.StatObject(ctx, b.name, b.key(e), minio.StatObjectOptions{})
	e.Size = o.Size
	b.complete(&e, o)
	return e, err
}

const concurrentHeads = 32

// split follows the parts of a multipart object, so that the sums of the ranges yield its ETag. It
// clears e.etagIsMD5 if the server does not tell their sizes.
func (b *bucket) split(ctx context.Context, e *entry) ([]span, error) {
	if err := checkUnchanged(ctx, b, e); err != nil || !e.etagIsMD5 || !isMultipart(e.Version) {
		return splitEvenly(e.Size), err
	}
	count, _ := strconv.Atoi(e.Version[33:]) // the pattern has matched
	spans := make([]span, count)
	g, groupCtx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentHeads)
	for i := range spans {
		g.Go(func() error {
			o, err := b.s3.StatObject(groupCtx, b.name, b.key(*e), minio.StatObjectOptions{PartNumber: i + 1})
			spans[i].Len = o.Size
			return err
		})
	}
	err, total := g.Wait(), int64(0)
	for i := range spans {
		spans[i].Off = total
		total += max(spans[i].Len, 0)
	}
	unsupported := []int{http.StatusBadRequest, http.StatusRequestedRangeNotSatisfiable, http.StatusNotImplemented}
	switch {
	case err == nil && total == e.Size:
		return spans, nil
	case err == nil, slices.Contains(unsupported, minio.ToErrorResponse(err).StatusCode):
		e.etagIsMD5 = false
		return splitEvenly(e.Size), nil
	}
	return nil, err
}

// maxReconnects limits how often the download of a segment is retried after it has broken off or stalled.
const maxReconnects = 5

func (b *bucket) read(ctx context.Context, e *entry, s span, visit func(int64, []byte) error) error {
	if s.Len == 0 {
		return checkUnchanged(ctx, b, e)
	}
	buf := bufpool.Get(int(min(s.Len, segmentBytes)))
	defer buf.Release()
	var body io.ReadCloser
	defer func() {
		if body != nil {
			body.Close()
		}
	}()
	for off, end, reconnects := s.Off, s.Off+s.Len, 0; off < end; {
		var err error
		if body == nil {
			if body, err = b.get(ctx, e, off, end); err != nil {
				return err
			}
		}
		p := buf.B[:min(segmentBytes, end-off)]
		if _, err := io.ReadFull(stepReader{body, b.steps}, p); err != nil {
			if reconnects++; reconnects > maxReconnects {
				return fmt.Errorf("download: %w", err)
			}
			body.Close()
			body = nil
			continue
		}
		if err := visit(off, p); err != nil {
			return err
		}
		off, reconnects = off+int64(len(p)), 0
	}
	return nil
}

// get starts to download the bytes [off, end) of e.Version.
func (b *bucket) get(ctx context.Context, e *entry, off, end int64) (io.ReadCloser, error) {
	var opts minio.GetObjectOptions
	if end-off < e.Size {
		if err := opts.SetRange(off, end-1); err != nil {
			return nil, err
		}
	}
	body, o, _, err := b.s3.GetObject(ctx, b.name, b.key(*e), opts)
	if err != nil {
		return nil, err
	}
	if o.ETag != e.Version {
		err = errChanged
	} else if o.Size >= 0 && o.Size != end-off {
		err = errors.New("the server did not return the requested range")
	}
	if err != nil {
		body.Close()
		return nil, err
	}
	b.complete(e, o)
	return body, nil
}

// stepReader counts each read as a step; see [Result].
type stepReader struct {
	io.Reader
	steps *atomic.Int64
}

func (r stepReader) Read(p []byte) (int, error) {
	r.steps.Add(1)
	return r.Reader.Read(p)
}
