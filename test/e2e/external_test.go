package e2e

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/test/support/tier"
)

// externalServer is a real metrics server behind a TLS proxy that checks the credentials.
type externalServer struct {
	env  []string    // selects it as metrics.external
	down atomic.Bool // the proxy refuses writes
}

// startExternal starts a server with its deletion API enabled. It serves under the path /prefix.
func startExternal(t *testing.T, program string) *externalServer {
	addr, dir := ports.Addr(t), t.TempDir()
	cmd := exec.Command(findPrometheusTool(t, program), map[string][]string{
		"prometheus": {
			"--config.file=/dev/null", "--storage.tsdb.path=" + dir + "/data", "--web.listen-address=" + addr,
			"--log.level=error",
			"--web.enable-remote-write-receiver", "--web.enable-admin-api", "--web.route-prefix=/prefix",
		},
		"victoria-metrics": {
			"-storageDataPath=" + dir + "/data", "-httpListenAddr=" + addr, "-loggerLevel=ERROR",
			"-search.latencyOffset=1s", "-search.disableCache", "-http.pathPrefix=/prefix",
		},
	}[program]...)
	cmd.Stderr = t.Output()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	waitFor(t, program+" to start", func() bool {
		resp, err := http.Get("http://" + addr + "/prefix/api/v1/query?query=1")
		return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
	})

	s, proxy := &externalServer{}, httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	front := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if len(r.TLS.PeerCertificates) > 0 || r.Header.Get("Authorization") != "Bearer token" ||
			r.Header.Get("Cookie")+r.Header.Get(push.ScopeHeader) != "" {
			t.Errorf("%s has %d certificates and the headers %v", r.URL, len(r.TLS.PeerCertificates), r.Header)
		}
		if s.down.Load() && strings.HasSuffix(r.URL.Path, "/write") {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	front.TLS = &tls.Config{ClientAuth: tls.RequestClientCert}
	front.StartTLS()
	t.Cleanup(front.Close)
	writeFile(t, dir, "ca.pem",
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: front.Certificate().Raw})))
	s.env = []string{
		"BENCHFS_METRICS_EXTERNAL=" + front.URL + "/prefix",
		"BENCHFS_METRICS_FORWARD_CONFIG=" + writeFile(t, dir, "forward.yml",
			"{tls_config: {ca_file: ca.pem}, authorization: {credentials: token}}"),
	}
	return s
}

func TestExternalStore(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"prometheus", "victoria-metrics"} {
		t.Run(program, func(t *testing.T) {
			if program == "victoria-metrics" { // it takes seconds to show each new series
				tier.Require(t, tier.Long)
			}
			t.Parallel()
			testExternalStore(t, startExternal(t, program))
		})
	}
}

func testExternalStore(t *testing.T, s *externalServer) {
	s.down.Store(true)
	c := Up(t, 2, append(s.env, "BENCHFS_METRICS_PUSH_INTERVAL=1s", "BENCHFS_METRICS_RETENTION=30d")...)
	c.Run("put", filepath.Join(c.Dir, "node0.toml"), "/file")
	waitFor(t, "batches to be spooled", func() bool {
		body, _ := c.Get(1, "/metrics")
		return regexp.MustCompile(`push_waiting_batches ([2-9]|\d\d)`).MatchString(body)
	})
	s.down.Store(false)
	awaitValue(t, c, 0, `count(max_over_time(benchfs_metrics_push_waiting_batches{instance="node1"}[1h]) > 0)`, 1)
	awaitValue(t, c, 1, `count(count by (instance) (benchfs_build_info))`, 2)
	awaitValue(t, c, 0, `sum(up{job="benchfs"})`, 2)
	awaitValue(t, c, 1, `count(histogram_quantile(0.5, sum by (le) (benchfs_rpc_request_seconds_bucket)) > 0)`, 1)

	c.Run("push", "--label", "job=backup", writeFile(t, t.TempDir(), "text", "# TYPE answer gauge\nanswer 4242\n"))
	awaitValue(t, c, 1, `answer{job="backup"}`, 4242)
	for _, path := range []string{
		"admin/tsdb/delete_series", "label/..%2Fadmin%2Ftsdb%2Fdelete_series/values", "admin/tsdb/snapshot",
		"import", "export",
	} {
		resp, err := http.Post("http://"+c.HTTP[0]+"/api/v1/"+path+"?match[]=answer", "", nil)
		if err != nil || resp.Body.Close() != nil || resp.StatusCode/100 != 4 {
			t.Errorf("POST %s: %v, %v", path, resp, err)
		}
	}
	if out := c.Run("query", "answer"); !strings.Contains(out, "4242") {
		t.Errorf("query:\n%s", out)
	}
	waitFor(t, "the label values", func() bool {
		body, _ := c.Get(1, "/api/v1/label/job/values")
		return strings.Contains(body, `"backup"`)
	})
	stop := keepJobBusy(t, c)
	t.Run("web UI", func(t *testing.T) { checkExternalWebUI(c.openWebUI(t, 1)) })
	waitFor(t, "the job in 'top'", func() bool {
		return strings.Contains(c.Run("top", "jobs", "--once", "--every", "300ms"), "train-7")
	})
	stop()
	t.Run("job report", func(t *testing.T) {
		NeedMount(t)
		r, _ := c.profileJob(t, func(a, _ string) error { return os.WriteFile(a+"/result", []byte("42"), 0o644) })
		if r.WriteBytes != 2 || len(r.Disks) != 2 || len(r.Notes) != 0 {
			t.Errorf("traffic %+v, disks %+v, notes %q", r.Traffic, r.Disks, r.Notes)
		}
	})
	for i := range c.Servers {
		if body, _ := c.Get(i, "/metrics"); strings.Contains(body, `push_batches_total{code="refused"}`) &&
			!strings.Contains(body, `push_batches_total{code="refused"} 0`) {
			t.Errorf("batches of node%d were refused", i)
		}
		dir := filepath.Join(c.Dir, fmt.Sprint("node", i))
		if _, err := os.Stat(filepath.Join(dir, "push")); err != nil {
			t.Error(err)
		} else if _, err := os.Stat(filepath.Join(dir, "metrics", "journal")); err == nil {
			t.Errorf("node%d runs a store", i)
		}
	}
	awaitWarning(t, c, 0, "metrics.retention: has no effect: metrics.external")

	// A decommission has no history to hand over, and the node's series remain.
	c.Run("cluster", "decommission", "node1")
	c.Run("cluster", "remove", "node1")
	awaitValue(t, c, 0, `count(last_over_time(benchfs_build_info{instance="node1"}[1h]))`, 1)
	waitFor(t, "the end of node1's series up", func() bool {
		time.Sleep(100 * time.Millisecond)
		return queryValue(t, c, 0, `count(up{job="benchfs"})`) == 1
	})
}

