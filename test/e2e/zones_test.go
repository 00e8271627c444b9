package e2e_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/coder/websocket/wsjson"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/test/e2e"
)

// fetchZones returns a node's zones.
func fetchZones(t *testing.T, c *e2e.Cluster, node int) (s zones.Status) {
	t.Helper()
	body, code := c.Get(node, "/status/json")
	if err := json.Unmarshal([]byte(body), &s); code != http.StatusOK || err != nil {
		t.Fatalf("status %d, %v", code, err)
	}
	return s
}

// TestZones checks that a known workload is counted in the server and upstream zones, in JSON,
// /metrics and the stream, and that the JSON totals survive a restart.
func TestZones(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_STORAGE_CHUNK_SIZE=65536")
	f := c.Client()
	const writes, writeSize = 7, 64 << 10
	file, err := f.Create("/file")
	if err != nil {
		t.Fatal(err)
	}
	for range writes {
		if _, err := file.Write(make([]byte, writeSize)); err != nil {
			t.Fatal(err)
		}
	}
	if err := file.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Stat("/nothing"); err == nil {
		t.Error("Stat of a nonexistent file succeeded")
	}
	// Each write goes to the head of a chain, which forwards it to the other node.
	var arrived, passed, denied uint64
	for i := range c.Servers {
		s := fetchZones(t, c, i)
		all := uint64(0)
		for _, z := range s.ServerZones {
			all += z.In
		}
		if sum := s.ServerZones[zones.Sum].In; sum != all-sum {
			t.Errorf("%d bytes in the sum, %d in the other zones", sum, all-sum)
		}
		arrived += s.ServerZones["bulk"].In
		denied += s.ServerZones["rpc"].Responses["client"]
		for _, p := range s.UpstreamZones["chains"] {
			passed += p.Out
			if !p.Up || p.Node == "" || p.Down || p.Requests > 0 && p.ResponseTotal == 0 {
				t.Errorf("node%d: unexpected upstream zone for %s: %+v", i, p.Server, p)
			}
		}
	}
	if passed < writes*writeSize || passed >= (writes+1)*writeSize { // includes RPCs without a payload
		t.Errorf("%d bytes forwarded, want slightly more than %d", passed, writes*writeSize)
	}
	if arrived < 2*writes*writeSize || arrived >= (2*writes+1)*writeSize {
		t.Errorf("%d bytes received, want slightly more than %d", arrived, 2*writes*writeSize)
	}
	if denied == 0 {
		t.Error("the failed lookup was not counted")
	}
	bulk := fetchZones(t, c, 0).ServerZones["bulk"]
	text, _ := c.Get(0, "/metrics")
	if want := fmt.Sprintf(`benchfs_server_requests_total{class="ok",zone="bulk"} %d`,
		bulk.Responses["ok"]); !strings.Contains(text, want+"\n") {
		t.Errorf("/metrics lacks %s", want)
	}
	first := readStream(t, c)
	if z := first.Status.ServerZones["bulk"]; first.Seq != 1 || z.Requests != bulk.Requests {
		t.Errorf("first stream message has sequence number %d and %d requests, want 1 and %d",
			first.Seq, z.Requests, bulk.Requests)
	}
	if body, _ := c.Get(0, "/status/connections"); !strings.Contains(body, `"type":"open"`) ||
		!strings.Contains(body, `"route":"rpc"`) {
		t.Errorf("connections: %.500s", body)
	}
	c.Run("down", "--dir", c.Dir)
	c.Run("up", "--dir", c.Dir)
	if again := fetchZones(t, c, 0).ServerZones["bulk"]; again.Requests < bulk.Requests {
		t.Errorf("%d requests after a restart, %d before", again.Requests, bulk.Requests)
	}
	if text, _ := c.Get(0, "/metrics"); !strings.Contains(text,
		`benchfs_server_bytes_total{direction="in",zone="bulk"} 0`+"\n") {
		t.Error("Prometheus counters must restart at 0; restored values could decrease after a crash")
	}
	if _, code := c.Get(0, "/status/control?cmd=reset"); code != http.StatusMethodNotAllowed {
		t.Errorf("reset by GET: status %d, want 405", code)
	}
}

