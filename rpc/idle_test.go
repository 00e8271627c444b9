package rpc_test

import (
	"bytes"
	"context"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestIdleConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, reg := loopback.New(loopback.Config{}), prometheus.NewPedanticRegistry()
		h, b := startBlockedAt(t, n, rpc.ServerConfig{IdleTimeout: time.Second, Registerer: reg})
		time.AfterFunc(15*time.Second, func() { close(b.release) })
		for i := range 5 { // neither a long call nor short pauses count as idle
			if _, err := rpc.Call(t.Context(), h.client, h.addr, block, &text{}); err != nil {
				t.Fatalf("call %d: %v", i, err)
			}
			time.Sleep(900 * time.Millisecond)
		}
		expectMetric(t, reg, `benchfs_rpc_connections_total`, 1)
		time.Sleep(2 * time.Second)
		expectMetric(t, reg, `benchfs_rpc_connections`, 0)

		c := dialRaw(t, n.Node("stubborn"), h.addr)
		expect := func(kind byte) {
			t.Helper()
			if got, _, err := c.Recv(discard); err != nil || !bytes.HasPrefix(got, []byte{kind}) {
				t.Fatalf("frame % x, %v, want kind %d", got, err, kind)
			}
		}
		expect(drain)
		if err := c.Send(head(&text{}, call, 1, 0x7001, 0, 0)); err != nil {
			t.Fatal(err)
		}
		expect(reply) // the call has crossed the notification
		expect(drain)
		if got, _, err := c.Recv(discard); err == nil {
			t.Errorf("frame % x, want the connection closed", got)
		}
	})
}

// Calls that coincide with the closing of an idle connection succeed, and run once.
func TestCallsRaceWithIdleClose(t *testing.T) {
	const idle, reconnects = 100 * time.Microsecond, 300
	var made, served atomic.Int64
	var conns sync.Map
	var opened atomic.Int64
	count := func(ctx context.Context, r *text, _ *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
		if _, known := conns.LoadOrStore(rpc.PeerOf(ctx).Addr, nil); !known {
			opened.Add(1)
		}
		served.Add(1)
		return r, nil, nil
	}
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{IdleTimeout: idle}, func(s *rpc.Server) {
		rpc.HandleBulk(s, store, count)
	})
	var callers sync.WaitGroup
	for range 3 {
		callers.Go(func() {
			for body := make([]byte, 64<<10); opened.Load() < reconnects && !t.Failed(); made.Add(1) {
				if _, _, err := rpc.CallBulk(t.Context(), h.client, h.addr, store, &text{},
					[][]byte{body[:rand.N(len(body))]}, nil); err != nil {
					t.Error(err)
				}
				time.Sleep(rand.N(50 * idle))
			}
		})
	}
	callers.Wait()
	if served.Load() != made.Load() {
		t.Errorf("%d calls ran %d times", made.Load(), served.Load())
	}
}

// Only a client that makes many calls beside a long one gets a second control connection, until it slows down.
func TestSecondControlConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewPedanticRegistry()
		h, b := startBlocked(t, rpc.ServerConfig{IdleTimeout: time.Second, Registerer: reg})
		defer close(b.release)
		go rpc.Call(t.Context(), h.client, h.addr, block, &text{})
		for _, conns := range []int{1, 2, 1} {
			for range 200 {
				time.Sleep(map[int]time.Duration{1: 20 * time.Millisecond, 2: time.Millisecond}[conns])
				if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); err != nil {
					t.Fatal(err)
				}
			}
			expectMetric(t, reg, `benchfs_rpc_connections`, conns)
		}
	})
}

// pacedTransport dials connections that send one frame per sendTime, as if a core were their limit.
type pacedTransport struct{ transport.Transport }

const sendTime = 10 * time.Millisecond

func (s pacedTransport) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	c, err := s.Transport.Dial(ctx, addr)
	return pacedConn{c, make(chan bool, 1)}, err
}

type pacedConn struct {
	transport.Conn
	core chan bool
}

func (c pacedConn) Queue(head []byte, body ...[]byte) error { return c.Send(head, body...) }

func (c pacedConn) Send(head []byte, body ...[]byte) error {
	c.core <- true
	time.Sleep(sendTime)
	<-c.core
	return c.Conn.Send(head, body...)
}

// Large calls get through in proportion to the CPUs, and their connections close when the load ends.
func TestBulkConnectionsGrowWithLoad(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(0))
	for _, tt := range []struct{ cpus, bytes, conns int }{{2, 256 << 10, 2}, {32, 256 << 10, 8}, {32, 4096, 2}} {
		runtime.GOMAXPROCS(tt.cpus)
		synctest.Test(t, func(t *testing.T) {
			serve := func(_ context.Context, r *text, _ *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
				return r, nil, nil
			}
			reg := prometheus.NewPedanticRegistry()
			cfg := rpc.ServerConfig{IdleTimeout: time.Minute, Registerer: reg}
			network := pacedTransport{loopback.New(loopback.Config{}).Node("node")}
			h := start(t, network, cfg, func(s *rpc.Server) { rpc.HandleBulk(s, store, serve) })

			const calls = 16
			begin := time.Now()
			var callers sync.WaitGroup
			for range calls {
				callers.Go(func() {
					in := make([]byte, tt.bytes)
					_, _, err := rpc.CallBulk(t.Context(), h.client, h.addr, store, &text{}, nil, in)
					if err != nil {
						t.Error(err)
					}
				})
				synctest.Wait()
			}
			callers.Wait()
			if got := int(time.Since(begin) / sendTime); got != calls/tt.conns {
				t.Errorf("%+v: %d calls took %d rounds", tt, calls, got)
			}
			expectMetric(t, reg, `benchfs_rpc_connections`, tt.conns)
			time.Sleep(3 * time.Minute)
			expectMetric(t, reg, `benchfs_rpc_connections`, 0)
		})
	}
}
