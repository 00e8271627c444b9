package chunkserver

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc/wire"
)

// scrubPage is the number of chunks listed at once. It only bounds memory, so the exact value does not matter.
const scrubPage = 1024

// scrubber tracks the scrub passes of one target. Clients identify their requests by a run ID; only
// a pass that starts after a request satisfies it.
type scrubber struct {
	wake   chan struct{}
	reload chan struct{} // the settings have changed

	mu       sync.Mutex
	limit    *rate.Limiter // of the current pass; nil when idle
	progress wire.ScrubReply
	runs     []uint64                   // satisfied by the current pass
	waiting  []uint64                   // need the next pass
	results  map[uint64]wire.ScrubReply // of recent runs
}

// maxScrubResults bounds the memory of finished runs, whose clients normally fetch them with their next poll.
const maxScrubResults = 64

// poll returns the progress of a run, and schedules a pass if the run is new.
func (s *scrubber) poll(run uint64) wire.ScrubReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r, ok := s.results[run]; ok {
		return r
	}
	if run == 0 || slices.Contains(s.runs, run) {
		return s.progress
	}
	if !slices.Contains(s.waiting, run) {
		s.waiting = append(s.waiting, run)
		if s.limit != nil {
			s.limit.SetLimit(rate.Inf) // a client is waiting for the next pass
		}
		periodic.Wake(s.wake)
	}
	return wire.ScrubReply{Running: true}
}

// begin starts a pass. It is requested, and unthrottled, if any run is waiting for it.
func (s *scrubber) begin(limit *rate.Limiter, chunks int64) (requested bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.wake: // this pass serves the pending wakeup
	default:
	}
	s.runs = s.waiting
	s.waiting = nil
	if len(s.runs) > 0 {
		limit.SetLimit(rate.Inf)
	}
	s.limit = limit
	s.progress = wire.ScrubReply{Running: true, Chunks: chunks}
	return len(s.runs) > 0
}

func (s *scrubber) recordChunks(done, corrupt int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.progress.Done += done
	s.progress.Corrupt += corrupt
}

// end finishes the pass and saves the result for its runs.
func (s *scrubber) end(err error) wire.ScrubReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.limit = nil
	s.progress.Running = false
	if err != nil {
		s.progress.Error = err.Error()
	}
	if s.results == nil || len(s.results) >= maxScrubResults {
		s.results = map[uint64]wire.ScrubReply{}
	}
	for _, run := range s.runs {
		s.results[run] = s.progress
	}
	return s.progress
}

// handleScrub starts or polls a scrub of all local targets and sums their progress.
func (s *Server) handleScrub(ctx context.Context, r *wire.ScrubRequest) (*wire.ScrubReply, error) {
	sum := &wire.ScrubReply{}
	all := s.active.Load()
	if all == nil {
		return nil, wire.Busy("the node has not joined its cluster yet")
	}
	for _, t := range *all {
		reply := t.scrubber.poll(r.Run)
		repairing, unrecoverable := t.CountCorrupt(ctx)
		sum.Running = sum.Running || reply.Running
		sum.Chunks += reply.Chunks
		sum.Done += reply.Done
		sum.Corrupt += reply.Corrupt
		sum.Repairing += int64(repairing)
		sum.Unrecoverable += int64(unrecoverable)
		sum.Error = cmp.Or(sum.Error, reply.Error)
	}

	// A target that did not open is not among those above. Without an error, its data would pass for verified.
	m := s.cfg.Meta.Map()

	// One that no chain uses has no data that matters, and does not fail the scrub.
	for _, t := range m.Targets {
		if _, err := s.findTarget(t.ID); err != nil && t.Node == s.cfg.Self.ID && m.UsesTarget(t.ID) {
			offline := fmt.Sprintf("%s:%s is offline", t.Node, t.Path)
			sum.Error = cmp.Or(sum.Error, offline)
		}
	}
	return sum, nil
}

