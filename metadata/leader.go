package metadata

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// leadership is the state of one term in which this node is the leader.
type leadership struct {
	term     uint64
	began    time.Time
	ctx      context.Context // canceled when leadership is lost
	cancel   context.CancelFunc
	ready    chan struct{} // closed once all entries of earlier terms are applied
	resigned chan struct{} // closed if the log has hung; Raft then resolves no proposals

	// promotionIndex is the log index that a nonvoter must reach before it is promoted. A member refuses to vote
	// until it has the entries that existed when it was added (see [Consensus.Admit]), and this index is at least
	// that high for all members.
	promotionIndex atomic.Uint64

	// usesLog is the set of nodes that have replied with UsesLog; see [Service.AwaitReplication].
	usesLog sync.Map

	leaseExpiry  atomic.Int64 // no other leader can exist before this, in ns since lease.opened
	mu           sync.Mutex
	transferring bool // a leadership transfer has voided the lease; every read needs a quorum

	// transfers counts the transfers to each follower that Raft may still be working on. mu guards it.
	transfers map[raft.ServerID]int
}

// watchLeadership tracks leadership changes until the service stops.
func (c *Consensus) watchLeadership() {
	for {
		select {
		case isLeader := <-c.raft.LeaderCh():
			// Raft drops notifications that are not read in time, so two elections may arrive without the loss
			// between them.
			c.endLeadership()
			if isLeader {
				c.beginLeadership()
			}
		case <-c.replica.stopped:
			c.endLeadership()
			return
		}
	}
}

func (c *Consensus) beginLeadership() {
	l := &leadership{
		term: c.raft.CurrentTerm(), began: time.Now(), ready: make(chan struct{}), resigned: make(chan struct{}),
		transfers: map[raft.ServerID]int{},
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())

	// An earlier leader may have added members, at any index up to this one.
	l.promotionIndex.Store(c.raft.LastIndex())
	c.leadership.Store(l)
	c.workers.Go(func() {
		// A new leader has all committed entries, but may not have applied them. Until the barrier has, a read
		// could miss what the previous leader has acknowledged.
		if c.awaitFuture(l.ctx, c.raft.Barrier(0)) != nil {
			return // leadership already lost
		}
		if c.replica.fsm.current.Load().Cluster == "" && c.commitBootstrapEntry(l.ctx) != nil {
			return
		}
		close(l.ready)
		c.leaderReady.broadcast()
		c.log.Info("became metadata leader", zap.Uint64("term", l.term))
	})
}

// commitBootstrapEntry gives a new cluster its ID and settings. The first leader calls it.
func (c *Consensus) commitBootstrapEntry(ctx context.Context) error {
	first := &bootstrapEntry{clusterSettings{rand.Text(), c.cfg.Layout, c.cfg.Ephemeral}, c.cfg.Root}
	entry := codec.Append(make([]byte, headerBytes), first)
	sealEntry(entry, 0, 0)
	return c.awaitFuture(ctx, c.raft.Apply(entry, 0))
}

func (c *Consensus) endLeadership() {
	if l := c.leadership.Swap(nil); l != nil {
		l.cancel()
		c.log.Info("no longer metadata leader", zap.Uint64("term", l.term))
	}
}

