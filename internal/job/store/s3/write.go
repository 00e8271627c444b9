package s3

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"encoding/hex"
	"io"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/store"
)

// maxListedParts is S3's limit on a page of uploads or parts.
const maxListedParts = 1000

// payload is the body of a request. It is read before it is sent, because the server verifies it against an MD5 sum in
// the header, and must never get data from a source that turns out to have changed.
type payload struct {
	data []byte
	sum  [md5.Size]byte
}

func newPayload(data []byte) payload { return payload{data, md5.Sum(data)} }

func (p payload) hexSum() string    { return hex.EncodeToString(p.sum[:]) }
func (p payload) base64Sum() string { return base64.StdEncoding.EncodeToString(p.sum[:]) }

func readPayload(ctx context.Context, src store.Source, p *store.Piece) (payload, error) {
	p.File.Sparse = false // an object has no holes

	data := make([]byte, 0, p.Span.Len)
	err := src.Read(ctx, &p.File, p.Span, func(_ int64, segment []byte) error {
		data = append(data, segment...)
		return store.BeforeWrite.Pass()
	})
	return newPayload(data), err
}

// newBody returns a reader that the client can rewind for a retry.
func (b *Bucket) newBody(p payload) io.Reader {
	r := bytes.NewReader(p.data)
	return struct {
		io.Reader
		io.Seeker
	}{stepReader{r, &b.options}, r}
}

func newPutOptions(e store.Entry) minio.PutObjectOptions {
	// The signature covers Content-MD5, so a second hash of the data would only cost CPU time.
	return minio.PutObjectOptions{UserMetadata: EncodeAttrs(e), DisableContentSha256: true}
}

// Put stores e with one request, and returns its version. data holds the contents of a file or the target of a symlink,
// and is empty for a directory, a FIFO or a socket.
func (b *Bucket) Put(ctx context.Context, e store.Entry, data []byte) (version string, _ error) {
	return b.put(ctx, e, newPayload(data))
}

func (b *Bucket) put(ctx context.Context, e store.Entry, p payload) (string, error) {
	key := b.Key(e.Path)
	options := newPutOptions(e)
	if e.Mode.IsDir() {
		key = b.DirKey(e.Path)
		options.UserMetadata[topKey] = b.identifyTop(b.prefix)
	}
	return b.putKey(ctx, key, p, options)
}

func (b *Bucket) putKey(ctx context.Context, key string, p payload, options minio.PutObjectOptions) (string, error) {
	info, err := b.s3.PutObject(ctx, b.name, key, b.newBody(p), int64(len(p.data)), p.base64Sum(), "", options)
	return info.ETag, err
}

// NewTemp implements [store.Store]. An object appears whole, and needs no temporary name.
func (b *Bucket) NewTemp(store.Entry) string { return "" }

// CopyFile implements [store.Store]. It always uploads the file.
func (b *Bucket) CopyFile(ctx context.Context, src store.Source, p store.Piece) (store.Receipt, error) {
	body, err := readPayload(ctx, src, &p)
	if err != nil {
		return store.Receipt{}, err
	}
	if err := store.CheckMayPublish(ctx); err != nil {
		return store.Receipt{}, err
	}

	_, err = b.put(ctx, p.File, body)
	return store.Receipt{}, err
}

// KeepFile implements [store.Store]. It corrects nothing, because objects are immutable.
func (b *Bucket) KeepFile(ctx context.Context, e store.Entry) bool {
	old, err := b.Stat(ctx, e.Path)
	return err == nil && old.Size == e.Size && old.Mode == e.SafeMode() && old.Mtime == e.Mtime
}

// Begin implements [store.Store].
func (b *Bucket) Begin(ctx context.Context, e store.Entry, resume bool, _ string) (store.Upload, error) {
	if resume {
		if u := b.resumeUpload(ctx, e); u.Reused {
			return u, nil
		}
	}

	id, err := b.s3.NewMultipartUpload(ctx, b.name, b.Key(e.Path), newPutOptions(e))
	return store.Upload{Temp: id}, err
}

