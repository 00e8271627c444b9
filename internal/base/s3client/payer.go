package s3client

import (
	"errors"
	"net/http"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/signer"
)

// scopePattern finds the region in a signature.
var scopePattern = regexp.MustCompile(`/\d{8}/([^/]*)/s3/aws4_request`)

// payerTransport accepts the charges of a Requester Pays bucket. The header for that must be signed, and the client
// library cannot add one to every kind of request. So each is signed again.
type payerTransport struct {
	base http.RoundTripper
	keys *keyCache
}

// RoundTrip implements [http.RoundTripper].
func (t payerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	keys, err := t.keys.RetrieveWithCredContext(&credentials.CredContext{Context: r.Context()})

	// The signatures within a streaming body depend on the first one. Staging never sends such a body.
	scope := scopePattern.FindStringSubmatch(r.Header.Get("Authorization"))
	if scope == nil || strings.HasPrefix(r.Header.Get("X-Amz-Content-Sha256"), "STREAMING-AWS4") {
		err = errors.New("this request cannot be signed for requester-pays")
	}
	if err != nil {
		if r.Body != nil {
			r.Body.Close()
		}
		return nil, err
	}

	r = r.Clone(r.Context())
	r.Header.Set("X-Amz-Request-Payer", "requester")
	r.Header.Del("X-Amz-Security-Token") // the keys may have been renewed since
	return t.base.RoundTrip(signer.SignV4(*r, keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken, scope[1]))
}
