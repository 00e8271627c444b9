package rpc_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

// slowLink gives each frame with a body two seconds on its connection, during which no other frame is sent.
type slowLink struct {
	transport.Transport
	dials atomic.Int32
	drops atomic.Bool // all that the client sends is lost, but dials succeed
}

type linkConn struct {
	transport.Conn
	link *slowLink
	turn chan struct{}
}

func (l *slowLink) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	l.dials.Add(1)
	c, err := l.Transport.Dial(ctx, addr)
	return &linkConn{c, l, make(chan struct{}, 1)}, err
}

func (c *linkConn) Send(head []byte, body ...[]byte) error {
	if c.link.drops.Load() {
		return nil
	}
	c.turn <- struct{}{}
	defer func() { <-c.turn }()
	if len(body) > 0 {
		time.Sleep(2 * time.Second)
	}
	return c.Conn.Send(head, body...)
}

func TestBulkCallsGoByProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 10 * time.Second
		network := loopback.New(loopback.Config{})
		h, _ := startBlockedAt(t, network, rpc.ServerConfig{})
		link := &slowLink{Transport: network.Node("client")}
		c := rpc.NewClient(rpc.ClientConfig{Transport: link, Timeout: timeout, SlowTimeout: time.Hour})
		defer c.Close()

		// The queue takes several timeouts to drain, while small calls get through on another connection.
		ctx, stop := context.WithCancel(t.Context())
		var small, large sync.WaitGroup
		small.Go(func() {
			for backoff.Sleep(ctx, 100*time.Millisecond) {
				_, _ = rpc.Call(ctx, c, h.addr, echo, &text{})
			}
		})
		const calls = 200
		var failed atomic.Int32
		body := [][]byte{make([]byte, 32<<10)}
		for range calls {
			large.Go(func() {
				if _, _, err := rpc.CallBulk(ctx, c, h.addr, echo, &text{}, body, nil); err != nil {
					failed.Add(1)
				}
			})
		}
		large.Wait()
		stop()
		small.Wait()
		if failed.Load() > 0 || link.dials.Load() > calls/10 {
			t.Errorf("%d of %d calls have failed, with %d dials", failed.Load(), calls, link.dials.Load())
		}

		expectFailure := func(what string, limit time.Duration) {
			start := time.Now()
			_, _, err := rpc.CallBulk(t.Context(), c, h.addr, block, &text{}, nil, nil)
			if !errors.Is(err, rpc.ErrUnknown) || time.Since(start) > limit {
				t.Errorf("%s: %v after %v, want an unknown outcome within %v", what, err, time.Since(start), limit)
			}
		}
		expectFailure("stuck handler", c.HandlerTimeout())
		link.drops.Store(true)
		expectFailure("broken connection", timeout+time.Second)
		link.drops.Store(false)
		time.AfterFunc(time.Second, func() { network.Isolate("node") })
		expectFailure("dead node", 5*time.Second)
	})
}

// narrowLink takes bodyTime for each body in either direction.
type narrowLink struct {
	transport.Transport
	gated atomic.Bool // dials hang
}

const bodyTime = 20 * time.Second

type narrowConn struct {
	transport.Conn
	turn chan struct{}
}

func (l *narrowLink) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	if l.gated.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	c, err := l.Transport.Dial(ctx, addr)
	return narrowConn{c, make(chan struct{}, 1)}, err
}

func (c narrowConn) Send(head []byte, body ...[]byte) error {
	c.turn <- struct{}{}
	defer func() { <-c.turn }()
	if transport.BodyLen(body) > 0 {
		time.Sleep(bodyTime)
	}
	return c.Conn.Send(head, body...)
}

func (c narrowConn) Recv(alloc transport.BodyAllocator) (head, body []byte, err error) {
	head, body, err = c.Conn.Recv(alloc)
	if len(body) > 0 {
		time.Sleep(bodyTime)
	}
	return head, body, err
}

