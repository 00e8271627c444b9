package metadata

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Remote makes the calls to other nodes that do not go through Raft.
type Remote interface {
	DataStates(ctx context.Context, addr string, r *wire.DataStatesRequest) (*wire.DataStatesReply, error)
	MarkDiscard(ctx context.Context, addr string, r *wire.MarkDiscardRequest) (*wire.MarkDiscardReply, error)
	// Park is called before a request waits for such a call. An error fails the request instead.
	Park(ctx context.Context) error
}

// Follower is what a storage-only node knows of the metadata: the leader's control state, and a cache
// of the files that it serves. See docs/decisions/0027-storage-only-nodes.md.
type Follower struct {
	cfg      Config
	replica  *replica
	lifetime context.Context // of background fetches
	cancel   context.CancelFunc

	control atomic.Pointer[wire.Control] // nil while the local replica is used
	leader  atomic.Pointer[wire.Member]  // nil if unknown
	pages   pageCache

	mu      sync.Mutex // orders updates with the switch to the local replica
	stopped bool       // the switch has happened, or the service is closed
	version uint64     // highest metadata version of any page that has been cached
}

func newFollower(cfg Config, r *replica) *Follower {
	ctx, cancel := context.WithCancel(context.Background())
	return &Follower{cfg: cfg, replica: r, lifetime: ctx, cancel: cancel}
}

// close ends the background fetches.
func (f *Follower) close() {
	f.mu.Lock()
	f.stopped = true
	f.mu.Unlock()
	f.cancel()
	f.pages.fetchers.Wait()
}

// Follow applies the response of the leader at addr, which was asked for the changes since base. A node
// without a replica calls it repeatedly to stay up to date. Before a new map takes effect, Follow calls
// prepare with its epoch, and gives up if that fails.
func (f *Follower) Follow(base *placement.Map, addr string, r *wire.FollowReply, prepare func(placement.Epoch) error,
) error {
	next, err := base.Apply(r.Deltas...)
	if err == nil && len(r.Deltas) > 0 {
		err = prepare(next.Epoch)
	}
	if err != nil {
		return fmt.Errorf("follow the cluster map: %w", err)
	}
	f.pages.evictOlder(pageIdleAge)
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.stopped {
		// The map is published last, because callers who wait for it then read the control state.
		f.control.Store(&r.Control)
		f.leader.Store(&wire.Member{ID: r.Leader, Addr: addr})
		f.replica.fsm.publish(next)
	}
	return nil
}

// ForgetLeader clears the leader that [Follower.Follow] has recorded, so that clients are no longer redirected to
// it.
func (f *Follower) ForgetLeader() { f.leader.Store(nil) }

// StopFollowing switches to the local replica, provided that it has reached version and everything that
// this node has learned from others. It reports whether the local replica is now in use.
func (f *Follower) StopFollowing(version uint64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	// Chunk servers rely on fencing tokens never going back. A replica that is behind a cached page could admit a
	// writer that the page has already fenced. f.mu keeps a newer page from being cached between the check and the
	// switch.
	if !f.replica.Position().Includes(wire.Position{Version: max(version, f.version), Epoch: f.replica.Map().Epoch}) {
		return false
	}
	f.stopped = true
	f.control.Store(nil)
	f.leader.Store(nil)
	f.pages.evictOlder(0)
	return true
}
