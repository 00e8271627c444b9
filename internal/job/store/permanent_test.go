package store

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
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
