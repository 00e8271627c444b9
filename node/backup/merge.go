package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"syscall"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxParallelGroups is the number of placement groups merged concurrently. It is enough to overlap disk and network.
const maxParallelGroups = 8

// errMapChanged makes the client repeat the last part of the load, and thus the merge.
var errMapChanged = wire.Busy("the cluster map has changed")

var failChunksLocated = failpoint.New("meta.load.located")

// newestReplica is the highest version of a chunk, and the targets that have it.
type newestReplica struct {
	version uint64
	length  int64
	targets []placement.TargetID
	corrupt bool // the authoritative target did not get an intact copy
}

// group holds the chunks found for one placement group.
type group map[chunkmeta.ID]*newestReplica

type groupID struct{ pool, index int }

// mergeChunks gathers the newest replica of every chunk of the files in st on one target per
// placement group, from which the others will resync. It records in st what is missing or stale.
func (s *Service) mergeChunks(ctx context.Context, st *state.State) (*state.Holders, error) {
	m := s.cfg.Meta.Map()
	holders := &state.Holders{}

	// Each pool gets at least as many groups as it has in the dump. With fewer, one group would combine data from
	// several targets, and all of that would have to be copied.
	for p := range holders {
		holders[p] = make([][]placement.TargetID, max(m.CountGroups(uint8(p+1)), len(st.Map().Pools[p])))
	}

	// Data may have moved or changed since the dump, so its chains cannot be trusted. Versions can.
	groups, highest, err := s.locateChunks(ctx, m, st.Freeze(), holders)
	if err != nil {
		return nil, err
	}
	s.cfg.Log.Info("merging replicas", zap.Int("groups", len(groups)))
	if err := failChunksLocated.Pass(); err != nil {
		return nil, err
	}
	var merges errgroup.Group
	merges.SetLimit(maxParallelGroups)
	for id, g := range groups {
		ranked := g.rankTargets()
		holders[id.pool][id.index] = ranked
		merges.Go(func() error { return s.mergeGroup(ctx, m, g, ranked[0]) })
	}
	if err := merges.Wait(); err != nil {
		return nil, err
	}

	// The other targets will resync from the holders and drop what differs. A copy that power loss undid after that
	// would be gone everywhere.
	err = cluster.ForEachTarget(m, cluster.NotOut, func(m *placement.Map, id placement.TargetID) error {
		_, err := rpc.Call(ctx, s.cfg.RPC, m.Addr(id), wire.SyncChunks, &wire.SyncChunksRequest{Target: id})
		return err
	})
	if err != nil {
		return nil, err
	}
	if s.cfg.Meta.Map().Epoch != m.Epoch { // a restart or migration may have removed copies
		return nil, errMapChanged
	}
	st.VerifyManifest(describeChunks(groups, st.Map(), m))
	st.RaiseCounters(highest)
	return holders, nil
}

// locateChunks finds the newest replicas of the chunks of the files in snap, by the groups of
// holders. The high-water marks cover the chunks of all other files too.
func (s *Service) locateChunks(ctx context.Context, m *placement.Map, snap *state.Frozen, holders *state.Holders,
) (map[groupID]group, state.HighWater, error) {
	var mu sync.Mutex
	var highest state.HighWater
	groups := map[groupID]group{}
	err := cluster.ForEachTarget(m, cluster.NotOut, func(m *placement.Map, t placement.TargetID) error {
		return s.walkTarget(ctx, m, t, func(i chunkmeta.Info) {
			l, ok := snap.Layout(i.ID.Ino)
			mu.Lock()
			defer mu.Unlock()
			highest.Ino = max(highest.Ino, i.ID.Ino)
			highest.Generation = max(highest.Generation, i.Generation())
			highest.Epoch = max(highest.Epoch, replication.EpochOf(i.Version))
			if !ok {
				return
			}
			id := groupID{int(l.Replicas) - 1, l.Slot(i.ID.Ino, i.ID.Index).Group(len(holders[l.Replicas-1]))}
			if groups[id] == nil {
				groups[id] = group{}
			}
			groups[id].addReplica(t, i)
		})
	})
	return groups, highest, err
}

func (g group) addReplica(t placement.TargetID, i chunkmeta.Info) {
	switch r := g[i.ID]; {
	case r == nil || i.Version > r.version:
		g[i.ID] = &newestReplica{i.Version, i.Length, []placement.TargetID{t}, !replication.IsComplete(i.Version)}
	case i.Version == r.version:
		r.targets = append(r.targets, t)
	}
}

// rankTargets orders the targets by their number of newest replicas, so that the first one needs
// the fewest copies.
func (g group) rankTargets() []placement.TargetID {
	counts := map[placement.TargetID]int{}
	for _, r := range g {
		for _, t := range r.targets {
			counts[t]++
		}
	}
	return slices.SortedFunc(maps.Keys(counts), func(a, b placement.TargetID) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b))
	})
}

// mergeGroup copies the newest replica of each chunk of g to the given target, unless that has it already. EBADMSG
// means that a source is corrupt, so the next one is tried.
func (s *Service) mergeGroup(ctx context.Context, m *placement.Map, g group, to placement.TargetID) error {
	for id, r := range g {
		copied := slices.Contains(r.targets, to)
		for i := 0; !copied && i < len(r.targets); i++ {
			push := &wire.PushChunkRequest{Target: r.targets[i], To: to, Epoch: m.Epoch, Chunk: id}
			_, err := rpc.Call(ctx, s.cfg.RPC, m.Addr(push.Target), wire.PushChunk, push)
			copied = err == nil
			if !copied && !errors.Is(err, syscall.EBADMSG) {
				return fmt.Errorf("copy chunk %v to target %d: %w", id, to, err)
			}
		}
		r.corrupt = r.corrupt || !copied
	}
	return nil
}

// describeChunks returns the merged chunks by file.
func describeChunks(groups map[groupID]group, dumped, current *placement.Map) map[posix.Ino][]state.FoundChunk {
	found := map[posix.Ino][]state.FoundChunk{}
	for id, g := range groups {
		served := findFormerMembers(id, dumped, current)
		for chunk, r := range g {
			found[chunk.Ino] = append(found[chunk.Ino], state.FoundChunk{
				Index: chunk.Index, Version: r.version, Length: r.length, Corrupt: r.corrupt,
				Detached: len(served) == 0,
				Served:   slices.ContainsFunc(r.targets, func(t placement.TargetID) bool { return served[t] }),
			})
		}
	}
	return found
}

// findFormerMembers returns the current IDs of the targets that served a group in the dump.
func findFormerMembers(id groupID, dumped, current *placement.Map) map[placement.TargetID]bool {
	pool := dumped.Pools[id.pool]
	if len(pool) == 0 {
		return nil
	}
	served := map[placement.TargetID]bool{}
	for _, member := range pool[placement.Slot(id.index).Group(len(pool))].Serving {
		old, _ := dumped.Target(member)
		for _, t := range current.Targets {
			if t.Instance == old.Instance && t.State != placement.Out {
				served[t.ID] = true
			}
		}
	}
	return served
}
