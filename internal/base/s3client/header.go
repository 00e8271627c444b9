package s3client

import (
	"context"
	"net/http"
)

type headerKey struct{}

// WithHeader returns a context whose requests have one more header. It is for conditions such as If-Match, which the
// client library cannot send with every kind of request. The header is not signed, so it must not start with X-Amz.
func WithHeader(ctx context.Context, name, value string) context.Context {
	header := http.Header{}
	if outer, ok := ctx.Value(headerKey{}).(http.Header); ok {
		header = outer.Clone()
	}

	header.Set(name, value)
	return context.WithValue(ctx, headerKey{}, header)
}

// headerTransport adds the headers of [WithHeader].
type headerTransport struct{ base http.RoundTripper }

func (t headerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if header, ok := r.Context().Value(headerKey{}).(http.Header); ok {
		r = r.Clone(r.Context())
		for name := range header {
			r.Header.Set(name, header.Get(name))
		}
	}
	return t.base.RoundTrip(r)
}
