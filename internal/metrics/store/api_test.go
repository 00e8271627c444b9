package store

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"

	"github.com/benchfs/benchfs/internal/stats/remotewrite"
)

// TestResponsesMatchPrometheus compares responses with the format that Prometheus documents.
func TestResponsesMatchPrometheus(t *testing.T) {
	s := open(t, Config{OutOfOrder: -1, Version: "v1"})
	const at = 1_700_000_000_000
	native := &histogram.Histogram{
		Count: 6, ZeroCount: 1, ZeroThreshold: 0.001, Sum: 10.5, PositiveSpans: []histogram.Span{{Length: 2}},
		PositiveBuckets: []int64{2, 0},
		NegativeSpans:   []histogram.Span{{Length: 1}}, NegativeBuckets: []int64{1},
	}
	up := labels1("__name__", "up", "path", `a"b\c`+"\n<é>")
	up.Samples = []prompb.Sample{{Timestamp: at, Value: 1}, {Timestamp: at + 1500, Value: 1e-7}}
	h := labels1("__name__", "h")
	h.Samples, h.Histograms = nil, []prompb.Histogram{prompb.FromIntHistogram(at, native)}
	if code, body := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{up, h}}); code != 204 {
		t.Fatalf("%d %s", code, body)
	}
	for _, tt := range []struct{ path, query, want string }{
		{
			"query", "query=up&time=1700000000",
			`{"status":"success","data":{"resultType":"vector","result":[{"metric":{"__name__":"up",` +
				`"path":"a\"b\\c\n\u003cé\u003e"},"value":[1700000000,"1"]}]}}`,
		},
		{
			"query", "query=1/0&time=1700000000.123",
			`{"status":"success","data":{"resultType":"scalar","result":[1700000000.123,"+Inf"]}}`,
		},
		{
			"query", "query=0/0&time=2023-11-14T22:13:20.05Z",
			`{"status":"success","data":{"resultType":"scalar","result":[1700000000.050,"NaN"]}}`,
		},
		{"query", `query="a"&time=0`, `{"status":"success","data":{"resultType":"string","result":[0,"a"]}}`},
		{"query", "query=nothing", `{"status":"success","data":{"resultType":"vector","result":[]}}`},
		{
			"query", "query=h&time=1700000000",
			`{"status":"success","data":{"resultType":"vector","result":[{"metric":{"__name__":"h"},` +
				`"histogram":[1700000000,{"count":"6","sum":"10.5","buckets":[[1,"-1","-0.5","1"],[3,"-0.001",` +
				`"0.001","1"],[0,"0.5","1","2"],[0,"1","2","2"]]}]}]}}`,
		},
		{
			"query_range", "query=up*2&start=1700000000&end=1700000002&step=1",
			`{"status":"success","data":{"resultType":"matrix",` +
				`"result":[{"metric":{"path":"a\"b\\c\n\u003cé\u003e"},"values":[[1700000000,"2"],[1700000001,"2"],` +
				`[1700000002,"2e-07"]]}]}}`,
		},
		{
			"query", "query=count({__name__=~'.%2B'})&time=1700000000&limit=1",
			`{"status":"success","data":{"resultType":"vector","result":[{"metric":{},"value":[1700000000,"2"]}]}}`,
		},
		{
			"query", "query=rate(up[1m])&time=1700000010",
			`"infos":["PromQL info: metric might not be a counter, name does not end in _total/_sum/_count/_bucket: ` +
				`\"up\" (1:6)"]}`,
		},
		{"query", "query={__name__=~'up|h'}&time=1700000000&limit=1", `"warnings":["results truncated due to limit"]}`},
		{
			"series", "match[]=h&match[]=up",
			`{"status":"success","data":[{"__name__":"h"},{"__name__":"up","path":"a\"b\\c\n\u003cé\u003e"}]}`,
		},
		{"series", "match[]=h&end=5", `{"status":"success","data":[]}`},
		{
			"labels", "match[]=h&start=-9223309901257974&end=9223309901257974",
			`{"status":"success","data":["__name__"]}`,
		},
		{"labels", "limit=1", `{"status":"success","data":["__name__"],"warnings":["results truncated due to limit"]}`},
		{"label/__name__/values", "", `{"status":"success","data":["h","up"]}`},
		{"format_query", "query=sum(up)by(a)", `{"status":"success","data":"sum by (a) (up)"}`},
		{
			"parse_query", "query=-up",
			`{"status":"success","data":{"expr":{"anchored":false,"matchers":[{"name":"__name__","type":"=",` +
				`"value":"up"}],"name":"up","offset":0,"offsetExpr":null,"smoothed":false,"startOrEnd":null,` +
				`"timestamp":null,"type":"vectorSelector"},"op":"-","type":"unaryExpr"}}`,
		},
		{"query_exemplars", "query=up", `{"status":"success","data":[]}`},
		{"status/buildinfo", "", `"revision":"benchfs v1"`},
		{"status/runtimeinfo", "", `"storageRetention":"15d"`},
		{"status/tsdb", "", `"numSeries":2`},
		{
			"query", "query=up{",
			`{"error":"invalid parameter \"query\": 1:4: parse error: unexpected end of input inside braces",` +
				`"errorType":"bad_data","status":"error"}`,
		},
		{"query", "query=up&time=x", `"errorType":"bad_data"`},
		{"query", "query=up&timeout=x", `"errorType":"bad_data"`},
		{"query", "query=up&timeout=0.000000001", `"errorType":"timeout"`},
		{"query", "query=up+%2B+on()+{__name__=~'h|up'}&time=1700000000", `"errorType":"execution"`},
		{"query_range", "query=up&start=0&end=1e6&step=1", `"errorType":"bad_data"`},
		{"query_range", "query=up&start=2&end=1&step=1", `"errorType":"bad_data"`},
		{"query_range", "query=up&start=1&end=2&step=0", `"errorType":"bad_data"`},
		{"series", "", `"errorType":"bad_data"`},
		{"series", "match[]={a=''}", `"errorType":"bad_data"`},
		{"label/%ff/values", "", `"errorType":"bad_data"`},
	} {
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			got := s.call(method, tt.path, tt.query)
			if part := tt.want[0] == '"'; part && !strings.Contains(got, tt.want) || !part && got != tt.want {
				t.Errorf("%s %s?%s\n got %s\nwant %s", method, tt.path, tt.query, got, tt.want)
			}
		}
	}
}

