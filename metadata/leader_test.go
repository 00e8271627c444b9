package metadata

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestLeaderLoss repeatedly kills the leader while clients retry each command until its outcome is
// known. Every command must take effect exactly once; a duplicate create would return EEXIST.
func TestLeaderLoss(t *testing.T) {
	c := newCluster(t, 3, nil)
	const clients, kills = 4, 3
	ctx, stop := context.WithCancel(t.Context())
	var created [clients]atomic.Int64
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for i := range clients {
		session := c.applyWithRetry(command.Header{}, &command.SessionOpen{Client: fmt.Sprint(i)}).Session
		writers.Go(func() {
			for seq := uint64(1); ctx.Err() == nil; seq++ {
				h := command.Header{Session: session, Seq: seq, Acked: seq - 1}
				if r := c.applyWithRetry(h, create(fmt.Sprintf("%d.%d", i, seq)).Cmd); r.Errno != 0 {
					t.Errorf("client %d: command %d = %v, want success exactly once", i, seq, r.Errno)
					return
				}
				created[i].Store(int64(seq))
			}
		})
	}
	progress := func() (n int64) {
		for i := range created {
			n += created[i].Load()
		}
		return n
	}
	for seed := range uint64(kills) {
		before := progress()
		c.wait("progress", func() bool { return progress() > before+50 })
		l := c.leader()
		l.kill(seed)
		before = progress()
		c.wait("progress without the old leader", func() bool { return progress() > before+50 })
		l.restart()
	}
	stop()
	writers.Wait()
	for i := range created {
		c.checkFiles(fmt.Sprint(i, ".%d"), created[i].Load())
	}
}

// applyWithRetry retries a command on all nodes, as a client does, until its outcome is known.
func (c *testCluster) applyWithRetry(h command.Header, cmd command.Command) command.Result {
	for end := time.Now().Add(testTimeout); time.Now().Before(end); time.Sleep(time.Millisecond) {
		for _, n := range c.services() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			r, err := n.Apply(ctx, &command.Entry{Header: h, Cmd: cmd})
			cancel()
			if err == nil {
				return r
			}
		}
	}
	return command.Result{Errno: syscall.ETIMEDOUT}
}

// TestNoStaleRead partitions the leader and keeps reading from it while a new leader creates a
// file. The old leader must stop serving reads before that create is acknowledged. A stalled disk
// prevents it from stepping down.
func TestNoStaleRead(t *testing.T) {
	c := newCluster(t, 3, nil)
	for round := range 3 {
		old, name := c.leader(), fmt.Sprint(round)
		var acked atomic.Bool
		ctx, stop := context.WithCancel(testContext(t))
		var readers sync.WaitGroup
		var reads atomic.Int64
		for range 2 {
			readers.Go(func() {
				for ctx.Err() == nil {
					before := acked.Load()
					lost, err := old.missingFiles(Linearizable, name)
					if err == nil && before && lost != nil {
						t.Error("stale read from the deposed leader")
						return
					}
					if err == nil {
						reads.Add(1)
					}
				}
			})
		}
		c.wait("reads", func() bool { return reads.Load() > 100 })
		// Longer than an election, but too short for the leader to resign.
		stalls := old.faults.Inject(faultfs.Fault{Op: faultfs.Sync, Times: 1, Delay: 3 * time.Second})
		go func() { _, _ = old.Apply(ctx, create("hangs")) }()
		c.wait("the stall", func() bool { return stalls() > 0 })
		c.isolate(old, true)
		c.create(name)
		acked.Store(true)
		time.Sleep(50 * time.Millisecond) // give the readers time to observe stale state
		stop()
		readers.Wait()
		c.isolate(old, false)
	}
}

// TestTransferLeadership checks that the former leader serves no stale read after a transfer.
func TestTransferLeadership(t *testing.T) {
	c := newCluster(t, 3, nil)
	for i := range 6 {
		old := c.leader()
		if err := old.Raft.TransferLeadership(testContext(t)); err != nil {
			t.Logf("transfer: %v", err) // may time out under load, leaving the leader unchanged
		}
		name := fmt.Sprint(i)
		c.create(name)
		if lost, err := old.missingFiles(Linearizable, name); err == nil && lost != nil {
			t.Error("stale read after a transfer")
		}
	}
}

// TestFollowerRedirects checks that a follower redirects commands and serves local reads.
func TestFollowerRedirects(t *testing.T) {
	c := newCluster(t, 2, nil)
	l := c.leader()
	for _, n := range c.nodes {
		if n == l {
			continue
		}
		c.wait("known leader", func() bool {
			id, _ := n.Leader()
			return id == l.cfg.Node.ID
		})
		_, err := n.Apply(testContext(t), create("a"))
		var s *wire.Status
		if !errors.As(err, &s) || s.Class != wire.Redirect || s.Addr != l.cfg.Node.Addr {
			t.Errorf("Apply on a follower = %v, want a redirect to %s", err, l.cfg.Node.Addr)
		}
		c.create("b")
		c.wait("replication to the follower", func() bool {
			lost, err := n.missingFiles(Local, "b")
			return lost == nil && err == nil
		})
	}
}

// TestRunAsLeader checks that the callback receives the term and is canceled with the context.
func TestRunAsLeader(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[0]
	ctx, stop := context.WithCancel(testContext(t))
	terms := make(chan uint64)
	done := make(chan error)
	go func() {
		done <- n.Raft.runAsLeader(ctx, func(ctx context.Context, l *leadership) error {
			term := l.term
			terms <- term
			<-ctx.Done()
			return nil
		})
	}()
	if got := <-terms; got != n.Raft.Term() {
		t.Errorf("callback got term %d, want %d", got, n.Raft.Term())
	}
	stop()
	if err := <-done; err != nil {
		t.Errorf("RunAsLeader = %v after cancellation", err)
	}
}