// resumeUpload returns one unfinished upload of e, if there is any, and aborts the others. The upload may be of another
// version, which is harmless, since a part is only kept if it has the checksum of the source.
func (b *Bucket) resumeUpload(ctx context.Context, e store.Entry) (u store.Upload) {
	for _, id := range b.listUploads(ctx, e.Path) {
		if !u.Reused {
			if etags, err := b.listParts(ctx, e.Path, id); err == nil {
				u = store.Upload{Temp: id, Reused: true, ETags: etags}
				continue
			}
		}

		// After cancellation, the failure to list its parts says nothing about the upload.
		if ctx.Err() == nil {
			b.Discard(e, id)
		}
	}
	return u
}

// listUploads returns the IDs of the unfinished uploads of a file. It ignores errors, since a user may lack the
// permission to list uploads.
func (b *Bucket) listUploads(ctx context.Context, name string) (ids []string) {
	list, _ := b.s3.ListMultipartUploads(ctx, b.name, b.Key(name), "", "", "", maxListedParts)
	for _, u := range list.Uploads {
		if u.Key == b.Key(name) { // the request takes a prefix
			ids = append(ids, u.UploadID)
		}
	}
	return ids
}

// listParts returns the ETags of an upload by part number.
func (b *Bucket) listParts(ctx context.Context, name, id string) (map[int]string, error) {
	etags := map[int]string{}
	for marker := 0; ; {
		page, err := b.s3.ListObjectParts(ctx, b.name, b.Key(name), id, marker, maxListedParts)
		if err != nil {
			return nil, err
		}
		for _, part := range page.ObjectParts {
			etags[part.PartNumber] = strings.Trim(part.ETag, `"`)
		}

		// A server whose marker does not advance would keep this loop running forever.
		if !page.IsTruncated || page.NextPartNumberMarker <= marker {
			return etags, nil
		}
		marker = page.NextPartNumberMarker
	}
}

// CopyRange implements [store.Store].
func (b *Bucket) CopyRange(ctx context.Context, src store.Source, p store.Piece) (store.Receipt, error) {
	if p.ReuseOnly && p.Sum == "" {
		return store.Receipt{}, nil
	}

	body, err := readPayload(ctx, src, &p)
	switch {
	case err != nil:
		return store.Receipt{}, err
	case body.hexSum() == p.Sum:
		return store.Receipt{ETag: p.Sum, Skipped: true}, nil
	case p.ReuseOnly:
		return store.Receipt{}, nil
	}

	key := b.Key(p.File.Path)
	opts := minio.PutObjectPartOptions{Md5Base64: body.base64Sum(), DisableContentSha256: true}
	part, err := b.s3.PutObjectPart(ctx, b.name, key, string(p.Temp), p.Part, b.newBody(body), p.Span.Len, opts)
	return store.Receipt{ETag: part.ETag}, err
}

// Commit implements [store.Store].
func (b *Bucket) Commit(ctx context.Context, e store.Entry, u store.Upload, ranges []store.Receipt) error {
	parts := make([]minio.CompletePart, len(ranges))
	for i, r := range ranges {
		parts[i] = minio.CompletePart{PartNumber: i + 1, ETag: r.ETag}
	}

	if err := store.CheckMayPublish(ctx); err != nil {
		return err
	}
	_, err := b.s3.CompleteMultipartUpload(ctx, b.name, b.Key(e.Path), u.Temp, parts, minio.PutObjectOptions{})
	if err != nil {
		return err
	}

	// The metadata of an upload is set when it begins, and cannot be read until it is complete. Only now does it show
	// whether the file had other attributes during the interrupted copy.
	if u.Reused && !b.KeepFile(ctx, e) {
		return store.ErrRestart
	}
	return nil
}

// Discard implements [store.Store].
func (b *Bucket) Discard(e store.Entry, id string) {
	if id == "" {
		return
	}

	ctx, cancel := context.WithTimeout(context.Background(), timing.CleanupTimeout)
	defer cancel()
	_ = b.s3.AbortMultipartUpload(ctx, b.name, b.Key(e.Path), id)
}
