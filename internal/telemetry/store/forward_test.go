package store

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"

	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// TestForwarding sends to a store that copies to another one and forwards to a third, which is away at first, and restarts meanwhile.
func TestForwarding(t *testing.T) {
	partner, larger := open(t, Config{}), open(t, Config{})
	var away atomic.Bool
	away.Store(true)
	gate := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if away.Load() {
			http.Error(w, "away", http.StatusBadGateway)
			return
		}
		larger.Handler().ServeHTTP(w, r)
	}))
	t.Cleanup(gate.Close)
	cfg := Config{
		Dir: "/m", FS: memfs.New(), Blocks: t.TempDir(), Forward: []string{gate.URL + "/api/v1/write"},
		Copies: func() []string { return []string{partner.url + "/api/v1/write"} },
	}
	st, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	s := serveOnly(t, st)
	now := time.Now().UnixMilli()
	write := func(name string, scope push.Scope, all ...prompb.TimeSeries) (code int) {
		req, _ := http.NewRequest(http.MethodPost, s.url+"/api/v1/write", bytes.NewReader(pack(t, &prompb.WriteRequest{Timeseries: append(all, series(name, now, 1))})))
		req.Header.Set(push.ScopeHeader, string(scope))
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	for name, scope := range map[string]push.Scope{"alone": push.Alone, "first": push.First, "copy": push.Copy} {
		if code := write(name, scope); code != 204 {
			t.Fatalf("%s: %d", name, code)
		}
	}
	if code := write("beside", push.Alone, series("early", now+7200e3, 1)); code != 400 {
		t.Errorf("a sample from the future: %d", code)
	}
	partner.until(func() bool { return names(partner) == `["alone","beside"]` })
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	open(t, cfg)
	away.Store(false)
	larger.until(func() bool { return names(larger) == `["alone","beside","first"]` })
	if got := larger.value(`count_over_time(first[5m])`); got != "1" {
		t.Errorf("%s samples, want 1", got)
	}
}

func names(s *testStore) string { return s.get("label/__name__/values", url.Values{}) }

// The journal keeps deleted samples for a larger system that is away. A store that is not known to have got them must not get them.
func TestDeletedIsNotCopied(t *testing.T) {
	partner := open(t, Config{})
	cfg := Config{Dir: t.TempDir(), Admin: true, Forward: []string{"http://127.0.0.1:1"}}
	s := open(t, cfg)
	s.until(func() bool { return s.forwarding.wanted() == 0 })
	s.must(series("deleted", time.Now().UnixMilli(), 1))
	if answer := s.ask(http.MethodPost, "admin/tsdb/delete_series", "match[]=deleted"); !strings.Contains(answer, "success") {
		t.Fatal(answer)
	}
	s.must(series("later", time.Now().UnixMilli(), 1))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	cfg.Copies = func() []string { return []string{partner.url + "/api/v1/write"} }
	open(t, cfg)
	partner.until(func() bool { return strings.Contains(names(partner), "later") })
	if got := names(partner); got != `["later"]` {
		t.Errorf("the other store has %s", got)
	}
}

func TestImportThatGrowsIsCopied(t *testing.T) {
	text := ""
	for i := range 100 {
		text += fmt.Sprintf("a{n=\"%d\"} %[1]d\n", i)
	}
	partner := open(t, Config{MaxRequestBytes: len(text)})
	s := open(t, Config{MaxRequestBytes: len(text), Copies: func() []string { return []string{partner.url + "/api/v1/write"} }})
	if code, body := s.post("/api/v1/import/prometheus", "text/plain", []byte(text)); code != 204 {
		t.Fatalf("%d %s", code, body)
	}
	s.must(series("later", time.Now().UnixMilli(), 1))
	partner.until(func() bool { return strings.Contains(names(partner), "later") })
	for query, want := range map[string]string{"count(a)": "100", `a{n="77"}`: "77"} {
		if got := partner.value(query); got != want {
			t.Errorf("%s = %s, want %s", query, got, want)
		}
	}
}

func TestFullJournalGivesUpTheOldest(t *testing.T) {
	s := open(t, Config{Forward: []string{"http://127.0.0.1:1"}, upkeep: never})
	s.until(func() bool { return s.forwarding.wanted() == 0 })
	s.tidying.Lock()
	defer s.tidying.Unlock()
	var sizes []int64
	for i := range 3 {
		s.must(series(fmt.Sprint("a", i), time.Now().UnixMilli(), 1))
		sizes = append(sizes, s.journal.Bytes())
		if _, err := s.cut(); err != nil {
			t.Fatal(err)
		}
	}
	s.cfg.ForwardBytes = sizes[2] - 1
	if err := s.flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got, want := s.journal.Bytes(), sizes[2]-sizes[0]; got != want {
		t.Errorf("%d bytes wait, want %d", got, want)
	}
}
