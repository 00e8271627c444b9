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

// Volume is a cluster's file system by inode, for programs that keep their own names and callers, as a mount does. Its
// errors are, or wrap, a syscall.Errno, the context's error, or both ErrUnavailable and EIO.
type Volume struct {
	cfg     Config
	log     *zap.Logger
	rpc     *rpc.Client
	cluster *cluster
	session sessions
	leases  leases
	inodes  inodes
	dirty   dirty
	told    atomic.Uint64 // how many of its losses Sync has told of
	unmade  sync.Map      // by directory: why files that were promised there were not made, until somebody is told
	metrics *counters
	copies  copies
	locals  *locals
	tickets *tickets
	uses    *uses
	caches  caches

	places, fetched *zones.CacheCounts // of where chunks lie, and of what was fetched ahead
	aheadBytes      atomic.Int64       // in memory

	ctx  context.Context // ends with the volume
	stop context.CancelFunc

	mu     sync.Mutex
	closed bool           // no goroutine may start
	loops  sync.WaitGroup // the goroutines
}

// Dial connects to a cluster, as Dial does.
func Dial(ctx context.Context, cfg Config) (*Volume, error) {
	cfg = cfg.WithDefaults()
	servers, err := cfg.addresses()
	if err != nil {
		return nil, err
	}
	network, err := cfg.connector()
	if err != nil {
		return nil, err
	}
	v := &Volume{
		cfg:     cfg,
		log:     cfg.Log.Named("client"),
		rpc:     rpc.NewClient(rpc.ClientConfig{Transport: network, Timeout: attemptTime, Log: cfg.Log, Registerer: cfg.Registerer, Tracer: cfg.Tracer}),
		cluster: newCluster(servers),
		session: sessions{open: make(chan struct{}, 1)},
		metrics: newCounters(cfg.Registerer),
		locals:  newLocals(),
		tickets: newTickets(),
		uses:    newUses(cfg.Job),
	}
	v.dirty.cluster, v.inodes.cluster = v.cluster, v.cluster
	v.places = v.AddCache("client places", func() (most, used int64) { return locatedMost, int64(v.locals.pieces.Len()) })
	v.fetched = v.AddCache("client data", func() (most, used int64) { return v.inodes.count() * aheadWindow * aheadBytes, v.aheadBytes.Load() })
	v.ctx, v.stop = context.WithCancel(context.Background())
	if err := v.connect(ctx); err != nil {
		return nil, errors.Join(err, v.Close())
	}
	return v, nil
}

// connect fetches the first cluster map.
func (v *Volume) connect(ctx context.Context) error {
	r := newRetry(v.cfg.Timeout)
	if err := v.cluster.find(ctx, &r); err != nil {
		return err
	}
	refused := 0
	for {
		// One that is there but silent must not keep the others from being asked.
		once, cancel := context.WithTimeout(ctx, 500*time.Millisecond<<min(r.tries, 4))
		err := v.refresh(once, 0, "")
		cancel()
		if err == nil {
			return nil
		}
		r.tries++
		if judge(err) == final {
			return err
		}
		var name *net.DNSError
		if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, ErrUntrusted) || errors.As(err, &name) && name.IsNotFound {
			refused++
		}
		if refused == len(v.cluster.servers) {
			return &unavailable{err}
		}
		if err := r.wait(ctx, err); err != nil {
			return err
		}
	}
}

// closeTimeout bounds what Close still tells the cluster; without it the session ends by its lease.
const closeTimeout = 5 * time.Second

// Close reports what is left to report, ends the session and disconnects.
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
	v.locals.close()
	return err
}

// start runs fn on a goroutine that Close waits for. It is false when the volume is closed.
func (v *Volume) start(fn func()) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.closed {
		return false
	}
	v.loops.Go(fn)
	return true
}

// CallLeader sends one request to the metadata leader, whoever that is, and repeats it through elections and restarts.
func CallLeader[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](ctx context.Context, v *Volume, m wire.Method[Req, Resp], req *Req) (*Resp, error) {
	r := newRetry(v.cfg.Timeout)
	return ask[Req, Resp, PReq, PResp](ctx, v, &r, m, req)
}

// ask is CallLeader for a caller that paces the attempts.
func ask[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](ctx context.Context, v *Volume, r *retry, m wire.Method[Req, Resp], req *Req) (*Resp, error) {
	for {
		addr := v.cluster.ask()
		once, cancel := attempt(r.next(ctx))
		resp, err := rpc.Call[Req, Resp, PReq, PResp](once, v.rpc, addr, m, req)
		cancel()
		if err == nil {
			v.cluster.answered(addr)
			return resp, nil
		}
		if err := v.afterLeader(ctx, r, addr, err); err != nil {
			return nil, err
		}
	}
}

