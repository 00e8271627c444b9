package monitor

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/stats/push"
)

type transportFunc func(*http.Request) (*http.Response, error)

func (f transportFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestOnlyUnsentRequestsInviteRetries(t *testing.T) {
	for _, tt := range []struct {
		connects     bool
		bodyErr, err error
		want         string
	}{
		{false, io.EOF, net.ErrClosed, "503 no metrics store"},
		{true, io.EOF, net.ErrClosed, "502 metrics store failed"},
		{true, io.EOF, &net.OpError{Op: "dial", Err: net.ErrClosed}, "502 metrics store failed"},
		{true, io.EOF, &net.OpError{Op: "dial", Err: push.ErrUnresponsive}, "503 no metrics store"},
		{true, io.ErrUnexpectedEOF, net.ErrClosed, "503 cannot read"},
	} {
		failing := transportFunc(func(r *http.Request) (*http.Response, error) {
			if r.Header.Get("Authorization") != "" {
				t.Error("the client's credentials were passed on")
			}
			if tt.connects {
				httptrace.ContextClientTrace(r.Context()).GotConn(httptrace.GotConnInfo{})
				io.Copy(io.Discard, r.Body)
			}
			return nil, tt.err
		})
		via := func(r *http.Request) (*http.Response, error) { return tryStore(failing, &url.URL{}, r) }
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", iotest.ErrReader(tt.bodyErr))
		r.SetBasicAuth("user", "password")
		newProxy(transportFunc(via)).ServeHTTP(w, r)
		if got := fmt.Sprint(w.Code, w.Body); !strings.HasPrefix(got, tt.want) {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}

// The transport's last read of the request may come after the response has begun.
func TestProxyReadsRequestEndDuringResponse(t *testing.T) {
	for _, scope := range []push.Scope{push.ScopeDefault, push.ScopeLocal} {
		responding := make(chan struct{})
		node := httptest.NewServer(newProxy(transportFunc(func(r *http.Request) (*http.Response, error) {
			_, err := io.CopyN(io.Discard, r.Body, r.ContentLength)
			body, store := io.Pipe()
			go func() {
				io.WriteString(store, "series")
				<-responding
				_, err := io.Copy(io.Discard, r.Body)
				store.CloseWithError(err)
			}()
			return &http.Response{StatusCode: http.StatusOK, ContentLength: -1, Body: body}, err
		})))
		t.Cleanup(node.Close)
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, node.URL, strings.NewReader("query"))
		req.Header.Set(push.ScopeHeader, string(scope))
		resp, err := node.Client().Do(req)
		close(responding)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(resp.Body); err != nil || string(got) != "series" {
			t.Errorf("scope %q: got %q, %v", scope, got, err)
		}
		resp.Body.Close()
	}
}

func TestLimiterEvictsOnlyStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := limitRequests(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" {
				<-r.Context().Done()
			}
		}))
		send := func(path, body string, scope push.Scope) int {
			r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, path, strings.NewReader(body))
			r.Header.Set(push.ScopeHeader, string(scope))
			w := httptest.NewRecorder()
			h.ServeHTTP(w, r)
			return w.Code
		}
		for range maxProxied - 1 {
			go send("/slow", "", "") // waits for the store
		}
		time.Sleep(time.Minute)
		var stalled sync.WaitGroup
		stalled.Go(func() { send("/slow", "never read to its end", "") })
		synctest.Wait()
		if client, node := send("/", "", ""), send("/", "", push.ScopePrimary); client != 503 || node != 200 {
			t.Errorf("at the limit: %d for a client and %d for a node, want 503 and 200", client, node)
		}
		time.Sleep(2 * evictAfter)
		if code := send("/", "", ""); code != 200 {
			t.Fatalf("beside a stalled client: %d, want 200", code)
		}
		stalled.Wait()
	})
}
