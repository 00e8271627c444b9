package server

import (
	"context"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// readReplicas calls [state.State.Replicas] on the local metadata replica.
func (s *Server) readReplicas(ino posix.Ino) (replicas uint8, converting bool, err error) {
	err = s.cfg.Meta.View(context.Background(), metadata.Local, func(st *state.State) error {
		replicas, converting = st.Replicas(ino)
		return nil
	})
	return replicas, converting, err
}

// checkLayout rejects a client's request that was routed with a former replication factor of the file.
// During a conversion it also requires the node lease, without which the target could miss the commit.
func (s *Server) checkLayout(ctx context.Context, t *target, at *wire.ChunkAddr) error {
	m, err := t.AwaitMap(ctx, at.Epoch)
	if err != nil {
		return err
	}
	// Read first: a lease that is renewed after a missed commit implies that the replica has it.
	leased := s.cfg.Member.HasLease()
	replicas, converting, err := s.readReplicas(at.Chunk.Ino)
	switch {
	case err != nil:
		return wire.Busy("read metadata replica: %v", err)
	case replicas != 0 && replicas != at.Layout.Replicas:
		return wire.ErrLayoutChanged
	case !converting:
		return nil
	}
	if entry, _ := m.Target(at.Target); !leased || !entry.State.Online() {
		return wire.Busy("node lease expired: no contact with the metadata leader")
	}
	return nil
}

// confirmAbsence must follow a read that has found less data than it asked for. The chunk may have been
// removed from this target since the request was admitted, which must not pass for a hole.
func (s *Server) confirmAbsence(ctx context.Context, t *target, at *wire.ChunkAddr) error {
	if err := s.checkLayout(ctx, t, at); err != nil {
		return err
	}
	return t.CheckEpoch(at)
}

func (s *Server) awaitEpoch(ctx context.Context, r *wire.AwaitEpochRequest) (*wire.Empty, error) {
	t, err := s.findTarget(r.Target)
	if err != nil {
		return nil, err
	}
	return &wire.Empty{}, t.DrainPushes(ctx, r.Epoch)
}
