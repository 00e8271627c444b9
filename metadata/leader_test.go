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

	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestLeaderLoss kills the leader again and again under clients that repeat each change until its outcome is known. No
// change may be lost, and none may act twice: a file that exists already would answer EEXIST.
func TestLeaderLoss(t *testing.T) {
	c := newCluster(t, 3, nil)
	const clients, kills = 4, 3
	ctx, stop := context.WithCancel(t.Context())
	var made [clients]atomic.Int64
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for i := range clients {
		session := c.persist(command.Header{}, &command.SessionOpen{Client: fmt.Sprint(i)}).Session
		writers.Go(func() {
			for seq := uint64(1); ctx.Err() == nil; seq++ {
				h := command.Header{Session: session, Seq: seq, Acked: seq - 1}
				if r := c.persist(h, create(fmt.Sprintf("%d.%d", i, seq)).Cmd); r.Errno != 0 {
					t.Errorf("client %d: change %d = %v, want success exactly once", i, seq, r.Errno)
					return
				}
				made[i].Store(int64(seq))
			}
		})
	}
	progress := func() (n int64) {
		for i := range made {
			n += made[i].Load()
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
	for i := range made {
		c.checkFiles(fmt.Sprint(i, ".%d"), made[i].Load())
	}
}

// persist sends a change, again and again as a client does, until its outcome is known.
func (c *testCluster) persist(h command.Header, cmd command.Command) command.Result {
	for end := time.Now().Add(patience); time.Now().Before(end); time.Sleep(time.Millisecond) {
		for _, n := range c.all() {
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

// TestNoStaleRead cuts the leader off and lets another one change what the old one is asked for all the time. The old one
// may answer only until the new one has acknowledged its first change. That its disk hangs keeps it from stepping down.
func TestNoStaleRead(t *testing.T) {
	c := newCluster(t, 3, nil)
	for round := range 3 {
		old, name := c.leader(), fmt.Sprint(round)
		var acked atomic.Bool
		ctx, stop := context.WithCancel(deadline(t))
		var readers sync.WaitGroup
		var reads atomic.Int64
		for range 2 {
			readers.Go(func() {
				for ctx.Err() == nil {
					before := acked.Load()
					lost, err := old.missing(Linearizable, name)
					if err == nil && before && lost != nil {
						t.Error("the old leader answered with the past")
						return
					}
					if err == nil {
						reads.Add(1)
					}
				}
			})
		}
		c.wait("reads", func() bool { return reads.Load() > 100 })
		old.faults.Inject(faultfs.Fault{Op: faultfs.Sync, Times: 1, Delay: time.Second})
		go func() { _, _ = old.Apply(ctx, create("hangs")) }()
		c.isolate(old, true)
		c.create(name)
		acked.Store(true)
		time.Sleep(50 * time.Millisecond) // the readers' time to see the past
		stop()
		readers.Wait()
		c.isolate(old, false)
	}
}

// TestTransferLeadership moves the leadership under readers and writers. A read on the node that gave it away must not be
// older than what the new one acknowledged.
func TestTransferLeadership(t *testing.T) {
	c := newCluster(t, 3, nil)
	for i := range 6 {
		old := c.leader()
		if err := old.TransferLeadership(deadline(t)); err != nil {
			t.Logf("transfer: %v", err) // on a busy machine it may take too long, and then nothing has changed
		}
		name := fmt.Sprint(i)
		c.create(name)
		if lost, err := old.missing(Linearizable, name); err == nil && lost != nil {
			t.Error("stale read after a transfer")
		}
	}
}

// TestFollowerRedirects asks a follower for what only the leader may do.
func TestFollowerRedirects(t *testing.T) {
	c := newCluster(t, 2, nil)
	l := c.leader()
	for _, n := range c.nodes {
		if n == l {
			continue
		}
		c.wait("knowledge of the leader", func() bool { id, _ := n.Leader(); return id == l.cfg.Node.ID })
		_, err := n.Apply(deadline(t), create("a"))
		var s *wire.Status
		if !errors.As(err, &s) || s.Class != wire.Redirect || s.Addr != l.cfg.Node.Addr {
			t.Errorf("Apply on a follower = %v, want a redirect to %s", err, l.cfg.Node.Addr)
		}
		c.create("b")
		c.wait("copy on the follower", func() bool { lost, err := n.missing(Local, "b"); return lost == nil && err == nil })
	}
}

// TestLead checks that work of the leader ends with the leadership, and begins again with the next one.
func TestLead(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[0]
	ctx, stop := context.WithCancel(deadline(t))
	terms := make(chan uint64)
	done := make(chan error)
	go func() {
		done <- n.Lead(ctx, func(ctx context.Context, term uint64) error {
			terms <- term
			<-ctx.Done()
			return nil
		})
	}()
	if got := <-terms; got != n.Term() {
		t.Errorf("leads in term %d, want %d", got, n.Term())
	}
	stop()
	if err := <-done; err != nil {
		t.Errorf("Lead = %v after its context ended", err)
	}
}
