// Package node assembles a BenchFS daemon from its components, runs their lifecycle and routes HTTP
// requests to them. It contains no file system logic; DESIGN.md lists the components.
package node

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/node/authz"
	"github.com/benchfs/benchfs/node/cacheserver"
	"github.com/benchfs/benchfs/node/chunkserver"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/fsck"
	"github.com/benchfs/benchfs/node/metaserver"
	"github.com/benchfs/benchfs/node/monitor"
)

var (
	// ErrCorrupt is wrapped by errors about on-disk state that needs an operator's attention.
	ErrCorrupt = cluster.ErrCorrupt
	// ErrInUse is wrapped by the error for a data directory that another process has locked.
	ErrInUse = cluster.ErrInUse
	// ErrRestart is returned by [Node.Run] when the node must be reopened to continue.
	ErrRestart = metadata.ErrRestart
)

// Node is one daemon. Create it with [Open], then call [Node.Run] once.
type Node struct {
	env  *environment
	rpc  *rpcEndpoint
	http *httpEndpoints

	identity    *cluster.Identity
	storage     *chunkserver.Storage
	meta        *metadata.Service
	lookups     *metadata.LookupCache
	member      *cluster.Member
	settings    *cluster.SettingsChecker
	controller  *cluster.Controller
	chunkServer *chunkserver.Server
	metaServer  *metaserver.Server
	cacheServer *cacheserver.Server
	fsck        *fsck.Service
	monitor     *monitor.Monitor
	revocations *authz.Revocations

	closers closerStack
}

// Ready returns a channel that is closed when the node has joined a cluster and is serving.
func (n *Node) Ready() <-chan struct{} { return n.member.Ready() }

// Run serves until ctx is canceled or a component fails, then shuts down and releases everything
// that Open acquired. It returns nil after a clean shutdown.
func (n *Node) Run(ctx context.Context) error {
	ctx, fail := context.WithCancel(ctx)
	defer fail()

	// Listeners stop last, because components still send requests while they shut down.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	var servers errgroup.Group
	for _, serve := range slices.Concat([]runFunc{n.rpc.serve}, n.httpServers(), n.monitor.Servers()) {
		servers.Go(func() error {
			defer fail() // a server that exits stops the node
			return serve(serving)
		})
	}

	err := runAll(ctx, n.meta.Wait, n.controller.Run, n.metaServer.Run, n.fsck.Run, n.monitor.Run, n.settings.Run,
		n.revocations.Run, n.member.RunFollower, n.joinAndServe)
	stopServing()
	return errors.Join(err, servers.Wait(), n.closers.close())
}

// joinAndServe joins the cluster, then runs the components that require membership.
func (n *Node) joinAndServe(ctx context.Context) error {
	if err := n.join(ctx); err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}
	n.chunkServer.Activate()
	n.settings.Check()
	n.member.SendHeartbeat(ctx) // acquires the node lease
	n.member.MarkReady()
	self := n.identity.Self()
	n.env.Log.Info("ready", zap.String("addr", self.Addr), zap.String("http", self.HTTPAddr),
		zap.Duration("elapsed", time.Since(n.env.started)))
	return runAll(ctx, n.member.Run, n.chunkServer.Run, n.cacheServer.Run)
}

func (n *Node) join(ctx context.Context) error {
	if err := n.member.Join(ctx); err != nil {
		return err
	}

	// Only a member can learn that a corrupt target is no longer needed. Its replacement is a new target, which
	// takes another join to register.
	if n.chunkServer.ReinitializeTargets(ctx) {
		if err := n.member.Join(ctx); err != nil {
			return err
		}
	}

	// The leader has checked the cluster's feature version too, but that may have been raised since.
	return version.Supported().Check(n.meta.Map().FeatureVersion)
}

// Reload applies a new configuration, which it retains. cfg must differ from the current one only
// in settings that can change at run time; see [config.Config.Reloaded].
func (n *Node) Reload(cfg *config.Config) error {
	n.env.cfg.Store(cfg)
	n.metaServer.SetLimits(cfg.Cluster.Limits())
	n.storage.SetCacheSize(int64(cfg.Cache.ChunkCacheMB) << 20)
	n.chunkServer.SetRepairRate(int64(cfg.Cluster.RepairMBPerSec) << 20)
	n.chunkServer.RescheduleScrubs()
	n.lookups.Configure(cfg.Cache.MetadataCacheEntries, time.Duration(cfg.Cache.CacheTTLSecs)*time.Second)
	n.monitor.Reload()
	return nil
}

type runFunc = func(context.Context) error

// runAll runs all functions concurrently and waits for them. The first error cancels the rest.
func runAll(ctx context.Context, fns ...runFunc) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, run := range fns {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// closerStack releases resources in reverse order of acquisition.
type closerStack []func() error

func (s *closerStack) push(fn func() error) { *s = append(*s, fn) }

func (s *closerStack) close() error {
	var errs []error
	for _, fn := range slices.Backward(*s) {
		errs = append(errs, fn())
	}
	*s = nil
	return errors.Join(errs...)
}
