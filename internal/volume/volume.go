package volume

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

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Volume is an inode-level connection to a cluster, for callers that manage paths and credentials
// themselves. Its errors are or wrap a syscall.Errno, a context error, or both ErrUnavailable and
// EIO. It is safe for concurrent use.
type Volume struct {
	cfg          Config
	log          *zap.Logger
	rpc          *rpc.Client
	cluster      *cluster
	session      sessionSlot
	locks        lockTable
	leases       leases
	inodes       inodeTable
	dirty        dirtySet
	seenLosses   atomic.Uint64 // data loss events already reported by Sync
	createErrors sync.Map      // directory inode to unreported async create error
	metrics      *counters
	replicas     replicaSelector
	shortCircuit *shortCircuit
	requestIDs   *requestIDs
	usage        *usageTracker
	caches       cacheRegistry
	strictAtime  atomic.Bool

	locationStats, readaheadStats *zones.CacheCounters // cache statistics
	prefetchBytes                 atomic.Int64         // bytes held in prefetch buffers

	ctx  context.Context // canceled by Close
	stop context.CancelFunc

	mu     sync.Mutex
	closed bool           // no new goroutines may start
	loops  sync.WaitGroup // background goroutines
}

// Dial connects to a cluster. It fails immediately if every server refuses the connection, and
// otherwise retries until ctx is done or cfg.Timeout expires. The caller must close the Volume.
func Dial(ctx context.Context, cfg Config) (*Volume, error) {
	cfg = cfg.WithDefaults()
	servers, err := cfg.addresses()
	if err != nil {
		return nil, err
	}
	network, err := cfg.newTransport()
	if err != nil {
		return nil, err
	}
	v := &Volume{
		cfg:          cfg,
		log:          cfg.Log.Named("client"),
		cluster:      newCluster(servers),
		session:      sessionSlot{open: make(chan struct{}, 1)},
		metrics:      newCounters(cfg.Registerer),
		shortCircuit: newShortCircuit(),
		requestIDs:   newRequestIDs(),
		usage:        newUsageTracker(cfg.Job),
	}
	v.rpc = rpc.NewClient(rpc.ClientConfig{
		Transport: network, Timeout: attemptTimeout, Log: cfg.Log, Registerer: cfg.Registerer, Tracer: cfg.Tracer,
		Members: v.cluster.members, OnRelay: v.metrics.relays.Inc,
	})
	v.dirty.cluster, v.inodes.cluster = v.cluster, v.cluster
	v.locationStats = v.RegisterCache("client locations", func() (capacity, used int64) { return maxLocations, int64(v.shortCircuit.locations.Len()) })
	v.readaheadStats = v.RegisterCache("client data", func() (capacity, used int64) {
		return v.inodes.count() * readaheadWindow * readaheadBytes, v.prefetchBytes.Load()
	})
	v.ctx, v.stop = context.WithCancel(context.Background())
	if err := v.connect(ctx); err != nil {
		return nil, errors.Join(err, v.Close())
	}
	return v, nil
}

// connect fetches the first cluster map.
func (v *Volume) connect(ctx context.Context) error {
	r := newRetry(v.cfg.Timeout)
	if err := v.cluster.resolveSeeds(ctx, &r); err != nil {
		return err
	}
	refused := map[string]bool{} // by seed: whether its last attempt was refused
	for {
		// Use a short timeout so that a hung seed does not prevent trying the others.
		attemptCtx, cancel := context.WithTimeout(ctx, 500*time.Millisecond<<min(r.tries, 4))
		seed := v.cluster.pickLeader()
		err := v.refreshMap(attemptCtx, 0, seed)
		cancel()
		if err == nil {
			return nil
		}
		r.tries++
		if classifyError(err) == classFinal {
			return err
		}
		var name *net.DNSError
		refused[seed] = errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, ErrUntrusted) || errors.As(err, &name) && name.IsNotFound
		if !slices.ContainsFunc(v.cluster.seeds, func(s string) bool { return !refused[s] }) {
			return &unavailableError{err}
		}
		if err := r.wait(ctx, err); err != nil {
			return err
		}
	}
}