// readStream reads two messages from node0's status stream and returns the first.
func readStream(t *testing.T, c *e2e.Cluster) (first zones.Delta) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	w, _, err := websocket.Dial(ctx, "http://"+c.HTTP[0]+"/status/stream", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer w.CloseNow()
	w.SetReadLimit(1 << 20)
	var second zones.Delta
	if err := wsjson.Read(ctx, w, &first); err != nil {
		t.Fatal(err)
	}
	if err := wsjson.Read(ctx, w, &second); err != nil || second.Seq != 2 ||
		len(second.Status.UpstreamZones["stores"]) > 0 && second.Status.UpstreamZones["stores"][0].Requests == 0 {
		t.Errorf("the second message: %+v, %v", second, err)
	}
	return first
}

// Requests from the client library and from a mount are attributed to their user, job and
// directory.
func TestFilterZones(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	f, err := client.Dial(t.Context(),
		client.Config{Servers: c.Servers, Cred: &posix.Cred{UID: 54321}, Job: "training"})
	if err != nil {
		t.Fatal(err)
	}
	root := c.Client()
	if err := errors.Join(root.Mkdir("/one", 0o777), root.Chmod("/one", 0o777),
		f.WriteFile("/one/file", make([]byte, 100_000), 0o644)); err != nil {
		t.Fatal(err)
	}
	if data, err := f.ReadFile("/one/file"); err != nil || len(data) != 100_000 {
		t.Fatalf("read %d bytes, %v", len(data), err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(c.MountForeground("--job", "backup").Dir, "two")
	if err := errors.Join(os.MkdirAll(filepath.Join(dir, "below"), 0o755),
		os.WriteFile(filepath.Join(dir, "below", "file"), make([]byte, 5000), 0o644)); err != nil {
		t.Fatal(err)
	}
	want := []struct {
		filter, name string
		in, out      uint64
	}{
		{"user", "54321", 100_000, 100_000},
		{"job", "training", 100_000, 100_000},
		{"directory", "/one", 100_000, 100_000},
		{"job", "backup", 5000, 0},
		{"directory", "/two", 5000, 0},
	}
	for end := time.Now().Add(20 * time.Second); ; time.Sleep(100 * time.Millisecond) {
		s, missing := fetchZones(t, c, 0), ""
		for _, w := range want {
			if z := s.FilterZones[w.filter][w.name]; z.In != w.in || z.Out != w.out || z.Requests == 0 ||
				z.RequestTotal == 0 {
				missing = fmt.Sprintf("%s %s: %d in, %d out, %v ms, want %+v",
					w.filter, w.name, z.In, z.Out, z.RequestTotal, w)
			}
		}
		names, data := s.CacheZones["mount metadata"], s.CacheZones["mount data"]
		if names.Responses["miss"] == 0 || names.MaxSize == 0 || data.Responses["bypass"] == 0 ||
			s.ServerZones["fuse"].In != 5000 {
			missing += fmt.Sprintf("mount zones: %+v, %+v, %d bytes in", names, data, s.ServerZones["fuse"].In)
		}
		if missing == "" {
			return
		}
		if time.Now().After(end) {
			t.Fatal(missing)
		}
	}
}

// Connection statistics track a writing client and an idle mount as they connect and disconnect.
func TestBulkAndFUSEConnections(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 1)
	f, err := client.Dial(t.Context(), client.Config{Servers: c.Servers})
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(f.WriteFile("/a", make([]byte, 100_000), 0o644),
		f.WriteFile("/b", make([]byte, 100_000), 0o644)); err != nil {
		t.Fatal(err)
	}
	awaitText(t, c, "/status/connections", `"bulk":{"active":1,"accepted":1,`)
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	awaitText(t, c, "/status/connections", `"bulk":{"active":0,"accepted":1,`)

	e2e.NeedMount(t)
	m := c.MountForeground()
	awaitText(t, c, "/status/connections", `"fuse":{"active":1,"accepted":1,`)
	if err := m.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	awaitText(t, c, "/status/connections", `"fuse":{"active":0,"accepted":1,`)
}

// 'benchfs top' ranks the busiest directory first.
func TestTop(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 1)
	f := c.Client()
	if err := errors.Join(f.Mkdir("/hot", 0o755), f.Mkdir("/cold", 0o755)); err != nil {
		t.Fatal(err)
	}
	stop, ended := make(chan struct{}), make(chan error)
	go func() {
		defer close(ended)
		for i := 0; ; i++ {
			dir := "/hot"
			if i%10 == 0 {
				dir = "/cold"
			}
			if err := f.WriteFile(dir+"/file", []byte("x"), 0o644); err != nil {
				ended <- err
				return
			}
			select {
			case <-stop:
				return
			default:
			}
		}
	}()
	var rows []struct {
		Name     string
		Requests float64 `json:"requests_per_sec"`
	}
	out, shown := "", false
	for try := 0; try < 5 && !shown; try++ { // a loaded host may complete too few requests in one interval
		out = c.Run("top", "directories", "--once", "--every", "3s", "--json")
		err := json.Unmarshal([]byte(out), &rows)
		shown = err == nil && len(rows) >= 2 && rows[0].Name == "/hot" && rows[0].Requests >= 5*rows[1].Requests &&
			rows[1].Requests > 0
	}
	close(stop)
	if err := <-ended; err != nil || !shown {
		t.Errorf("%v\n%s", err, out)
	}
	if out := c.Run("stats", "methods", "--every", "200ms"); !strings.Contains(out, "meta.keepalive") {
		t.Errorf("no methods in\n%s", out)
	}
	if out := c.Run("events"); !strings.Contains(out, " open    rpc 127.0.0.1:") {
		t.Errorf("no connections in\n%s", out)
	} else if !strings.Contains(out, " node0 cluster node0 is the metadata leader") {
		t.Errorf("no leadership event in\n%s", out)
	}
}

