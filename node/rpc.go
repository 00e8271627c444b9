package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/stats/tracing"
	"github.com/benchfs/benchfs/node/authz"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
	"github.com/benchfs/benchfs/transport/ucx"
)

// rpcEndpoint is the node's RPC port, which also carries Raft, and its client.
type rpcEndpoint struct {
	transport transport.StreamTransport
	listener  transport.StreamListener
	server    *rpc.Server
	client    *rpc.Client // to all nodes, including this one
}

// openRPC binds the RPC port. It adds the resources that it acquires to closers, even on error.
func openRPC(ctx context.Context, env *environment, closers *closerStack) (*rpcEndpoint, error) {
	e := &rpcEndpoint{}
	cfg := env.config()
	if env.Transport == nil {
		env.Transport = newTransport(env, closers)
	}

	e.transport = meteredTransport{env.Transport, env.zones}

	// The port is bound now, so that a conflict fails the start, but nothing is accepted before Run.
	l, err := e.transport.Listen(ctx, cfg.Network.BindAddr)
	if err != nil {
		return nil, fmt.Errorf("listen on network.bind_addr: %w", err)
	}
	e.listener = l.(transport.StreamListener)
	closers.push(l.Close)
	timeout := func() time.Duration { return time.Duration(env.config().Network.TimeoutSecs) * time.Second }

	// The tracer is opened before the client and so closed after it, which exports the last spans.
	var tracer trace.Tracer
	if m := cfg.Metrics; m.Traces != "" {
		t, shutdown, err := tracing.Open(ctx, tracing.Config{
			Collector: m.Traces, SampleOneIn: m.TracesOneIn, Service: "benchfsd", Instance: cfg.Node.NodeID,
			OnError: func(err error) { env.Log.Warn("trace export failed; spans dropped", zap.Error(err)) },
		})
		if err != nil {
			return nil, err
		}
		tracer = t
		closers.push(shutdown)
	}
	e.client = rpc.NewClient(rpc.ClientConfig{
		Transport: e.transport, Timeout: timeout(), Log: env.Log.Named("rpc"),
		Registerer: env.registry, Zones: env.zones, Tracer: tracer,
	})
	closers.push(e.client.Close)

	slow := func() time.Duration { return time.Duration(env.config().Metrics.SlowRequest) }

	// The threshold is read through a function, so that a reload applies to the next request. The timeout has the
	// same form, but changing it takes a restart, so the client above can keep its value.
	e.server = rpc.NewServer(rpc.ServerConfig{
		Log:        env.Log.Named("rpc"),
		Registerer: env.registry, Timeout: timeout, Zones: env.zones, Slow: slow, Tracer: tracer,
		Rules:    authz.RPCRules(env.audit),
		MaxConns: cfg.Network.ConnectionLimit("rpc"), IdleTimeout: time.Duration(cfg.Network.IdleTimeout),
		BodyBytes: resources.Divide(int64(env.MemoryBytes)).RequestBodies(),
	})
	return e, nil
}

func newTransport(env *environment, closers *closerStack) *tcp.Transport {
	network := env.config().Network
	cfg := tcp.Config{Credentials: env.credentials, Encryption: tcp.Encryption(network.Encrypt), Member: true}
	if network.Transport == "ucx" {
		fabric := ucx.New(ucx.Config{MemoryBytes: network.RDMAMemoryMB << 20, Log: env.Log.Named("ucx")})
		closers.push(fabric.Close)
		env.registry.MustRegister(fabric.Metrics())
		cfg.Offload = fabric.Offload
	}
	return tcp.New(cfg)
}

func (n *Node) handleCheckRDMA(ctx context.Context, r *wire.CheckRDMARequest) (*wire.CheckRDMAReply, error) {
	if n.env.config().Network.Transport != "ucx" {
		return &wire.CheckRDMAReply{Unused: strings.Join(ucx.ListPorts(), ", ")}, nil
	}
	peer, ok := n.meta.Map().Node(r.Peer)
	if !ok {
		return nil, wire.Failf(syscall.ENOENT, "the cluster has no node %q", r.Peer)
	}
	device, err := ucx.Check(ctx, n.env.Transport, peer.Addr)
	if errors.Is(err, ucx.ErrUntested) {
		return nil, wire.Failf(syscall.EHOSTUNREACH, "%s: %v", r.Peer, err)
	} else if err != nil {
		return &wire.CheckRDMAReply{Problem: err.Error()}, nil
	}
	return &wire.CheckRDMAReply{Device: device}, nil
}

func (e *rpcEndpoint) serve(ctx context.Context) error { return e.server.Serve(ctx, e.listener) }

// streamLayer carries Raft connections over the RPC port.
type streamLayer struct {
	net.Listener
	transport transport.StreamTransport
	addr      advertisedAddr
}

type advertisedAddr string

func (advertisedAddr) Network() string { return "tcp" }

func (a advertisedAddr) String() string { return string(a) }

// Addr returns the node's advertised address.
func (s *streamLayer) Addr() net.Addr { return s.addr }

// Dial implements [raft.StreamLayer].
func (s *streamLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return s.transport.DialStream(ctx, string(addr))
}
