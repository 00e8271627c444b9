package volume

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// Volume is an inode-level connection to a cluster, for callers that manage paths and credentials
// themselves. Its errors are or wrap a syscall.Errno, a context error, or both ErrUnavailable and
// EIO. It is safe for concurrent use.
type Volume struct {
	Cluster *route.Cluster // for requests that concern no file
	Usage   *account.Tracker
	Data    *chunkio.Client

	cfg        Config
	identity   *auth.Identity // nil without credentials
	tasks      *wait.Group    // stopped by Close
	session    sessionSlot
	locks      *locks.Table
	inodes     inodeTable
	buffers    *writeback.Table
	seenLosses atomic.Uint64 // data loss events already reported by Sync

	readaheadStats *zones.CacheCounters
	prefetchBytes  atomic.Int64 // bytes held in prefetch buffers
}

// Dial connects to a cluster. It fails immediately if every server refuses the connection, and
// otherwise retries until ctx is done or cfg.Timeout expires. The caller must close the Volume.
func Dial(ctx context.Context, cfg Config) (*Volume, error) {
	cfg = cfg.WithDefaults()
	servers, err := cfg.addresses()
	if err != nil {
		return nil, err
	}
	retries := route.NewRetry(cfg.Timeout)
	if servers, err = route.ResolveSeeds(ctx, servers, &retries); err != nil {
		return nil, err
	}
	if cfg.Auth.Empty() {
		cfg.Auth = auth.Find(servers)
	}
	network, identity, err := cfg.newTransport()
	if err != nil {
		return nil, err
	}
	v := newVolume(cfg, servers, network, identity)
	if err := v.Cluster.Connect(ctx, retries); err != nil {
		return nil, errors.Join(err, v.Close())
	}
	return v, nil
}

func newVolume(cfg Config, servers []string, network transport.Transport, identity *auth.Identity) *Volume {
	var confinedTo string
	if identity != nil {
		confinedTo = identity.Dir
	}
	v := &Volume{
		cfg:      cfg,
		identity: identity,
		tasks:    wait.NewGroup(),
		Usage:    account.NewTracker(cfg.Job, confinedTo, cfg.Timeout),
	}
	v.Cluster = route.New(v.tasks.Ctx, servers, cfg.Timeout, rpc.ClientConfig{
		Transport: network, Log: cfg.Log, Registerer: cfg.Registerer, Tracer: cfg.Tracer, Job: v.Usage.Job,
	})
	v.buffers = writeback.NewTable(v.tasks, cfg.Timeout, v.Cluster.Log)
	v.Data = chunkio.NewClient(v.Cluster, chunkio.Config{
		Restricted: identity.IsRestricted(), Registerer: cfg.Registerer, RegisterCache: v.Usage.Caches.Register,
		Stat: v.getSize, Flush: v.buffers.FlushRange, RenewMap: v.RenewMap,
	})
	v.inodes.data, v.inodes.open = v.Data, map[posix.Ino]*inode{}
	v.readaheadStats = v.Usage.Caches.Register("client data", func() (capacity, used int64) {
		return v.inodes.count() * readaheadWindow * readaheadBytes, v.prefetchBytes.Load()
	})
	v.session.open = make(chan struct{}, 1)
	v.session.Env = session.Env{
		Cluster: v.Cluster, Tasks: v.tasks, Usage: v.Usage, Buffering: &v.buffers.Enabled,
		Expired: func() {
			if v.locks.InUse() { // until they are reclaimed, other clients can take the locks
				v.tasks.Go(func() { _, _ = v.awaitSession() })
			}
		},
	}
	v.locks = locks.NewTable(&v.session.Env, v.awaitSession, v.buffers.FlushAll)
	return v
}

// Close flushes buffered writes, commits queued operations and reports, ends the session and
// disconnects. It does not sync. Its error includes the losses that no call has reported.
func (v *Volume) Close() error {
	flushErr := v.buffers.Close()
	err := v.endSession()
	if err != nil {
		err = fmt.Errorf("end session: %w", err)
	}
	awaitTasks := v.tasks.Stop()
	err = errors.Join(flushErr, err, v.Cluster.RPC.Close())
	awaitTasks()
	v.Data.Close()
	return errors.Join(v.CheckUnreportedLosses(), err)
}

// Abort fails all pending and later calls, and discards what is not stored yet. It cuts [Volume.Close] short, which
// must still be called.
func (v *Volume) Abort() { v.tasks.Cancel() }

// StatFS returns the capacity and utilization of the file system, and the directory quotas that govern
// ino unless that is 0.
func (v *Volume) StatFS(ctx context.Context, ino posix.Ino) (*wire.StatFSReply, error) {
	return route.CallLeader(ctx, v.Cluster, wire.StatFS, &wire.StatFSRequest{Ino: ino})
}

// These errors are documented in package route.
var (
	ErrUnavailable = route.ErrUnavailable
	ErrClosed      = route.ErrClosed
)

// IsErrno reports whether the first syscall.Errno in err's tree is e.
func IsErrno(err error, e syscall.Errno) bool { return route.IsErrno(err, e) }

// AuthFiles returns this client's credential files, which also give access to the nodes' HTTP API.
func (v *Volume) AuthFiles() auth.Files { return v.cfg.Auth }

// Identity returns the role and restrictions of this client's credential, or nil if it has none.
func (v *Volume) Identity() *auth.Identity { return v.identity }

// OnBehalfOf returns the user for a request that continues work which caller has been permitted. That is
// root, so that a later chmod does not interfere, unless the servers would squash it.
func (v *Volume) OnBehalfOf(caller *posix.Cred) *posix.Cred {
	if v.identity != nil && v.identity.RootSquash {
		return caller
	}
	return &posix.Cred{}
}

// SessionID returns the ID of the current session, which must exist. It is for tests.
func (v *Volume) SessionID() uint64 { return v.session.current.Load().ID }

// ExpireLease makes the client treat its session lease as expired, as after a long network
// partition. It is for tests.
func (v *Volume) ExpireLease() { v.session.current.Load().ExpireLease() }

// RenewMap fetches the leader's cluster map, whose epoch comes with a session renewal.
func (v *Volume) RenewMap(ctx context.Context) error {
	return v.withSession(ctx, func(s *sessionState) error {
		_, err := s.Renew(ctx)
		return err
	})
}
