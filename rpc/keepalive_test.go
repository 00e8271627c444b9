package rpc_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

// A slow server is not mistaken for a dead one, even if it has stopped reading the connection.
func TestKeepaliveToleratesSlowServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := func(_ context.Context, r *text) (*text, error) {
			time.Sleep(15 * time.Second)
			return r, nil
		}
		h := start(t, loopback.New(loopback.Config{}).Node("server"), rpc.ServerConfig{}, func(s *rpc.Server) {
			rpc.Handle(s, echo, slow)
			rpc.Handle(s, quick, slow, rpc.Inline)
		})
		_, onWorker := rpc.Call(t.Context(), h.client, h.addr, echo, &text{})
		_, onReader := rpc.Call(t.Context(), h.client, h.addr, quick, &text{})
		if err := errors.Join(onWorker, onReader); err != nil {
			t.Error(err)
		}
	})
}

func TestKeepaliveDetectsSilentServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := loopback.New(loopback.Config{})
		h := start(t, network.Node("server"), rpc.ServerConfig{}, serveEcho)
		c := rpc.NewClient(rpc.ClientConfig{Transport: network.Node("client")})
		defer c.Close()
		expect := func(want error, limit time.Duration) {
			t.Helper()
			start := time.Now()
			_, err := rpc.Call(t.Context(), c, h.addr, echo, &text{})
			if !errors.Is(err, want) || time.Since(start) > limit || c.Unreachable(h.addr) != (want != nil) {
				t.Errorf("Call = %v after %v, unreachable %t; want %v within %v",
					err, time.Since(start), c.Unreachable(h.addr), want, limit)
			}
		}
		expect(nil, 0)
		network.Isolate("server")
		expect(rpc.ErrUnknown, 4*time.Second)
		expect(rpc.ErrUnavailable, time.Second)
		network.Heal()
		expect(nil, 0)
	})
}

// slowDialer counts its dials, which take longer than a call waits.
type slowDialer struct {
	transport.Transport
	dials atomic.Int32
}

func (s *slowDialer) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	s.dials.Add(1)
	time.Sleep(4 * time.Second)
	return s.Transport.Dial(ctx, addr)
}

func TestSlowPeerGetsOneHandshake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := loopback.New(loopback.Config{})
		h := start(t, network.Node("server"), rpc.ServerConfig{}, serveEcho)
		slow := &slowDialer{Transport: network.Node("client")}
		c := rpc.NewClient(rpc.ClientConfig{Transport: slow})
		defer c.Close()
		for range 3 {
			c.Reconnect(t.Context(), h.addr)
			time.Sleep(time.Second)
		}
		time.Sleep(2 * time.Second)
		if _, err := rpc.Call(t.Context(), c, h.addr, echo, &text{}); err != nil {
			t.Errorf("Call = %v", err)
		}
		if slow.dials.Load() != 1 || c.Unreachable(h.addr) {
			t.Errorf("%d dials, unreachable %t; want 1, false", slow.dials.Load(), c.Unreachable(h.addr))
		}
	})
}
