package node

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
	"github.com/benchfs/benchfs/transport/ucx"
)

// Host is what a node lives on: its disk, its network and its clock. The zero value is this machine. Tests hand in others, which
// forget what was not synced, cut connections or jump.
type Host struct {
	FS        vfs.FS                    // under all that the node keeps; nil means the operating system's
	Transport transport.StreamTransport // between nodes and clients; nil means TCP
	// Listen opens the port for HTTP; nil means TCP.
	Listen func(ctx context.Context, addr string) (net.Listener, error)
	// Now gives the time for stamps that are kept or shown; nil means time.Now. How long something takes is always measured by the
	// monotonic clock.
	Now func() time.Time
	Log *zap.Logger // nil means none
}

var clock = failpoint.New("node.clock")

// withDefaults fills in what is missing. Connections of this machine are protected as t says.
func (h Host) withDefaults(t *auth.Trust, network config.Network) (Host, error) {
	if h.Log == nil {
		h.Log = zap.NewNop()
	}
	if h.FS == nil {
		h.FS = vfs.OS
	}
	if h.Transport == nil {
		cfg := tcp.Config{TLS: t.Config()}
		if network.Transport == "ucx" {
			if err := ucx.Open(); err != nil {
				return h, fmt.Errorf("network.transport: %w", err)
			}
			cfg.Upgrade = ucx.Upgrade(h.Log.Named("ucx"))
		}
		h.Transport = tcp.New(cfg)
	}
	if h.Listen == nil {
		h.Listen = func(ctx context.Context, addr string) (net.Listener, error) {
			l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
			if err != nil || t == nil {
				return l, err
			}
			return tls.NewListener(l, t.Config()), nil
		}
	}
	if h.Now == nil {
		h.Now = clock.Now
	}
	return h, nil
}
