package s3

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/store"
)

// mark is what the marker of a directory says about the objects in it: which of them BenchFS may have written. Only
// those can have attributes, so a listing of any other directory needs no request for each object.
type mark struct {
	isSet bool
	since time.Time // older objects are from other programs
	top   string    // from identifyTop: the destination that has written the marker, and so may have a manifest
}

// identifyTop returns a value for topKey. It is a hash, because metadata must be short and in ASCII.
func (b *Bucket) identifyTop(prefix string) string {
	return fmt.Sprintf("%x", sha256.Sum256([]byte(b.name+"/"+prefix)))
}

func decodeMark(metadata map[string]string) *mark {
	since, err := time.Parse(time.RFC3339, metadata[sinceKey])
	return &mark{isSet: err == nil || hasAttrs(metadata), since: since, top: metadata[topKey]}
}

func (m *mark) covers(o *object) bool {
	return m.isSet && (o.isPrefix() || !o.Modified.Before(m.since))
}

func (b *Bucket) readMark(ctx context.Context, dir string) (*mark, error) {
	marker, err := b.head(ctx, b.DirKey(dir))
	if err != nil && !isUnreadable(err) {
		return nil, err
	}
	return decodeMark(marker.UserMetadata), nil
}

// markMargin is how much earlier than the writer's clock the server may date an object. S3 refuses a clock that is off
// by 15 minutes. The rest allows for a concurrent job that has started earlier and loses the race to mark.
const markMargin = time.Hour

// MarkDir tells listings that BenchFS has written to a directory from a certain time on. Unlike [Bucket.Put], which
// does that too, it gives the directory no attributes.
func (b *Bucket) MarkDir(ctx context.Context, dir string, start time.Time) error {
	key := b.DirKey(dir)
	old, err := b.head(ctx, key)
	if err != nil && !store.IsMissing(err) {
		return err
	}

	// The marker of another program keeps its metadata, and is not replaced at all if it has data.
	since := start.Add(-markMargin)
	if m := decodeMark(old.UserMetadata); m.isSet && !m.since.After(since) || old.Size > 0 {
		return nil
	}
	options := minio.PutObjectOptions{
		UserMetadata: map[string]string{}, ContentType: old.ContentType, DisableContentSha256: true,
	}
	maps.Copy(options.UserMetadata, old.UserMetadata)
	options.UserMetadata[sinceKey] = since.UTC().Format(time.RFC3339)
	options.UserMetadata[topKey] = b.identifyTop(b.prefix)

	// Another job may be storing the directory's attributes right now, which must stay.
	if store.IsMissing(err) {
		_, err := b.putKey(s3client.WithHeader(ctx, "If-None-Match", "*"), key, newPayload(nil), options)
		switch store.FindStatus(err) {
		case http.StatusPreconditionFailed, http.StatusConflict:
			return nil
		case http.StatusNotImplemented, http.StatusBadRequest, http.StatusNotFound: // the server has no conditions
		default:
			return err
		}
	}
	_, err = b.putKey(ctx, key, newPayload(nil), options)
	return err
}