// ended returns why nothing is to be tried again, whatever went wrong.
func (v *Volume) ended(ctx context.Context) error {
	if v.ctx.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// afterLeader decides what follows an attempt that failed: nil means another one.
func (v *Volume) afterLeader(ctx context.Context, r *retry, addr string, err error) error {
	if err := v.ended(ctx); err != nil {
		return err
	}
	verdict := judge(err)
	if verdict == final {
		return err
	}
	v.again(addr, err)
	var s *wire.Status
	if verdict == moved && errors.As(err, &s) && v.cluster.deposed(addr, s.Addr) {
		return r.follow(ctx, err)
	}
	if verdict != busy {
		v.cluster.deposed(addr, "")
	}
	return r.wait(ctx, err)
}

// Lookup asks for the attributes of the inode that req names. What is to stay when its last name goes is for Open.
func (v *Volume) Lookup(ctx context.Context, req *wire.LookupRequest) (r *wire.LookupReply, err error) {
	b, err := v.begin(ctx, v.payer(ctx, &req.Cred, req.At), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	if v.cfg.Cached && !req.Open {
		near := *req
		near.Cached = true
		once, cancel := attempt(ctx)
		resp, err := rpc.Call(once, v.rpc, v.cluster.servers[0], wire.Lookup, &near)
		cancel()
		if err == nil || judge(err) == final {
			return resp, err
		}
	}
	return v.lookup(ctx, req)
}

// asks returns the session in which a question about a file is asked, once the file is as this client's programs know it.
func (v *Volume) asks(session uint64, at command.At) uint64 {
	s := v.session.current.Load()
	if s == nil {
		return session
	}
	s.promises.await(at)
	return cmp.Or(session, s.id)
}

// Getattr returns an inode's attributes as they are now, also with Config.Cached: reading depends on the size.
func (v *Volume) Getattr(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	r, err := v.lookup(ctx, &wire.LookupRequest{At: command.At{Dir: ino}})
	if err != nil {
		return posix.Attr{}, err
	}
	return r.Attr, nil
}

func (v *Volume) lookup(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	req.Session = v.asks(req.Session, req.At)
	asked := posix.TimeOf(time.Now())
	changes := v.leases.ask(req.At)
	r, err := CallLeader(ctx, v, wire.Lookup, req)
	if err == nil && !v.lasts(ctx, &r.Attr, asked) {
		r, err = CallLeader(ctx, v, wire.Lookup, req)
	}
	if s := v.session.current.Load(); s != nil && err == nil {
		s.reads.show(&r.Attr)
	}
	if err == nil && req.At.Path == "" {
		v.leases.hear(changes, &r.Attr)
	}
	return r, err
}

// ReadDir returns a page of a directory.
func (v *Volume) ReadDir(ctx context.Context, req *wire.ReadDirRequest) (r *wire.ReadDirReply, err error) {
	b, err := v.begin(ctx, v.payer(ctx, &req.Cred, command.At{Dir: req.Dir}), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	v.asks(req.Session, command.At{Dir: req.Dir})
	asked := posix.TimeOf(time.Now())
	r, err = CallLeader(ctx, v, wire.ReadDir, req)
	if err == nil && slices.ContainsFunc(r.Attrs, func(a posix.Attr) bool { return !v.lasts(ctx, &a, asked) }) {
		r, err = CallLeader(ctx, v, wire.ReadDir, req)
	}
	if err == nil && req.Attrs && (len(r.Attrs) != len(r.Entries) || len(r.AttrMs) != len(r.Entries)) {
		return nil, fmt.Errorf("read directory %d: %d attributes for %d entries: %w", req.Dir, len(r.Attrs), len(r.Entries), syscall.EIO)
	}
	return r, err
}

// lasts makes sure that a file which this client has written does not show one mtime before it is reported and another one
// afterwards, which programs take for a change. a came with the answer to what was asked at the given time. False means that
// it is outdated by now. So are the attributes of a directory in which files were promised.
func (v *Volume) lasts(ctx context.Context, a *posix.Attr, asked posix.Time) bool {
	s := v.session.current.Load()
	if s == nil {
		return true
	}
	if a.Mode.IsDir() && s.promises.await(command.At{Dir: a.Ino}) {
		return false
	}
	if !a.Writing || a.Mtime <= 0 {
		return true
	}
	v.inodes.saw(a, asked)
	return s.reports.saw(a, asked) || s.awaitReports(ctx) != nil
}

// Xattr returns an extended attribute, or the names of all when req has none.
func (v *Volume) Xattr(ctx context.Context, req *wire.XattrRequest) (r *wire.XattrReply, err error) {
	b, err := v.begin(ctx, v.payer(ctx, &req.Cred, req.At), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	req.Session = v.asks(req.Session, req.At)
	return CallLeader(ctx, v, wire.Xattr, req)
}

// StatFS tells how full the file system is.
func (v *Volume) StatFS(ctx context.Context) (*wire.StatFSReply, error) {
	return CallLeader(ctx, v, wire.StatFS, &wire.Empty{})
}
