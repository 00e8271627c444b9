package oldstage

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

func (b *bucket) makeDir(context.Context, entry, *entry) error { return nil }

func (b *bucket) newTemp(entry) string { return "" }

// finishDir stores a marker for an empty directory, which no other key implies.
func (b *bucket) finishDir(ctx context.Context, dir entry, empty bool) error {
	if !empty || dir.Path == "." {
		return nil
	}
	opts := minio.PutObjectOptions{DisableContentSha256: true}
	_, err := b.s3.PutObject(ctx, b.name, b.key(dir)+"/", bytes.NewReader(nil), 0, "", "", opts)
	return err
}

func putOptions(e entry) minio.PutObjectOptions {
	mode := strconv.FormatUint(uint64(e.Mode.Perm()), 8)
	if e.isSymlink() {
		mode = symlinkMode
	}
	mtime := e.Mtime.Time().UTC().Format(time.RFC3339Nano)
	return minio.PutObjectOptions{
		UserMetadata:         map[string]string{modeKey: mode, mtimeKey: mtime},
		DisableContentSha256: true, // the signature covers Content-MD5
	}
}

// payload is the body of an upload. It is read before it is sent, because the server verifies it
// against an MD5 sum in the header, and must never get data from a source that has changed.
type payload struct {
	data []byte
	sum  [md5.Size]byte
}

func readPayload(ctx context.Context, src source, p *piece) (*payload, error) {
	data := make([]byte, 0, p.Span.Len)
	err := src.read(ctx, &p.File, p.Span, func(_ int64, segment []byte) error {
		data = append(data, segment...)
		return beforeWrite.Pass()
	})
	return &payload{data, md5.Sum(data)}, err
}

func (p *payload) hexSum() string    { return hex.EncodeToString(p.sum[:]) }
func (p *payload) base64Sum() string { return base64.StdEncoding.EncodeToString(p.sum[:]) }

// newBody returns a reader that the library can rewind for a retry.
func (b *bucket) newBody(p *payload) io.Reader {
	r := bytes.NewReader(p.data)
	return struct {
		io.Reader
		io.Seeker
	}{stepReader{r, b.steps}, r}
}

func (b *bucket) copyFile(ctx context.Context, src source, p piece) (outcome, error) {
	body, err := readPayload(ctx, src, &p)
	if err != nil {
		return outcome{}, err
	} else if body.hexSum() == p.Sum && b.keepFile(ctx, p.File) {
		return outcome{Skipped: true}, nil
	} else if err := beforePublish.Pass(); err != nil {
		return outcome{}, err
	}
	size, opts := int64(len(body.data)), putOptions(p.File)
	_, err = b.s3.PutObject(ctx, b.name, b.key(p.File), b.newBody(body), size, body.base64Sum(), "", opts)
	return outcome{}, err
}

// keepFile cannot correct attributes, because objects are immutable.
func (b *bucket) keepFile(ctx context.Context, e entry) bool {
	o, err := b.stat(ctx, e)
	return err == nil && o.Size == e.Size && o.Mode == e.Mode.Type()|e.Mode.Perm() && o.Mtime == e.Mtime
}

func (b *bucket) begin(ctx context.Context, e entry, resume bool, _ string) (u upload, err error) {
	if resume {
		if u = b.findUpload(ctx, e); u.reused {
			return u, nil
		}
	}
	u.temp, err = b.s3.NewMultipartUpload(ctx, b.name, b.key(e), putOptions(e))
	return u, err
}

// clockSkew is the assumed difference between the clocks of BenchFS and S3. It affects only whether
// existing data is worth comparing.
const clockSkew = 2 * time.Second

// findUpload returns an unfinished upload of e and aborts its others. It ignores errors, since a
// user may lack the permission to list uploads.
func (b *bucket) findUpload(ctx context.Context, e entry) (u upload) {
	list, _ := b.s3.ListMultipartUploads(ctx, b.name, b.key(e), "", "", "", 1000)
	for _, old := range list.Uploads {
		switch {
		case old.Key != b.key(e):
		case u.reused || old.Initiated.Add(clockSkew).Before(e.ctime.Time()):
			b.discard(e, old.UploadID)
		default:
			u = upload{temp: old.UploadID, reused: true, etags: map[int]string{}}
		}
	}
	for marker, more := 0, u.reused; more; {
		page, err := b.s3.ListObjectParts(ctx, b.name, b.key(e), u.temp, marker, 1000)
		if err != nil {
			b.discard(e, u.temp)
			return upload{}
		}
		for _, part := range page.ObjectParts {
			u.etags[part.PartNumber] = strings.Trim(part.ETag, `"`)
		}
		marker, more = page.NextPartNumberMarker, page.IsTruncated && page.NextPartNumberMarker > marker
	}
	return u
}

func (b *bucket) copyRange(ctx context.Context, src source, p piece) (outcome, error) {
	body, err := readPayload(ctx, src, &p)
	if err != nil {
		return outcome{}, err
	} else if body.hexSum() == p.Sum {
		return outcome{ETag: p.Sum, Skipped: true}, nil
	}
	opts := minio.PutObjectPartOptions{Md5Base64: body.base64Sum(), DisableContentSha256: true}
	key, id := b.key(p.File), string(p.Temp)
	part, err := b.s3.PutObjectPart(ctx, b.name, key, id, p.Part, b.newBody(body), p.Span.Len, opts)
	return outcome{ETag: part.ETag}, err
}

func (b *bucket) commit(ctx context.Context, e entry, u upload, ranges []outcome) error {
	parts := make([]minio.CompletePart, len(ranges))
	for i, r := range ranges {
		parts[i] = minio.CompletePart{PartNumber: i + 1, ETag: r.ETag}
	}
	if err := errors.Join(beforePublish.Pass(), ctx.Err()); err != nil {
		return err
	}
	_, err := b.s3.CompleteMultipartUpload(ctx, b.name, b.key(e), u.temp, parts, minio.PutObjectOptions{})
	if err != nil {
		return err
	}
	if u.reused && !b.keepFile(ctx, e) { // an upload's metadata cannot be read until it is complete
		return errRestart
	}
	return nil
}

func (b *bucket) discard(e entry, id string) {
	if id == "" {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	_ = b.s3.AbortMultipartUpload(ctx, b.name, b.key(e), id) // the next run aborts what is left
}