// keepJobBusy writes and reads files as the job of dialJob, until stop is called.
func keepJobBusy(t *testing.T, c *Cluster) (stop func()) {
	f := dialJob(t, c)
	ctx, cancel := context.WithCancel(t.Context())
	var worker errgroup.Group
	worker.Go(func() (err error) {
		for i := 0; ctx.Err() == nil && err == nil; i++ {
			name := fmt.Sprint("/data/", i%20)
			err = f.WriteFile(name, make([]byte, 10_000), 0o644)

			// Only the second read can hit a cache, since the write has expired the file's entries. The page shows the
			// last minute, so the hits must continue for however long a slow machine takes to get there.
			for reads := 0; reads < 2 && err == nil; reads++ {
				_, err = f.ReadFile(name)
			}
			time.Sleep(20 * time.Millisecond)
		}
		return err
	})
	stop = func() {
		cancel()
		mustSucceed(t, worker.Wait())
	}
	t.Cleanup(stop)
	return stop
}

// checkExternalWebUI checks that the store answers the queries of every kind of page.
func checkExternalWebUI(b *browser) {
	// A plot without data would be refreshed only after 5 s.
	awaitValue(b.t, b.c, 0, `count(sum(rate(benchfs_filter_bytes_total{name="train-7"}[1m] offset 2s)) > 0)`, 1)
	dir := url.QueryEscape(readStatus(b.t, b.c).Nodes[0].Targets[0].Dir)
	for _, tt := range []struct {
		page   string
		plots  int
		tables map[string]string // a column that must have a positive number, by table
	}{
		{"nodes", 3, map[string]string{"disks": "Used"}},
		{"node&name=node0", 6, nil},
		{"disk&name=node0&dir=" + dir, 5, nil},
		{"job&name=train-7", 3, nil},
		{"activity", 0, map[string]string{"jobs": "Write", "users": "Mean", "directories": "Read"}},
		{
			"details", 0,
			map[string]string{
				"peers":   "p99",
				"disks":   "p99",
				"clients": "Time",
				"methods": "p99",
				"servers": "p99",
				"caches":  "Hit rate",
			},
		},
		{"query&query=benchfs_build_info", 0, map[string]string{"result": "Value"}},
		{"", 3, map[string]string{"jobs": "Time"}},
	} {
		b.open("over=60&page=" + tt.page)
		b.awaitPlots(tt.plots)
		for id, column := range tt.tables {
			b.await(column+" in "+id, func() bool {
				rows, _ := b.table(id)
				return slices.ContainsFunc(rows, func(r tableRow) bool {
					v, _ := r[column].(float64)
					return v > 0
				})
			})
		}
		b.await("no errors, and values in all plots", func() bool {
			return evaluate[bool](b,
				`!document.querySelector('.notice, .flag, .problem, .plot[aria-label$="no data"]')`)
		})
		name, _, _ := strings.Cut(tt.page, "&")
		b.capture(strings.ReplaceAll(b.t.Name(), "/", "-") + "-" + name)
	}
	b.awaitText("#alerts", "evaluates no alerting rules")
}
