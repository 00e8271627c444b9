// Package node assembles a BenchFS daemon: it opens the parts, translates between the wire and them, and does the leader's
// housekeeping. Whatever has rules of its own lives in the package it belongs to.
package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/cluster/discovery/nameserver"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/replication"
	"github.com/benchfs/benchfs/internal/shortcircuit"
	"github.com/benchfs/benchfs/internal/telemetry/access"
	"github.com/benchfs/benchfs/internal/telemetry/metrics"
	"github.com/benchfs/benchfs/internal/telemetry/nginx"
	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/telemetry/store"
	"github.com/benchfs/benchfs/internal/telemetry/tracing"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/version"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport"
)

// ErrDamaged is wrapped by errors about data that cannot be trusted; a person has to look.
var ErrDamaged = errors.New("damaged data")

// ErrInUse is wrapped by the error about a directory that another process has locked.
var ErrInUse = errors.New("in use by another benchfsd")

// ErrRestart is what [Node.Run] returns when the node has to be started anew, and will go on then.
var ErrRestart = metadata.ErrRestart

// Node is one daemon. Make it with [Open], then [Node.Run] it once.
type Node struct {
	host    Host
	trust   *auth.Trust
	log     *zap.Logger
	cfg     atomic.Pointer[config.Config]
	dir     string
	started time.Time
	who     *identity
	self    placement.Node
	forgot  bool // it was a member, and its metadata is gone: the others have to make it one anew

	registry  *prometheus.Registry
	zones     *zones.Set
	events    events
	board     *shortcircuit.Board // nil when clients on this machine get no short cut
	dirs      []*directory
	copying   *rate.Limiter // of bytes to targets that catch up
	meta      *metadata.Service
	series    *store.Store      // nil if this node keeps no metrics
	storeAPI  http.Handler      // its API, or that of another node's
	toHTTP    http.RoundTripper // to the HTTP addresses of nodes
	mounts    sync.Map          // by session, the *zones.Zone in which it counts as a connection
	pusher    *push.Pusher
	rpc       *rpc.Client // to other nodes, and to this one by its own address
	server    *rpc.Server
	transport transport.StreamTransport
	listener  transport.StreamListener
	http      net.Listener
	web, grpc net.Listener       // for other programs; nil if not wanted
	access    *access.Access     // who may use them
	dns       *nameserver.Server // nil if not wanted
	nginx     *nginx.Receiver    // nil if not wanted

	targets   atomic.Pointer[[]*directory] // those in use; nil until the node is a member
	ready     chan struct{}
	waits     atomic.Pointer[string]           // why the node is no member yet
	named     atomic.Pointer[[]placement.Node] // by its configuration, and itself; nil until all have answered
	leased    atomic.Int64                     // how long after started the cluster counts on this node, in nanoseconds
	yielded   atomic.Pointer[time.Time]        // when it last gave up the lead for a full disk
	sessions  sessions
	limits    limits
	leases    leases
	locks     lockQueue
	checks    checker
	transfers transfers
	trimming  [64]*semaphore.Weighted // by inode: one truncation of a file at a time
	removing  sync.Mutex              // held while targets are out on their way to be forgotten, so that they are not taken to be back

	mu      sync.Mutex
	members map[placement.NodeID]health      // guarded by mu; the leader's
	away    map[placement.TargetID]time.Time // guarded by mu; the leader's: since when they are down

	closers []func() error
}

// Open takes the data directory and the ports and opens what the node keeps on disk. It serves nobody yet. Whatever is wrong with the
// configuration, the directory or the ports is said here, in one line.
func Open(ctx context.Context, cfg *config.Config, host Host) (_ *Node, err error) {
	known, err := auth.Open(cfg.Network.Trust())
	if err != nil {
		return nil, fmt.Errorf("network: %w", err)
	}
	if host, err = host.withDefaults(known, cfg.Network); err != nil {
		return nil, err
	}
	n := &Node{
		host: host, trust: known, log: host.Log, dir: cfg.Node.DataDir, started: time.Now(),
		ready: make(chan struct{}), members: map[placement.NodeID]health{}, zones: zones.New(zonesMost),
	}
	known.OnFault(func(err error) { n.log.Error("the old certificates or secret go on", zap.Error(err)) })
	n.zones.Log(n.log)
	for i := range n.trimming {
		n.trimming[i] = semaphore.NewWeighted(1)
	}
	n.checks.wake = make(chan struct{}, 1)
	n.closers = append(n.closers, n.transfers.close)
	n.cfg.Store(cfg)
	defer func() {
		if err != nil {
			err = errors.Join(err, n.close())
		}
	}()
	steps := []func(context.Context, *config.Config) error{
		n.openPorts, n.openWeb, n.openDir, n.openBoard, n.openDirectories, n.openMetadata, n.openMetrics, n.openNginx, n.openZones, n.openDNS,
	}
	for _, step := range steps {
		if err := step(ctx, cfg); err != nil {
			return nil, err
		}
	}
	return n, nil
}

