// Package route finds the node for a request. It tracks the cluster map and the metadata leader, classifies errors,
// and retries. It knows nothing of sessions or files.
//
// Both the leader and the map are hints. A node that is not the leader redirects, and a target rejects a request that
// was routed with an outdated map, so the client needs no notifications: it sends, and corrects itself from the error.
// The one case that no error reveals is handled by [Cluster.CatchUp]. A retried request may be applied twice, so it
// must be idempotent or carry an ID by which the server deduplicates it.
package route

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/discovery"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// View is an immutable cluster map, with each target's node address, instance and host indexed.
type View struct {
	placement.Map
	Addrs     map[placement.TargetID]string
	Instances map[placement.TargetID]uint64
	Hosts     map[placement.TargetID]placement.HostID
	Layouts   *placement.LayoutChooser

	NodesOnHost map[placement.HostID]int

	ReserveSpace  bool // see [wire.ClusterMapReply]
	CachesLookups bool // likewise

	online []string // sorted addresses of the nodes that have an online target
}

func newView(m placement.Map) *View {
	n := len(m.Targets)
	v := &View{Map: m, Addrs: make(map[placement.TargetID]string, n), Instances: make(map[placement.TargetID]uint64, n)}
	v.Hosts = make(map[placement.TargetID]placement.HostID, n)
	v.Layouts = placement.NewLayoutChooser(&v.Map)
	nodes := make(map[placement.NodeID]*placement.Node, len(m.Nodes))
	v.NodesOnHost = map[placement.HostID]int{}
	for i := range m.Nodes {
		v.NodesOnHost[m.Nodes[i].Host]++
		nodes[m.Nodes[i].ID] = &m.Nodes[i]
	}
	for _, t := range m.Targets {
		if n := nodes[t.Node]; n != nil {
			v.Addrs[t.ID] = n.Addr
			v.Instances[t.ID] = n.Instance
			v.Hosts[t.ID] = n.Host
			if t.State.Online() {
				v.online = append(v.online, n.Addr)
			}
		}
	}
	slices.Sort(v.online)
	v.online = slices.Compact(v.online)
	return v
}

// Cluster tracks the newest known cluster map and the metadata leader. It is safe for concurrent use.
type Cluster struct {
	RPC     *rpc.Client   // for requests to a specific node; closed by the caller of New
	Seeds   []string      // the configured addresses; read-only
	Timeout time.Duration // for which a call is retried
	Log     *zap.Logger
	Caches  NodeCaches

	ctx     context.Context
	retries *metrics.Counter
	view    atomic.Pointer[View]
	fetch   *semaphore.Weighted // one map fetch at a time

	observer atomic.Pointer[func(Wait)] // see ObserveWaits

	mu     sync.Mutex
	id     string // cluster ID
	leader string // empty if unknown
	next   int    // round-robin position among the candidates while the leader is unknown
}

// New returns a cluster with an empty map. Once ctx has ended, its calls return [ErrClosed].
func New(ctx context.Context, seeds []string, timeout time.Duration, cfg rpc.ClientConfig) *Cluster {
	c := &Cluster{Seeds: seeds, Timeout: timeout, Log: cfg.Log.Named("client"), ctx: ctx}
	c.fetch = semaphore.NewWeighted(1)
	c.Caches.failedAt = map[string]time.Time{}
	c.Caches.Invalidate() // an earlier run of the same program may have made changes
	c.view.Store(newView(placement.Map{}))
	c.retries = NewCounter(cfg.Registerer, "benchfs_client_retries_total",
		"Requests retried because a node was busy or unreachable, or redirected the client.")
	relays := NewCounter(cfg.Registerer, "benchfs_client_relays_total",
		"Times that the client began to reach a node through another one, because the direct path was broken.")
	cfg.Timeout = timing.AttemptTimeout
	cfg.SlowTimeout = timeout / 2 // leaves a second attempt to a call that is stuck on a live connection
	cfg.Members = c.members
	cfg.OnRelay = relays.Inc
	c.RPC = rpc.NewClient(cfg)
	return c
}

