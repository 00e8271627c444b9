package store

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7"
)

func TestIsPermanent(t *testing.T) {
	s3 := func(status int, code string) error { return minio.ErrorResponse{StatusCode: status, Code: code} }
	for want, errs := range map[bool][]error{
		true: {
			s3(301, "PermanentRedirect"), s3(400, "InvalidRequest"), s3(403, "InvalidObjectState"), s3(501, ""),
			ErrChanged, syscall.EACCES, syscall.ELOOP, &tls.CertificateVerificationError{Err: io.EOF},
		},
		false: {
			s3(400, "RequestTimeout"), s3(403, "RequestThrottled"), s3(429, ""), s3(500, ""), s3(503, "SlowDown"),
			syscall.EIO, syscall.ESTALE, syscall.ECONNREFUSED, io.ErrUnexpectedEOF, context.DeadlineExceeded,
		},
	} {
		for _, err := range errs {
			if IsPermanent(fmt.Errorf("read: %w", err)) != want {
				t.Errorf("IsPermanent(%#v) is not %t", err, want)
			}
		}
	}
}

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
		e := &Entry{Path: "f", Size: 6, Version: "1"}
		err := b.Read(t.Context(), e, Span{Off: 2, Len: 2}, func(_ int64, p []byte) error {
			got += string(p)
			return nil
		})
		if got != tt.want || IsPermanent(err) != (tt.want == "") {
			t.Errorf("%+v: read %q, %v", tt, got, err)
		}
	}
}

func TestUnrelatedKeyFailsPermanently(t *testing.T) {
	b := serveBucket(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<ListBucketResult><Contents><Key>other</Key></Contents></ListBucketResult>")
	})
	if err := b.List(t.Context(), ".", func([]Entry) {}); !IsPermanent(err) {
		t.Errorf("got %v, want a permanent error", err)
	}
}