// CheckFiles says what is wrong with the files that a configuration names.
func CheckFiles(cfg *config.Config) error {
	_, known := auth.Open(cfg.Network.Trust())
	_, rules := store.RuleConfig{Files: cfg.Metrics.Rules}.Check()
	_, forward := forwardClient(cfg.Metrics.ForwardConfig)
	var web error
	if cfg.Metrics.WebConfig != "" {
		_, web = access.Open(cfg.Metrics.WebConfig, zap.NewNop())
	}
	_, _, _, root := cfg.Cluster.Root()
	return errors.Join(known, rules, forward, web, root)
}

func (n *Node) openDir(_ context.Context, cfg *config.Config) error {
	id := placement.NodeID(cfg.Node.NodeID)
	if _, err := loadIdentity(n.host.FS, n.dir, id); err != nil {
		return err // before anything is changed there
	}
	if err := vfs.MakeDir(n.host.FS, n.dir, 0o750); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	if n.host.FS == vfs.OS { // which other processes see too
		lock, err := lockDir(n.dir)
		if err != nil {
			return err
		}
		n.closers = append(n.closers, lock.Close)
	}
	var err error
	if n.who, err = loadIdentity(n.host.FS, n.dir, id); err != nil {
		return err
	}
	if n.who.Instance == 0 {
		n.who.Instance = draw()
		if err := n.who.save(n.host.FS, n.dir); err != nil {
			return err
		}
	}
	bound := n.listener.Addr()
	addr := cmp.Or(cfg.Network.AdvertiseAddr, reachable(bound, ownHost(bound, cfg.Network.Peers)))
	host, _, _ := net.SplitHostPort(addr) // the configuration's check has done so
	n.self = placement.Node{
		ID: id, Instance: n.who.Instance, Boot: n.who.bootNumber(), Addr: addr, HTTPAddr: reachable(n.http.Addr().String(), host),
		NoStore: !cfg.Metrics.Store,
	}
	return nil
}

func (n *Node) openPorts(ctx context.Context, cfg *config.Config) error {
	n.registry = metrics.NewRegistry(cfg.Node.NodeID, version.String())
	n.transport = dialer{n.host.Transport, n.zones}
	l, err := n.transport.Listen(ctx, cfg.Network.BindAddr)
	if err != nil {
		return fmt.Errorf("listen on network.bind_addr: %w", err)
	}
	n.listener = l.(transport.StreamListener)
	n.closers = append(n.closers, l.Close)
	if n.http, err = n.host.Listen(ctx, cfg.Metrics.HTTPAddr); err != nil {
		return fmt.Errorf("listen on metrics.http_addr: %w", err)
	}
	n.closers = append(n.closers, func() error { return closeListener(n.http) })
	timeout := func() time.Duration { return time.Duration(n.cfg.Load().Network.TimeoutSecs) * time.Second }
	var tracer trace.Tracer
	if m := cfg.Metrics; m.Traces != "" {
		t, end, err := tracing.Open(ctx, tracing.Config{
			Collector: m.Traces, OneIn: m.TracesOneIn, Service: "benchfsd", Instance: cfg.Node.NodeID,
			Lost: func(err error) { n.log.Warn("traces were lost", zap.Error(err)) },
		})
		if err != nil {
			return err
		}
		tracer = t
		n.closers = append(n.closers, end)
	}
	n.rpc = rpc.NewClient(rpc.ClientConfig{Transport: n.transport, Timeout: timeout(), Log: n.log.Named("rpc"), Registerer: n.registry, Zones: n.zones, Tracer: tracer})
	n.closers = append(n.closers, n.rpc.Close)
	slow := func() time.Duration { return time.Duration(n.cfg.Load().Metrics.SlowRequest) }
	n.server = rpc.NewServer(rpc.ServerConfig{Log: n.log.Named("rpc"), Registerer: n.registry, Timeout: timeout, Zones: n.zones, Slow: slow, Tracer: tracer, MaxConns: cfg.Network.Connections("rpc"), BodyBytes: bodyBytes()})
	return nil
}