// NewFixed returns a cluster for a node, which has a map and connections of its own. It is only for requests to
// specific nodes.
func NewFixed(ctx context.Context, m *placement.Map, client *rpc.Client, timeout time.Duration) *Cluster {
	c := &Cluster{RPC: client, Timeout: timeout, ctx: ctx}
	c.view.Store(newView(*m))
	return c
}

// ResolveSeeds returns the servers with addresses in place of DNS SRV names.
func ResolveSeeds(ctx context.Context, servers []string, r *Retry) (found []string, _ error) {
	for _, server := range servers {
		addrs := []string{server}
		var err error
		for discovery.IsSRV(server) {
			addrs, err = discovery.Resolve(ctx, server)
			if err == nil {
				break
			}
			err = fmt.Errorf("%s: %w", server, err)

			// A name that does not exist is probably a typo, which waiting will not fix.
			if name, ok := errors.AsType[*net.DNSError](err); ok && name.IsNotFound {
				return nil, Unavailable(err)
			}
			if err := r.Wait(ctx, err); err != nil {
				return nil, err
			}
		}
		found = append(found, addrs...)
	}
	return found, nil
}

// updateMap installs a received cluster map if it is newer than the current one.
func (c *Cluster) updateMap(r *wire.ClusterMapReply) {
	v := newView(r.Map)
	v.ReserveSpace = r.ReserveSpace
	v.CachesLookups = r.CachesLookups
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.view.Load().Epoch < v.Epoch {
		c.view.Store(v)
		c.id = r.ClusterID
	}

	// The sender's idea of the leader may be older than ours, so it only fills a gap.
	if c.leader == "" {
		c.leader = r.Leader
	}
}

// members returns the addresses of the nodes in the cluster map.
func (c *Cluster) members() (addrs []string) {
	for _, n := range c.view.Load().Nodes {
		if n.Addr != "" {
			addrs = append(addrs, n.Addr)
		}
	}
	return addrs
}

// candidates returns all known node addresses, seeds first.
func (c *Cluster) candidates() []string {
	all := slices.Clone(c.Seeds)
	for _, addr := range c.members() {
		if !slices.Contains(all, addr) {
			all = append(all, addr)
		}
	}
	return all
}

