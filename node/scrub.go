package node

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/replication"
	"github.com/benchfs/benchfs/rpc/wire"
)

const scrubPage = 1024 // chunks looked up at a time

// scrubber reads all chunks of a target from time to time, and when asked to.
type scrubber struct {
	wake chan struct{}

	mu      sync.Mutex
	limit   *rate.Limiter // of the pass under way, nil when there is none
	now     wire.ScrubReply
	runs    []uint64                   // for which the pass under way counts
	waiting []uint64                   // those that came after its beginning
	over    map[uint64]wire.ScrubReply // by run; the last ones
}

const maxRuns = 64 // whose results are kept

// ask returns how far the pass for a run is, and has it begin if the run is new.
func (s *scrubber) ask(run uint64) wire.ScrubReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r, ok := s.over[run]; ok {
		return r
	}
	if run == 0 || slices.Contains(s.runs, run) {
		return s.now
	}
	if !slices.Contains(s.waiting, run) {
		s.waiting = append(s.waiting, run)
		if s.limit != nil {
			s.limit.SetLimit(rate.Inf) // somebody waits for the next pass
		}
		select {
		case s.wake <- struct{}{}:
		default:
		}
	}
	return wire.ScrubReply{Running: true}
}

// begin starts a pass for all who have asked.
func (s *scrubber) begin(limit *rate.Limiter, chunks int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.wake: // this is the pass it was meant for
	default:
	}
	s.runs, s.waiting = s.waiting, nil
	if len(s.runs) > 0 {
		limit.SetLimit(rate.Inf)
	}
	s.limit, s.now = limit, wire.ScrubReply{Running: true, Chunks: chunks}
}

func (s *scrubber) done(damaged bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.now.Done++
	s.now.Damaged += count(damaged)
}

// end keeps the result for those who asked.
func (s *scrubber) end(err error) wire.ScrubReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.limit, s.now.Running = nil, false
	if err != nil {
		s.now.Error = err.Error()
	}
	if s.over == nil || len(s.over) >= maxRuns {
		s.over = map[uint64]wire.ScrubReply{}
	}
	for _, run := range s.runs {
		s.over[run] = s.now
	}
	return s.now
}

// askScrub answers for all targets of the node together.
func (n *Node) askScrub(_ context.Context, r *wire.ScrubRequest) (*wire.ScrubReply, error) {
	sum := &wire.ScrubReply{}
	all := n.targets.Load()
	if all == nil {
		return nil, wire.Busy("the node has not joined its cluster yet")
	}
	for _, d := range *all {
		reply := d.scrubs.ask(r.Run)
		healing, hopeless := d.Damaged(n.layoutOf)
		sum.Running = sum.Running || reply.Running
		sum.Chunks, sum.Done, sum.Damaged = sum.Chunks+reply.Chunks, sum.Done+reply.Done, sum.Damaged+reply.Damaged
		sum.Healing, sum.Hopeless = sum.Healing+int64(healing), sum.Hopeless+int64(hopeless)
		sum.Error = cmp.Or(sum.Error, reply.Error)
	}
	m := n.meta.Map()
	for _, t := range m.Targets {
		if _, err := n.target(t.ID); err != nil && t.Node == n.self.ID && m.Uses(t.ID) {
			sum.Error = cmp.Or(sum.Error, fmt.Sprintf("%s:%s is out of use", t.Node, t.Path))
		}
	}
	return sum, nil
}

// scrub checks the target when it is time or someone asks, until ctx ends.
func (n *Node) scrub(ctx context.Context, t *directory) error {
	for {
		cfg := n.cfg.Load().Storage
		var due <-chan time.Time
		if cfg.ScrubInterval > 0 {
			due = time.After(time.Duration(cfg.ScrubInterval))
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.scrubs.wake:
		case <-due:
		}
		limit := rate.NewLimiter(rate.Limit(cfg.ScrubMBPerSec<<20), 1<<20)
		t.scrubs.begin(limit, t.disk.Usage().Chunks)
		r := t.scrubs.end(t.scrubAll(ctx, limit))
		t.log.Info("chunks checked", zap.Int64("chunks", r.Done), zap.Int64("damaged", r.Damaged), zap.String("error", r.Error))
	}
}

func (d *directory) scrubAll(ctx context.Context, limit *rate.Limiter) error {
	for after := (chunkstore.ID{}); ; {
		page, err := replication.Page(ctx, d.disk, after, scrubPage)
		if err != nil || len(page) == 0 {
			return err
		}
		for _, i := range page {
			damaged, err := d.Scrub(ctx, i.ID, limit)
			if err != nil {
				return err
			}
			d.scrubs.done(damaged)
		}
		after = page[len(page)-1].ID
	}
}

func count(b bool) int64 {
	if b {
		return 1
	}
	return 0
}
