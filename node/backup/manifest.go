package backup

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/replication"
)

// listTimeout is how long a dump waits for the next page of a target's chunks. Pages come from memory, and limiting
// each, not the whole listing, suits targets of any size.
const listTimeout = 10 * time.Second

// takeSnapshot returns a snapshot of the metadata with a manifest of its files' chunks. Unreachable
// targets do not prevent a dump; the manifest records what it omits.
func (s *Service) takeSnapshot(ctx context.Context) (_ *state.Frozen, err error) {
	defer kv.Recover(&err)
	snap, err := s.cfg.Meta.ReadFrozen(ctx)
	if err != nil {
		return nil, err
	}

	// The manifest lets a restore tell a hole from a lost chunk. Chunks are listed after the snapshot, so all data
	// that it refers to has been written. Only serving replicas count, since others may be stale.
	var mu sync.Mutex
	listed := map[placement.TargetID]bool{}
	before := s.cfg.Meta.Map()
	online := func(_ *placement.Map, t placement.Target) bool { return t.State.Online() }
	err = cluster.ForEachTarget(before, online, func(m *placement.Map, id placement.TargetID) (err error) {
		// A failure of the metadata's tables only leaves this target unlisted here. FinishManifest then fails the
		// dump.
		defer kv.Recover(&err)
		err = s.walkTarget(ctx, m, id, func(i chunkmeta.Info) {
			mu.Lock()
			defer mu.Unlock()
			l, _ := snap.Layout(i.ID.Ino)
			if chain, _ := m.Locate(l, i.ID.Ino, i.ID.Index); slices.Contains(chain.Serving, id) {
				if !replication.IsComplete(i.Version) {
					i.Version = math.MaxUint64 // defer to another replica; without one, the chunk is lost
				}
				chunk := state.ManifestChunk{Ino: i.ID.Ino, Index: i.ID.Index, Version: i.Version, Length: i.Length}
				snap.AddToManifest(chunk, i.Generation())
			}
		})
		mu.Lock()
		defer mu.Unlock()
		listed[id] = err == nil
		return err
	})
	if err != nil {
		s.cfg.Log.Warn("target unreachable during dump; a restore may report holes as lost data", zap.Error(err))
	}

	// The listing was not atomic. A second snapshot and map show which files and groups have changed during it, so
	// that the manifest claims nothing that such a change may have made false.
	after, err := s.cfg.Meta.ReadFrozen(ctx)
	if err != nil {
		return nil, err
	}
	snap.FinishManifest(findListedGroups(before, s.cfg.Meta.Map(), listed), after)
	return snap, nil
}

// walkTarget calls fn for each chunk of a target.
func (s *Service) walkTarget(ctx context.Context, m *placement.Map, id placement.TargetID, fn func(chunkmeta.Info),
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stalled := time.AfterFunc(listTimeout, cancel)
	defer stalled.Stop()
	for i, err := range cluster.ListChunks(ctx, s.cfg.RPC, m, id, 1) {
		if err != nil {
			return err
		}
		fn(i)
		stalled.Reset(listTimeout)
	}
	return nil
}

// findListedGroups returns the groups that a listed target served before and after the listing.
func findListedGroups(before, after *placement.Map, listed map[placement.TargetID]bool) (groups placement.PoolGroups) {
	for p, pool := range before.Pools {
		// Groups may have been split during the listing, so they are compared at the finer of the two divisions.
		count := max(len(pool), len(after.Pools[p]))
		for g := 0; g < count && len(pool) > 0; g++ {
			slot := placement.Slot(g)
			c := pool[slot.Group(len(pool))]
			now := after.Pools[p][slot.Group(len(after.Pools[p]))]
			complete := func(id placement.TargetID) bool { return listed[id] && slices.Contains(now.Serving, id) }
			if slices.ContainsFunc(c.Serving, complete) {
				groups[p].Add(g, count)
			}
		}
	}
	return groups
}
