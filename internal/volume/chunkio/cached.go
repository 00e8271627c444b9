package chunkio

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ReadCached attempts a short-circuit read of attached data from the cache of the node with this address and instance
// ID, and reports whether it has filled p. If not, the caller must send req as an RPC.
//
// On one node, four readers of files of 32 MiB took 1.4 times as long without it, with cold page caches.
func (c *Client) ReadCached(
	ctx context.Context, addr string, instance uint64, req *wire.ReadSourceRequest, p []byte,
) bool {
	// Each read costs a request for its location, by which the node also counts hits. A small one gains nothing then.
	if c.cfg.Restricted || len(p) < shortcircuit.DirectBytes {
		return false
	}
	peer := c.shortCircuit.peer(instance, dialWait)
	if peer == nil {
		return false
	}
	r, err := rpc.Call(ctx, c.cluster.RPC, addr, wire.LocateSource, req)
	if err != nil || len(r.Location.Runs) == 0 {
		return false
	}

	// Another node can fetch the data again, so a hung disk is not waited for. The number of a cache's file is unique
	// on its node, and needs no target.
	mode := shortcircuit.Mode{Once: !r.Hot, Interruptible: true, TimeDisk: c.cluster.DiskTimer()}
	stamp := shortcircuit.Stamp{Key: r.Key, Epoch: r.MapEpoch, Count: r.Count}
	n, err := peer.Read(ctx, 0, shortcircuit.CachedBlobs, stamp, &r.Location, p, int64(req.Off), mode)
	if errors.Is(err, shortcircuit.ErrDisconnected) {
		c.shortCircuit.dropPeer(instance, peer)
	}
	if err != nil || n != len(p) {
		return false
	}
	c.localBytes.Add(uint64(n))
	return true
}
