package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestStalledHandshakeIsRecognized(t *testing.T) {
	// The kernel accepts connections for a listener whose process never does.
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	_, err = tcp.New(tcp.Config{HandshakeTimeout: time.Second}).Dial(t.Context(), l.Addr().String())
	if !errors.Is(err, transport.ErrSlowHandshake) || !isTimeout(err) {
		t.Fatalf("the dial returned %v, want a timeout of the handshake", err)
	}
}

// stallingTransport lets each dial run into its timeout.
type stallingTransport struct {
	transport.Transport
	err   error
	dials atomic.Int64 // under way
}

func (s *stallingTransport) Dial(ctx context.Context, _ string) (transport.Conn, error) {
	s.dials.Add(1)
	defer s.dials.Add(-1)
	<-ctx.Done()
	return nil, s.err
}

func TestRedialsTakeTurns(t *testing.T) {
	const peers = 10
	for failure, redials := range map[error]int64{
		transport.ErrSlowHandshake: maxRedials,
		transport.ErrBusy:          maxRedials,
		context.DeadlineExceeded:   peers,
	} {
		synctest.Test(t, func(t *testing.T) {
			stalling := &stallingTransport{err: failure}
			c := NewClient(ClientConfig{Transport: stalling})
			defer c.Close()

			for attempt, want := range []int64{peers, redials} {
				var dials sync.WaitGroup
				for i := range peers {
					dials.Go(func() { _, _, _ = c.dialCurrentRoute(fmt.Sprint(i), false) })
				}
				synctest.Wait()
				if got := stalling.dials.Load(); got != want {
					t.Errorf("%v: attempt %d has %d dials under way, want %d", failure, attempt, got, want)
				}
				dials.Wait()
			}
		})
	}
}
