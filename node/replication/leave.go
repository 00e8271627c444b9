package replication

import (
	"context"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ConfirmLeaving waits until the members that are leaving this target's chains in m have that map, and so have stopped
// serving reads. It returns the commands that drop those members, even if others have not responded. A member that
// never responds is marked down after its lease has ended, and leaves that way. See [placement.Chain.IsLeaving].
func (t *Target) ConfirmLeaving(ctx context.Context, m *placement.Map) ([]command.SyncReport, error) {
	done, err := listSyncing(m, t.cfg.ID, true).forEach(func(id placement.TargetID) error {
		// Any request that waits for the map of its epoch will do. This one lists nothing.
		r := &wire.ListChunksRequest{Target: id, Epoch: m.Epoch, After: maxChunkID, Limit: 1}
		_, err := rpc.Call(ctx, t.cfg.Peers, m.Addr(id), wire.ListChunks, r)
		return err
	})
	for i := range done {
		done[i].Leaving = true
	}
	return done, err
}