// closeTimeout limits the final requests of Close. If they fail, the session expires with its
// lease.
const closeTimeout = 5 * time.Second

// Close flushes pending creates and reports, ends the session and disconnects. It does not sync.
func (v *Volume) Close() error {
	ctx, cancel := context.WithTimeout(v.ctx, min(closeTimeout, v.cfg.Timeout))
	err := v.endSession(ctx)
	cancel()
	v.mu.Lock()
	v.closed = true
	v.mu.Unlock()
	v.stop()
	err = errors.Join(err, v.rpc.Close())
	v.loops.Wait()
	v.shortCircuit.close()
	return err
}

// spawn runs fn in a goroutine that Close waits for. It returns false if the volume is closed.
func (v *Volume) spawn(fn func()) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.closed {
		return false
	}
	v.loops.Go(fn)
	return true
}

// CallLeader sends a request to the metadata leader, retrying across failover and restarts for up
// to Config.Timeout. The leader may receive the request more than once.
func CallLeader[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](ctx context.Context, v *Volume, m wire.Method[Req, Resp], req *Req) (*Resp, error) {
	r := newRetry(v.cfg.Timeout)
	return callLeaderWith[Req, Resp, PReq, PResp](ctx, v, &r, m, req)
}

// callLeaderWith is CallLeader with retry state supplied by the caller.
func callLeaderWith[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](ctx context.Context, v *Volume, r *retry, m wire.Method[Req, Resp], req *Req) (*Resp, error) {
	if err := v.checkCanceled(ctx); err != nil {
		return nil, err
	}
	for {
		addr := v.cluster.pickLeader()
		attemptCtx, cancel := withAttemptTimeout(r.nextAttempt(ctx))
		resp, err := rpc.Call[Req, Resp, PReq, PResp](attemptCtx, v.rpc, addr, m, req)
		cancel()
		if err == nil {
			v.cluster.setLeader(addr)
			return resp, nil
		}
		if err := v.handleLeaderError(ctx, r, addr, err); err != nil {
			return nil, err
		}
	}
}