// The slow request log breaks latency down by phase.
func TestSlowRequests(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_METRICS_SLOW_REQUEST=1us")
	if err := c.Client().WriteFile("/file", make([]byte, 1<<20), 0o644); err != nil {
		t.Fatal(err)
	}
	var waited zones.SlowRequest // per-phase maximum over all requests
	for i := range c.Servers {
		body, _ := c.Get(i, "/status/slow")
		var list struct{ Requests []zones.SlowRequest }
		if err := json.Unmarshal([]byte(body), &list); err != nil || len(list.Requests) == 0 {
			t.Fatalf("%v: %.500s", err, body)
		}
		for _, r := range list.Requests {
			if r.Method == "" || r.Peer == "" || r.Total < 0.001 || r.Disk > r.Total {
				t.Errorf("slow request %+v", r)
			}
			waited.Disk = max(waited.Disk, r.Disk)
			waited.Network = max(waited.Network, r.Network)
			waited.Metadata = max(waited.Metadata, r.Metadata)
		}
	}
	if waited.Disk == 0 || waited.Network == 0 || waited.Metadata == 0 {
		t.Errorf("want nonzero disk, network and metadata time: %+v", waited)
	}
	awaitText(t, c, "/status/slow/all", `"node":"node0"`, `"node":"node1"`, `"missing":[]`)
	c.Signal(1, syscall.SIGSTOP)
	defer c.Signal(1, syscall.SIGCONT)
	awaitText(t, c, "/status/slow/all", `"node":"node0"`, `"missing":["node1"]`)
}

// awaitText polls path on node0 until the response contains all parts.
func awaitText(t *testing.T, c *e2e.Cluster, path string, parts ...string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		body, _ := c.Get(0, path)
		if !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(body, part) }) {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("%s lacks one of %s: %.2000s", path, parts, body)
		}
	}
}

// The HTTP server rejects connections over the limit and accepts new ones after others close.
func TestTooManyConnections(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 1, "BENCHFS_NETWORK_MAX_CONNECTIONS=20")
	var idle []net.Conn
	for range 30 {
		conn, err := net.Dial("tcp", c.HTTP[0])
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = conn.Close() }()
		idle = append(idle, conn)
		// A connection counts from its first permitted request.
		_, _ = conn.Write([]byte("GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"))
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
	}
	request := func() int {
		r, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Get("http://" +
			c.HTTP[0] + "/healthz")
		if err != nil {
			t.Fatal(err)
		}
		_ = r.Body.Close()
		return r.StatusCode
	}
	if code := request(); code != http.StatusServiceUnavailable {
		t.Errorf("status %d with too many connections", code)
	}
	for _, conn := range idle {
		_ = conn.Close()
	}
	for end := time.Now().Add(10 * time.Second); request() != http.StatusOK; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("still rejected after the idle connections were closed")
		}
	}
}
