package e2e

import (
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// writeFile writes text to dir/name and returns the path.
func writeFile(t *testing.T, dir, name, text string) string {
	t.Helper()
	name = filepath.Join(dir, name)
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

// Exemplar queries, backfill and deletion span all metrics stores of a cluster, and queries
// tolerate a hung store.
func TestDistributedMetricsStore(t *testing.T) {
	t.Parallel()
	c, dir := Up(t, 3, "BENCHFS_METRICS_ADMIN_API=true", "BENCHFS_METRICS_REPLICAS=2"), t.TempDir()
	then := time.Now().Add(-72 * time.Hour).Unix()
	stores := c.awaitStores(2)
	push := []string{"push", "--http", c.HTTP[stores[0]], "--openmetrics"}
	c.Run(append(push, writeFile(t, dir, "now", "# TYPE jobs counter\njobs_total 7 # {trace=\"abc\"} 1\n# EOF\n"))...)
	c.Run(append(push, "--old",
		writeFile(t, dir, "past", fmt.Sprintf("past 1 %d\npast 2 %d\n# EOF\n", then, then-60)))...)
	awaitReplicated := func(writes int) {
		t.Helper()
		waitFor(t, "the writes to be replicated", func() bool {
			text, _ := c.Get(stores[0], "/metrics")
			return strings.Contains(text, fmt.Sprint(`benchfs_metrics_forward_writes_total{code="stored"} `, writes))
		})
	}
	awaitReplicated(2)
	for i := range c.HTTP {
		if text, _ := c.Get(i, "/api/v1/query_exemplars?query=jobs_total"); strings.Count(text, `"trace":"abc"`) != 1 {
			t.Errorf("node%d: want exactly one exemplar, got %s", i, text)
		}
	}
	remove := func(want int) {
		t.Helper()
		resp, err := http.Post("http://"+c.HTTP[stores[1]]+"/api/v1/admin/tsdb/delete_series?match[]=jobs_total", "",
			nil)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != want {
			t.Errorf("delete: %s, want %d", resp.Status, want)
		}
	}
	awaitValue(t, c, 2, "limitk(1, jobs_total)", 7)
	c.Run(append(push, filepath.Join(dir, "now"))...) // its replication races with the delete
	remove(http.StatusOK)
	awaitReplicated(3)
	awaitValue(t, c, 2, "absent(jobs_total)", 1)

	c.Signal(stores[0], syscall.SIGSTOP)
	waitFor(t, "the replica's result and a warning about the hung store", func() bool {
		text, _ := c.Get(stores[1], "/api/v1/query?timeout=30&query=sum_over_time(past[4d])")
		return strings.Contains(text, `"3"]`) && strings.Contains(text, "is not responding")
	})
	remove(http.StatusServiceUnavailable)
}

// A cluster secured by a shared secret forwards metrics to an external receiver with separate
// credentials, and reloads its rules at run time.
func TestForwardToExternalStore(t *testing.T) {
	t.Parallel()
	var writes atomic.Int64
	external := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") == "Bearer token" && r.Header.Get("X-Scope-OrgID") == "hpc" {
			writes.Add(1)
		}
	}))
	defer external.Close()
	dir := t.TempDir()
	writeFile(t, dir, "ca.pem",
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: external.Certificate().Raw})))
	secret := writeFile(t, dir, "secret", "shared secret of the cluster")
	forwardConfig := writeFile(t, dir, "forward.yml", "{tls_config: {ca_file: ca.pem}, authorization: {credentials: "+
		"token}, http_headers: {X-Scope-OrgID: {values: [hpc]}}}")
	c := Up(t, 1, "BENCHFS_NETWORK_SECRET_FILE="+secret, "BENCHFS_SECRET_FILE="+secret,
		"BENCHFS_METRICS_PUSH_INTERVAL=500ms",
		"BENCHFS_METRICS_FORWARD="+external.URL, "BENCHFS_METRICS_FORWARD_CONFIG="+forwardConfig,
		"BENCHFS_METRICS_RULES="+writeFile(t, dir, "rules.yml", "groups: []"))
	waitFor(t, "a write to the external receiver", func() bool { return writes.Load() > 0 })

	writeFile(t, dir, "rules.yml", "groups: [{name: own, interval: 1s, rules: [{record: answer, expr: vector(4242)}]}]")
	c.Signal(0, syscall.SIGHUP)
	waitFor(t, "the result of a new rule", func() bool { return strings.Contains(c.Run("query", "answer"), "4242") })
	writeFile(t, dir, "secret", "short")
	waitFor(t, "a log message about the invalid secret", func() bool {
		if conn, err := tls.Dial("tcp", c.HTTP[0], nil); err == nil {
			conn.Close()
		}
		return strings.Contains(c.Log(0), "credential reload failed")
	})
}

// Clients that stall in their requests cannot take all of a node's room for requests.
func TestStalledSendersAreEvicted(t *testing.T) {
	t.Parallel()
	// The senders exceed both the 512 proxied requests and the connections, whose default depends on the host.
	c := Up(t, 1, "BENCHFS_NETWORK_TIMEOUT_SECS=3600", "BENCHFS_NETWORK_ROUTE_CONNECTIONS=http=560")
	awaitValue(t, c, 0, "vector(1)", 1)
	for range 600 {
		conn, err := net.Dial("tcp", c.HTTP[0])
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		fmt.Fprint(conn, "POST /api/v1/write HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\nab")
	}
	time.Sleep(2 * time.Second) // until the node has read them
	awaitValue(t, c, 0, "vector(2)", 2)
	importSample(t, c, "patient 3")
	awaitValue(t, c, 0, "patient", 3)
}

// A client that stalls in the request body is disconnected with a retryable status.
func TestStalledSenders(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_NETWORK_TIMEOUT_SECS=3")
	for _, tt := range []struct{ path, contentType, want string }{
		{"write", "application/x-protobuf", "503"},
		{"write", "text/plain", "503"},
		{"query", "application/x-www-form-urlencoded", "503"},
	} {
		conn, err := net.Dial("tcp", c.HTTP[0])
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(time.Minute))
		fmt.Fprintf(conn, "POST /api/v1/%s HTTP/1.1\r\nHost: localhost\r\nContent-Type: %s\r\n"+
			"Content-Length: 100\r\n\r\nab", tt.path, tt.contentType)
		defer func() { // deferred so that the timeouts run concurrently
			if got, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(got), "HTTP/1.1 "+tt.want) {
				t.Errorf("%v: %q, %v", tt, got, err)
			}
		}()
	}
}