// pickLeader returns the metadata leader's address. While that is unknown, successive calls cycle
// through the candidates.
func (c *Cluster) pickLeader() string {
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
func (c *Cluster) setLeader(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = addr
}

// invalidateLeader records that addr is not the leader; hint is the actual leader's address, if
// known. It reports whether there is another address to try without backoff.
func (c *Cluster) invalidateLeader(addr, hint string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if hint != "" && hint != addr {
		c.leader = hint
		return true
	}

	// A concurrent request may have found the new leader already, which a late failure must not erase.
	if c.leader == addr {
		c.leader = ""
	}
	return c.leader != ""
}

// Locate returns the current view and the chain that stores a chunk in it. Pass its error to HandleChunkError.
func (c *Cluster) Locate(l placement.Layout, ino posix.Ino, index uint64) (*View, placement.Chain, error) {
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

// RefreshMap requests a cluster map newer than epoch after from the node at from, or from the
// presumed leader if from is empty. Concurrent callers wait for the fetch in progress. A nil error
// does not imply that a newer map exists.
func (c *Cluster) RefreshMap(ctx context.Context, after placement.Epoch, from string) error {
	// When a node fails, every request in flight wants the new map. They queue here, and all but the first find
	// that it has arrived.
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

	// A large cluster's map is big, so ask only for the changes since ours. Epochs mean something only within one
	// cluster, so the map and the cluster's ID are read together.
	c.mu.Lock()
	base := &c.view.Load().Map
	id := c.id
	c.mu.Unlock()
	r, err := rpc.Call(ctx, c.RPC, from, wire.ClusterMap,
		&wire.ClusterMapRequest{After: after, Incremental: true, Base: base.Epoch, ClusterID: id})
	if err == nil && r.Incremental {
		base, err = base.Apply(r.Deltas...)
		if err == nil {
			r.Map = *base
		}
	}

	// If the node has failed or is not the leader, the next attempt should go elsewhere: one that is cut off would
	// return its old map forever. Our own cancellation says nothing about the node.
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

// CatchUp makes sure that our cluster map is at least as new as epoch, which has come with a response. Under an
// older map, we could read from a target that has left its chain, and take the data that it lacks for a hole.
func (c *Cluster) CatchUp(ctx context.Context, epoch placement.Epoch) error {
	if epoch <= c.view.Load().Epoch {
		return nil
	}
	err := c.RefreshMap(ctx, epoch-1, "")

	// Only the resulting epoch counts. A fetch from a node that is behind succeeds without bringing the map.
	if epoch > c.view.Load().Epoch {
		return cmp.Or(err, errStaleMap)
	}
	return nil
}

// View returns the newest cluster map that this client has seen.
func (c *Cluster) View() *View { return c.view.Load() }

// ID returns the ID of the cluster that [Cluster.View] describes.
func (c *Cluster) ID() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id
}

// Connect fetches the first cluster map.
func (c *Cluster) Connect(ctx context.Context, r Retry) error {
	refused := map[string]bool{} // by seed: whether its last attempt was refused

	// The first attempts are short, so that a hung seed does not keep us from the others. They grow to nearly
	// timing.AttemptTimeout, so that a slow one, as when all ranks connect at once, is reached in the end.
	timeouts := backoff.Exponential{Min: 500 * time.Millisecond, Max: 8 * time.Second}
	for {
		attemptCtx, cancel := context.WithTimeout(ctx, timeouts.Next())
		seed := c.pickLeader()
		err := c.RefreshMap(attemptCtx, 0, seed)
		cancel()
		if err == nil {
			return nil
		}
		if Classify(err) == Final {
			return err
		}

		// A timeout may pass, and is retried until the deadline. But if every seed has refused outright, the
		// address or the credentials are wrong or the cluster is not running, and the user should hear that at
		// once. One refusal is not enough, since a single node may be restarting.
		var name *net.DNSError
		refused[seed] = errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, transport.ErrUntrusted) ||
			errors.Is(err, transport.ErrVersion) || errors.As(err, &name) && name.IsNotFound
		if !slices.ContainsFunc(c.Seeds, func(s string) bool { return !refused[s] }) {
			return Unavailable(err)
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// CallLeader sends a request to the metadata leader, retrying across failover and restarts for up
// to c.Timeout. The leader may receive the request more than once.
func CallLeader[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](
	ctx context.Context, c *Cluster, m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	r := NewRetry(c.Timeout)
	return CallLeaderWith[Req, Resp, PReq, PResp](ctx, c, &r, m, req)
}

// CallLeaderWith is CallLeader with retry state supplied by the caller.
func CallLeaderWith[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](
	ctx context.Context, c *Cluster, r *Retry, m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	if err := c.CheckCanceled(ctx); err != nil {
		return nil, err
	}
	for {
		start := time.Now()
		addr := c.pickLeader()
		attemptCtx, cancel := WithAttemptTimeout(r.NextAttempt(ctx))
		resp, err := rpc.Call[Req, Resp, PReq, PResp](attemptCtx, c.RPC, addr, m, req)
		cancel()
		if err == nil {
			c.setLeader(addr)
			return resp, nil
		}

		// The leader has held the request while it imports a directory, which takes as long as that is large.
		if Classify(err) == Busy && errors.Is(err, wire.SourceSlow) {
			r.deadline = r.deadline.Add(time.Since(start))
			continue
		}
		if err := c.handleLeaderError(ctx, r, addr, err); err != nil {
			return nil, err
		}
	}
}

// CheckCanceled returns an error if the client is closed or ctx is done.
func (c *Cluster) CheckCanceled(ctx context.Context) error {
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// handleLeaderError handles a failed request to the presumed leader. It follows a redirect or backs
// off, and returns nil if the caller should retry.
func (c *Cluster) handleLeaderError(ctx context.Context, r *Retry, addr string, err error) error {
	if err := c.CheckCanceled(ctx); err != nil {
		return err
	}
	class := Classify(err)
	if class == Final {
		return err
	}
	defer c.beginRetry(addr, err)()
	var s *wire.Status
	if class == Redirect && errors.As(err, &s) && c.invalidateLeader(addr, s.Addr) {
		return r.FollowRedirect(ctx, err)
	}

	// A busy node is still the leader as far as we know. After any other failure, try the nodes in turn.
	if class != Busy {
		c.invalidateLeader(addr, "")
	}
	return r.Wait(ctx, err)
}

// HandleChunkError handles a failed chunk request that was routed with the map of epoch used. It
// refreshes the map or backs off as needed, and returns nil if the caller should retry.
func (c *Cluster) HandleChunkError(ctx context.Context, r *Retry, used placement.Epoch, addr string, err error) error {
	if err := c.CheckCanceled(ctx); err != nil {
		return err
	}

	// A chain without a serving target is not final: a later map may have one.
	var s *wire.Status
	class := Classify(err)
	if class == Final && !errors.Is(err, errNoTarget) {
		return err
	}
	defer c.beginRetry(addr, err)()

	// A busy node is usually just loaded, and a map fetch by each of its clients would only add load. But one that
	// stays busy may be cut off from the cluster and unaware that it was replaced, so after several delays we look
	// for a new map as well.
	if class == Busy && r.delays.Peek() < timing.MaxBackoff/2 {
		return r.Wait(ctx, err)
	}

	// A node that names a newer epoch has that map. Fetching it there works even while there is no leader.
	// RefreshMap asks for a map after the given epoch, hence the subtraction.
	if errors.As(err, &s) && s.Epoch > used && c.RefreshMap(ctx, s.Epoch-1, addr) == nil {
		return r.FollowRedirect(ctx, err)
	}

	// Otherwise the node is probably down, and the leader will publish a map without it. The fetch is limited to
	// one delay, so that an unreachable leader cannot hold up the retries to a node that has recovered.
	pause, cancel := context.WithTimeout(ctx, r.delays.Peek())
	defer cancel()
	if c.RefreshMap(pause, used, "") == nil && c.view.Load().Epoch > used {
		return r.FollowRedirect(ctx, err)
	}
	return r.Wait(ctx, err)
}

// beginRetry counts and logs a retry, and times the wait for it.
func (c *Cluster) beginRetry(addr string, cause error) (end func()) {
	c.retries.Inc()
	c.Log.Debug("request failed; retrying", zap.String("addr", addr), zap.Error(cause))
	if Classify(cause) == Busy { // the node is there, and does not say what it lacks
		return func() {}
	}
	return c.TimeWait(Anything, rpc.DelayUnavailable, addr)
}

// FindLeader waits for a metadata leader and returns its address.
func (c *Cluster) FindLeader(ctx context.Context) (addr string, err error) {
	// Any request that only the leader serves will do. Its success records the address.
	_, err = CallLeader(ctx, c, wire.ClusterStatus, &wire.Empty{})
	return c.pickLeader(), err
}

// RetryNode repeats call, an RPC to one specific node, with backoff while that node is busy or
// unreachable. It does not follow redirects. timeout limits each attempt.
func (c *Cluster) RetryNode(ctx context.Context, timeout time.Duration, call func(context.Context) error) error {
	for r := NewRetry(c.Timeout); ; {
		attemptCtx, cancel := context.WithTimeout(ctx, timeout)
		err := call(attemptCtx)
		cancel()
		if err == nil || ctx.Err() != nil || Classify(err) == Final || Classify(err) == Redirect {
			return err
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// NewCounter returns a counter in reg, which may be nil. Clients that use the same registry share their counters.
func NewCounter(reg prometheus.Registerer, name, help string) *metrics.Counter {
	c := metrics.NewCounterVec(prometheus.Opts{Name: name, Help: help})
	if reg != nil {
		if exists, ok := errors.AsType[prometheus.AlreadyRegisteredError](reg.Register(c)); ok {
			if old, ok := exists.ExistingCollector.(*metrics.CounterVec); ok {
				c = old
			}
		}
	}
	return c.With()
}
