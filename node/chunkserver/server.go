// Package chunkserver is the chunk server. [Storage] owns a node's targets; [Server] serves the chunk
// RPCs and short-circuit reads on them, and runs resync, repair and scrub.
//
// Clients write here without asking the metadata leader, so a write can arrive after its file was truncated or
// deleted, and a missing chunk can be a hole or a loss. Package replication keeps the replicas equal. This package
// keeps them consistent with the metadata:
//
//   - Each mutation carries its file's fencing token. Once a target has seen a higher one, older mutations have
//     ended or are rejected (fence.go). The leader uses that to truncate a file or to recover its size (files.go).
//   - A range that the metadata records as lost fails with EIO until it is overwritten (loss.go). After a power
//     failure, unsynced.go finds out which ranges those are.
//   - Before a head modifies a file that a snapshot holds, it keeps the chunk's old contents in a shadow (shadows.go).
//     While the snapshot holds the file, a read as of the snapshot returns exactly those or fails. A write that lacks
//     space takes the snapshot's (held.go).
//   - In a job with a drain, clients reserve the space of a write before they acknowledge it (credit.go, reserve.go).
//   - A failed or hung disk takes only its own target offline, and its callers get a transient error, so that they
//     retry on other replicas (target.go, watchdog.go).
package chunkserver

import (
	"cmp"
	"context"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config holds the dependencies of a [Server]. All are required.
type Config struct {
	Self   placement.Node
	Member membership
	Meta   metadataView
	RPC    *rpc.Client
	Zones  *zones.Set
	Log    *zap.Logger
}

// membership is the part of [cluster.Member] that a server needs.
type membership interface {
	HasLease() bool
	FlushVersion() uint64
	RemoveTarget(ctx context.Context, path string, instance uint64) error
}

// metadataView is what the node knows of the cluster map and of the files.
type metadataView interface {
	Map() *placement.Map
	WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error)
	Leader() (id placement.NodeID, addr string)
	IsFollowing() bool
	DataState(ctx context.Context, ino posix.Ino) (command.DataState, error)
	ListDataStates(ctx context.Context, inos []posix.Ino) ([]command.DataState, error)
	MayBeLost(ctx context.Context, span placement.Span) (bool, error)
	MinToken(ino posix.Ino) (token, horizon uint64, err error)
	PeekDataState(ino posix.Ino) (d command.DataState, version uint64, err error)
	Prefetch(ino posix.Ino)
}

// Server serves the chunks of a [Storage]. It redirects requests until [Server.Activate] is called.
type Server struct {
	cfg         Config
	storage     *Storage
	resyncLimit *rate.Limiter             // outgoing resync bytes of all targets
	active      atomic.Pointer[[]*target] // nil before Activate

	authorizations [authorizationShards]*lru.Cache[wire.AuthorizeDataRequest, time.Time] // when each was requested
}

// New returns a server for storage, which remains owned by the caller. repairRate is as for
// [Server.SetRepairRate].
func New(cfg Config, storage *Storage, repairRate int64) *Server {
	limit := rate.NewLimiter(rateLimit(repairRate), replication.LimitBurst)
	s := &Server{cfg: cfg, storage: storage, resyncLimit: limit}
	for i := range s.authorizations { // lru.New fails only for a size below 1
		s.authorizations[i], _ = lru.New[wire.AuthorizeDataRequest, time.Time](maxAuthorizations / authorizationShards)
	}
	return s
}

// SetRepairRate limits the data sent to resyncing targets. 0 means unlimited.
func (s *Server) SetRepairRate(bytesPerSec int64) { s.resyncLimit.SetLimit(rateLimit(bytesPerSec)) }

func rateLimit(bytesPerSec int64) rate.Limit { return cmp.Or(rate.Limit(bytesPerSec), rate.Inf) }

// Register installs the chunk RPCs.
func (s *Server) Register(srv *rpc.Server) {
	rpc.HandleBulk(srv, wire.ReadChunk, s.readChunk)
	rpc.HandleBulk(srv, wire.ReadChunks, s.readChunks)
	rpc.HandleBulk(srv, wire.ReadHeld, s.readHeld)
	rpc.HandleBulk(srv, wire.WriteChunk, s.writeReclaiming)
	rpc.HandleBulk(srv, wire.WriteChunks, s.writeChunks)
	rpc.HandleBulk(srv, wire.Replicate, s.replicate)
	rpc.Handle(srv, wire.PunchChunk, s.punchChunk)
	rpc.Handle(srv, wire.CopyChunk, s.copyChunk)
	rpc.Handle(srv, wire.ReserveSpace, s.reserveSpace)
	rpc.Handle(srv, wire.SurveySpace, s.surveySpace)
	rpc.Handle(srv, wire.SyncChunks, s.syncChunks)
	rpc.Handle(srv, wire.ChunkMap, s.chunkMap)
	rpc.Handle(srv, wire.ChunkEnd, s.findChunkEnd)
	rpc.Handle(srv, wire.LocateChunk, s.locateChunk)
	rpc.Handle(srv, wire.FileExtent, s.fileExtent)
	rpc.Handle(srv, wire.FenceFile, s.fenceFile)
	rpc.Handle(srv, wire.FindUndone, s.findUndone)
	rpc.Handle(srv, wire.RemoveFiles, s.removeFiles)
	rpc.Handle(srv, wire.Committed, s.markCommitted)
	rpc.Handle(srv, wire.ReconcileChunk, s.reconcileChunk)
	rpc.Handle(srv, wire.ListChunks, s.listChunks)
	rpc.Handle(srv, wire.ListHeld, s.listHeld)
	rpc.Handle(srv, wire.CompareChunks, s.compareChunks)
	rpc.Handle(srv, wire.PushChunk, s.pushChunk)
	rpc.Handle(srv, wire.Scrub, s.handleScrub)
	rpc.Handle(srv, wire.DropCaches, s.storage.dropCaches)
}

