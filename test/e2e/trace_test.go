package e2e_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	span "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/benchfs/benchfs/test/e2e"
)

// A trace follows a write from the CLI through the head of the chain to the next replica.
func TestTraces(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	spans := map[string]*span.Span{}
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		var req collector.ExportTraceServiceRequest
		if err != nil || r.URL.Path != "/v1/traces" || proto.Unmarshal(body, &req) != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		for _, r := range req.ResourceSpans {
			for _, s := range r.ScopeSpans {
				for _, s := range s.Spans {
					spans[string(s.SpanId)] = s
				}
			}
		}
	}))
	defer web.Close()
	c := e2e.Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_METRICS_TRACES="+web.URL)
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, make([]byte, 100_000), 0o600); err != nil {
		t.Fatal(err)
	}
	put := c.Command("put", file, "/file")
	put.Env = append(put.Env, "OTEL_EXPORTER_OTLP_ENDPOINT="+web.URL)
	if out, err := put.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	// findTrace returns the span names from the replica's span up to the root, or nil if the trace
	// is incomplete.
	findTrace := func() (names []string) {
		mu.Lock()
		defer mu.Unlock()
		for _, s := range spans {
			if s.Name != "chunk.replicate" || s.Kind != span.Span_SPAN_KIND_SERVER {
				continue
			}
			names = nil
			for ; s != nil; s = spans[string(s.ParentSpanId)] {
				names = append(names, s.Name)
				if len(s.ParentSpanId) == 0 && len(names) == 4 {
					return names
				}
			}
		}
		return nil
	}
	for end := time.Now().Add(20 * time.Second); findTrace() == nil; time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("no complete trace among %d spans", len(spans))
		}
	}
}

// A command whose traces are lost succeeds, and says why they are lost.
func TestTracesToDeadCollector(t *testing.T) {
	t.Parallel()
	closed := httptest.NewServer(nil)
	closed.Close()
	release := make(chan struct{})
	silent := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-release }))
	defer silent.Close()
	defer close(release)

	c := e2e.Up(t, 1)
	for collector, want := range map[string]string{closed.URL: "connection refused", silent.URL: "deadline exceeded"} {
		ls := c.Command("ls", "/")
		ls.Env = append(ls.Env, "OTEL_EXPORTER_OTLP_ENDPOINT="+collector)
		out, err := ls.CombinedOutput()
		if err != nil || !strings.Contains(string(out), want) {
			t.Errorf("got %v and %q, want success and %q", err, out, want)
		}
	}
}
