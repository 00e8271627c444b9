package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/stats/push"
)

// PromQL queries on any node return exact operation counts.
func TestExactCounts(t *testing.T) {
	c := Up(t, 3, "BENCHFS_METRICS_PUSH_INTERVAL=500ms")
	f := c.Client()
	const dirs, files, size = 37, 23, 100_000
	for i := range dirs {
		if err := f.Mkdir(fmt.Sprintf("/d%d", i), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	for i := range files {
		name := fmt.Sprintf("/f%d", i)
		if err := f.WriteFile(name, make([]byte, size), 0o644); err != nil {
			t.Fatal(err)
		}
		if b, err := f.ReadFile(name); err != nil || len(b) != size {
			t.Fatalf("%s: %d bytes, %v", name, len(b), err)
		}
	}
	if err := f.Mkdir("/d0", 0o755); err == nil {
		t.Fatal("duplicate mkdir succeeded")
	}
	for _, want := range []struct {
		query string
		value float64
	}{
		{`sum(benchfs_rpc_requests_total{method="meta.mkdir",code="ok"})`, dirs},
		{`sum(benchfs_rpc_requests_total{method="meta.mkdir",code="eexist"})`, 1},
		{`sum(benchfs_rpc_requests_total{method="meta.create",code="ok"})`, files},
		{`sum(benchfs_chunkstore_write_bytes_total)`, files * size},
		{`sum(benchfs_chunkstore_read_bytes_total)`, files * size},
	} {
		for node := range c.HTTP {
			awaitValue(t, c, node, want.query, want.value)
		}
	}
}

// awaitValue polls until query returns want, because pushed metrics arrive with a delay. It fails
// immediately if the value exceeds want.
func awaitValue(t *testing.T, c *Cluster, node int, query string, want float64) {
	t.Helper()
	var got float64
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		got = queryValue(t, c, node, query)
		if got == want {
			return
		}
		if got > want {
			break
		}
	}
	t.Fatalf("node%d: %s = %v, want %v", node, query, got, want)
}

// queryValue returns the first value of an instant query, or 0 if the result is empty.
func queryValue(t *testing.T, c *Cluster, node int, query string) float64 {
	t.Helper()
	var body string
	var code int
	waitFor(t, "the metrics store to replay its WAL", func() bool {
		body, code = c.Get(node, "/api/v1/query?query="+url.QueryEscape(query))
		return code != http.StatusServiceUnavailable && code != http.StatusBadGateway // a connection to a killed store
	})
	var reply struct {
		Data struct{ Result []struct{ Value [2]any } }
	}
	if err := json.Unmarshal([]byte(body), &reply); err != nil || code != 200 {
		t.Fatalf("%s: HTTP %d %v\n%s", query, code, err, body)
	}
	if len(reply.Data.Result) == 0 {
		return 0
	}
	v, err := strconv.ParseFloat(reply.Data.Result[0].Value[1].(string), 64)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// External samples sent round-robin can be queried on every node, including after one node is
// killed and after all nodes are killed and restarted.
func TestMetricsSurviveKills(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_METRICS_PUSH_INTERVAL=500ms", "BENCHFS_METRICS_REPLICAS=2")
	stores := c.awaitStores(2)
	const samples = 150
	for i := range samples {
		text := fmt.Sprintf("e2e_sample{n=\"%d\"} %d\n", i, i)
		resp, err := http.Post("http://"+c.HTTP[i%3]+"/api/v1/import/prometheus", "text/plain", strings.NewReader(text))
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusNoContent {
			t.Fatalf("sample %d: %s", i, resp.Status)
		}
	}
	const all = `sum(last_over_time(e2e_sample[10m]))`
	const sum = samples * (samples - 1) / 2
	for node := range c.HTTP {
		awaitValue(t, c, node, all, sum)
	}
	awaitValue(t, c, 0, `sum(benchfs_metrics_forward_writes_total{code="stored"})`, samples) // all replicated
	c.Kill(stores[0])
	awaitValue(t, c, stores[1], all, sum)
	awaitValue(t, c, otherThan(stores...), all, sum)
	c.Kill(stores[1])
	c.Kill(otherThan(stores...))
	c.Run("up", "--dir", c.Dir, "--nodes", "3")
	for node := range c.HTTP {
		awaitValue(t, c, node, all, sum)
	}
}

// The web UI's index page and every asset it references are served.
func TestWebUIAssets(t *testing.T) {
	c := Up(t, 1)
	page, code := c.Get(0, "/")
	links := regexp.MustCompile(`(?:href|src)="([^"]+)"`).FindAllStringSubmatch(page, -1)
	if code != http.StatusOK || len(links) < 3 {
		t.Fatalf("%d\n%s", code, page)
	}
	for _, link := range links {
		if response, code := c.Get(0, "/"+link[1]); code != http.StatusOK {
			t.Errorf("GET %s = %d %s, want 200", link[1], code, response)
		}
	}
	if _, code := c.Get(0, "/none"); code != http.StatusNotFound {
		t.Errorf("GET /none = %d, want 404", code)
	}
}

// A node without a metrics store forwards its samples and queries to other nodes, with failover.
func TestNodeWithoutStore(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_METRICS_PUSH_INTERVAL=500ms")
	c.env = append(c.env, "BENCHFS_METRICS_STORE=false")
	c.AddNodes(1)
	c.awaitStores(3)
	awaitValue(t, c, 3, `count(benchfs_build_info)`, 4)
	awaitValue(t, c, 0, `count(benchfs_build_info{instance="node3"})`, 1)
	if _, err := os.Stat(filepath.Join(c.Dir, "node3", "metrics")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the node has a store: %v", err)
	}
	sample := func(name string) int {
		t.Helper()
		resp, err := http.Post("http://"+c.HTTP[3]+"/api/v1/import/prometheus", "text/plain",
			strings.NewReader(name+" 7\n"))
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	if code := sample("before"); code != http.StatusNoContent {
		t.Fatalf("HTTP %d", code)
	}
	awaitValue(t, c, 3, `sum(benchfs_metrics_forward_writes_total{code="stored"})`, 2) // replicated
	stores := []string{"node0", "node1", "node2"}
	c.Kill(slices.Index(stores, push.ChooseStores("node3", stores, 1)[0]))
	code := sample("while_away")
	for i := 0; code == http.StatusBadGateway && i < 10; i++ { // pooled connections fail one at a time
		code = sample("while_away")
	}
	if code != http.StatusNoContent {
		t.Fatalf("HTTP %d", code)
	}
	awaitValue(t, c, 3, `before + while_away`, 14)
}
