package rclone

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"strconv"
	"strings"
	"sync"
)

// Bucket is the name under which a [Gateway] shows its remote.
const Bucket = "rclone"

// Gateway is the transport of an S3 client that reads a remote. It implements HeadObject, GetObject, and ListObjectsV2
// with a slash as the delimiter, all in path style. It opens no port.
type Gateway struct {
	remote   remote
	listings listingCache
}

// gateways has a *Gateway for each remote, so that all clients share its listings.
var gateways sync.Map

// FindGateway returns the gateway to a remote, which is written as on rclone's command line, with the colon.
func FindGateway(name string) *Gateway {
	g, _ := gateways.LoadOrStore(name, &Gateway{remote: remote{name: name}})
	return g.(*Gateway)
}

// Check verifies that rclone runs, and accepts the configuration of the remote.
func (g *Gateway) Check(ctx context.Context) error {
	_, err := g.remote.loadInfo(ctx)
	return err
}

var errUnsupported = &statusError{http.StatusMethodNotAllowed, "this request is not supported through rclone"}

// RoundTrip implements [http.RoundTripper].
func (g *Gateway) RoundTrip(r *http.Request) (resp *http.Response, err error) {
	if r.Body != nil {
		defer r.Body.Close()
	}

	key := strings.TrimPrefix(r.URL.Path, "/"+Bucket+"/")
	switch {
	case IsListing(r):
		resp, err = g.listObjects(r.Context(), r.URL.Query())
	case r.URL.RawQuery == "" && (r.Method == http.MethodGet || r.Method == http.MethodHead):
		resp, err = g.getObject(r, key)
	default:
		err = errUnsupported
	}
	if err == nil {
		return resp, nil
	}
	if r.Context().Err() != nil {
		return nil, r.Context().Err()
	}
	return newErrorResponse(err)
}

// IsListing reports whether r is a ListObjectsV2. Its response waits until rclone has listed the whole directory.
func IsListing(r *http.Request) bool {
	return r.Method == http.MethodGet && r.URL.Query().Get("list-type") == "2"
}

func (g *Gateway) getObject(r *http.Request, key string) (*http.Response, error) {
	// rclone would clean the path, and return another file.
	if !fs.ValidPath(key) {
		return nil, errNotFound
	}
	it, err := g.remote.stat(r.Context(), key)
	if err != nil {
		return nil, err
	}

	resp := &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: http.NoBody, ContentLength: it.Size}
	var first, last int64
	if span := r.Header.Get("Range"); span != "" {
		if _, err := fmt.Sscanf(span, "bytes=%d-%d", &first, &last); err != nil {
			return nil, errUnsupported
		}
		if first >= it.Size {
			return nil, &statusError{http.StatusRequestedRangeNotSatisfiable, "the file has shrunk"}
		}
		resp.StatusCode = http.StatusPartialContent
		resp.ContentLength = min(last+1, it.Size) - first
	}
	resp.Header.Set("Content-Length", strconv.FormatInt(resp.ContentLength, 10))
	resp.Header.Set("ETag", it.etag())
	resp.Header.Set("Last-Modified", it.mtime().Format(http.TimeFormat))

	if r.Method == http.MethodGet && resp.ContentLength > 0 {
		resp.Body, err = g.remote.open(r.Context(), key, it, first, resp.ContentLength)
	}
	return resp, err
}

// newErrorResponse makes a failure temporary unless it is known to be final.
func newErrorResponse(err error) (*http.Response, error) {
	// rclone's own 404 proves nothing: it also stands for any download that could not be started.
	status := http.StatusBadGateway
	if e, ok := errors.AsType[*statusError](err); ok && (e == errNotFound || e.status != http.StatusNotFound) {
		status = e.status
	}

	return newXMLResponse(status, struct {
		XMLName       xml.Name `xml:"Error"`
		Code, Message string
	}{Code: http.StatusText(status), Message: err.Error()})
}

func newXMLResponse(status int, message any) (*http.Response, error) {
	text, err := xml.Marshal(message)
	if err != nil {
		return nil, err
	}
	body := io.NopCloser(bytes.NewReader(text))
	return &http.Response{StatusCode: status, Header: http.Header{}, Body: body, ContentLength: int64(len(text))}, nil
}
