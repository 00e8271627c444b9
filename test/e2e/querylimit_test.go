package e2e

import (
	"net/http"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// An oversized subquery is rejected on every node, and a node without a store does not resend a
// query whose store stopped responding.
func TestQueryCannotKillCluster(t *testing.T) {
	t.Parallel()
	c := Up(t, 2, "BENCHFS_METRICS_PUSH_INTERVAL=1h") // only queries probe the stores
	c.env = append(c.env, "BENCHFS_METRICS_STORE=false")
	c.AddNodes(1)
	calls := c.RPC()
	waitFor(t, "two complete stores in the map of node2, which lags behind the leader's", func() bool {
		r, err := rpc.Call(t.Context(), calls, c.Servers[2], wire.ClusterMap, &wire.ClusterMapRequest{})
		requireNoErrors(t, err)
		stores := r.Map.Stores.Members
		return len(stores) == 2 && stores[0].Complete && stores[1].Complete
	})

	// node2's first push must not take its connection to the store that is stopped below. A query that gets no
	// connection was never sent, and is rightly passed on to the other store.
	for i := range c.HTTP {
		awaitValue(t, c, i, `count(last_over_time(benchfs_build_info{instance="node2"}[1h]))`, 1)
	}
	const query, want = "x[1y:1ms]", "too many subquery steps"
	if _, stderr, code := c.Try("query", query); code == 0 || !strings.Contains(stderr, want) {
		t.Errorf("benchfs query: exit %d, %q; want %q", code, stderr, want)
	}
	for i := range c.HTTP {
		if body, code := c.Get(i, "/api/v1/query?query="+query); code != http.StatusBadRequest ||
			!strings.Contains(body, want) {
			t.Errorf("node%d: %d %s, want 400 %s", i, code, body, want)
		}
	}

	stores := []string{"node0", "node1"}
	preferred := slices.Index(stores, push.ChooseStores("node2", stores, 1)[0])
	c.Signal(preferred, syscall.SIGSTOP)
	defer c.Signal(preferred, syscall.SIGCONT)
	if body, code := c.Get(2, "/api/v1/query?query=1"); code != http.StatusBadGateway {
		t.Errorf("query sent to a hung store: %d %s, want 502", code, body)
	}
	if body, code := c.Get(2, "/api/v1/query?query=2"); code != http.StatusOK {
		t.Errorf("next query: %d %s, want 200 from the other store", code, body)
	}
}
