package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// ServerConfig configures a Server. The zero value serves.
type ServerConfig struct {
	Log        *zap.Logger           // nil means none
	Registerer prometheus.Registerer // nil means that nothing is exported
	Zones      *zones.Set            // counts connections and calls; nil means one that nobody sees
	MaxConns   int                   // connections at a time, others are told that the server is busy; 0 means 4096
	Workers    int                   // handlers that run at a time, for each hop, Inline and Waits aside; 0 means 128
	BodyBytes  int64                 // of request bodies held at a time, for each hop, and of all answers; a larger one goes alone; 0 means 256 MiB
	Tracer     trace.Tracer          // nil means that calls are not traced
	// Slow is from when on a call is remembered with what it spent its time on; nil or 0 means never.
	Slow func() time.Duration
	// Timeout is how long a call may take whose caller names no time; nil means 30 s.
	Timeout func() time.Duration
}

func (c ServerConfig) withDefaults() ServerConfig {
	if c.Log == nil {
		c.Log = zap.NewNop()
	}
	// A peer can cause a line with every frame.
	c.Log = c.Log.WithOptions(zap.WrapCore(func(core zapcore.Core) zapcore.Core {
		return zapcore.NewSamplerWithOptions(core, time.Second, 10, 100)
	}))
	if c.Zones == nil {
		c.Zones = zones.New(1)
	}
	c.MaxConns = cmp.Or(c.MaxConns, 4096)
	c.Workers = cmp.Or(c.Workers, 128)
	c.BodyBytes = cmp.Or(c.BodyBytes, 256<<20)
	if c.Slow == nil {
		c.Slow = func() time.Duration { return 0 }
	}
	if c.Timeout == nil {
		c.Timeout = func() time.Duration { return 30 * time.Second }
	}
	return c
}

// How a server stops: its calls have drainTime to end by themselves and abortTime more once their contexts have ended.
const (
	drainTime = 5 * time.Second
	abortTime = 2 * time.Second
)

// Server answers calls with the handlers given to [Handle] and [HandleBulk].
type Server struct {
	cfg     ServerConfig
	methods map[uint16]*method
	hops    [maxHops]*hop
	answers room
	stats   *traffic
	conns   *connStats
	routes  [2]*zones.Zone // calls without and with file data
	open    atomic.Int64
	peers   sync.Map   // *peer: those that are connected
	cutting sync.Mutex // held while somebody looks for stuck ones

	unknown, nested *method // answer calls that no method can
}

// routeName is the server zone of connections and of calls without file data.
const routeName = "rpc"

// NewServer returns a server without methods.
func NewServer(cfg ServerConfig) *Server {
	s := &Server{cfg: cfg.withDefaults(), methods: map[uint16]*method{}, conns: newConnStats(cfg.Registerer)}
	s.answers = newRoom(s.cfg.BodyBytes, s.cutStuck)
	s.stats = newTraffic(cfg.Registerer, "benchfs_rpc_", "Calls answered.", "Time from a call's arrival to its answer.")
	s.routes = [...]*zones.Zone{s.cfg.Zones.Zone(zones.Servers, routeName), s.cfg.Zones.Zone(zones.Servers, zones.Bulk)}
	for i := range s.hops {
		s.hops[i] = newHop(s.cfg, s.cutStuck)
	}
	s.unknown = s.deny("unknown", &wire.Status{Class: wire.Errno, Errno: syscall.ENOSYS, Text: "unknown method"})
	s.nested = s.deny("nested", &wire.Status{Class: wire.Broken, Errno: syscall.ELOOP, Text: "nodes call each other in a circle"})
	return s
}

// deny returns a method that answers everything with st.
func (s *Server) deny(name string, st *wire.Status) *method {
	return &method{
		name: name, inline: true, stats: s.stats.method(name),
		handle: func(context.Context, []byte, *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error) {
			return nil, nil, st
		},
	}
}

// MethodInfo describes a method that a server answers.
type MethodInfo struct {
	ID   uint16
	Name string
	Bulk bool // frames carry bodies
}

// Methods returns the server's methods by ID.
func (s *Server) Methods() []MethodInfo {
	var all []MethodInfo
	for _, m := range s.methods {
		all = append(all, MethodInfo{ID: m.id, Name: m.name, Bulk: m.bulk})
	}
	slices.SortFunc(all, func(a, b MethodInfo) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// Serve answers the connections that l yields until ctx ends. It then tells clients to go elsewhere, lets the calls in
// progress end, and returns nil when all are answered. Their contexts end after 5 s; it is an error if handlers are still at
// work 2 s later. l stays open, and is the caller's to close.
func (s *Server) Serve(ctx context.Context, l transport.Listener) error {
	hard, abort := context.WithCancel(context.WithoutCancel(ctx))
	defer abort()
	var conns sync.WaitGroup
	soft, drain := context.WithCancel(ctx)
	defer drain()
	err := s.accept(soft, hard, l, &conns)
	drain()
	ended := make(chan struct{})
	go func() { conns.Wait(); close(ended) }()
	select {
	case <-ended:
		return err
	case <-time.After(drainTime):
	}
	abort()
	select {
	case <-ended:
		return err
	case <-time.After(abortTime):
		return errors.Join(err, fmt.Errorf("stop serving %s: calls still run after %v", l.Addr(), drainTime+abortTime))
	}
}

// accept serves each connection in conns. It returns nil when soft has ended.
func (s *Server) accept(soft, hard context.Context, l transport.Listener, conns *sync.WaitGroup) error {
	for {
		tc, err := l.Accept(soft)
		var refused *transport.Refusal
		switch {
		case errors.As(err, &refused):
			s.refuse(refused.Peer, refused.Err)
			continue
		case err != nil && soft.Err() != nil:
			return nil
		case err != nil:
			return fmt.Errorf("accept on %s: %w", l.Addr(), err)
		}
		if s.open.Add(1) > int64(s.cfg.MaxConns) {
			s.refuse(tc.RemoteAddr(), errBusy)
			conns.Go(func() { s.turnAway(tc) })
			continue
		}
		conns.Go(func() { s.serve(soft, hard, tc) })
	}
}

var errBusy = errors.New("too many connections")

// turnAway tells a client that there is no room for it.
func (s *Server) turnAway(tc transport.Conn) {
	defer s.open.Add(-1)
	defer tc.Close()
	if err := tc.Send([]byte{byte(kindBusy)}); err != nil {
		s.cfg.Log.Debug("busy client not told", zap.String("peer", tc.RemoteAddr()), zap.Error(err))
	}
}

// refuse counts a peer that was turned away, or that was cut off for what it sent.
func (s *Server) refuse(peer string, err error) {
	reason := s.conns.refuse(err)
	s.cfg.Zones.Refuse(routeName, peer, reason)
	s.cfg.Log.Warn("peer refused", zap.String("peer", peer), zap.String("reason", reason), zap.Error(err))
}
