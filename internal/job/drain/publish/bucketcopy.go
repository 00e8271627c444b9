package publish

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"net/http"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/store"
)

// minAlignment is the least multiple of the default chunk size, 4 MiB, that reaches Amazon's 5 MiB in a part.
const minAlignment = 8 << 20

// copyBytes is how much one request copies, unless the number of parts demands more. It is far below Amazon's 5 GiB:
// such a copy takes about a second, which keeps publishing short. Tests lower it.
var copyBytes int64 = 64 << 20

// Each part of a patched object costs a request. A huge log is saved once an hour, and preferredParts keeps that within
// the budget of package timing. Parts grow beyond maxPreferredAlignment only if they must, since each is one long copy.
const (
	preferredParts        = 1400
	maxPreferredAlignment = 1 << 30
)

// patchAlignment doubles, so that it rarely changes while a file grows.
func (b *bucket) patchAlignment(size int64) int64 {
	alignment := int64(minAlignment)
	for (size-1)/alignment >= preferredParts && alignment < maxPreferredAlignment {
		alignment *= 2
	}
	for (size-1)/alignment >= maxParts {
		alignment *= 2
	}
	return alignment
}

// object tells how to make an object from others, on the server.
type object struct {
	Header map[string]string
	Parts  []extent
	Whole  bool   // the only part is all of its source, and needs no upload
	Base   string // the ETag that sources outside the work area must have

	Upload string   // the id of an upload that has all parts
	ETags  []string // of those
}

// planObject returns nil unless base and patches cover the size with aligned extents.
func (b *bucket) planObject(base *entry, patches []extent, size int64) *object {
	o := &object{Header: maps.Clone(base.header), Base: base.version}
	if len(patches) == 0 && size == base.Size && size <= copyBytes {
		o.Parts = []extent{{Len: size, Source: base.Path}}
		o.Whole = true
		return o
	}

	// Some servers, such as Cloudflare R2, demand one size for all parts but the last. A part has only one source, so
	// that size must divide the offset of each extent. It is at least the alignment, so that the parts are neither too
	// small nor too many. Both sizes are powers of two.
	alignment := b.patchAlignment(size)
	partBytes := max(copyBytes, alignment)
	extents := overlay(base, patches, size)

	var end int64
	for _, x := range extents {
		if x.Off != end || x.Off%alignment != 0 {
			return nil
		}
		end = x.end()

		for x.Off%partBytes != 0 {
			partBytes /= 2
		}
	}
	if end != size {
		return nil
	}

	for _, x := range extents {
		for off := x.Off; off < x.end(); off += partBytes {
			o.Parts = append(o.Parts, x.clip(off, off+partBytes))
		}
	}
	return o
}

// copyFromBase sends a request that copies from source, with the headers that make it fail unless the source is still
// the base of o. After an error, the request may still have written its target.
func (b *bucket) copyFromBase(
	ctx context.Context, o *object, source string, request func(header map[string]string) (etag string, _ error),
) (string, error) {
	header := map[string]string{}
	send := func() (string, error) { return request(header) }
	if isInArea(source) {
		return retryCopy(ctx, send)
	}

	const condition = "X-Amz-Copy-Source-If-Match"
	header[condition] = `"` + o.Base + `"`
	etag, refusal := retryCopy(ctx, send)
	if findStatus(refusal) != http.StatusPreconditionFailed {
		return etag, refusal
	}

	// SeaweedFS refuses the ETag that it reports itself for an object that was uploaded in large parts. So a refusal
	// counts only if the source has really changed, and otherwise we check the source before and after the copy.
	checkSource := func() error {
		found, err := b.stat(ctx, source)
		if err == nil && (found == nil || found.version != o.Base) {
			return refusal
		}
		return err
	}
	if err := checkSource(); err != nil {
		return "", err
	}
	delete(header, condition)
	etag, err := retryCopy(ctx, send)
	if err == nil {
		err = checkSource()
	}
	if err != nil {
		return "", err
	}
	return etag, nil
}

// errNoETag arises because S3 sends the status of a copy at its start, and a later error in the body.
var errNoETag = errors.New("the server has not completed a copy")

// retryCopy repeats a copy that has ended without an ETag, which the client takes for a success.
func retryCopy(ctx context.Context, request func() (etag string, _ error)) (string, error) {
	// These are minio-go's default limits for other failures.
	const attempts = 10
	delay := backoff.Exponential{Min: 200 * time.Millisecond, Max: time.Second}

	for i := 1; ; i++ {
		etag, err := request()
		if err != nil || etag != "" {
			return etag, err
		}
		if i == attempts || !delay.Wait(ctx) {
			return "", errors.Join(errNoETag, ctx.Err())
		}
	}
}

func (b *bucket) copyWhole(ctx context.Context, o *object, to string) (etag string, _ error) {
	s := b.store
	source := o.Parts[0].Source
	return b.copyFromBase(ctx, o, source, func(header map[string]string) (string, error) {
		header["X-Amz-Metadata-Directive"] = "REPLACE"
		maps.Copy(header, o.Header)
		info, err := s.Client().CopyObject(ctx, s.Name(), s.Key(source), s.Name(), s.Key(to), header,
			minio.CopySrcOptions{}, minio.PutObjectOptions{})
		return info.ETag, err
	})
}

