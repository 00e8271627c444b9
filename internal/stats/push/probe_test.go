package push

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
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
