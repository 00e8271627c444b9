package metaserver

import (
	"context"
	"errors"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config holds the dependencies of a [Server]. All are required.
type Config struct {
	Meta  *metadata.Service
	RPC   *rpc.Client
	Zones *zones.Set // receives the usage that clients report
	Log   *zap.Logger

	Registerer      prometheus.Registerer
	MaxCapabilities int // see caps.DeriveLimit

	Layout         func() placement.Layout               // default file layout
	LeaseDuration  func() time.Duration                  // 0 disables mounts' caches and directory delegations
	SessionTimeout time.Duration                         // how long a session lasts without a keep-alive
	Capacity       func() (total, free int64, err error) // raw bytes, for statfs
	Releasable     func(used int64) (int64, bool)        // see [wire.StatFSReply]

	CachedLookup func(context.Context, *wire.LookupRequest, metadata.FetchFunc) (*wire.LookupReply, error)

	// AnnounceExpiry receives the clients whose sessions have timed out while they could have had unstored changes.
	AnnounceExpiry func(ctx context.Context, clients []string)
}

// Server is the metadata server of one node. Followers serve cached lookups and redirect all other
// requests to the leader.
type Server struct {
	*limits
	cfg       Config
	data      *fileData
	snapshots *snapshotMetrics
	caps      capMetrics
	stubs     *metrics.CounterVec
	reports   zones.ReportFilter // outlasts a term, like the zones that it guards
	leader    *metadata.PerTerm[leader]
	resolve   handler[wire.LookupRequest, wire.LookupReply] // bypasses the lookup cache
}

// New returns a server without limits. The caller must forward every applied command to
// [Server.OnChange] before it serves requests.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg, limits: &limits{zones: cfg.Zones}, data: &fileData{meta: cfg.Meta, rpc: cfg.RPC}}
	s.snapshots = newSnapshotMetrics(cfg.Registerer)
	s.stubs = newStubCounter(cfg.Registerer)
	s.reports = zones.NewReportFilter()
	s.SetLimits(nil)
	s.leader = metadata.NewPerTerm(cfg.Meta, s.newLeader)
	s.caps = s.registerCapMetrics()
	s.resolve = onLeader(s.leader.Await, (*leader).lookup)
	return s
}

// Register installs the metadata RPCs.
func (s *Server) Register(srv *rpc.Server) {
	// While this node, newly elected, is applying the log, await waits and current redirects.
	await := s.leader.Await
	current := func(context.Context) (*leader, error) { return s.leader.Current() }

	// Each kind of command is a method of its own, so that roles and metrics can tell them apart. The leader's own
	// commands get none.
	command.Kinds(func(k command.Kind, client bool) {
		if !client {
			return
		}
		mutate := func(ctx context.Context, e *command.Entry) (*wire.MutateReply, error) {
			// The caller's role was checked for the method. Without this, a permitted one could carry any command.
			if e.Cmd.Kind() != k {
				return nil, wire.Failf(syscall.EINVAL, "command %s sent as %s", e.Cmd.Kind(), k)
			}
			l, err := current(ctx)
			if err != nil {
				return nil, err
			}
			return l.mutateAs(ctx, rpc.PeerOf(ctx).Identity, e)
		}
		rpc.Handle(srv, wire.Mutate(k), mutate)
	})

	// Eager handlers usually reply from memory, and save the switch to a worker. LongPoll ones wait for seconds,
	// and must not occupy the workers that the requests which end their wait need.
	rpc.Handle(srv, wire.Lookup, s.lookup, rpc.Eager)
	rpc.Handle(srv, wire.ReadDir, onLeader(await, (*leader).readDir), rpc.Eager)
	rpc.Handle(srv, wire.Reserve, onLeader(await, (*leader).reserve), rpc.Eager)
	rpc.Handle(srv, wire.ReadDirs, onLeader(await, (*leader).readDirs))
	rpc.Handle(srv, wire.Xattr, onLeader(await, (*leader).readXattr), rpc.Eager)
	rpc.Handle(srv, wire.StatFS, onLeader(await, (*leader).statFS), rpc.Eager)
	rpc.Handle(srv, wire.LastChange, onLeader(await, (*leader).findLastChange))
	rpc.Handle(srv, wire.SetQuota, onLeader(await, (*leader).setQuota))
	rpc.Handle(srv, wire.ListQuotas, onLeader(await, (*leader).listQuotas))
	rpc.Handle(srv, wire.FindLoss, onLeader(await, (*leader).findLoss))
	rpc.Handle(srv, wire.ReclaimSpace, onLeader(await, (*leader).reclaimSpace))
	rpc.Handle(srv, wire.TakeSnapshot, onLeader(await, (*leader).takeSnapshot))
	rpc.Handle(srv, wire.UpdateSnapshot, onLeader(await, (*leader).updateSnapshot))
	rpc.Handle(srv, wire.Observe, onLeader(await, (*leader).observe))
	rpc.Handle(srv, wire.TrackLosses, onLeader(await, (*leader).trackLosses))
	rpc.Handle(srv, wire.FindStubs, onLeader(await, (*leader).findStubs))
	rpc.Handle(srv, wire.ListStubs, onLeader(await, (*leader).listStubs))
	rpc.Handle(srv, wire.AuthorizeData, onLeader(await, (*leader).authorizeData), rpc.Eager)
	rpc.Handle(srv, wire.KeepAlive, onLeader(current, (*leader).keepAlive), rpc.Eager)
	rpc.Handle(srv, wire.FindLock, onLeader(await, (*leader).findLock), rpc.Eager)
	rpc.Handle(srv, wire.AwaitLock, onLeader(await, (*leader).awaitLock), rpc.LongPoll)
	rpc.Handle(srv, wire.Stream, onLeader(current, (*leader).stream), rpc.LongPoll)
	rpc.Handle(srv, wire.Sharing, onLeader(current, (*leader).describeSharing), rpc.Eager)
}