// uploadKind is the kind of a file that notes an upload. Uploads cost money, and a listing cannot tell whose they are.
const uploadKind = "upload"

type uploadNote struct{ Path, ID string }

// startUpload copies the parts of o into a new upload, unless it needs none. t is nil for an upload to the staging
// directory, which is aborted with that.
func (b *bucket) startUpload(ctx context.Context, t *txn, o *object, to string) error {
	if o.Whole {
		return nil
	}

	s := b.store
	id, err := s.Client().NewMultipartUpload(ctx, s.Name(), s.Key(to), minio.PutObjectOptions{UserMetadata: o.Header})
	if err != nil {
		return err
	}
	if t != nil {
		if err := save(ctx, b, t.joinIndexed(uploadKind, rand.Int()), uploadNote{to, id}); err != nil {
			return err
		}
	}

	etags := make([]string, len(o.Parts))
	err = forEach(ctx, len(o.Parts), func(i int) error {
		// Many uploads run at once, and each request takes a descriptor.
		b.copies <- struct{}{}
		defer func() { <-b.copies }()

		x := o.Parts[i]
		etag, err := b.copyFromBase(ctx, o, x.Source, func(header map[string]string) (string, error) {
			part, err := s.Client().CopyObjectPart(ctx, s.Name(), s.Key(x.Source), s.Name(), s.Key(to), id, i+1,
				x.SourceOff, chooseRange(x), header)
			return part.ETag, err
		})
		etags[i] = etag
		return err
	})
	if err != nil {
		return err
	}

	o.Upload = id
	o.ETags = etags
	return nil
}

// chooseRange returns the length to request for a part, or -1 for all of its source. Amazon refuses a range of an
// object of up to 5 MiB, such as the last patch of a file. Objects of the work area are always used to their end.
func chooseRange(x extent) int64 {
	if isInArea(x.Source) && x.SourceOff == 0 && x.Len < minAlignment {
		return -1
	}
	return x.Len
}

// complete makes an object appear, after startUpload.
func (b *bucket) complete(ctx context.Context, o *object, to string) (etag string, _ error) {
	if o.Whole {
		return b.copyWhole(ctx, o, to)
	}

	parts := make([]minio.CompletePart, len(o.ETags))
	for i, etag := range o.ETags {
		parts[i] = minio.CompletePart{PartNumber: i + 1, ETag: etag}
	}

	s := b.store
	info, err := s.Client().CompleteMultipartUpload(ctx, s.Name(), s.Key(to), o.Upload, parts, minio.PutObjectOptions{})
	return info.ETag, err
}

func (b *bucket) copy(ctx context.Context, t *txn, o *object, to string) error {
	if err := b.startUpload(ctx, t, o, to); err != nil {
		return err
	}

	_, err := b.complete(ctx, o, to)
	return err
}

func (b *bucket) duplicate(ctx context.Context, t *txn, files []*duplication) error {
	return forEach(ctx, len(files), func(i int) error {
		c := files[i]
		o := b.planObject(c.from, nil, c.from.Size)
		err := b.startUpload(ctx, t, o, c.to)
		if err == nil {
			c.version, err = b.complete(ctx, o, c.to)
		}

		if hasSourceChanged(err) {
			return nil
		}
		return err
	})
}

func (b *bucket) abortUploads(ctx context.Context, t *txn) error {
	notes, err := b.listBelow(ctx, t.join(uploadKind), 0)
	if err != nil || len(notes) == 0 {
		return err
	}
	if err := t.checkHeld(ctx); err != nil {
		return ignoreSuperseded(err)
	}

	return forEach(ctx, len(notes), func(i int) error {
		var note uploadNote
		found, err := load(ctx, b, notes[i].Path, &note)
		if found && isLocal(note.Path) {
			// It may be complete, or the user may lack the permission.
			_ = b.store.Client().AbortMultipartUpload(ctx, b.store.Name(), b.store.Key(note.Path), note.ID)
		}
		return err
	})
}

func findStatus(err error) int {
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return response.StatusCode
}

// hasSourceChanged recognizes the error of a copy whose source is not what it was.
func hasSourceChanged(err error) bool {
	return store.IsStale(err) || findStatus(err) == http.StatusPreconditionFailed
}

// changeIfUnchanged makes a request that replaces or deletes found, or creates an object if found is nil.
func (b *bucket) changeIfUnchanged(
	ctx context.Context, t *txn, name string, found *entry, request func(context.Context) error,
) error {
	conditional := s3client.WithHeader(ctx, "If-None-Match", "*")
	if found != nil {
		conditional = s3client.WithHeader(ctx, "If-Match", `"`+found.version+`"`)

		// found was seen before this check, so it is not the work of a successor.
		if err := t.checkHeld(ctx); err != nil {
			return err
		}
	}

	err := request(conditional)
	t.requests.add(name)
	switch findStatus(err) {
	case http.StatusConflict:
		return errRaced
	case http.StatusPreconditionFailed, http.StatusNotFound, http.StatusNotImplemented, http.StatusBadRequest:
	default:
		return err
	}

	if err := checkUnchanged(ctx, t, name, found); err != nil {
		return err
	}
	if store.IsMissing(err) {
		return err // the source or the upload
	}

	// The condition holds, so the server does not understand it. That check is then all that can be done.
	defer t.requests.add(name)
	return request(ctx)
}
