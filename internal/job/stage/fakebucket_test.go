package stage

import (
	"cmp"
	"crypto/md5"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// fakeBucket is like Amazon where the real test server is not: it takes any key, and its times are whole seconds.
type fakeBucket struct {
	mu       sync.Mutex
	objects  map[string]fakeObject
	now      time.Time
	requests int
	refused  map[string]bool // unless it is nil, each continuation token fails once
}

type fakeObject struct {
	data     string
	header   http.Header
	modified time.Time
}

func (o fakeObject) etag() string { return fmt.Sprintf(`"%x"`, md5.Sum([]byte(o.data))) }

func startFakeBucket(t *testing.T) *fakeBucket {
	b := &fakeBucket{objects: map[string]fakeObject{}, now: time.Unix(1e9, 0).UTC()}
	server := httptest.NewServer(b)
	t.Cleanup(server.Close)
	useEndpoint(t, server.URL)
	return b
}

func (b *fakeBucket) update(f func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f()
}

func (b *fakeBucket) advance(d time.Duration) { b.update(func() { b.now = b.now.Add(d) }) }

func (b *fakeBucket) put(key, data string, header http.Header) {
	b.update(func() { b.objects[key] = fakeObject{data, header, b.now} })
}

func (b *fakeBucket) countRequests(f func()) (n int) {
	b.update(func() { b.requests = 0 })
	f()
	b.update(func() { n = b.requests })
	return n
}

func (b *fakeBucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.requests++
	w.Header().Set("Date", b.now.Format(http.TimeFormat))

	key := strings.TrimPrefix(r.URL.Path, "/bucket/")
	token := r.FormValue("continuation-token")
	o, exists := b.objects[key]
	switch {
	case b.refused != nil && token != "" && !b.refused[token]:
		b.refused[token] = true
		w.WriteHeader(http.StatusTeapot) // which the client does not retry
	case key == "":
		b.list(w, r)
	case r.Form.Has("uploads"):
		fmt.Fprint(w, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
	case r.Method == http.MethodPut:
		var body io.Reader = r.Body
		if strings.HasPrefix(r.Header.Get("X-Amz-Content-Sha256"), "STREAMING") {
			body = httputil.NewChunkedReader(body)
		}
		data, _ := io.ReadAll(body)
		header := r.Header.Clone()
		maps.DeleteFunc(header, func(name string, _ []string) bool { return !strings.HasPrefix(name, "X-Amz-Meta-") })
		b.objects[key] = fakeObject{string(data), header, b.now}
		w.Header().Set("ETag", b.objects[key].etag())
	case !exists:
		w.WriteHeader(http.StatusNotFound)
	default:
		maps.Copy(w.Header(), o.header)
		w.Header().Set("ETag", o.etag())
		http.ServeContent(w, r, "", o.modified, strings.NewReader(o.data))
	}
}

func (b *fakeBucket) list(w io.Writer, r *http.Request) {
	prefix := r.FormValue("prefix")
	after := r.FormValue("start-after")
	token := r.FormValue("continuation-token")
	limit, _ := strconv.Atoi(cmp.Or(r.FormValue("max-keys"), "1000"))

	isPrefix := map[string]bool{}
	for key := range b.objects {
		if rest, ok := strings.CutPrefix(key, prefix); ok && key > after {
			parts := strings.SplitAfterN(rest, "/", 2)
			if prefix+parts[0] > token {
				isPrefix[prefix+parts[0]] = len(parts) == 2
			}
		}
	}

	fmt.Fprint(w, "<ListBucketResult><EncodingType>url</EncodingType>")
	keys := slices.Sorted(maps.Keys(isPrefix))
	if len(keys) > limit {
		keys = keys[:limit]
		fmt.Fprintf(w, "<IsTruncated>true</IsTruncated><NextContinuationToken>%s</NextContinuationToken>",
			keys[limit-1])
	}
	for _, key := range keys {
		if isPrefix[key] {
			fmt.Fprintf(w, "<CommonPrefixes><Prefix>%s</Prefix></CommonPrefixes>", url.QueryEscape(key))
			continue
		}
		o := b.objects[key]
		fmt.Fprintf(w,
			"<Contents><Key>%s</Key><Size>%d</Size><ETag>%s</ETag><LastModified>%s</LastModified></Contents>",
			url.QueryEscape(key), len(o.data), o.etag(), o.modified.Format(time.RFC3339))
	}
	fmt.Fprint(w, "</ListBucketResult>")
}