// bodyBytes returns how much file data the calls of one kind may hold: less than usual where there is little memory, since there are a few kinds,
// and caches and everything else beside them.
func bodyBytes() int64 {
	most, err := memlimit.FromSystem()
	if group, e := memlimit.FromCgroup(); e == nil && (err != nil || group < most) {
		most, err = group, nil
	}
	if err != nil {
		return 0 // the default
	}
	return int64(min(max(most/16, 8<<20), 256<<20))
}

func (n *Node) layout() placement.Layout {
	cfg := n.cfg.Load()
	return placement.Layout{ChunkBytes: uint32(cfg.Storage.ChunkSize), Replicas: uint8(cfg.Storage.Replicas)}
}

func (n *Node) openMetadata(ctx context.Context, cfg *config.Config) error {
	n.limits.apply(cfg.Cluster.Limits())
	var root state.Root
	if n.who.ClusterID == "" { // a member must still start after the account was deleted
		var err error
		if root.UID, root.GID, root.Mode, err = cfg.Cluster.Root(); err != nil {
			return err
		}
	}
	others := len(n.others(ctx)) > 0
	m, err := metadata.Open(ctx, metadata.Config{
		FS: n.host.FS, Now: n.host.Now, Dir: filepath.Join(n.dir, "metadata"), Node: n.self, Log: n.log.Named("meta"), Registerer: n.registry,
		Streams: &streamLayer{Listener: n.listener.Streams(), transport: n.transport, addr: advertisedAddr(n.self.Addr)}, Layout: n.layout(), Root: root,
		Touched: n.leases.changed, Follows: n.outdate, MayWait: rpc.MayWait, CacheEntries: cfg.Cache.MetadataCacheEntries, CacheTTL: time.Duration(cfg.Cache.CacheTTLSecs) * time.Second,
		Ephemeral: cfg.Cluster.Durability == "ephemeral", ClusterID: n.who.ClusterID, Zones: n.zones, Others: others, Outlived: n.outlived(ctx),
	})
	if errors.Is(err, metadata.ErrDamaged) {
		return fmt.Errorf("%w: %w\n%s", ErrDamaged, err, adviceAlone)
	} else if err != nil {
		return err
	}
	n.meta = m
	n.closers = append(n.closers, m.Close)
	n.forgot = n.who.ClusterID != "" && !m.HasState()
	if n.forgot && !others {
		return fmt.Errorf("%w: %s belonged to a cluster and its metadata is gone\n%s", ErrDamaged, n.dir, adviceAlone)
	}
	return nil
}

const adviceAlone = "no other member is known that has it: name one in network.peers, or bring back a dump, see 'Back up' in docs/operations.md"

// Ready is closed when the node is a member of a cluster that has a leader, and serves.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// Run serves until ctx ends, then stops in order and returns nil, or returns the fault that ended the node.
func (n *Node) Run(ctx context.Context) error {
	n.handleCluster(n.server)
	n.handleChunks(n.server)
	n.handleMetadata(n.server)
	// The listeners close last: what the node tells others and itself when it stops still goes through them.
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	var servers errgroup.Group
	ctx, fail := context.WithCancel(ctx)
	defer fail()
	serve := func(run func(context.Context) error) {
		servers.Go(func() error {
			defer fail() // a server that ended by itself ends the node
			return run(serving)
		})
	}
	serve(func(ctx context.Context) error { return n.server.Serve(ctx, n.listener) })
	serve(n.serveHTTP)
	if n.web != nil {
		serve(func(ctx context.Context) error { return n.serveWeb(ctx, "web", n.web, n.handler()) })
	}
	if n.grpc != nil {
		serve(func(ctx context.Context) error { return n.serveWeb(ctx, "grpc", n.grpc, n.series.GRPC()) })
	}
	if n.dns != nil {
		serve(n.dns.Run)
	}
	if n.nginx != nil {
		serve(n.nginx.Run)
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.push(ctx) })
	g.Go(func() error { return n.keepZones(ctx) })
	g.Go(func() error { return n.forgetMounts(ctx) })
	g.Go(func() error { return n.observe(ctx) })
	g.Go(func() error { return n.weighDirectories(ctx) })
	g.Go(func() error { return n.meta.Lead(ctx, n.lead) })
	g.Go(func() error { return n.meta.Wait(ctx) })
	g.Go(func() error { return n.join(ctx) })
	err := g.Wait()
	stop()
	return errors.Join(err, servers.Wait(), n.close())
}