func TestSlowBodyKeepsConnection(t *testing.T) {
	buf := make([]byte, 256<<10)
	serve := func(_ context.Context, r *text, _ *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
		return r, bufpool.Get(len(buf)), nil
	}
	for _, tt := range []struct {
		name  string
		out   [][]byte
		cause error
		conns int
	}{
		{"read", nil, nil, 1},
		{"write", [][]byte{buf}, nil, 1},
		{"unneeded", nil, rpc.ErrUnneeded, 1},
		{"canceled", nil, context.Canceled, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				link := &narrowLink{Transport: loopback.New(loopback.Config{}).Node("node")}
				reg := prometheus.NewPedanticRegistry()
				cfg := rpc.ServerConfig{Registerer: reg}
				h := start(t, link, cfg, func(s *rpc.Server) { rpc.HandleBulk(s, store, serve) })
				c := rpc.NewClient(rpc.ClientConfig{Transport: link, Timeout: bodyTime / 2, SlowTimeout: time.Hour})
				defer c.Close()

				ctx, cancel := context.WithCancelCause(t.Context())
				defer cancel(nil)
				if tt.cause != nil {
					time.AfterFunc(time.Second, func() { cancel(tt.cause) })
				}
				if _, _, err := rpc.CallBulk(ctx, c, h.addr, store, &text{}, tt.out, buf); err != nil {
					t.Error(err)
				}
				synctest.Wait()
				expectMetric(t, reg, `benchfs_rpc_connections`, tt.conns)
			})
		})
	}
}

func TestSlowDialToDeliveringNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		link := &narrowLink{Transport: loopback.New(loopback.Config{}).Node("node")}
		h := start(t, link, rpc.ServerConfig{}, serveEcho)
		var dialer sync.WaitGroup
		defer dialer.Wait()
		for i := range 100 {
			if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); err != nil {
				t.Fatal(err)
			}
			if i == 0 {
				link.gated.Store(true)
				dialer.Go(func() { _, _, _ = rpc.CallBulk(t.Context(), h.client, h.addr, echo, &text{}, nil, nil) })
			}
			if h.client.Unreachable(h.addr) {
				t.Fatalf("unreachable after %d responses", i+1)
			}
			time.Sleep(70 * time.Millisecond)
		}
	})
}

// A call is stuck, while another is made each second.
func TestMetadataCallsGoByProgress(t *testing.T) {
	for _, tt := range []struct {
		name  string
		stuck uint16
		other uint16
		later error // the other's result after 20 s
		want  time.Duration
	}{
		{"renewal", wire.KeepAlive.ID, wire.Stream.ID, nil, 10 * time.Second},
		{"errno", wire.Lookup.ID, wire.Stream.ID, syscall.ENOENT, 50 * time.Second},
		{"serving", wire.Lookup.ID, wire.Stream.ID, nil, 50 * time.Second},
		{"only chunks", wire.Lookup.ID, wire.ReadChunk.ID, nil, 10 * time.Second},
		{"failing", wire.Lookup.ID, wire.Stream.ID, wire.Busy("hung"), 30 * time.Second},
		{"deposed", wire.Lookup.ID, wire.Stream.ID, wire.NotLeader(""), 21 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			stuck := wire.Method[text, text]{ID: tt.stuck, Name: "stuck"}
			other := wire.Method[text, text]{ID: tt.other, Name: "other"}
			began := time.Now()
			node := loopback.New(loopback.Config{}).Node("node")
			h := start(t, node, rpc.ServerConfig{}, func(s *rpc.Server) {
				rpc.Handle(s, stuck, func(_ context.Context, r *text) (*text, error) {
					<-t.Context().Done()
					return r, nil
				})
				rpc.Handle(s, other, func(_ context.Context, r *text) (*text, error) {
					if time.Since(began) > 20500*time.Millisecond {
						return r, tt.later
					}
					return r, nil
				})
			})
			c := rpc.NewClient(rpc.ClientConfig{Transport: node, Timeout: 10 * time.Second, SlowTimeout: time.Hour})
			defer c.Close()
			var others sync.WaitGroup
			defer others.Wait()
			others.Go(func() {
				for range 60 {
					time.Sleep(time.Second)
					_, _ = rpc.Call(t.Context(), c, h.addr, other, &text{})
				}
			})

			_, err := rpc.Call(t.Context(), c, h.addr, stuck, &text{})
			if took := time.Since(began); !errors.Is(err, rpc.ErrUnknown) || took.Truncate(time.Second) != tt.want {
				t.Errorf("%s: %v after %v, want an unknown outcome after %v", tt.name, err, took, tt.want)
			}
		})
	}
}