// call sends an API request and returns the response body.
func (s *testStore) call(method, path, query string) string {
	s.t.Helper()
	form, err := url.ParseQuery(query)
	if err != nil {
		s.t.Fatal(err)
	}
	addr, body := s.url+"/api/v1/"+path, io.Reader(nil)
	if method == http.MethodPost {
		body = strings.NewReader(form.Encode())
	} else {
		addr += "?" + form.Encode()
	}
	req, err := http.NewRequest(method, addr, body)
	if err != nil {
		s.t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		s.t.Fatal(err)
	}
	return string(b)
}

// TestQueriesMergePeers uses two stores, each with a gap in a shared series and one series of its
// own.
func TestQueriesMergePeers(t *testing.T) {
	first := openMember(t, Config{}, Topology{})
	a, b := first.testStore, openMember(t, Config{}, Topology{Peers: []string{first.url, "http://127.0.0.1:1"}}).
		testStore
	first.topology.Store(&Topology{Peers: []string{b.url}})
	begin := time.Now().Add(-time.Minute).UnixMilli()
	for i := range int64(60) {
		for store, s := range []*testStore{a, b} {
			if i/20 == int64(store) {
				continue // a lacks the first third, b the second
			}
			ts := []prompb.TimeSeries{
				series("shared", begin+i*1000, float64(i)),
				series([]string{"only_a", "only_b"}[store], begin+i*1000, 1),
			}
			if code, body := s.write1(&prompb.WriteRequest{Timeseries: ts}); code != 204 {
				t.Fatalf("%d %s", code, body)
			}
		}
	}
	a.db.families.add([]remotewrite.Family{{Name: "only_a", Help: "Of a."}}, false)
	for name, s := range map[string]*testStore{"a": a, "b": b} {
		if got := s.get("metadata", url.Values{"metric": {"only_a"}}); !strings.Contains(got, "Of a.") {
			t.Errorf("store %s: metadata %s", name, got)
		}
		for query, want := range map[string]string{
			"count_over_time(shared[5m])": "60",
			"sum_over_time(shared[5m])":   "1770",
			"count({job='test'})":         "3",
			"only_a + only_b":             "2",
		} {
			if got := s.value(query); got != want {
				t.Errorf("store %s: %s = %s, want %s", name, query, got, want)
			}
		}
		if got, want := s.get("label/__name__/values", nil), `["only_a","only_b","shared"]`; got != want {
			t.Errorf("store %s: names %s, want %s", name, got, want)
		}
	}
	if got := b.call(http.MethodGet, "query", "query=shared"); !strings.Contains(got,
		`"warnings":["query store http://127.0.0.1:1:`) {
		t.Errorf("no warning about the unreachable store: %s", got)
	}
}