// join makes the node a member, then serves its targets.
func (n *Node) join(ctx context.Context) error {
	err := n.belong(ctx)
	if err == nil && n.renew(ctx) {
		err = n.belong(ctx)
	}
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}
	var targets []*directory
	for _, d := range n.dirs {
		if id, ok := n.targetOf(d); ok && d.store != nil {
			lease := func() bool { // while it is down, whoever comes back first takes its chains at once
				if !n.lease() {
					return false
				}
				t, _ := n.meta.Map().Target(id)
				return t.State.Answers()
			}
			d.Target = replication.New(replication.Config{
				ID: id, Store: d.store, Disk: d.disk, Cluster: n.meta, Peers: n.rpc, Lease: lease, Unsure: n.moved, Limit: n.copying,
				Log: d.log.Named("replica"), Registerer: d.metrics,
			})
			targets = append(targets, d)
		}
	}
	n.targets.Store(&targets)
	n.beat(ctx)
	close(n.ready)
	n.log.Info("ready", zap.String("addr", n.self.Addr), zap.String("http", n.self.HTTPAddr), zap.Duration("elapsed", time.Since(n.started)))
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.heartbeat(ctx) })
	g.Go(func() error { return n.serveLocals(ctx) })
	for _, d := range targets {
		g.Go(func() error { return d.Run(ctx) })
		g.Go(func() error { return n.repair(ctx, d) })
		g.Go(func() error { return n.scrub(ctx, d) })
	}
	return g.Wait()
}

// lead runs while this node is the metadata leader.
func (n *Node) lead(ctx context.Context, term uint64) error {
	now := time.Now()
	old, err := look(ctx, n, (*state.State).Sessions)
	if err != nil {
		return err
	}
	n.sessions.lead(term, now, len(old) > 0)
	mounts, err := look(ctx, n, mounted)
	if err != nil {
		return err
	}
	n.leases.lead(term, now, time.Duration(n.cfg.Load().Cache.LeaseSecs)*time.Second, mounts)
	n.mu.Lock()
	// Whoever was a member gets the time of a whole heartbeat lease to be heard by the new leader.
	n.members, n.away = map[placement.NodeID]health{}, map[placement.TargetID]time.Time{}
	for _, m := range n.meta.Map().Nodes {
		n.members[m.ID] = health{last: now}
	}
	n.mu.Unlock()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.regularly(ctx, n.watchTargets, n.drainFull()) }) // by itself: the others wait for nodes of which it is to say that they are dead
	g.Go(func() error { return n.housekeep(ctx) })
	g.Go(func() error { return n.check(ctx) })
	return g.Wait()
}

// Reload applies what can change while the node runs. The caller has compared the configurations.
func (n *Node) Reload(cfg *config.Config) error {
	n.cfg.Store(cfg)
	n.limits.apply(cfg.Cluster.Limits())
	n.resizeCaches(int64(cfg.Cache.ChunkCacheMB) << 20)
	n.copying.SetLimit(copyLimit(cfg))
	n.meta.SetCache(cfg.Cache.MetadataCacheEntries, time.Duration(cfg.Cache.CacheTTLSecs)*time.Second)
	if n.series != nil {
		if err := errors.Join(n.series.SetRetention(time.Duration(cfg.Metrics.Retention)), n.series.ReloadRules()); err != nil {
			n.log.Error("the metrics store goes on as it was", zap.Error(err))
		}
	}
	return nil
}

// close gives back everything Open took, the newest first.
func (n *Node) close() error {
	var errs []error
	for i := len(n.closers) - 1; i >= 0; i-- {
		errs = append(errs, n.closers[i]())
	}
	n.closers = nil
	return errors.Join(errs...)
}
