package nginx

import (
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/fcgi"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/test/support/tier"
)

// gather returns the counters and gauges, keyed by name and by label values in the order of their names.
func (s *site) gather() map[string]float64 {
	r := prometheus.NewPedanticRegistry()
	r.MustRegister(s.Receiver)
	families, err := r.Gather()
	if err != nil {
		s.t.Fatal(err)
	}
	all := map[string]float64{}
	for _, f := range families {
		for _, m := range f.Metric {
			key := strings.TrimPrefix(f.GetName(), "nginx_vts_")
			for _, l := range m.Label {
				key += " " + l.GetValue()
			}
			all[key] = m.Counter.GetValue() + m.Gauge.GetValue()
		}
	}
	return all
}

// await waits until the metrics include want.
func (s *site) await(want map[string]float64) {
	s.t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		got, missing := s.gather(), maps.Clone(want)
		maps.DeleteFunc(missing, func(key string, n float64) bool {
			v, ok := got[key]
			return ok && v == n
		})
		if len(missing) == 0 {
			return
		} else if time.Now().After(deadline) {
			s.t.Fatalf("missing %v in\n%v", missing, got)
		}
	}
}

// serveUnix calls serve with a listener on a socket path until the test ends.
func serveUnix(t *testing.T, addr string, serve func(net.Listener, http.Handler) error) {
	l, err := net.Listen("unix", strings.TrimPrefix(addr, "unix:"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	go func() { _ = serve(l, http.HandlerFunc(servePage)) }() // fails when l is closed
}

func serveHTTP2(l net.Listener, h http.Handler) error {
	s := http.Server{Handler: h, Protocols: new(http.Protocols)}
	s.Protocols.SetUnencryptedHTTP2(true)
	return s.Serve(l)
}

func TestUpstreamGroups(t *testing.T) {
	tier.Require(t, tier.E2E)
	t.Parallel()
	page := httptest.NewServer(http.HandlerFunc(servePage))
	defer page.Close()
	dir, upstreams := t.TempDir(), ""
	addrs := map[string]string{"sorry": page.Listener.Addr().String()}
	for _, group := range []string{"php", "rpc", "php2", "rpc2", "app", "named", "dead"} {
		addrs[group] = "unix:" + filepath.Join(dir, group)
	}
	for group, addr := range addrs {
		upstreams += fmt.Sprintf("upstream %s { server %s; }\n", group, addr)
	}
	serveUnix(t, addrs["php"], fcgi.Serve)
	serveUnix(t, addrs["php2"], fcgi.Serve)
	serveUnix(t, addrs["rpc"], serveHTTP2)
	serveUnix(t, addrs["rpc2"], serveHTTP2)
	s := startNginx(t, upstreams, `
		fastcgi_param REQUEST_METHOD GET; fastcgi_param SERVER_PROTOCOL HTTP/1.1; proxy_cache_key sorry;
		location /php { set $benchfs_groups "$benchfs_groups php"; fastcgi_pass php; }
		location /rpc { set $benchfs_groups "$benchfs_groups rpc"; grpc_pass rpc; }
		location /php2 { fastcgi_pass php2; }
		location /rpc2 { grpc_pass rpc2; }
		location /gateway { proxy_pass http://sorry; }
		location /app { proxy_pass http://app; }
		location /app/page { proxy_pass http://app; error_page 502 /sorry; }
		location /app/static { proxy_pass http://app; error_page 502 /static; }
		location /dead { proxy_pass http://dead; error_page 502 /sorry; }
		location /named { set $benchfs_groups "$benchfs_groups named"; proxy_pass http://named; error_page 502 /sorry; }
		location /sorry { set $benchfs_groups "$benchfs_groups sorry"; proxy_pass http://sorry; proxy_cache files; }
		location /static { return 200; }`)
	for _, step := range []struct {
		path, server, group, code string
		requests, up              float64
	}{
		{"/php", "php", "php", "2xx", 1, 1},
		{"/rpc", "rpc", "rpc", "2xx", 1, 1},
		{"/php2", "php2", addrs["php2"], "2xx", 1, 1},
		{"/rpc2", "rpc2", addrs["rpc2"], "2xx", 1, 1},
		{"/dead", "dead", addrs["dead"], "5xx", 1, 0},
		{"/dead", "dead", addrs["dead"], "5xx", 2, 0}, // the error page is now cached
		{"/named", "named", "named", "5xx", 1, 0},
		{"/gateway", "sorry", "sorry", "5xx", 1, 1}, // a server that sends 502 is up
		{"/app", "app", "app", "5xx", 1, 0},
		{"/app/page", "app", "app", "5xx", 2, 0},
		{"/app/static", "app", "app", "5xx", 3, 0},
		{"/app", "app", "app", "2xx", 1, 1},
	} {
		addr := addrs[step.server]
		if step.server == "app" && step.up == 1 {
			serveUnix(t, addr, http.Serve)
		}
		s.get(step.path)
		s.await(map[string]float64{
			fmt.Sprintf("upstream_requests_total %s %s %s", addr, step.code, step.group): step.requests,
			fmt.Sprintf("upstream_server_up %s %[1]s %s", addr, step.group):              step.up,
		})
	}
	if groups := s.Status("").UpstreamZones; len(groups) != len(addrs) || len(groups["sorry"]) != 1 {
		t.Errorf("want one group per server, got %+v", groups)
	}
}

func TestUnknownValuesAreOmitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{
			t: t, Receiver: &Receiver{Set: zones.New(10), caches: []*cacheMeter{{Zone: "unreadable"}}},
		}
		s.record(&logEntry{
			Status: "200", Upstream: "app", Addrs: "a:1", Statuses: "200", Times: "0.250", Cache: "files",
			CacheStatus: "MISS",
		})
		// the client gave up
		s.record(&logEntry{Status: "499", Upstream: "app", Addrs: "b:1", Statuses: "-", Times: "-"})
		s.record(&logEntry{Status: "502", Addrs: "php", Statuses: "502", Times: "0.000"}) // no live server
		gauges := func() map[string]float64 {
			all := s.gather()
			maps.DeleteFunc(all, func(key string, _ float64) bool {
				return strings.Contains(key, "_total") || strings.Contains(key, "_duration_")
			})
			return all
		}
		if got, want := gauges(), map[string]float64{
			"upstream_server_up a:1 a:1 app": 1, "upstream_response_seconds a:1 a:1 app": 0.25,
		}; !maps.Equal(got, want) {
			t.Errorf("gauges = %v, want %v", got, want)
		}
		s.await(map[string]float64{"upstream_requests_total b:1 4xx app": 1, "upstream_requests_total php 5xx php": 1})
		time.Sleep(healthTTL)
		if got := gauges(); len(got) != 0 {
			t.Errorf("gauges of idle servers = %v", got)
		}
		text, err := json.Marshal(s.Status(""))
		for _, key := range []string{"up", "responseMsec", "maxSize", "usedSize", "weight", "active", "scarce"} {
			if err != nil || strings.Contains(string(text), `"`+key+`"`) {
				t.Errorf("the status has %s: %s, %v", key, text, err)
			}
		}
	})
}
