package s3

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
)

func serveBucket(t *testing.T, handle http.HandlerFunc) *Bucket {
	server := httptest.NewServer(handle)
	t.Cleanup(server.Close)
	s3, err := minio.NewCore(server.Listener.Addr().String(), &minio.Options{Region: "us-east-1"})
	if err != nil {
		t.Fatal(err)
	}
	return &Bucket{s3: s3, name: "bucket", prefix: "top/"}
}

func TestWrongRangeFailsPermanently(t *testing.T) {
	for _, tt := range []struct {
		contentRange, body string
		chunked            bool
		want               string // empty for a failure
	}{
		{"", "abcdef", false, ""},
		{"", "abcdef", true, ""},
		{"bytes 0-3/6", "abcd", true, ""},
		{"bytes 2-3/6", "cd", true, "cd"},
	} {
		b := serveBucket(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("ETag", `"1"`)
			w.Header().Set("Last-Modified", "Sun, 09 Sep 2001 01:46:40 GMT")
			if tt.contentRange != "" {
				w.Header().Set("Content-Range", tt.contentRange)
				w.WriteHeader(http.StatusPartialContent)
			}
			if tt.chunked {
				w.(http.Flusher).Flush()
			}
			fmt.Fprint(w, tt.body)
		})

		var got string
		e := &store.Entry{Path: "f", Size: 6, Version: "1"}
		err := b.Read(t.Context(), e, store.Span{Off: 2, Len: 2}, func(_ int64, p []byte) error {
			got += string(p)
			return nil
		})
		if got != tt.want || store.IsPermanent(err) != (tt.want == "") {
			t.Errorf("%+v: read %q, %v", tt, got, err)
		}
	}
}

func TestUnrelatedKeyFailsPermanently(t *testing.T) {
	b := serveBucket(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<ListBucketResult><Contents><Key>other</Key></Contents></ListBucketResult>")
	})
	if err := b.List(t.Context(), ".", func([]store.Entry) {}); !store.IsPermanent(err) {
		t.Errorf("got %v, want a permanent error", err)
	}
}
