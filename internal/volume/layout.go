package volume

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// layoutUpdate holds what a client has learned about a file's replication factor since it opened the
// file. Safety does not depend on it, because targets reject requests with another factor.
type layoutUpdate struct {
	replicas atomic.Uint32 // 0 if nothing is known
	epoch    atomic.Uint64 // of the map in which the file's chain was last found to be offline
}

// current returns f with the latest known replication factor. Use one result for all steps of an attempt.
func (f file) current() file {
	if f.update != nil {
		if replicas := f.update.replicas.Load(); replicas != 0 {
			f.layout.Replicas = uint8(replicas)
		}
	}
	return f
}

// refreshLayout asks the leader for the replication factor of f, and reports whether f has another.
func (v *Volume) refreshLayout(ctx context.Context, f file) (changed bool, err error) {
	r, err := route.CallLeader(ctx, v.Cluster, wire.Replicas, &wire.ReplicasRequest{Ino: f.ino})
	if err != nil || r.Replicas == 0 || f.update == nil {
		return false, err
	}
	f.update.replicas.Store(uint32(r.Replicas))
	return r.Replicas != f.layout.Replicas, nil
}

// suspectLayout calls refreshLayout after a chunk request has failed with cause, if the target has
// rejected the layout, or if the chain is offline and so cannot.
func (v *Volume) suspectLayout(ctx context.Context, f file, view *route.View, chain *placement.Chain, cause error) {
	switch {
	case errors.Is(cause, wire.ErrLayoutChanged.Errno):
		_, _ = v.refreshLayout(ctx, f) // after an error, the next attempt is rejected again
	case f.update != nil && view.OnlineReplicas(chain) == 0 && f.update.epoch.Load() != uint64(view.Epoch):
		ctx, cancel := context.WithTimeout(ctx, route.MaxBackoff) // the caller's retries must not wait for an election
		defer cancel()
		if _, err := v.refreshLayout(ctx, f); err == nil {
			f.update.epoch.Store(uint64(view.Epoch))
		}
	}
}
