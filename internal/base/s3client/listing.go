package s3client

import (
	"bytes"
	"context"
	"encoding/xml"
	"io"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

// Object is an entry of a listing. A common prefix has only a key.
type Object struct {
	Key          string
	ETag         string
	Size         int64
	LastModified time.Time
	StorageClass string
}

// List yields the same entries as [minio.Client.ListObjectsIter], and also ends silently with ctx.
//
// The library decodes each object by reflection into a large struct, and has no call that returns a raw page. So the
// transport of a client from [New] takes most objects out of each response. Signatures, retries, paging and all errors
// remain with the library. Without this, a job that lists 200,000 attached files reads its first batch after 2.75 s
// instead of 2.3 s (docs/contributing/fast-paths.md).
func List(
	ctx context.Context, c *minio.Client, bucket string, options minio.ListObjectsOptions,
) iter.Seq2[Object, error] {
	options.FetchOwner = new(false)
	return func(yield func(Object, error) bool) {
		var taken []Object // needs no lock, since the iterator makes its requests on this goroutine
		for o := range c.ListObjectsIter(context.WithValue(ctx, takenKey{}, &taken), bucket, options) {
			if !yield(Object{o.Key, o.ETag, o.Size, o.LastModified, o.StorageClass}, o.Err) || o.Err != nil {
				return
			}

			// A page keeps its first object, so this runs once the library has accepted it, and before the next one.
			for _, next := range taken {
				if !yield(next, nil) {
					return
				}
			}
			taken = nil
		}
	}
}

// takenKey is the context key of the *[]Object in which [List] expects the objects that a response has lost.
type takenKey struct{}

// listingTransport applies [splitPage] to the responses for [List].
type listingTransport struct{ base http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (t listingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.base.RoundTrip(r)
	taken, isListing := r.Context().Value(takenKey{}).(*[]Object)
	if err != nil || !isListing || resp.StatusCode != http.StatusOK {
		return resp, err
	}

	page, err := io.ReadAll(resp.Body)
	resp.Body.Close()
	if err != nil {
		return nil, err // the client repeats the request
	}
	page, *taken = splitPage(page)
	resp.Body = io.NopCloser(bytes.NewReader(page))
	resp.ContentLength = int64(len(page))
	return resp, nil
}

// splitPage takes all objects but the first out of a response to ListObjectsV2. It takes none if anything is
// unexpected, so that the library decides what that means.
func splitPage(page []byte) (rest []byte, taken []Object) {
	var (
		open     []xml.Name // the root, a child such as Contents, a field of that, and so on
		text     []byte     // since the last start tag
		isLeaf   bool       // no element has ended since then
		from     int64      // the end of the root's previous child
		object   Object
		hasFirst bool
		encoding string
	)
	d := xml.NewDecoder(bytes.NewReader(page))
	for isDone := false; !isDone; {
		token, err := d.RawToken() // unlike Token, it leaves the matching of tags to its caller
		if err != nil {
			return page, nil
		}

		switch token := token.(type) {
		case xml.StartElement:
			open = append(open, token.Name)
			text = text[:0]
			isLeaf = true
		case xml.CharData:
			text = append(text, token...)
		case xml.EndElement:
			depth := len(open) - 1
			if depth < 0 || open[depth] != token.Name {
				return page, nil
			}

			name := token.Name.Local
			if depth == 2 && open[1].Local == "Contents" {
				if isKnown, err := object.setField(name, text); err != nil || isKnown && !isLeaf {
					return page, nil
				}
			}
			if depth == 1 && name == "EncodingType" {
				encoding = string(text)
			}
			if depth <= 1 {
				isObject := depth == 1 && name == "Contents"
				if isObject && hasFirst {
					taken = append(taken, object)
				} else {
					rest = append(rest, page[from:d.InputOffset()]...)
				}
				hasFirst = hasFirst || isObject
				from = d.InputOffset()
				object = Object{}
			}
			open = open[:depth]
			isLeaf = false
			isDone = depth == 0
		}
	}

	// Some servers name the encoding after the objects.
	for i := 0; encoding == "url" && i < len(taken); i++ {
		key, err := url.QueryUnescape(taken[i].Key)
		if err != nil {
			return page, nil
		}
		taken[i].Key = key
	}
	return rest, taken
}

// setField interprets an element of an object as the library does.
func (o *Object) setField(name string, text []byte) (isKnown bool, err error) {
	switch name {
	case "Key":
		o.Key = string(text)
	case "ETag":
		o.ETag = strings.TrimSuffix(strings.TrimPrefix(string(text), `"`), `"`)
	case "Size":
		o.Size, err = strconv.ParseInt(string(text), 10, 64)
	case "LastModified":
		err = o.LastModified.UnmarshalText(text)
		o.LastModified = o.LastModified.Truncate(time.Millisecond)
	case "StorageClass":
		o.StorageClass = string(text)
	default:
		return false, nil
	}
	return true, err
}
