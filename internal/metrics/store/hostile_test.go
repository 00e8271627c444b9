package store

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/benchfs/benchfs/internal/metrics/admission"
	pb "github.com/benchfs/benchfs/rpc/metricspb"
)

func (s *testStore) ask(path, name, value string) (code int, response string) {
	s.t.Helper()
	return s.post(path, "application/x-www-form-urlencoded", []byte(url.Values{name: {value}}.Encode()))
}

// nest applies format to inner n times.
func nest(n int, format, inner string) string {
	for range n {
		inner = fmt.Sprintf(format, inner)
	}
	return inner
}

// The queries would take only megabytes, so that a failing test does no harm.
func TestHostileQueries(t *testing.T) {
	t.Parallel()
	s := open(t, Config{MemoryBytes: 48 << 20, Topology: quiet})
	now := time.Now().UnixMilli()
	s.mustWrite(manySeries("a", 1000, 10, now-60_000)...)
	for i := range int64(4) {
		dense := series("dense", now-300_000+i*50_000, 1)
		for j := range int64(49_999) {
			dense.Samples = append(dense.Samples, prompb.Sample{Timestamp: dense.Samples[0].Timestamp + j + 1})
		}
		s.mustWrite(dense)
	}
	const instant, tenfold = "/api/v1/query", `label_replace(%s,"n","$1$1$1$1$1$1$1$1$1$1","n","(.*)")`
	minute := fmt.Sprintf("/api/v1/query_range?start=%s&end=%s&step=", formatTime(now-60_000), formatTime(now))
	long, repeats := strings.Repeat("x", 5000), strings.Repeat("x{1000}", 200)
	for _, tt := range []struct {
		name, path, query string
		code              int
		reason            string
	}{
		{
			"label_replace", instant, nest(6, tenfold, `label_replace(vector(1),"n","xxxxxxxx","","")`), 422,
			"query_memory",
		},
		{"label_replace of stored labels", instant, nest(3, tenfold, "a"), 422, "query_memory"},
		{
			"label_replace of absent", instant, nest(4, tenfold, `absent(none{n="`+long[:1000]+`"})`), 422,
			"query_memory",
		},
		{"label_join", instant, `label_join(a,"b",""` + strings.Repeat(`,"n"`, 1000) + ")", 422, "query_memory"},
		{"label_join separator", instant, `label_join(a,"b",("` + long + `"),"n","n","n")`, 422, "query_memory"},
		{
			"group_left", instant, `a * on() group_left(b) label_join(vector(1),"b","` + long + `","n","n","n")`, 422,
			"query_memory",
		},
		{"count_values label", instant, `count_values without() ("` + long + long + `", a)`, 422, "query_memory"},
		// Each series reserves a point for each step of its part, so the query needs less memory on more CPUs. It
		// has enough steps to exceed the budget even in maxParts parts.
		{"count_values", minute + "0.02", `count_values("v", vector(time()))`, 422, "query_memory"},
		{"count_values in a subquery", instant, `count_values("v", vector(time()))[2000s:1s]`, 422, "query_memory"},
		{"many selectors", instant, strings.Repeat("a+", 100) + "a", 422, "query_memory"},
		{"dense window", instant, "count_over_time(dense[1d])", 422, "query_memory"},
		{"samples", minute + "0.1&stats=1", "a", 422, "samples"},
		{"length", instant, strings.Repeat(" ", 17_000) + "1", 400, "query_bytes"},
		{"form", instant, strings.Repeat("x", 60_000), 400, "query_bytes"},
		{"depth", "/api/v1/format_query", nest(600, "(%s)", "1"), 400, "query_depth"},
		{"repetitions", instant, `a{n=~"` + repeats + `"}`, 400, "regexp"},
		{"repetitions after a comment", "/api/v1/parse_query", "a{n!~ # why\n`" + repeats + "`}", 400, "regexp"},
		{"Unicode classes", instant, `a{n=~"` + strings.Repeat(`\\pL`, 200) + `"}`, 400, "regexp"},
		{"repetitions in label_replace", instant, `label_replace(a,"b","","n","` + repeats + `")`, 400, "regexp"},
		{"repetitions in series", "/api/v1/series", `a{n=~"` + repeats + `"}`, 400, "regexp"},

		{"chain of label_replace", instant, nest(10, `label_replace(%s,"n","$1","n","(.*)")`, "a"), 200, ""},
		{"count_values of few values", minute + "1", `count_values("v", a)`, 200, ""},
		{"aggregation", minute + "0.3&stats=1", `sum by (job) (a) * 2 + 1`, 200, ""},
		{"long alternation", instant, `a{n=~"` + strings.Repeat(`node[.]example|`, 500) + `"}`, 200, ""},
	} {
		param := "query"
		if tt.path == "/api/v1/series" {
			param = "match[]"
		}
		before := s.rejected(tt.reason)
		if code, body := s.ask(tt.path, param, tt.query); code != tt.code ||
			code != 200 && s.rejected(tt.reason) == before {
			t.Errorf("%s: %d %.200s, want %d counted as %q", tt.name, code, body, tt.code, tt.reason)
		}
	}
	if got := s.value(`count_values("v", a)`); got != "1000" {
		t.Errorf("count_values = %s, want 1000", got)
	}
}

