package node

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
	slowTime  = 2 * time.Second // for a node that hangs and is not yet known to
	slowMost  = 1024            // requests of all nodes together
	slowBytes = 1 << 20         // of one node's answer
)

// slowReply has the slow requests of all nodes.
type slowReply struct {
	Requests []zones.Slow `json:"requests"` // the slowest first
	Missing  []string     `json:"missing"`  // nodes that have not told theirs
}

// tellAllSlow answers with the slow requests of all nodes, which a browser may not be able to reach itself.
func (n *Node) tellAllSlow(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), slowTime)
	defer cancel()
	nodes := n.meta.Map().Nodes
	lists, errs := make([][]zones.Slow, len(nodes)), make([]error, len(nodes))
	var asking sync.WaitGroup
	for i, node := range nodes {
		if node.ID != n.self.ID && !n.peer(node.Addr).Up {
			errs[i] = errors.New("down")
			continue
		}
		asking.Go(func() { lists[i], errs[i] = n.askSlow(ctx, node.HTTPAddr) })
	}
	asking.Wait()
	all := slowReply{[]zones.Slow{}, []string{}}
	for i, node := range nodes {
		if all.Requests = append(all.Requests, lists[i]...); errs[i] != nil {
			all.Missing = append(all.Missing, string(node.ID))
		}
	}
	slices.SortStableFunc(all.Requests, func(a, b zones.Slow) int { return cmp.Compare(b.Total, a.Total) })
	all.Requests = all.Requests[:min(len(all.Requests), slowMost)]
	reply(w, all)
}

// askSlow returns the slow requests of the node with an HTTP address.
func (n *Node) askSlow(ctx context.Context, addr string) ([]zones.Slow, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, n.trust.URL(addr)+"/status/slow", nil)
	if err != nil {
		return nil, err
	}
	resp, err := n.toHTTP.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("ask %s: %s", addr, resp.Status)
	}
	var told slowReply
	err = json.NewDecoder(io.LimitReader(resp.Body, slowBytes)).Decode(&told)
	return told.Requests, err
}
