package push

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestTransportWaitsForSlowQuery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			_, _ = http.ReadRequest(bufio.NewReader(far))
			time.Sleep(time.Hour)
			_, _ = io.WriteString(far, "HTTP/1.0 200 OK\r\n\r\n")
		}()
		transport := NewTransport(nil)
		transport.DialContext = func(context.Context, string, string) (net.Conn, error) { return near, nil }
		resp, err := (&http.Client{Transport: transport}).Get("http://store/api/v1/query")
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
	})
}

// slowStore counts its requests, and responds after every caller of probe has given up.
type slowStore struct{ requests atomic.Int32 }

func (s *slowStore) RoundTrip(r *http.Request) (*http.Response, error) {
	s.requests.Add(1)
	time.Sleep(2 * probeTimeout)
	return &http.Response{Body: http.NoBody}, r.Context().Err()
}

func TestSlowStoreGetsOneProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &slowStore{}
		w := &ProbingTransport{Base: store}
		w.outages.Store("store", outage{})
		for range 10 {
			w.probe(t.Context(), &url.URL{Host: "store"}, reprobeTimeout)
		}
		time.Sleep(2 * probeTimeout)
		if _, isOut := w.outages.Load("store"); isOut || store.requests.Load() != 1 {
			t.Errorf("%d probes, outage %t; want 1, false", store.requests.Load(), isOut)
		}
	})
}