// TestPeerResponsesAreLimited checks that too large a response is an error, not a partial result.
func TestPeerResponsesAreLimited(t *testing.T) {
	t.Parallel()
	large := open(t, Config{Topology: quiet})
	large.mustWrite(manySeries("a", 1000, 4000, time.Now().UnixMilli())...)
	s := open(t,
		Config{MemoryBytes: 24 << 20, Topology: func() Topology { return Topology{Peers: []string{large.url}} }})
	for _, path := range []string{
		"/api/v1/query?query=count(a)", "/api/v1/series?match[]=a&limit=1", "/api/v1/label/n/values",
		"/federate?match[]=a",
	} {
		w := httptest.NewRecorder()
		s.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		if w.Code != 422 || !strings.Contains(w.Body.String(), "metrics.memory_mb") {
			t.Errorf("%s: %d %.200s, want 422", path, w.Code, w.Body)
		}
	}
}

// TestRulesPassWaitingQueries fills the slots, the queues and the query memory of two stores.
func TestRulesPassWaitingQueries(t *testing.T) {
	t.Parallel()
	other := open(t, Config{MaxQueries: 1, Topology: quiet})
	other.mustWrite(manySeries("a", 1000, 10, time.Now().UnixMilli())...)
	s := open(t, Config{MaxQueries: 1, Topology: func() Topology { return Topology{Peers: []string{other.url}} }})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for _, full := range []*testStore{s, other} {
		running, leave, err := full.front.gate.Enter(t.Context(), admission.Client)
		if err != nil {
			t.Fatal(err)
		}
		defer leave()
		peer, leavePeer, _ := full.front.gate.Enter(t.Context(), admission.Peer)
		defer leavePeer()
		if admission.Charge(running, full.budget.query) != nil ||
			admission.Charge(peer, full.budget.queries-full.budget.query) != nil {
			t.Fatal("cannot take all memory")
		}
		results := make(chan error, 11)
		for range cap(results) { // one more than the queue holds
			go func() {
				_, leave, err := full.front.gate.Enter(ctx, admission.Client)
				results <- err
				if err == nil {
					leave()
				}
			}()
		}
		if err := <-results; err == nil || !strings.Contains(err.Error(), "max_queries") {
			t.Fatalf("query beyond the queue: %v", err)
		}
	}
	if code, body := s.ask("/api/v1/query", "query", "1"); code != 429 ||
		!strings.Contains(body, "metrics.max_queries") {
		t.Errorf("query: %d %s, want 429", code, body)
	}
	if _, err := (&grpcAPI{in: s.ingester, queries: s.queries}).Query(t.Context(),
		&pb.QueryRequest{Query: "1"}); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("gRPC query: %v, want ResourceExhausted", err)
	}
	if v, err := s.ruler.evaluate(t.Context(), "count(a)", time.Now()); err != nil || len(v) != 1 || v[0].F != 1000 {
		t.Errorf("rule: %v, %v; want 1000", v, err)
	}
	s.get("status/buildinfo", nil)
}
