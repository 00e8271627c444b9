package volume

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/discovery"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// view is a cluster map with the node of every target at hand.
type view struct {
	placement.Map
	addrs     map[placement.TargetID]string
	instances map[placement.TargetID]uint64
}

func newView(m placement.Map) *view {
	v := &view{Map: m, addrs: make(map[placement.TargetID]string, len(m.Targets)), instances: make(map[placement.TargetID]uint64, len(m.Targets))}
	nodes := make(map[placement.NodeID]*placement.Node, len(m.Nodes))
	for i := range m.Nodes {
		nodes[m.Nodes[i].ID] = &m.Nodes[i]
	}
	for _, t := range m.Targets {
		if n := nodes[t.Node]; n != nil {
			v.addrs[t.ID], v.instances[t.ID] = n.Addr, n.Instance
		}
	}
	return v
}

// cluster is what the client knows of the nodes: the newest map it has seen and who leads the metadata.
type cluster struct {
	servers []string // that the user gave
	view    atomic.Pointer[view]

	mu     sync.Mutex
	leader string // "" while not known
	next   int    // whom to ask then, counted over all candidates
	losses losses

	fetch chan struct{} // holds a token while someone fetches the map
}

func newCluster(servers []string) *cluster {
	c := &cluster{servers: servers, fetch: make(chan struct{}, 1)}
	c.view.Store(newView(placement.Map{}))
	return c
}

// find looks up the servers that were given as names of services, before any is asked.
func (c *cluster) find(ctx context.Context, r *retry) error {
	var found []string
	for _, server := range c.servers {
		addrs, err := []string{server}, error(nil)
		for discovery.Is(server) {
			if addrs, err = discovery.Resolve(ctx, server); err == nil {
				break
			}
			err = fmt.Errorf("%s: %w", server, err)
			if name := (*net.DNSError)(nil); errors.As(err, &name) && name.IsNotFound {
				return &unavailable{err}
			}
			if err := r.wait(ctx, err); err != nil {
				return err
			}
		}
		found = append(found, addrs...)
	}
	c.servers = found
	return nil
}

// adopt takes what a node told, unless something newer is known.
func (c *cluster) adopt(r *wire.ClusterMapReply) {
	v := newView(r.Map)
	c.mu.Lock()
	defer c.mu.Unlock()
	if old := c.view.Load(); old.Epoch < v.Epoch {
		c.losses.note(old, v)
		c.view.Store(v)
	}
	if c.leader == "" {
		c.leader = r.Leader
	}
}

// candidates returns every address at which a node might answer, those the user gave first.
func (c *cluster) candidates() []string {
	all := slices.Clone(c.servers)
	for _, n := range c.view.Load().Nodes {
		if n.Addr != "" && !slices.Contains(all, n.Addr) {
			all = append(all, n.Addr)
		}
	}
	return all
}

// ask returns the metadata leader's address, or while it is not known one node after the other.
func (c *cluster) ask() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.leader != "" {
		return c.leader
	}
	all := c.candidates()
	addr := all[c.next%len(all)]
	c.next++
	return addr
}

// answered notes that addr leads.
func (c *cluster) answered(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = addr
}

// deposed notes that addr does not lead, and who does instead when that is known. It reports whether there is someone else
// to ask at once.
func (c *cluster) deposed(addr, hint string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if hint != "" && hint != addr {
		c.leader = hint
		return true
	}
	if c.leader == addr {
		c.leader = ""
	}
	return c.leader != ""
}

// locate returns the chain that holds a chunk, and the map that says so.
func (c *cluster) locate(l placement.Layout, ino posix.Ino, index uint64) (*view, placement.Chain, error) {
	v := c.view.Load()
	chain, ok := v.Locate(l, ino, index)
	if !ok || len(chain.Serving) == 0 {
		return v, placement.Chain{}, errNoTarget
	}
	return v, chain, nil
}

var errNoTarget = errors.New("no target serves the file's chunks")

// refresh asks one node, from when it is given, for a cluster map newer than after. Callers that come while another one
// asks wait for its answer. No error does not mean that there was a newer map.
func (v *Volume) refresh(ctx context.Context, after placement.Epoch, from string) error {
	c := v.cluster
	select {
	case c.fetch <- struct{}{}:
		defer func() { <-c.fetch }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if c.view.Load().Epoch > after {
		return nil
	}
	if from == "" {
		from = c.ask()
	}
	r, err := rpc.Call(ctx, v.rpc, from, wire.ClusterMap, &wire.ClusterMapRequest{After: after})
	if err != nil {
		if ctx.Err() == nil {
			c.deposed(from, "")
		}
		return err
	}
	c.adopt(r)
	return nil
}

// expect notes that there is a cluster map of epoch e, and fetches it.
func (v *Volume) expect(e placement.Epoch) {
	if e <= v.cluster.view.Load().Epoch {
		return
	}
	if err := v.refresh(v.ctx, e-1, ""); err != nil {
		v.log.Debug("cluster map not fetched", zap.Error(err))
	}
}
