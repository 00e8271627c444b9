package route

import (
	"context"
	"errors"
	"hash/crc32"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// cacheTimeout is short, because the leader can always respond in place of a cache that hangs.
	cacheTimeout = timing.AttemptTimeout / 10
	// cacheRetryDelay is how long a node that has not responded is left out. By then the cluster map usually shows
	// that it is down.
	cacheRetryDelay = 3 * timing.AttemptTimeout
)

// NodeCaches is a client's state for using the nodes' metadata caches. Nothing invalidates those caches. Instead, the
// client remembers when it last changed anything, and accepts only entries that a node has fetched since. That covers
// indirect effects too, such as those of renaming a parent directory. It is safe for concurrent use.
type NodeCaches struct {
	mu        sync.Mutex
	notBefore time.Time            // entries that were fetched earlier are unacceptable
	failedAt  map[string]time.Time // by address
}

// Invalidate makes this client reject everything that the nodes have cached so far.
func (n *NodeCaches) Invalidate() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.notBefore = time.Now()
}

// NotBefore returns the time at which the oldest acceptable entry was fetched.
func (n *NodeCaches) NotBefore() time.Time {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.notBefore
}

// SetNotBefore makes this client accept the entries that were fetched after t. It must precede the client's first
// change, which those entries might lack.
func (n *NodeCaches) SetNotBefore(t time.Time) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.notBefore = t
}

// pickNode returns the node that caches a path, or "" if there is none. All clients choose alike, so the leader is
// asked once per path, and the capacities of the caches add up. The leader itself is the last choice.
func (n *NodeCaches) pickNode(online []string, leader string, at command.At, now time.Time) string {
	if len(online) > 1 {
		online = slices.DeleteFunc(slices.Clone(online), func(addr string) bool { return addr == leader })
	}
	hash := uint64(crc32.ChecksumIEEE([]byte(at.Path))) + uint64(at.Dir)
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range online {
		addr := online[(hash+uint64(i))%uint64(len(online))]
		if now.Sub(n.failedAt[addr]) > cacheRetryDelay {
			return addr
		}
	}
	return ""
}

func (n *NodeCaches) recordFailure(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.failedAt[addr] = time.Now()
}

// AcceptEarlierEntries makes a new client accept entries from before it connected, back to the last change by any
// client that is not a mount. A series of short-lived clients thus shares entries, and still sees its own changes.
// It must precede all other use of c.
func (c *Cluster) AcceptEarlierEntries(ctx context.Context) error {
	r, err := CallLeader(ctx, c, wire.LastChange, &wire.Empty{})
	if err != nil {
		return err
	}
	c.Caches.SetNotBefore(time.Now().Add(-r.Age))
	return nil
}

// LookupCached sends req to a node's metadata cache, and accepts an entry that was fetched after notBefore. offloaded
// reports that the leader had no part in the reply. If the reply and the error are both nil, the caller must ask the
// leader.
func (c *Cluster) LookupCached(
	ctx context.Context, req wire.LookupRequest, notBefore time.Time,
) (_ *wire.LookupReply, offloaded bool, _ error) {
	c.mu.Lock()
	leader := c.leader
	c.mu.Unlock()
	addr := c.Caches.pickNode(c.View().online, leader, req.At, time.Now())
	if addr == "" {
		return nil, false, nil
	}

	// An age needs no synchronized clocks, and a delay on the way only makes it stricter. One percent is taken off in
	// case the node's clock runs slower than ours.
	age := time.Since(notBefore)
	req.MaxAge = age - age/100
	req.Cached = true
	attemptCtx, cancel := context.WithTimeout(ctx, cacheTimeout)
	defer cancel()
	r, err := rpc.Call(attemptCtx, c.RPC, addr, wire.Lookup, &req)
	if err == nil {
		return r, r.Age > 0 && addr != leader, nil
	}

	// Only an errno says something about the file.
	if status, ok := errors.AsType[*wire.Status](err); ok && status.Class == wire.Errno {
		return nil, false, err
	}
	if class := Classify(err); class != Busy && class != Redirect && ctx.Err() == nil {
		c.Caches.recordFailure(addr)
	}
	return nil, false, nil
}
