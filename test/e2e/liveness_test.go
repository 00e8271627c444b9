package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"testing"
	"time"
)

// queryBy returns the values of an instant query by one label. It returns nil if the query fails.
func (c *Cluster) queryBy(node int, label, query string) map[string]string {
	c.t.Helper()
	body, code := c.Get(node, "/api/v1/query?query="+url.QueryEscape(query))
	var reply struct {
		Data struct {
			Result []struct {
				Metric map[string]string
				Value  [2]any
			}
		}
	}
	if code != http.StatusOK || json.Unmarshal([]byte(body), &reply) != nil {
		return nil
	}
	values := map[string]string{}
	for _, r := range reply.Data.Result {
		values[r.Metric[label]] = fmt.Sprint(r.Value[1])
	}
	return values
}

// awaitUp waits until node sees the given value of up for each member, and no other.
func (c *Cluster) awaitUp(node int, want map[string]string) {
	c.t.Helper()
	var got map[string]string
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		got = c.queryBy(node, "instance", `up{job="benchfs"}`)
		if maps.Equal(got, want) {
			return
		}
	}
	c.t.Fatalf("node%d: up = %v, want %v", node, got, want)
}

// The series up follows the members through a change of leader, a loss of quorum and a removal.
func TestUpSeries(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_METRICS_REPLICAS=3", "BENCHFS_METRICS_PUSH_INTERVAL=1s")
	c.awaitStores(3)
	want := map[string]string{"node0": "1", "node1": "1", "node2": "1"}
	c.awaitUp(0, want)

	first := findLeader(t, c)
	second, survivor := (first+1)%3, (first+2)%3
	for _, dead := range []int{first, second} {
		c.Kill(dead)
		want[fmt.Sprint("node", dead)] = "0"
		c.awaitUp(survivor, want)
	}

	c.Start(second)
	want[fmt.Sprint("node", second)] = "1"
	c.awaitUp(survivor, want)
	c.Status() // waits for a leader
	c.Run("cluster", "remove", "--force", fmt.Sprint("node", first))
	delete(want, fmt.Sprint("node", first))
	c.awaitUp(survivor, want)
}
