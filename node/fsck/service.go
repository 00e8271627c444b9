// Package fsck checks a live file system for inconsistencies in the namespace and between files and
// their chunks, and optionally repairs them. It scans a snapshot for suspects, then confirms each
// against the current state, so that concurrent changes are not reported.
package fsck

import (
	"context"
	"sync"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config holds the dependencies of a [Service]. All are required.
type Config struct {
	Meta *metadata.Service
	RPC  *rpc.Client
	Log  *zap.Logger
	// FinishTruncate completes the pending truncation of a file.
	FinishTruncate func(context.Context, posix.Ino) error
}

// Service runs one check at a time on the metadata leader. A check ends with the leader's term; the
// client's next poll restarts it on the new leader.
type Service struct {
	meta    *metadata.Service
	checker *metadata.PerTerm[checker]
}

// New returns a service. It starts no goroutines.
func New(cfg Config) *Service {
	return &Service{cfg.Meta, metadata.NewPerTerm(cfg.Meta, func(metadata.Term, *state.State) *checker {
		return &checker{cfg: cfg, start: make(chan wire.FsckRequest, 1)}
	})}
}

// Register installs the Fsck RPC and the one that clears records of lost data.
func (s *Service) Register(srv *rpc.Server) {
	rpc.Handle(srv, wire.Fsck, s.handleFsck)
	rpc.Handle(srv, wire.ClearLoss, s.handleClearLoss)
}

// Run executes requested checks until ctx is canceled.
func (s *Service) Run(ctx context.Context) error { return s.checker.Run(ctx, (*checker).run) }

// handleFsck starts a check if the run ID is new, and returns its progress.
func (s *Service) handleFsck(_ context.Context, r *wire.FsckRequest) (*wire.FsckReply, error) {
	c, err := s.checker.Current()
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.runID != r.Run {
		if c.progress.Running {
			return nil, wire.Failf(syscall.EBUSY, "another check is in progress")
		}
		c.runID = r.Run
		c.progress = wire.FsckReply{Running: true}
		c.start <- *r
	}
	return selectPage(c.progress, r.Skip), nil
}

// selectPage returns r with as many faults after the first skip as fit in a response.
func selectPage(r wire.FsckReply, skip uint64) *wire.FsckReply {
	const pageBytes, faultOverhead = 64 << 10, 32
	r.Faults = r.Faults[min(skip, uint64(len(r.Faults))):]
	size := 0
	for i, f := range r.Faults {
		if size > pageBytes {
			r.Faults = r.Faults[:i]
			r.Partial = true
			break
		}
		size += len(f.Path) + len(f.Text) + faultOverhead
	}
	return &r
}

// checker runs the checks of one term.
type checker struct {
	cfg   Config
	start chan wire.FsckRequest // empty unless progress.Running

	mu       sync.Mutex
	runID    uint64
	progress wire.FsckReply
}

func (c *checker) updateProgress(change func(*wire.FsckReply)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.progress)
}

func (c *checker) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case req := <-c.start:
			err := c.checkAll(ctx, &req)
			c.updateProgress(func(r *wire.FsckReply) {
				r.Running = false
				if err != nil {
					r.Error = err.Error()
				}
				c.cfg.Log.Info("fsck finished", zap.Int64("inodes", r.Done), zap.Int("faults", len(r.Faults)),
					zap.Error(err))
			})
		}
	}
}
