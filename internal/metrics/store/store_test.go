package store

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
)

const testPollInterval = 20 * time.Millisecond

// testStore is a store served by a real HTTP server.
type testStore struct {
	*Store
	t   *testing.T
	url string
}

// open returns a store that has finished WAL replay.
func open(t *testing.T, cfg Config) *testStore {
	t.Helper()
	s := openNoWait(t, cfg)
	if err := s.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}
	return s
}

func openNoWait(t *testing.T, cfg Config) *testStore {
	t.Helper()
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}
	cfg.pollInterval = testPollInterval

	// A deletion races with any query inside Prometheus' TSDB; see the gaps in docs/contributing/testing.md. So a store
	// that can delete evaluates no rules here, whose queries would come at random times.
	if cfg.Admin && cfg.Topology == nil {
		cfg.Topology = quiet
	}

	s, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return serveStore(t, s)
}

// serveStore serves a store over HTTP and closes it when the test ends.
func serveStore(t *testing.T, s *Store) *testStore {
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return serveOnly(t, s)
}

func serveOnly(t *testing.T, s *Store) *testStore {
	srv := httptest.NewServer(s.Handler())
	t.Cleanup(srv.Close)
	return &testStore{s, t, srv.URL}
}

// write1 sends a remote write 1.0 request and returns the response.
func (s *testStore) write1(req *prompb.WriteRequest) (code int, body string) {
	s.t.Helper()
	return s.post("/api/v1/write", "application/x-protobuf", encodeRequest(s.t, req))
}

// tryWrite1 is like write1 but returns transport errors.
func (s *testStore) tryWrite1(req *prompb.WriteRequest) (code int, err error) {
	resp, err := http.Post(s.url+"/api/v1/write", "application/x-protobuf", bytes.NewReader(encodeRequest(s.t, req)))
	if err != nil {
		return 0, err
	}
	return resp.StatusCode, resp.Body.Close()
}

func encodeRequest(t *testing.T, req interface{ Marshal() ([]byte, error) }) []byte {
	t.Helper()
	plain, err := req.Marshal()
	if err != nil {
		t.Fatal(err)
	}
	return snappy.Encode(nil, plain)
}

func (s *testStore) post(path, contentType string, body []byte) (code int, response string) {
	s.t.Helper()
	resp, err := http.Post(s.url+path, contentType, bytes.NewReader(body))
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		s.t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

// get returns the data field of a successful API response.
func (s *testStore) get(path string, params url.Values) string {
	s.t.Helper()
	resp, err := http.Get(s.url + "/api/v1/" + path + "?" + params.Encode())
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		s.t.Fatal(err)
	}
	var response struct {
		Status string
		Data   json.RawMessage
	}
	if err := json.Unmarshal(b, &response); err != nil || response.Status != "success" {
		s.t.Fatalf("GET %s %v: %s", path, params, b)
	}
	return string(response.Data)
}

func series(name string, t int64, v float64) prompb.TimeSeries {
	return prompb.TimeSeries{
		Labels:  []prompb.Label{{Name: "__name__", Value: name}, {Name: "job", Value: "test"}},
		Samples: []prompb.Sample{{Timestamp: t, Value: v}},
	}
}

func TestWriteThenQuery(t *testing.T) {
	s := open(t, Config{})
	now := time.Now().UnixMilli()
	if code, body := s.write1(&prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{series("a", now, 1), series("b", now, 2)},
	}); code != http.StatusNoContent {
		t.Fatalf("write: %d %s", code, body)
	}
	if got := s.value("a + on(job) b"); got != "3" {
		t.Errorf("a + b = %s, want 3", got)
	}
	for path, want := range map[string]string{
		"series":           `[{"__name__":"a","job":"test"},{"__name__":"b","job":"test"}]`,
		"labels":           `["__name__","job"]`,
		"label/job/values": `["test"]`,
	} {
		if got := s.get(path, url.Values{"match[]": {`{job="test"}`}}); got != want {
			t.Errorf("%s = %s, want %s", path, got, want)
		}
	}
}

// value returns the single value of an instant query.
func (s *testStore) value(query string) string {
	s.t.Helper()
	var data struct{ Result []struct{ Value []any } }
	response := s.get("query", url.Values{"query": {query}})
	if err := json.Unmarshal([]byte(response), &data); err != nil || len(data.Result) != 1 {
		s.t.Errorf("%s = %s, want one value", query, response)
		return ""
	}
	return data.Result[0].Value[1].(string)
}
