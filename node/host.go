package node

import (
	"context"
	"fmt"
	"net"
	"os/exec"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/node/authz"
	"github.com/benchfs/benchfs/node/monitor"
	"github.com/benchfs/benchfs/transport"
)

// Host supplies a node's disk, network and clock. The zero value uses the real ones; tests
// substitute implementations that inject faults.
type Host struct {
	FS        vfs.FS                    // for all persistent state; nil means the OS file system
	Transport transport.StreamTransport // for RPC and Raft; nil means TCP

	// Listen opens the internal HTTP listener; nil means TCP.
	Listen func(ctx context.Context, addr string) (net.Listener, error)
	// Now supplies stored and displayed timestamps; nil means time.Now. Durations always use
	// the monotonic clock.
	Now func() time.Time
	// BootID changes whenever FS may have lost unsynced writes; empty means the kernel's boot ID.
	BootID string
	// StoreCommand returns a command that runs the metrics store; see package storeproc. nil means
	// that the node has no store.
	StoreCommand func() *exec.Cmd
	// MemoryBytes sizes the RPC memory budgets and the metrics store; 0 means the memory of the machine or cgroup.
	MemoryBytes uint64
	Log         *zap.Logger // nil disables logging
}

var clock = failpoint.New("node.clock")

// Now is the default clock of a node, which a failpoint can skew.
func Now() time.Time { return clock.Now() }

// withDefaults fills in the unset fields, except for Transport.
func (h Host) withDefaults() Host {
	if h.Log == nil {
		h.Log = zap.NewNop()
	}
	if h.FS == nil {
		h.FS = vfs.OS
	}
	if h.Listen == nil {
		h.Listen = func(ctx context.Context, addr string) (net.Listener, error) {
			return (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
		}
	}
	if h.BootID == "" {
		h.BootID, _ = vfs.BootID() // if unknown, all runs count as the same boot
	}
	if h.MemoryBytes == 0 {
		h.MemoryBytes = uint64(resources.Memory())
	}
	if h.Now == nil {
		h.Now = Now
	}
	return h
}

// environment holds the node-wide facilities from which the components are configured.
type environment struct {
	Host
	started     time.Time
	credentials *auth.Credentials // nil without TLS
	audit       *authz.AuditLog
	registry    *prometheus.Registry
	zones       *zones.Set
	cfg         atomic.Pointer[config.Config]
}

func newEnvironment(cfg *config.Config, host Host) (*environment, error) {
	creds, err := auth.Open(cfg.Network.CredentialFiles())
	if err != nil {
		return nil, fmt.Errorf("network: %w", err)
	}
	host = host.withDefaults()
	creds.OnReloadError(func(err error) {
		host.Log.Error("credential reload failed; keeping previous credentials", zap.Error(err))
	})
	e := &environment{
		Host: host, started: time.Now(), credentials: creds,
		registry: metrics.NewRegistry(cfg.Node.NodeID, version.String()), zones: zones.New(monitor.MaxZones),
	}
	e.audit = authz.NewAuditLog(host.FS, cfg.Node.DataDir, cfg.Node.NodeID, host.Now, host.Log.Named("audit"))
	e.zones.SetLogger(host.Log)
	e.cfg.Store(cfg)
	return e, nil
}

// config returns the current configuration, which must not be modified.
func (e *environment) config() *config.Config { return e.cfg.Load() }

// layout returns the default file layout of a cluster that this node bootstraps.
func (e *environment) layout() placement.Layout {
	cfg := e.config()
	return placement.Layout{ChunkBytes: uint32(cfg.Storage.ChunkSize), Replicas: uint8(cfg.Storage.Replicas)}
}
