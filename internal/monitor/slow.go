package monitor

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

const (
	slowTimeout          = 2 * time.Second // bounds the wait for a hung node not yet marked down
	maxSlowRequests      = 1024            // in the merged list
	maxSlowResponseBytes = 1 << 20         // per node
)

// slowReply lists the slow requests of all nodes.
type slowReply struct {
	Requests []zones.SlowRequest `json:"requests"` // slowest first
	Missing  []string            `json:"missing"`  // nodes that did not respond
}

// serveSlow merges the slow request logs of all nodes, which a browser may be unable to reach
// directly.
func (m *Monitor) serveSlow(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), slowTimeout)
	defer cancel()
	nodes := m.cfg.Meta.Map().Nodes
	lists, errs := make([][]zones.SlowRequest, len(nodes)), make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, node := range nodes {
		if node.ID != m.cfg.Self.ID && !m.describePeer(node.Addr).Up {
			errs[i] = errors.New("down")
			continue
		}
		wg.Go(func() { lists[i], errs[i] = m.fetchSlow(ctx, node.HTTPAddr) })
	}
	wg.Wait()
	all := slowReply{[]zones.SlowRequest{}, []string{}}
	for i, node := range nodes {
		if all.Requests = append(all.Requests, lists[i]...); errs[i] != nil {
			all.Missing = append(all.Missing, string(node.ID))
		}
	}
	slices.SortStableFunc(all.Requests, func(a, b zones.SlowRequest) int { return cmp.Compare(b.Total, a.Total) })
	all.Requests = all.Requests[:min(len(all.Requests), maxSlowRequests)]
	WriteJSON(w, all)
}

// fetchSlow returns the slow requests of the node at an HTTP address.
func (m *Monitor) fetchSlow(ctx context.Context, addr string) ([]zones.SlowRequest, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, m.cfg.Credentials.URL(addr)+"/status/slow", nil)
	if err != nil {
		return nil, err
	}
	resp, err := m.transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("query %s: %s", addr, resp.Status)
	}
	var body slowReply
	err = json.NewDecoder(io.LimitReader(resp.Body, maxSlowResponseBytes)).Decode(&body)
	return body.Requests, err
}
