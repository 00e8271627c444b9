package metadata

import (
	"context"
	"crypto/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/rpc/wire"
)

// leadership is one term in which this node leads.
type leadership struct {
	term  uint64
	ctx   context.Context // ends with it
	end   context.CancelFunc
	ready chan struct{} // closed when all that earlier leaders acknowledged is applied here

	until  atomic.Int64 // no other leader exists before this time, in nanoseconds since the lease was opened
	mu     sync.Mutex
	moving bool // a transfer was begun: the lease no longer holds, every read asks a majority
}

// watchLeadership follows the elections until the service stops.
func (s *Service) watchLeadership() {
	for {
		select {
		case leads := <-s.raft.LeaderCh():
			s.endLeadership()
			if leads {
				s.beginLeadership()
			}
		case <-s.stopped:
			s.endLeadership()
			return
		}
	}
}

func (s *Service) beginLeadership() {
	l := &leadership{term: s.raft.CurrentTerm(), ready: make(chan struct{})}
	l.ctx, l.end = context.WithCancel(context.Background())
	s.lead.Store(l)
	s.work.Go(func() {
		err := s.await(l.ctx, s.raft.Barrier(0))
		if err == nil && s.machine.at.Load().Cluster == "" {
			err = s.name(l.ctx)
		}
		if err != nil {
			return // it is over already
		}
		close(l.ready)
		s.led.broadcast()
		s.log.Info("leads the metadata", zap.Uint64("term", l.term))
		s.keepVoters(l)
	})
}

// name founds the cluster that this node is the first to lead.
func (s *Service) name(ctx context.Context) error {
	entry := codec.Append(make([]byte, headBytes), &bootstrapEntry{founding{rand.Text(), s.cfg.Layout, s.cfg.Ephemeral}, s.cfg.Root})
	seal(entry, 0, 0)
	return s.await(ctx, s.raft.Apply(entry, 0))
}

func (s *Service) endLeadership() {
	if l := s.lead.Swap(nil); l != nil {
		l.end()
		s.log.Info("no longer leads the metadata", zap.Uint64("term", l.term))
	}
}

// usable returns an error once the service is out of use: nobody is to build on what it holds.
func (s *Service) usable() error {
	if err := s.Err(); err != nil {
		return wire.Busy("metadata out of use: %v", err)
	}
	return nil
}

// leading returns this node's leadership, for which it waits when it was only just elected.
func (s *Service) leading(ctx context.Context) (*leadership, error) {
	if err := s.usable(); err != nil {
		return nil, err
	}
	l := s.lead.Load()
	if l == nil {
		return nil, s.notLeader()
	}
	select {
	case <-l.ready:
		return l, nil
	default:
	}
	if err := s.mayWait(ctx); err != nil {
		return nil, err
	}
	select {
	case <-l.ready:
		return l, nil
	case <-l.ctx.Done():
		return nil, s.notLeader()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// mayWait asks the owner of the context of a read whether the read may wait.
func (s *Service) mayWait(ctx context.Context) error {
	if s.cfg.MayWait == nil {
		return nil
	}
	return s.cfg.MayWait(ctx)
}

// notLeader returns the error that sends a caller to the leader.
func (s *Service) notLeader() error {
	id, addr := s.Leader()
	if id == s.cfg.Node.ID {
		return wire.Busy("metadata leader is changing")
	}
	return wire.NotLeader(addr)
}

// Leader returns the node that leads the metadata and its address; both are empty while none is known.
func (s *Service) Leader() (placement.NodeID, string) {
	if !s.takesPart() {
		return "", ""
	}
	addr, id := s.raft.LeaderWithID()
	return placement.NodeID(id), string(addr)
}

// IsLeader reports whether this node leads the metadata and has caught up with it.
func (s *Service) IsLeader() bool {
	l := s.lead.Load()
	if l == nil {
		return false
	}
	select {
	case <-l.ready:
		return true
	default:
		return false
	}
}

// Term returns the number of the current leader's term, 0 on a node that is no member.
func (s *Service) Term() uint64 {
	if !s.takesPart() {
		return 0
	}
	return s.raft.CurrentTerm()
}

// Lead calls fn each time this node leads the metadata, with the number of its term, until ctx ends or fn fails. The
// context that fn gets is for work that only the leader may do: it ends with the leadership.
func (s *Service) Lead(ctx context.Context, fn func(ctx context.Context, term uint64) error) error {
	for {
		l, err := s.waitLeading(ctx)
		if err != nil || ctx.Err() != nil {
			return nil // asked to stop, or out of use: Wait tells the latter
		}
		work, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(l.ctx, cancel)
		err = fn(work, l.term)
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

// waitLeading blocks until this node leads the metadata.
func (s *Service) waitLeading(ctx context.Context) (*leadership, error) {
	for {
		led := s.led.next()
		if s.IsLeader() {
			if l := s.lead.Load(); l != nil {
				return l, nil
			}
		}
		select {
		case <-led:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-s.stopped:
			return nil, errClosed
		}
	}
}

// TransferLeadership makes another voter the leader. Changes are refused as busy meanwhile.
func (s *Service) TransferLeadership(ctx context.Context) error {
	l, err := s.leading(ctx)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.moving = true
	l.until.Store(0)
	l.mu.Unlock()
	return s.await(ctx, s.raft.LeadershipTransfer())
}

// confirm returns nil when this node led the metadata without a break until now. Most often the lease tells; if it does
// not, because the process was paused or others are slow to answer, a majority is asked.
func (s *Service) confirm(ctx context.Context, l *leadership) error {
	for now := time.Since(s.lease.opened); ; {
		if s.raft.State() != raft.Leader || s.raft.CurrentTerm() != l.term {
			return s.notLeader()
		}
		if int64(now) < l.until.Load() {
			return nil
		}
		renewed := s.lease.renewed.next()
		if s.renew(l); int64(now) < l.until.Load() {
			continue
		}
		if err := s.mayWait(ctx); err != nil {
			return err
		}
		s.raft.VerifyLeader() // sends heartbeats at once; their answers renew the lease
		select {
		case <-renewed:
		case <-l.ctx.Done():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// renew sets the end of the lease by the heartbeats that were answered.
func (s *Service) renew(l *leadership) {
	l.mu.Lock()
	defer l.mu.Unlock()
	sure := s.lease.confirmed(l.term, s.servers(), raft.ServerID(s.cfg.Node.ID)).Sub(s.lease.opened)
	if !l.moving {
		sure += s.lease.hold * 9 / 10 // clocks may run at slightly different speeds
	}
	l.until.Store(int64(sure))
}
