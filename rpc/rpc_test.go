package rpc_test

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// text is a test message holding one string.
type text struct{ S string }

func (t *text) Code(c *codec.Coder) { c.String(&t.S) }

var (
	echo  = wire.Method[text, text]{ID: 0x7001, Name: "test.echo"}
	quick = wire.Method[text, text]{ID: 0x7002, Name: "test.quick"}
	block = wire.Method[text, text]{ID: 0x7003, Name: "test.block"}
	store = wire.Method[text, text]{ID: 0x7004, Name: "test.store"}
)

// harness is a running server and a client.
type harness struct {
	*rpc.Server
	client *rpc.Client
	addr   string
	stop   func() error // stops the server and returns the error of Serve
}

// start runs a server until the test ends. add registers its handlers.
func start(t testing.TB, tr transport.Transport, cfg rpc.ServerConfig, add func(*rpc.Server)) *harness {
	return serveAt(t, tr, "127.0.0.1:0", cfg, add)
}

func serveAt(t testing.TB, tr transport.Transport, addr string, cfg rpc.ServerConfig, add func(*rpc.Server)) *harness {
	t.Helper()
	l, err := tr.Listen(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	h := &harness{Server: rpc.NewServer(cfg), addr: l.Addr()}
	add(h.Server)
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	go func() { served <- h.Serve(ctx, l) }()
	h.stop = sync.OnceValue(func() error {
		cancel()
		defer l.Close()
		return <-served
	})
	h.client = rpc.NewClient(rpc.ClientConfig{Transport: tr, Timeout: 20 * time.Second})
	t.Cleanup(func() {
		h.client.Close()
		if err := h.stop(); err != nil && !errors.Is(err, transport.ErrClosed) { // a test may have killed the node
			t.Errorf("Serve: %v", err)
		}
	})
	return h
}

func serveEcho(s *rpc.Server) {
	same := func(_ context.Context, r *text) (*text, error) { return r, nil }
	rpc.Handle(s, echo, same)
	rpc.Handle(s, quick, same, rpc.Inline)
	rpc.HandleBulk(s, store, func(_ context.Context, r *text, body *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
		if body != nil {
			body.Retain()
		}
		return r, body, nil
	})
}

func TestCall(t *testing.T) {
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, serveEcho)
	for _, m := range []wire.Method[text, text]{echo, quick} {
		got, err := rpc.Call(t.Context(), h.client, h.addr, m, &text{"hello"})
		if err != nil || got.S != "hello" {
			t.Errorf("%s = %v, %v, want hello", m.Name, got, err)
		}
	}
}

// TestCallBulk echoes bodies of various sizes concurrently and checks for buffer leaks.
func TestCallBulk(t *testing.T) {
	_, before := bufpool.Stats()
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, serveEcho)
	var calls sync.WaitGroup
	for _, n := range []int{0, 1, 4096, 100_000, 5 << 20} {
		for range 4 {
			calls.Go(func() {
				out := bytes.Repeat([]byte("bulk"), n/4+1)[:n]
				in := make([]byte, n+3)
				_, got, err := rpc.CallBulk(t.Context(), h.client, h.addr, store, &text{},
					[][]byte{out[:n/3], out[n/3:]}, in)
				if err != nil || got != n || !bytes.Equal(in[:got], out) {
					t.Errorf("sent %d bytes, received %d, %v", n, got, err)
				}
			})
		}
	}
	calls.Wait()
	h.client.Close()
	if err := h.stop(); err != nil {
		t.Fatal(err)
	}
	if _, after := bufpool.Stats(); after != before {
		t.Errorf("leaked %d bytes of pooled buffers", after-before)
	}
}

// offloadSpy records whether any connection may use RDMA.
type offloadSpy struct {
	transport.Transport
	allowed atomic.Bool
}

func (s *offloadSpy) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	s.allowed.CompareAndSwap(false, transport.IsOffloadAllowed(ctx))
	return s.Transport.Dial(ctx, addr)
}

func TestConfidentialBodyIsNotOffloaded(t *testing.T) {
	spy := &offloadSpy{Transport: tcp.New(tcp.Config{})}
	h, m, body := start(t, spy, rpc.ServerConfig{}, serveEcho), store, make([]byte, 1<<20)
	for _, m.Confidential = range []bool{true, false} {
		_, _, err := rpc.CallBulk(t.Context(), h.client, h.addr, m, &text{}, [][]byte{body}, bytes.Clone(body))
		if got := spy.allowed.Load(); err != nil || got == m.Confidential {
			t.Errorf("confidential = %t: offloaded = %t, %v", m.Confidential, got, err)
		}
	}
}

// TestEager checks that an Eager handler is rerun when it would block or makes a nested call.
func TestEager(t *testing.T) {
	var tries atomic.Int32
	other := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, serveEcho)
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, func(s *rpc.Server) {
		rpc.Handle(s, echo, func(ctx context.Context, r *text) (*text, error) {
			tries.Add(1)
			switch r.S {
			case "wait":
				if err := rpc.MayWait(ctx); err != nil {
					return nil, err
				}
			case "call":
				return rpc.Call(ctx, other.client, other.addr, echo, r)
			}
			return r, nil
		}, rpc.Eager)
	})
	for _, tt := range []struct {
		request string
		tries   int32
	}{{"quick", 1}, {"wait", 2}, {"call", 2}} {
		tries.Store(0)
		r, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{tt.request})
		if err != nil || r.S != tt.request || tries.Load() != tt.tries {
			t.Errorf("%s = %v, %v after %d tries, want %d", tt.request, r, err, tries.Load(), tt.tries)
		}
	}
}

func TestDuplicateMethodPanics(t *testing.T) {
	s := rpc.NewServer(rpc.ServerConfig{})
	serveEcho(s)
	defer func() {
		if recover() == nil {
			t.Error("registering a duplicate method ID did not panic")
		}
	}()
	serveEcho(s)
}

// TestFullPipes checks for deadlock when the socket buffers fill in both directions. The handler is
// inline, so the server cannot read while it writes.
func TestFullPipes(t *testing.T) {
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, func(s *rpc.Server) {
		rpc.HandleBulk(s, store,
			func(_ context.Context, r *text, body *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
				return r, body.Retain(), nil
			}, rpc.Inline)
	})
	var calls sync.WaitGroup
	data := bytes.Repeat([]byte("full"), 8000)
	for range 250 {
		calls.Go(func() {
			in := make([]byte, len(data))
			for range 8 {
				if _, n, err := rpc.CallBulk(t.Context(), h.client, h.addr, store, &text{}, [][]byte{data},
					in); err != nil || n != len(data) {
					t.Errorf("%d bytes, %v", n, err)
					return
				}
			}
		})
	}
	calls.Wait()
}