// scrubLoop scrubs the target periodically and on request, until ctx is canceled.
func (s *Server) scrubLoop(ctx context.Context, t *target) error {
	// The state is saved, or a node that restarts more often than the interval would never finish a pass.
	state := s.storage.loadScrubState(t)
	for last := time.Now().Add(state.Last.Sub(s.storage.cfg.Now())); ; { // on the monotonic clock
		var due <-chan time.Time

		// An unfinished pass resumes at once. An interval of 0 leaves due nil, so only requests start one.
		if interval := time.Duration(s.storage.cfg.Settings().ScrubInterval); interval > 0 && state.Done > 0 {
			due = time.After(0)
		} else if interval > 0 {
			due = time.After(interval - time.Since(last))
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.scrubber.reload:
			continue
		case <-t.scrubber.wake:
		case <-due:
		}

		// The burst must cover one read of [replication.Target.Scrub].
		limit := rate.NewLimiter(s.scrubRate(), 1<<20)
		if requested := t.scrubber.begin(limit, t.disk.Usage().Chunks); requested {
			state = scrubState{Last: state.Last} // a request needs a whole pass
		}
		err := s.scrubRemaining(ctx, t, &state, limit)
		if ctx.Err() != nil {
			s.storage.saveScrubState(t, &state)
			return nil
		}

		// A failed pass counts too, or it would be retried without a pause.
		last = time.Now()
		state = scrubState{Last: s.storage.cfg.Now()}
		s.storage.saveScrubState(t, &state)

		// The same slow cycle also finds chunks of deleted files that garbage collection has missed.
		t.RecheckFiles()
		r := t.scrubber.end(err)
		t.log.Info("scrub complete", zap.Int64("chunks", r.Done), zap.Int64("corrupt", r.Corrupt),
			zap.String("error", r.Error))
	}
}

func (s *Server) scrubRate() rate.Limit {
	return rate.Limit(s.storage.cfg.Settings().ScrubMBPerSec << 20)
}

// RescheduleScrubs applies the current scrub interval, and the current rate to a pass in progress.
func (s *Server) RescheduleScrubs() {
	for _, t := range s.storage.targets {
		t.scrubber.reschedule(s.scrubRate())
	}
}

func (s *scrubber) reschedule(bytesPerSec rate.Limit) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.limit != nil && s.limit.Limit() != rate.Inf {
		s.limit.SetLimit(bytesPerSec)
	}
	periodic.Wake(s.reload)
}

// scrubRemaining verifies the chunks that the pass has not reached yet, and advances state.
func (s *Server) scrubRemaining(ctx context.Context, t *target, state *scrubState, limit *rate.Limiter) error {
	if state.Done > 0 {
		t.log.Info("resuming scrub", zap.Int64("chunks", state.Done))
		t.scrubber.recordChunks(state.Done, int64(len(state.Corrupt)))
	}

	// The queue of repairs is only in memory. Verifying these chunks again puts those back that still need one.
	// Their results are not counted, since that was done above.
	for _, id := range state.Corrupt {
		if _, err := t.Scrub(ctx, id, limit); err != nil {
			return err
		}
	}
	for saved := time.Now(); ; {
		page, err := replication.ListPage(ctx, t.disk, state.After, scrubPage)
		if err != nil || len(page) == 0 {
			return err
		}
		for _, i := range page {
			corrupt, err := t.Scrub(ctx, i.ID, limit)
			if err != nil {
				return err
			}

			// The position advances only after a chunk is verified, so an interruption repeats work and skips none.
			state.After = i.ID
			state.Done++
			if !corrupt {
				t.scrubber.recordChunks(1, 0)
			} else {
				t.scrubber.recordChunks(1, 1)
				if len(state.Corrupt) < maxSavedCorrupt {
					state.Corrupt = append(state.Corrupt, i.ID)
				}
			}
			if time.Since(saved) >= scrubSaveInterval {
				s.storage.saveScrubState(t, state)
				saved = time.Now()
			}
		}
	}
}
