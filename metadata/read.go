package metadata

import (
	"context"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/state"
)

// Consistency says what a read may see.
type Consistency uint8

const (
	Linearizable Consistency = iota // every change acknowledged before the read began; only the leader can tell
	Local                           // what this node has applied, which may be old
)

// View calls fn with the state and returns its error. A linearizable view is refused with a redirect when this node does
// not lead; fn may have run by then, so what it found is valid only when View returns its error or nil.
func (s *Service) View(ctx context.Context, c Consistency, fn func(*state.State) error) error {
	if c == Local {
		if err := s.usable(); err != nil {
			return err
		}
		return fn(s.machine.at.Load().State)
	}
	l, err := s.leading(ctx)
	if err != nil {
		return err
	}
	found := fn(s.machine.at.Load().State)
	if err := s.confirm(ctx, l); err != nil {
		return err
	}
	return found
}

// Map returns the newest cluster map this node knows. It is never nil, and empty before the first node has joined.
func (s *Service) Map() *placement.Map { return s.machine.cluster.Load() }

// WaitMap returns a cluster map newer than after, as soon as there is one.
func (s *Service) WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error) {
	for {
		changed := s.machine.changed.next()
		if m := s.Map(); m.Epoch > after {
			return m, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-s.stopped:
			return nil, errClosed
		}
	}
}
