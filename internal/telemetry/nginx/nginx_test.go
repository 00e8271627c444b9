package nginx

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// TestNginx runs a real nginx as a caching proxy and compares the zones with the requests sent.
func TestNginx(t *testing.T) {
	program, err := exec.LookPath("nginx")
	if err != nil {
		program, err = exec.LookPath("../../../bin/nginx")
	}
	if err != nil {
		t.Skip("nginx is not installed; run test/scripts/deps")
	}
	n, err := Listen(t.Context(), "127.0.0.1:0", 10)
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- n.Run(ctx) }()
	defer func() {
		if stop(); <-done != nil {
			t.Error("Run returned an error")
		}
	}()
	backend := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/none" {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Cache-Control", "max-age=600")
		fmt.Fprint(w, strings.Repeat("x", 1000))
	}))
	defer backend.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	addr := l.Addr().String()
	_ = l.Close()
	dir := t.TempDir()
	conf := fmt.Sprintf(`daemon off; master_process off; pid %[1]s/pid; error_log stderr;
events {}
http {
	log_format benchfs escape=json '{"server":"$server_name","status":"$status","in":"$request_length","out":"$bytes_sent","secs":"$request_time",'
		'"upstream":"$proxy_host","upstream_addr":"$upstream_addr","upstream_status":"$upstream_status","upstream_response_time":"$upstream_response_time",'
		'"upstream_sent":"$upstream_bytes_sent","upstream_received":"$upstream_bytes_received","cache":"files","cache_status":"$upstream_cache_status"}';
	access_log syslog:server=%[2]s benchfs;
	client_body_temp_path %[1]s/a; proxy_temp_path %[1]s/b; fastcgi_temp_path %[1]s/c; uwsgi_temp_path %[1]s/d; scgi_temp_path %[1]s/e;
	proxy_cache_path %[1]s/cache keys_zone=files:1m;
	upstream app { server %[3]s; }
	server { listen %[4]s; server_name shop; location / { proxy_pass http://app; proxy_cache files; } }
}`, dir, n.Addr(), backend.Listener.Addr(), addr)
	if err := os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(conf), 0o644); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(program, "-p", dir, "-c", filepath.Join(dir, "nginx.conf"))
	cmd.Stderr = t.Output()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill(); _ = cmd.Wait() }()
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		if c, err := net.Dial("tcp", addr); err == nil {
			_ = c.Close()
			break
		} else if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
	get := func(path string) {
		resp, err := http.Get("http://" + addr + path)
		if err != nil {
			t.Error(err)
			return
		}
		_, _ = io.Copy(io.Discard, resp.Body)
		_ = resp.Body.Close()
	}
	get("/page")
	get("/none")
	var load sync.WaitGroup
	for range 4 {
		load.Go(func() {
			for range 50 {
				get("/page")
			}
		})
	}
	load.Wait()
	hits := func() int { return int(n.Set.Status("", "", nil).CacheZones["files"].Responses["hit"]) }
	for deadline := time.Now().Add(30 * time.Second); n.Set.Zone(zones.Servers, "shop").Requests() < 202 || hits() < 200; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%d requests and %d hits arrived, want 202 and 200; %d malformed messages", n.Set.Zone(zones.Servers, "shop").Requests(), hits(), n.malformed.Load())
		}
	}
	want := fmt.Sprintf(`
# HELP nginx_vts_cache_requests_total Cache lookups by status.
# TYPE nginx_vts_cache_requests_total counter
nginx_vts_cache_requests_total{cache_zone="files",status="bypass"} 0
nginx_vts_cache_requests_total{cache_zone="files",status="expired"} 0
nginx_vts_cache_requests_total{cache_zone="files",status="hit"} 200
nginx_vts_cache_requests_total{cache_zone="files",status="miss"} 2
nginx_vts_cache_requests_total{cache_zone="files",status="revalidated"} 0
nginx_vts_cache_requests_total{cache_zone="files",status="scarce"} 0
nginx_vts_cache_requests_total{cache_zone="files",status="stale"} 0
nginx_vts_cache_requests_total{cache_zone="files",status="updating"} 0
# HELP nginx_vts_server_requests_total Requests by HTTP status class.
# TYPE nginx_vts_server_requests_total counter
nginx_vts_server_requests_total{code="2xx",host="shop"} 201
nginx_vts_server_requests_total{code="3xx",host="shop"} 0
nginx_vts_server_requests_total{code="4xx",host="shop"} 1
nginx_vts_server_requests_total{code="5xx",host="shop"} 0
# HELP nginx_vts_upstream_requests_total Upstream requests by HTTP status class.
# TYPE nginx_vts_upstream_requests_total counter
nginx_vts_upstream_requests_total{backend=%[1]q,code="2xx",upstream="app"} 1
nginx_vts_upstream_requests_total{backend=%[1]q,code="3xx",upstream="app"} 0
nginx_vts_upstream_requests_total{backend=%[1]q,code="4xx",upstream="app"} 1
nginx_vts_upstream_requests_total{backend=%[1]q,code="5xx",upstream="app"} 0
`, backend.Listener.Addr())
	r := prometheus.NewPedanticRegistry()
	r.MustRegister(n)
	if err := testutil.GatherAndCompare(r, strings.NewReader(want), "nginx_vts_cache_requests_total", "nginx_vts_server_requests_total", "nginx_vts_upstream_requests_total"); err != nil {
		t.Error(err)
	}
	if c := n.Set.Status("", "", nil).CacheZones["files"]; c.Responses["hit"] != 200 {
		t.Errorf("cache status = %+v, want 200 hits", c)
	}
	if z := n.Set.Status("", "", nil).ServerZones["shop"]; z.In < 202*20 || z.Out < 201*1000 {
		t.Errorf("%d bytes in, %d out", z.In, z.Out)
	}
	t.Run("under wrk", func(t *testing.T) { testUnderLoad(t, n, "http://"+addr+"/page") })
}

// testUnderLoad saturates nginx with wrk. Syslog may drop lines, but every line received must be
// counted exactly once in each zone.
func testUnderLoad(t *testing.T, n *Receiver, url string) {
	if _, err := exec.LookPath("wrk"); err != nil {
		t.Skip("wrk is not installed; run test/scripts/deps")
	}
	n.Set.Control("reset", "*", "*", 0)
	const conns = 4 // each may have an in-flight request that wrk does not report
	out, err := exec.Command("wrk", "-t1", fmt.Sprint("-c", conns), "-d1s", url).Output()
	m := regexp.MustCompile(`(\d+) requests in`).FindSubmatch(out)
	if err != nil || m == nil {
		t.Fatalf("wrk: %v\n%s", err, out)
	}
	sent := uint64(parseCount(string(m[1])))
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(100 * time.Millisecond) {
		s := n.Set.Status("", "", nil)
		got, hits := s.ServerZones["shop"].Responses["2xx"], s.CacheZones["files"].Responses["hit"]
		if got > 0 && got <= sent+conns && hits == got && n.malformed.Load() == 0 {
			t.Logf("%d of %d requests counted", got, sent)
			return
		} else if time.Now().After(deadline) {
			t.Fatalf("sent %d requests, counted %d requests and %d hits", sent, got, hits)
		}
	}
}