// Activate starts serving the open targets under their IDs in the cluster map. Call it once, after
// the node has joined.
func (s *Server) Activate() {
	var targets []*target
	for _, t := range s.storage.targets {
		if id, ok := s.storage.targetID(s.cfg.Meta.Map(), t); ok && t.store != nil {
			t.fences.minToken = s.cfg.Meta.MinToken
			t.fences.prefetch = s.cfg.Meta.Prefetch
			t.shadows = newShadowTable(t.disk, s.cfg.Meta)
			t.activated = s.cfg.Meta.Map().Epoch
			lease := func() bool { return s.hasLease(t) }
			t.Target = replication.New(replication.Config{
				ID: id, Store: t.store, Disk: t.disk.Uncached(), Cluster: s.cfg.Meta, Peers: s.cfg.RPC,
				LookupFiles: s.lookupFiles, HasLease: lease, OnDirty: s.storage.invalidateChunk, Limit: s.resyncLimit,
				FS: s.storage.cfg.FS, LayoutsFile: filepath.Join(t.path, "layouts"), Instance: t.instance,
				Log: t.log.Named("replica"), Registerer: t.metrics, Headroom: t.disk.Headroom,
			})
			targets = append(targets, t)
		}
	}
	s.active.Store(&targets)
}

// hasLease reports whether a target may serve. One that is faulty or down may not: its chains can move at
// any moment.
func (s *Server) hasLease(t *target) bool {
	// The map is read after the lease. A lease is valid only with the map that the leader had when it granted it,
	// and one read earlier could be older.
	return t.isHealthy() && s.cfg.Member.HasLease() && s.isOnline(t.ID())
}

func (s *Server) isOnline(id placement.TargetID) bool {
	entry, ok := s.cfg.Meta.Map().Target(id)
	return ok && entry.State.Online()
}

// stopTimeout is how long a hung disk can delay the shutdown of the node's other components. It is harmless if too
// short, since [Storage.Close] still waits.
const stopTimeout = 5 * time.Second

// Run does the targets' background work until ctx is canceled. It must follow Activate. Work that is
// stuck on a disk is left for [Storage.Close] to wait for.
func (s *Server) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.serveShortCircuit(ctx) })
	for _, t := range *s.active.Load() {
		g.Go(func() error { return t.Run(ctx) })
		g.Go(func() error { return t.MaintainCatalog(ctx) })
		g.Go(func() error { return t.fences.evictLoop(ctx) })
		g.Go(func() error { return t.shadows.pruneLoop(ctx) })
		g.Go(func() error { return s.repairLoop(ctx, t) })
		g.Go(func() error { return s.leaveLoop(ctx, t) })
		g.Go(func() error { return s.flushLoop(ctx, t) })
		g.Go(func() error { return s.scrubLoop(ctx, t) })
		g.Go(func() error { return s.watchDisk(ctx, t) })
	}
	done := make(chan error, 1)
	s.storage.diskUsers.Go(func() { done <- g.Wait() })
	<-ctx.Done()
	select {
	case err := <-done:
		return err
	case <-time.After(stopTimeout):
		return nil
	}
}

// enterTarget is findTarget for an RPC handler. If the disk is hung, or hangs before the handler returns,
// the call fails with a transient error.
func (s *Server) enterTarget(ctx context.Context, id placement.TargetID) (*target, error) {
	t, err := s.findTarget(id)
	if err != nil {
		return nil, err
	}
	if t.hung.Load() {
		return nil, t.hungError()
	}
	t.calls.Add(ctx)
	return t, nil
}

// findTarget returns the active target with the given ID, or a redirect.
func (s *Server) findTarget(id placement.TargetID) (*target, error) {
	if all := s.active.Load(); all != nil {
		for _, t := range *all {
			if t.ID() == id {
				return t, nil
			}
		}
	}
	return nil, &wire.Status{
		Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: s.cfg.Meta.Map().Epoch,
		Text: "the target is not on this node",
	}
}