type handler[Req, Resp any] = func(context.Context, *Req) (*Resp, error)

// onLeader binds each request to the term that find returns, or redirects it, and applies the
// restrictions of the caller's credential.
func onLeader[Req, Resp any](
	find func(context.Context) (*leader, error), handle func(*leader, context.Context, *Req) (*Resp, error),
) handler[Req, Resp] {
	return func(ctx context.Context, r *Req) (*Resp, error) {
		l, err := find(ctx)
		if err != nil {
			return nil, err
		}
		if err = l.restrictRequest(ctx, rpc.PeerOf(ctx).Identity, r); err != nil {
			return nil, err
		}
		return serveImporting(ctx, l, r, handle)
	}
}

// Run does the server's background work until ctx is canceled.
func (s *Server) Run(ctx context.Context) error { return s.leader.Run(ctx, (*leader).run) }

// OnChange starts revoking the capabilities on the inodes that a command has modified. It must be called
// in log order, before the command's result is delivered. It does not block or retain its
// arguments.
func (s *Server) OnChange(h *command.Header, touched []state.Modification) {
	if l := s.leader.Peek(); l != nil { // otherwise nothing has been granted in this term
		now := time.Now()
		l.caps.Observe(h, touched, now)
		if len(touched) > 0 && !l.caps.HasLease(h.Session, now) { // only mounts have leases
			l.changedAt.Store(new(now))
		}
		l.watches.record(s.cfg.Meta, touched)
		l.gc.wake()
		if slices.ContainsFunc(touched, func(m state.Modification) bool { return m.CrossedQuota }) {
			l.quotas.recalled.Store(false) // delegated directories may have moved under a quota
		}
	}
}

// FinishTruncate completes the pending truncation of ino, if there is one. It returns a transient
// error if a target is unavailable.
func (s *Server) FinishTruncate(ctx context.Context, ino posix.Ino) error {
	return s.data.finishFence(ctx, ino)
}

func (s *Server) lookup(ctx context.Context, r *wire.LookupRequest) (*wire.LookupReply, error) {
	// The cache knows nothing of restrictions, and a miss is forwarded under this node's own credential.
	if r.Cached && !rpc.PeerOf(ctx).Identity.IsRestricted() {
		if err := rpc.MayWait(ctx); err != nil {
			return nil, err
		}
		fetch := func(ctx context.Context) (*wire.LookupReply, error) { return s.forwardLookup(ctx, *r) }
		return s.cfg.CachedLookup(ctx, r, fetch)
	}
	return s.resolve(ctx, r)
}

// forwardLookup resolves a miss in the lookup cache at the leader, which may be this node.
func (s *Server) forwardLookup(ctx context.Context, r wire.LookupRequest) (*wire.LookupReply, error) {
	r.Cached = false
	if s.cfg.Meta.IsLeader() {
		return s.resolve(ctx, &r)
	}
	_, leader := s.cfg.Meta.Leader()
	if leader == "" {
		return nil, wire.NotLeader("")
	}
	reply, err := rpc.Call(ctx, s.cfg.RPC, leader, wire.Lookup, &r)

	// The errno of a failed connection must not reach the client as if it were about the file.
	if _, responded := errors.AsType[*wire.Status](err); err != nil && !responded {
		return nil, wire.NotLeader("")
	}
	return reply, err
}

// findLastChange tells a command of the command line how old a cache entry may be without hiding what an earlier
// command has done, on whichever host. Changes by mounts do not count, or a running job would make the caches useless.
func (l *leader) findLastChange(ctx context.Context, _ *wire.Empty) (*wire.LastChangeReply, error) {
	// The read confirms that no other leader has acknowledged a later change.
	var reply wire.LastChangeReply
	err := l.term.Read(ctx, func(*state.State) syscall.Errno {
		reply.Age = time.Since(*l.changedAt.Load())
		return 0
	})
	return &reply, err
}
