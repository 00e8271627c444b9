package volume

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/discovery"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// view is an immutable cluster map, with each target's node address and instance indexed.
type view struct {
	placement.Map
	addrs     map[placement.TargetID]string
	instances map[placement.TargetID]uint64
	layouts   *placement.LayoutChooser
}

func newView(m placement.Map) *view {
	n := len(m.Targets)
	v := &view{Map: m, addrs: make(map[placement.TargetID]string, n), instances: make(map[placement.TargetID]uint64, n)}
	v.layouts = placement.NewLayoutChooser(&v.Map)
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

// localHost returns the host that this process runs on.
var localHost = sync.OnceValue(func() placement.HostID {
	id, _ := vfs.BootID()    // if it is unknown, no node counts as local
	name, _ := os.Hostname() // without it, all nodes on this kernel do
	return placement.HostOf(id, name)
})

// chooseLayout returns the layout of file ino, which this client creates asynchronously in a directory
// with the complete layout dir.
func (v *view) chooseLayout(dir placement.Layout, ino posix.Ino) placement.Layout {
	return v.layouts.Choose(dir, localHost(), uint64(ino))
}

// cluster tracks the newest known cluster map and the metadata leader.
type cluster struct {
	seeds []string // configured seed addresses
	view  atomic.Pointer[view]

	mu     sync.Mutex
	id     string // cluster ID
	leader string // empty if unknown
	next   int    // round-robin position among the candidates while the leader is unknown

	fetch *semaphore.Weighted // one map fetch at a time
}

func newCluster(servers []string) *cluster {
	c := &cluster{seeds: servers, fetch: semaphore.NewWeighted(1)}
	c.view.Store(newView(placement.Map{}))
	return c
}

// resolveSeeds replaces DNS SRV names among the seeds with addresses. It runs before the first RPC.
func (c *cluster) resolveSeeds(ctx context.Context, r *retry) error {
	var found []string
	for _, server := range c.seeds {
		addrs, err := []string{server}, error(nil)
		for discovery.IsSRV(server) {
			if addrs, err = discovery.Resolve(ctx, server); err == nil {
				break
			}
			err = fmt.Errorf("%s: %w", server, err)
			if name := (*net.DNSError)(nil); errors.As(err, &name) && name.IsNotFound {
				return &unavailableError{err}
			}
			if err := r.wait(ctx, err); err != nil {
				return err
			}
		}
		found = append(found, addrs...)
	}
	c.seeds = found
	return nil
}

// updateMap installs a received cluster map if it is newer than the current one.
func (c *cluster) updateMap(r *wire.ClusterMapReply) {
	v := newView(r.Map)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.view.Load().Epoch < v.Epoch {
		c.view.Store(v)
		c.id = r.ClusterID
	}
	if c.leader == "" {
		c.leader = r.Leader
	}
}

// members returns the addresses of the nodes in the cluster map.
func (c *cluster) members() (addrs []string) {
	for _, n := range c.view.Load().Nodes {
		if n.Addr != "" {
			addrs = append(addrs, n.Addr)
		}
	}
	return addrs
}

// candidates returns all known node addresses, seeds first.
func (c *cluster) candidates() []string {
	all := slices.Clone(c.seeds)
	for _, addr := range c.members() {
		if !slices.Contains(all, addr) {
			all = append(all, addr)
		}
	}
	return all
}

// pickLeader returns the metadata leader's address. While that is unknown, successive calls cycle
// through the candidates.
func (c *cluster) pickLeader() string {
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

// setLeader records that addr is the leader.
func (c *cluster) setLeader(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = addr
}

// invalidateLeader records that addr is not the leader; hint is the actual leader's address, if
// known. It reports whether there is another address to try without backoff.
func (c *cluster) invalidateLeader(addr, hint string) bool {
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

// locate returns the current view and the chain that stores a chunk in it.
func (c *cluster) locate(l placement.Layout, ino posix.Ino, index uint64) (*view, placement.Chain, error) {
	v := c.view.Load()
	chain, ok := v.Locate(l, ino, index)
	if !ok || len(chain.Serving) == 0 {
		return v, placement.Chain{}, errNoTarget
	}
	return v, chain, nil
}

var (
	errNoTarget = errors.New("no target serves the file's chunks")
	errStaleMap = errors.New("the current cluster map is not available")
)

// refreshMap requests a cluster map newer than epoch after from the node at from, or from the
// presumed leader if from is empty. Concurrent callers wait for the fetch in progress. A nil error
// does not imply that a newer map exists.
func (v *Volume) refreshMap(ctx context.Context, after placement.Epoch, from string) error {
	c := v.cluster
	if err := c.fetch.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.fetch.Release(1)
	if c.view.Load().Epoch > after {
		return nil
	}
	if from == "" {
		from = c.pickLeader()
	}
	c.mu.Lock()
	base, id := &c.view.Load().Map, c.id
	c.mu.Unlock()
	r, err := rpc.Call(ctx, v.rpc, from, wire.ClusterMap,
		&wire.ClusterMapRequest{After: after, Incremental: true, Base: base.Epoch, ClusterID: id})
	if err == nil && r.Incremental {
		if base, err = base.Apply(r.Deltas...); err == nil {
			r.Map = *base
		}
	}
	if err != nil {
		if ctx.Err() == nil {
			c.invalidateLeader(from, "")
		}
		return err
	}
	if r.Leader != from {
		c.invalidateLeader(from, "")
	}
	c.updateMap(r)
	return nil
}
