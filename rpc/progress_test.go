package rpc_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/rpc"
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
		c := rpc.NewClient(rpc.ClientConfig{Transport: link, Timeout: timeout, BulkTimeout: time.Hour})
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
		expectFailure("stuck handler", timeout)
		link.drops.Store(true)
		expectFailure("broken connection", timeout+time.Second)
		link.drops.Store(false)
		time.AfterFunc(time.Second, func() { network.Isolate("node") })
		expectFailure("dead node", 5*time.Second)
	})
}