// Rules reuse a querier after consuming a result. That must work while a peer is down.
func TestQuerierIsReusable(t *testing.T) {
	s := open(t, Config{Topology: func() Topology { return Topology{Peers: []string{"http://127.0.0.1:1"}} }})
	now := time.Now().UnixMilli()
	if code, body := s.write1(&prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{series("here", now, 1)},
	}); code != 204 {
		t.Fatalf("%d %s", code, body)
	}
	q, err := s.cluster.queryable(false).Querier(now-1000, now)
	if err != nil {
		t.Fatal(err)
	}
	defer q.Close()
	for range 2 {
		found := q.Select(t.Context(), true, nil, labels.MustNewMatcher(labels.MatchEqual, "__name__", "here"))
		if !found.Next() || found.Err() != nil || len(found.Warnings()) != 1 {
			t.Errorf("want a series and one warning; got error %v, warnings %v", found.Err(), found.Warnings())
		}
	}
}

// Remote read and federation cannot carry warnings, so they must fail when a peer is down and this store
// is not a current replica.
func TestNoSilentPartialResults(t *testing.T) {
	down := []string{"http://127.0.0.1:1", "http://127.0.0.1:2"}
	for n, want := range []int{200, 200, 503} {
		s := open(t, Config{Topology: func() Topology { return Topology{Peers: down[:min(n, 1)], Current: n < 2} }})
		now := time.Now().UnixMilli()
		s.mustWrite(series("a", now, 1))
		for _, kind := range []prompb.ReadRequest_ResponseType{
			prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS,
		} {
			req := &prompb.ReadRequest{
				Queries: []*prompb.Query{
					{EndTimestampMs: now, Matchers: []*prompb.LabelMatcher{{Name: "job", Value: "test"}}},
				},
				AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
			}
			if code, _ := s.post("/api/v1/read", "application/x-protobuf", encodeRequest(t, req)); code != want {
				t.Errorf("%d down: %v: %d, want %d", n, kind, code, want)
			}
		}
		w := httptest.NewRecorder()
		s.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/federate?match[]=a&match[]=b", nil))
		if w.Code != want {
			t.Errorf("%d down: federate: %d, want %d", n, w.Code, want)
		}
	}
}

// The TSDB panics on an unknown type of matcher, and the querier that this leaves open blocks compaction for good.
func TestRemoteReadRejectsUnknownMatcher(t *testing.T) {
	t.Parallel()
	s := open(t, Config{})
	now := time.Now().UnixMilli()
	s.mustWrite(series("a", now, 1))
	for _, kind := range []prompb.LabelMatcher_Type{-1, prompb.LabelMatcher_NRE + 1} {
		matchers := []*prompb.LabelMatcher{{Type: kind, Name: "job", Value: "test"}}
		req := &prompb.ReadRequest{Queries: []*prompb.Query{{EndTimestampMs: now, Matchers: matchers}}}
		if code, text := s.post("/api/v1/read", "application/x-protobuf", encodeRequest(t, req)); code != 400 {
			t.Errorf("type %d: %d %s, want 400", kind, code, text)
		}
	}
}
