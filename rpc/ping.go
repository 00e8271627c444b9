package rpc

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SendPings pings the node at addr as specified by r and returns the round-trip times.
func SendPings(ctx context.Context, c *Client, addr string, r *wire.PingPeerRequest) (*wire.PingPeerReply, error) {
	buf := bufpool.Get(r.Bytes)
	defer buf.Release()

	// A pooled buffer may still hold file data, which must not be sent.
	clear(buf.B)
	var data [][]byte
	if r.Bytes > 0 {
		data = [][]byte{buf.B}
	}

	// Depth goroutines draw numbers from one counter, which keeps that many pings in flight until the end. Each
	// number has its own element of Times, so no lock is needed. The first error cancels the rest.
	reply := &wire.PingPeerReply{Times: make([]int64, r.Count)}
	var next atomic.Int64
	g, ctx := errgroup.WithContext(ctx)
	start := time.Now()
	for range min(r.Depth, r.Count) {
		g.Go(func() error {
			for i := next.Add(1) - 1; i < int64(r.Count); i = next.Add(1) - 1 {
				sent := time.Now()

				// CallBulk is used even without a payload, so that the pings measure the connections that file data
				// takes.
				if _, _, err := CallBulk(ctx, c, addr, wire.Ping, &wire.PingRequest{}, data, nil); err != nil {
					return err
				}
				reply.Times[i] = int64(time.Since(sent))
			}
			return nil
		})
	}
	err := g.Wait()
	reply.Elapsed = int64(time.Since(start))
	return reply, err
}