// requireLeader returns the current leadership, or a redirect if this node is not the leader. Right
// after an election it waits for the entries of earlier terms to be applied.
func (c *Consensus) requireLeader(ctx context.Context) (*leadership, error) {
	if err := c.replica.checkHealthy(); err != nil {
		return nil, err
	}
	l := c.leadership.Load()
	if l == nil {
		return nil, c.notLeader()
	}
	if periodic.IsClosed(l.ready) {
		return l, nil
	}
	if err := c.cfg.MayWait(ctx); err != nil {
		return nil, err
	}
	select {
	case <-l.ready:
		return l, nil
	case <-l.ctx.Done():
		return nil, c.notLeader()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// notLeader returns the error that redirects a caller to the leader.
func (c *Consensus) notLeader() error {
	id, addr := c.findLeader()
	if id == c.cfg.Node.ID {
		return wire.Busy("metadata leader is changing")
	}
	return wire.NotLeader(addr)
}

// findLeader implements [Service.Leader].
func (c *Consensus) findLeader() (placement.NodeID, string) {
	id, addr := c.Leader()
	if l := c.leaderHint(); id == "" && l != nil {
		return l.ID, l.Addr
	}
	return id, addr
}

// Leader is like [Service.Leader], but knows only a leader that replicates its log to this node.
func (c *Consensus) Leader() (placement.NodeID, string) {
	if !c.IsRunning() {
		return "", ""
	}
	addr, id := c.raft.LeaderWithID()

	// A leader that has resigned over a hung disk still counts as one in Raft, but must not attract clients.
	if id == raft.ServerID(c.cfg.Node.ID) && c.raft.CurrentTerm() == c.lease.resignedTerm.Load() {
		return "", ""
	}
	return placement.NodeID(id), string(addr)
}

// current returns the leadership once all entries of earlier terms are applied, and otherwise nil.
func (c *Consensus) current() *leadership {
	if l := c.leadership.Load(); l != nil && periodic.IsClosed(l.ready) {
		return l
	}
	return nil
}

// Term returns the current Raft term, or 0 if this node is not a member.
func (c *Consensus) Term() uint64 { return c.readCounter((*raft.Raft).CurrentTerm) }

// AppliedIndex returns the index of the last log entry passed to the local state machine.
func (c *Consensus) AppliedIndex() uint64 { return c.readCounter((*raft.Raft).AppliedIndex) }

func (c *Consensus) readCounter(read func(*raft.Raft) uint64) uint64 {
	if !c.IsRunning() {
		return 0
	}
	return read(c.raft)
}

// runAsLeader calls fn once for each term in which this node is the leader. The context passed to
// fn is canceled when leadership is lost. runAsLeader returns fn's first error, or nil when ctx
// ends or the service stops.
func (c *Consensus) runAsLeader(ctx context.Context, fn func(context.Context, *leadership) error) error {
	for {
		l, err := c.waitForLeadership(ctx)
		if err != nil || ctx.Err() != nil {
			return nil // canceled or stopped; Wait reports any failure
		}
		work, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(l.ctx, cancel)
		err = fn(work, l)
		stop()
		cancel()
		if err != nil {
			return err
		}
		select { // fn may return early; it is not called twice in one term
		case <-l.ctx.Done():
		case <-ctx.Done():
		}
	}
}

// waitForLeadership blocks until this node is the leader.
func (c *Consensus) waitForLeadership(ctx context.Context) (*leadership, error) {
	for {
		ready := c.leaderReady.next()
		if l := c.current(); l != nil {
			return l, nil
		}
		select {
		case <-ready:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-c.replica.stopped:
			return nil, errClosed
		}
	}
}

// TransferLeadership makes another voter the leader. Commands fail with a transient error during
// the transfer.
func (c *Consensus) TransferLeadership(ctx context.Context) error {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return err
	}

	successor, err := c.chooseSuccessor(l.term)
	if err != nil {
		return err
	}

	// The lease assumes that no election is under way, and this starts one. From here on, even if the transfer
	// fails, each read in this term waits for a quorum. l.mu keeps a concurrent renewLease from extending the lease
	// again.
	l.mu.Lock()
	l.transferring = true
	l.leaseExpiry.Store(0)
	l.transfers[successor.ID]++
	l.mu.Unlock()

	// The transfer outlasts a caller that gives up, and so must the wait for its end.
	result := make(chan error, 1)
	go func() {
		transfer := c.raft.LeadershipTransferToServer(successor.ID, successor.Address)
		result <- c.awaitFuture(context.Background(), transfer)
		c.awaitTransferEnd(l)
		l.mu.Lock()
		defer l.mu.Unlock()
		l.transfers[successor.ID]--
	}()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// chooseSuccessor returns the voter with the longest log among those that take entries. Raft's own choice may be one
// that is down.
func (c *Consensus) chooseSuccessor(term uint64) (raft.Server, error) {
	candidates := slices.DeleteFunc(c.voters(), func(s raft.Server) bool {
		return s.ID == raft.ServerID(c.cfg.Node.ID) || c.lease.paced.isHeld(term, s.ID)
	})
	if len(candidates) == 0 {
		return raft.Server{}, errors.New("no other voter is available")
	}
	progress := c.lease.progress
	return slices.MaxFunc(candidates, func(a, b raft.Server) int {
		return cmp.Compare(progress.getMatched(a.ID, term), progress.getMatched(b.ID, term))
	}), nil
}

// awaitTransferEnd returns once Raft accepts entries again, or l has ended. Raft reports a transfer's timeout before it
// has stopped working on it, and shows the end in no other way.
func (c *Consensus) awaitTransferEnd(l *leadership) {
	index := c.raft.LastIndex()
	for backoff.Sleep(l.ctx, c.cfg.Heartbeat/10) && c.raft.LastIndex() == index {
		c.raft.Barrier(0) // an idle cluster appends nothing else
	}
}

// confirmLeadership returns nil if this node has been the leader from the start of l until the
// call. The leader lease usually proves it. If the lease has expired, because the process was
// paused or followers are slow, it waits for a quorum of heartbeat responses.
func (c *Consensus) confirmLeadership(ctx context.Context, l *leadership) error {
	// now stays fixed. The read is already done, so it is enough that a quorum acknowledges heartbeats sent after
	// this moment. That also ends the loop during a transfer, when the lease has no duration.
	for now := time.Since(c.lease.opened); ; {
		// Being the leader in a later term is not enough, since another may have committed changes in between. And
		// a leader that has resigned over a hung disk still counts as one in Raft.
		if c.raft.State() != raft.Leader || c.raft.CurrentTerm() != l.term || c.lease.resignedTerm.Load() == l.term {
			return c.notLeader()
		}
		if int64(now) < l.leaseExpiry.Load() {
			return nil
		}

		// The expiry is only computed on demand, so the heartbeats so far may suffice. Subscribe first, or one that
		// is acknowledged right after the computation would wake no one.
		renewed := c.lease.renewed.next()
		c.renewLease(l)
		if int64(now) < l.leaseExpiry.Load() {
			// The new expiry counts only if the checks above still pass.
			continue
		}

		// An eager RPC handler must not block. This error has it run again on a worker.
		if err := c.cfg.MayWait(ctx); err != nil {
			return err
		}
		c.raft.VerifyLeader() // sends heartbeats now; the responses renew the lease
		select {
		case <-renewed:
		case <-l.ctx.Done():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// renewLease recomputes the lease expiry from the acknowledged heartbeats.
func (c *Consensus) renewLease(l *leadership) {
	l.mu.Lock()
	defer l.mu.Unlock()
	expiry := c.lease.quorumTime(l.term, c.servers(), raft.ServerID(c.cfg.Node.ID)).Sub(c.lease.opened)
	if !l.transferring {
		expiry += c.lease.duration * 9 / 10 // 10% margin for clock drift
	}
	l.leaseExpiry.Store(int64(expiry))
}