// checkCanceled returns an error if the volume is closed or ctx is done.
func (v *Volume) checkCanceled(ctx context.Context) error {
	if v.ctx.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// handleLeaderError handles a failed request to the presumed leader. It follows a redirect or backs
// off, and returns nil if the caller should retry.
func (v *Volume) handleLeaderError(ctx context.Context, r *retry, addr string, err error) error {
	if err := v.checkCanceled(ctx); err != nil {
		return err
	}
	class := classifyError(err)
	if class == classFinal {
		return err
	}
	v.recordRetry(addr, err)
	var s *wire.Status
	if class == classRedirect && errors.As(err, &s) && v.cluster.invalidateLeader(addr, s.Addr) {
		return r.followRedirect(ctx, err)
	}
	if class != classBusy {
		v.cluster.invalidateLeader(addr, "")
	}
	return r.wait(ctx, err)
}

// Lookup resolves req.At and returns the inode's attributes. Use Open to keep an inode alive after
// it is unlinked.
func (v *Volume) Lookup(ctx context.Context, req *wire.LookupRequest) (r *wire.LookupReply, err error) {
	b, err := v.beginOp(ctx, v.accountFor(ctx, &req.Cred, req.At), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	if v.cfg.Cached && !req.Open {
		cachedReq := *req
		cachedReq.Cached = true
		attemptCtx, cancel := withAttemptTimeout(ctx)
		resp, err := rpc.Call(attemptCtx, v.rpc, v.cluster.seeds[0], wire.Lookup, &cachedReq)
		cancel()
		if err == nil || classifyError(err) == classFinal {
			return resp, err
		}
	}
	return v.lookup(ctx, req)
}

// prepareQuery commits the pending creates that a metadata read of at could observe, and returns
// the session ID to send with it.
func (v *Volume) prepareQuery(ctx context.Context, session uint64, at command.At) uint64 {
	s := v.session.current.Load()
	if s == nil {
		return session
	}
	s.creates.flush(ctx, at)
	return cmp.Or(session, s.id)
}

// Getattr returns an inode's current attributes. It ignores Config.Cached.
func (v *Volume) Getattr(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return v.getAttr(ctx, ino, wire.AttrOptions{Exact: true})
}

// sizeOnly requests the attributes that I/O depends on.
var sizeOnly = wire.AttrOptions{Exact: true, SkipBlocks: true}

func (v *Volume) getSize(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return v.getAttr(ctx, ino, sizeOnly)
}

func (v *Volume) getAttr(ctx context.Context, ino posix.Ino, want wire.AttrOptions) (posix.Attr, error) {
	r, err := v.lookup(ctx, &wire.LookupRequest{At: command.At{Dir: ino}, AttrOptions: want})
	if err != nil {
		return posix.Attr{}, err
	}
	return r.Attr, nil
}

// lookup returns the leader's attributes, completed by this client's unreported state.
func (v *Volume) lookup(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	s := v.session.current.Load()
	if s == nil {
		return CallLeader(ctx, v, wire.Lookup, req)
	}
	s.creates.flush(ctx, req.At)
	req.Session = cmp.Or(req.Session, s.id)
	changes := v.leases.dirChanges(req.At)
	retries := newRetry(v.cfg.Timeout)
	for refetched := false; ; {
		start := s.writers.clock.Load()
		r, err := CallLeader(ctx, v, wire.Lookup, req)
		if err != nil {
			return nil, err
		}
		// Under an older map, a target that the cluster has left behind could pass data off as a hole.
		if r.Epoch > v.cluster.view.Load().Epoch {
			err := v.refreshMap(ctx, r.Epoch-1, "")
			if r.Epoch > v.cluster.view.Load().Epoch {
				if err := retries.wait(ctx, cmp.Or(err, errStaleMap)); err != nil {
					return nil, err
				}
				continue
			}
		}
		switch countTo, ok := s.overlay(ctx, &r.Attr, start); {
		case !ok && !refetched:
			refetched = true
		case countTo > 0 && !req.SkipBlocks && req.CountBlocksTo == 0:
			req.CountBlocksTo = countTo
		default:
			if req.At.Path == "" {
				v.leases.refreshDirAttr(changes, &r.Attr)
			}
			return r, nil
		}
	}
}

// ReadDir returns one page of directory entries.
func (v *Volume) ReadDir(ctx context.Context, req *wire.ReadDirRequest) (r *wire.ReadDirReply, err error) {
	b, err := v.beginOp(ctx, v.accountFor(ctx, &req.Cred, command.At{Dir: req.Dir}), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	v.prepareQuery(ctx, req.Session, command.At{Dir: req.Dir})
	r, err = CallLeader(ctx, v, wire.ReadDir, req)
	s := v.session.current.Load()
	hadPendingCreates := func(a posix.Attr) bool { return a.Mode.IsDir() && s.creates.flush(ctx, command.At{Dir: a.Ino}) }
	if err == nil && s != nil && slices.ContainsFunc(r.Attrs, hadPendingCreates) {
		r, err = CallLeader(ctx, v, wire.ReadDir, req)
	}
	if err == nil && req.Attrs && (len(r.Attrs) != len(r.Entries) || len(r.AttrMs) != len(r.Entries)) {
		return nil, fmt.Errorf("read directory %d: %d attributes for %d entries: %w", req.Dir, len(r.Attrs), len(r.Entries), syscall.EIO)
	}
	return r, err
}

// Xattr returns the value of an extended attribute, or all attribute names if req.Name is empty.
func (v *Volume) Xattr(ctx context.Context, req *wire.XattrRequest) (r *wire.XattrReply, err error) {
	b, err := v.beginOp(ctx, v.accountFor(ctx, &req.Cred, req.At), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	req.Session = v.prepareQuery(ctx, req.Session, req.At)
	return CallLeader(ctx, v, wire.Xattr, req)
}

// StatFS returns the capacity and utilization of the file system.
func (v *Volume) StatFS(ctx context.Context) (*wire.StatFSReply, error) {
	return CallLeader(ctx, v, wire.StatFS, &wire.Empty{})
}