// A caller is in the middle of reading its own reply when its first deadline passes.
func TestSlowMetadataReplyKeepsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := wire.Method[text, text]{ID: wire.ReadDir.ID, Name: "slow"}
		other := wire.Method[text, text]{ID: wire.Lookup.ID, Name: "other"}
		link := &lateLink{Transport: loopback.New(loopback.Config{}).Node("node")}
		reg := prometheus.NewPedanticRegistry()
		h := start(t, link, rpc.ServerConfig{Registerer: reg}, func(s *rpc.Server) {
			rpc.Handle(s, other, func(_ context.Context, r *text) (*text, error) { return r, nil })
			rpc.Handle(s, slow, func(_ context.Context, r *text) (*text, error) {
				time.Sleep(9200 * time.Millisecond)
				link.late.Store(true)
				return r, nil
			})
		})
		c := rpc.NewClient(rpc.ClientConfig{Transport: link, Timeout: 10 * time.Second, SlowTimeout: time.Hour})
		defer c.Close()
		time.AfterFunc(8*time.Second, func() { _, _ = rpc.Call(t.Context(), c, h.addr, other, &text{}) })

		if _, err := rpc.Call(t.Context(), c, h.addr, slow, &text{}); err != nil {
			t.Error(err)
		}
		synctest.Wait()
		expectMetric(t, reg, `benchfs_rpc_connections`, 1)
	})
}

type lateLink struct {
	transport.Transport
	late atomic.Bool // the client needs three seconds to read the next frame
}

type lateConn struct {
	transport.Conn
	link *lateLink
}

func (l *lateLink) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	c, err := l.Transport.Dial(ctx, addr)
	return lateConn{c, l}, err
}

func (c lateConn) Recv(alloc transport.BodyAllocator) (head, body []byte, err error) {
	head, body, err = c.Conn.Recv(alloc)
	if c.link.late.Swap(false) {
		time.Sleep(3 * time.Second)
	}
	return head, body, err
}

// The server has memory for one request, and each client waits for it on a connection of its own.
func TestBackpressureGoesByProgress(t *testing.T) {
	const clients = 8
	for diskTime, want := range map[time.Duration]int32{4 * time.Second: 0, 40 * time.Second: clients - 1} {
		synctest.Test(t, func(t *testing.T) {
			write := func(ctx context.Context, r *text, _ *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
				backoff.Sleep(ctx, diskTime)
				return r, nil, nil
			}
			body := [][]byte{make([]byte, 1024)}
			node := loopback.New(loopback.Config{}).Node("node")
			cfg := rpc.ServerConfig{BodyBytes: 1024}
			h := start(t, node, cfg, func(s *rpc.Server) { rpc.HandleBulk(s, store, write) })
			var calls sync.WaitGroup
			var failed atomic.Int32
			for range clients {
				calls.Go(func() {
					c := rpc.NewClient(rpc.ClientConfig{Transport: node, SlowTimeout: time.Hour})
					defer c.Close()
					if _, _, err := rpc.CallBulk(t.Context(), c, h.addr, store, &text{}, body, nil); err != nil {
						failed.Add(1)
					}
				})
			}
			calls.Wait()
			if failed.Load() != want {
				t.Errorf("%d calls have failed at %v per write, want %d", failed.Load(), diskTime, want)
			}
		})
	}
}

func TestTimeoutExposesBrokenConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		link := &slowLink{Transport: loopback.New(loopback.Config{}).Node("node")}
		reg := prometheus.NewPedanticRegistry()
		h := start(t, link, rpc.ServerConfig{Registerer: reg}, serveEcho)
		link.drops.Store(true)
		if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); !errors.Is(err, rpc.ErrUnknown) {
			t.Errorf("Call = %v, want an unknown outcome", err)
		}
		synctest.Sleep(time.Second)
		expectMetric(t, reg, `benchfs_rpc_connections`, 0)
	})
}
