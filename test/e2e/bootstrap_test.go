package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/ports"
)

// daemon is a node started directly, without 'benchfs up'.
type daemon struct {
	id, http string
	log      string // path of the log file
	exited   chan struct{}
	process  *os.Process
}

// startDaemon starts a node and kills it when the test ends.
func startDaemon(t *testing.T, id string, port int, peers string, env ...string) *daemon {
	t.Helper()
	dir := filepath.Join(t.TempDir(), id)
	d := &daemon{id: id, http: fmt.Sprintf("127.0.0.1:%d", port+1), log: dir + ".log", exited: make(chan struct{})}
	out, err := os.Create(d.log)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	if err := os.WriteFile(dir+".toml", nil, 0o644); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(filepath.Join(Build(t), "benchfsd"), dir+".toml")
	cmd.Stdout, cmd.Stderr = out, out
	cmd.Env = append(os.Environ(), "BENCHFS_NODE_NODE_ID="+id, "BENCHFS_NODE_DATA_DIR="+dir,
		"BENCHFS_NETWORK_PEERS="+peers,
		fmt.Sprintf("BENCHFS_NETWORK_BIND_ADDR=127.0.0.1:%d", port), "BENCHFS_METRICS_HTTP_ADDR="+d.http)
	cmd.Env = append(cmd.Env, env...)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	d.process = cmd.Process
	go func() {
		defer close(d.exited)
		_ = cmd.Wait()
	}()
	t.Cleanup(func() {
		_ = d.process.Signal(syscall.SIGKILL)
		<-d.exited
		if t.Failed() {
			log, _ := os.ReadFile(d.log)
			t.Logf("%s's log:\n%s", id, log[max(0, len(log)-4000):])
		}
	})
	return d
}

type health struct {
	Status, Problem string
	Cluster         string `json:"cluster_id"`
}

// health waits until the daemon serves /healthz and returns the response.
func (d *daemon) health(t *testing.T) (h health) {
	t.Helper()
	c := http.Client{Timeout: 5 * time.Second}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(5 * time.Millisecond) {
		resp, err := c.Get("http://" + d.http + "/healthz")
		if err == nil {
			err = json.NewDecoder(resp.Body).Decode(&h)
			_ = resp.Body.Close()
		}
		select {
		case <-d.exited:
			t.Fatalf("%s exited", d.id)
		default:
		}
		if err == nil {
			return h
		} else if time.Now().After(deadline) {
			t.Fatalf("%s is not responding: %v", d.id, err)
		}
	}
}

// Nodes bootstrap a single cluster in any start order. Each node starts only after the previous
// ones have completed a discovery attempt.
func TestBootstrapOrder(t *testing.T) {
	const all, byName = "a b c", "A B C"
	tests := map[string]struct {
		order string            // start order; "ab c" starts a and b together
		peers map[string]string // by node; upper case means a host name instead of an IP address
	}{
		"joiner lists the only node": {"a b", map[string]string{"a": "b", "b": ""}},
		"simultaneous start":         {"ab", map[string]string{"a": "b", "b": ""}},
		"joiner lists one of three":  {"ac b d", map[string]string{"a": "c", "b": "b c d", "c": "b c d", "d": "b c d"}},
		"all list the first":         {"c b a", map[string]string{"a": "a", "b": "a", "c": "a"}},
		"no node lists itself":       {"b c a", map[string]string{"a": "b c", "b": "a c", "c": "a b"}},
		"only one lists all peers":   {"c a b", map[string]string{"a": all, "b": "a", "c": "a"}},
		"host names and addresses":   {"b a c", map[string]string{"a": byName, "b": all, "c": "A b C"}},
	}
	for _, order := range []string{"abc", "a b c", "a c b", "b a c", "b c a", "c a b", "c b a"} {
		test := tests[order]
		test.order, test.peers = order, map[string]string{"a": all, "b": all, "c": all}
		tests["order "+order] = test
	}
	Build(t)
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			port := ports.Reserve(t)
			address := func(node string) string {
				host, i := "127.0.0.1", strings.Index("abcd", strings.ToLower(node))
				if strings.ToLower(node) != node {
					host = "localhost"
				}
				return fmt.Sprintf("%s:%d", host, port+2*i)
			}
			var nodes []*daemon
			for together := range strings.FieldsSeq(tt.order) {
				for id := range strings.SplitSeq(together, "") {
					var peers []string
					for p := range strings.FieldsSeq(tt.peers[id]) {
						peers = append(peers, address(p))
					}
					nodes = append(nodes,
						startDaemon(t, id, port+2*strings.Index("abcd", id), strings.Join(peers, ",")))
				}
				for _, d := range nodes {
					waitFor(t, d.id+" to attempt discovery", func() bool {
						h := d.health(t)
						return h.Status == "ok" || h.Problem != "looking for the cluster"
					})
				}
			}
			var clusters []string
			for _, d := range nodes {
				waitFor(t, d.id+" to serve", func() bool { return d.health(t).Status == "ok" })
				clusters = append(clusters, d.health(t).Cluster)
			}
			slices.Sort(clusters)
			if len(slices.Compact(clusters)) != 1 {
				t.Errorf("%d nodes are in the clusters %q", len(nodes), clusters)
			}
		})
	}
}

// Running nodes report the problem when the cluster has no leader or is not yet bootstrapped.
func TestStatusWithoutLeader(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	c.awaitStores(2)
	c.Kill(0)
	out, errs, code := c.Try("cluster", "status")
	if code != 1 || !strings.Contains(out, ", no leader") || !strings.Contains(out, "http://"+c.HTTP[1]) ||
		!strings.Contains(errs, "node0 "+c.Servers[0]+": not responding") {
		t.Errorf("one of two nodes down: exit %d\n%s%s", code, out, errs)
	}
	var s struct {
		Leader string
		Nodes  []struct{ ID, State, Role string }
	}
	out, errs, code = c.Try("cluster", "status", "--json")
	if err := json.Unmarshal([]byte(out), &s); err != nil || code != 1 || s.Leader != "" ||
		fmt.Sprint(s.Nodes) != "[{node0 down voter} {node1 up voter}]" {
		t.Errorf("as JSON: exit %d, %v\n%s%s", code, err, out, errs)
	}
	for _, args := range [][]string{{"ls"}, {"put", os.Args[0], "/"}, {"cluster", "decommission", "node0"}} {
		start := time.Now()
		_, errs, code = c.Try(append([]string{"--timeout", "1s"}, args...)...)
		if d := time.Since(start); code != 1 || !strings.Contains(errs, "no leader") ||
			!strings.Contains(errs, "not responding") || d > 20*time.Second {
			t.Errorf("%s without a leader: exit %d after %v, %s", args[0], code, d, errs)
		}
	}
	c.Run("query", "vector(1)") // fails over to the surviving node
	if health, _ := c.Get(1, "/healthz"); !strings.Contains(health,
		`"status":"degraded","problem":"the cluster has no leader"`) {
		t.Errorf("/healthz = %s, want degraded", health)
	}

	port := ports.Reserve(t)
	missing := fmt.Sprintf("127.0.0.1:%d", port+2)
	startDaemon(t, "a", port, missing)
	alone := fmt.Sprintf("127.0.0.1:%d", port)
	waitFor(t, "the status to explain the pending bootstrap", func() bool {
		_, errs, code := c.Try("--server", alone, "cluster", "status")
		return code == 1 && strings.Contains(errs, "a "+alone+": no peer belongs to a cluster") &&
			strings.Contains(errs, "no response from "+missing)
	})
}
