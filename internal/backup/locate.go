package backup

import (
	"cmp"
	"context"
	"math/big"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// groupReplica is one target's share of a placement group.
type groupReplica struct {
	target   placement.TargetID
	served   bool // the target served the group at the time of the dump
	versions map[chunkstore.ID]uint64
	sum      big.Int // sum of versions
}

// locateChunks finds the targets that store chunks of the files in st, for each placement group.
func (s *Service) locateChunks(ctx context.Context, st *state.State) (*state.Holders, error) {
	var mu sync.Mutex
	var all [placement.MaxReplicas][placement.Groups][]*groupReplica
	dumpMap := st.Map()
	record := func(t placement.Target, pool int, i chunkstore.Info) {
		mu.Lock()
		defer mu.Unlock()
		g := placement.Group(i.ID.Ino, i.ID.Index)
		at := slices.IndexFunc(all[pool][g], func(h *groupReplica) bool { return h.target == t.ID })
		if at < 0 {
			served := len(dumpMap.Pools[pool]) > 0 && slices.ContainsFunc(dumpMap.Pools[pool][g].Serving, func(id placement.TargetID) bool {
				old, _ := dumpMap.Target(id)
				return old.Instance == t.Instance
			})
			at = len(all[pool][g])
			all[pool][g] = append(all[pool][g], &groupReplica{target: t.ID, served: served, versions: map[chunkstore.ID]uint64{}})
		}
		h := all[pool][g][at]
		h.versions[i.ID] = i.Version
		h.sum.Add(&h.sum, new(big.Int).SetUint64(i.Version))
	}
	err := cluster.ForEachTarget(s.cfg.Meta.Map(), cluster.NotOut, func(m *placement.Map, id placement.TargetID) error {
		t, _ := m.Target(id)
		for after := (chunkstore.ID{}); ; {
			page, err := rpc.Call(ctx, s.cfg.RPC, m.Addr(id), wire.ListChunks, &wire.ListChunksRequest{Target: id, After: after, Limit: cluster.MaxListChunks})
			if err != nil || len(page.Chunks) == 0 {
				return err
			}
			for _, i := range page.Chunks {
				after = i.ID
				if f, e := st.Lookup(command.At{Dir: i.ID.Ino}, true, &posix.Cred{}, 0); e == 0 && f.Layout.Valid() {
					record(t, int(f.Layout.Replicas-1), i)
				}
			}
		}
	})
	holders := &state.Holders{}
	for pool := range holders {
		for g := range holders[pool] {
			holders[pool][g] = rankReplicas(all[pool][g])
		}
	}
	return holders, err
}

// rankReplicas orders a group's targets with the authoritative one first. Normally that has the
// highest sum of versions, since a complete replica has no missing or stale chunks. But a stale
// target may owe its sum to files deleted since the dump, so a target that was serving and has
// newer chunks takes precedence.
func rankReplicas(all []*groupReplica) (ids []placement.TargetID) {
	slices.SortFunc(all, func(a, b *groupReplica) int { return cmp.Or(b.sum.Cmp(&a.sum), cmp.Compare(a.target, b.target)) })
	for i, h := range all {
		if h.served && h.newerThan(all[0]) {
			all[0], all[i] = h, all[0]
		}
	}
	for _, h := range all {
		ids = append(ids, h.target)
	}
	return ids
}

// newerThan reports whether, among the chunks common to both, h has at least one newer version than
// o and no older one.
func (h *groupReplica) newerThan(o *groupReplica) (newer bool) {
	for id, version := range h.versions {
		other, both := o.versions[id]
		if version < other {
			return false
		}
		newer = newer || both && version > other
	}
	return newer
}
