package s3client

import (
	"context"
	"net/http"
)

type throttleKey struct{}

// WithThrottleHook returns a context whose requests call hook each time that the server asks for fewer requests. The
// client retries those by itself, so its caller would otherwise see only a delay.
func WithThrottleHook(ctx context.Context, hook func()) context.Context {
	return context.WithValue(ctx, throttleKey{}, hook)
}

// throttleTransport calls the hook of [WithThrottleHook]. Amazon throttles with status 503, and others with 429.
type throttleTransport struct{ base http.RoundTripper }

func (t throttleTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.base.RoundTrip(r)
	if hook, ok := r.Context().Value(throttleKey{}).(func()); ok && err == nil {
		if resp.StatusCode == http.StatusServiceUnavailable || resp.StatusCode == http.StatusTooManyRequests {
			hook()
		}
	}
	return resp, err
}
