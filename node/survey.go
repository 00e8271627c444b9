package node

import (
	"cmp"
	"context"
	"math/big"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// holding is what a target has of a placement group.
type holding struct {
	target   placement.TargetID
	served   bool // the group, when the dump was made
	versions map[chunkstore.ID]uint64
	sum      big.Int // of them
}

// survey finds out which targets hold the chunks of the files of s, which comes from a dump.
func (n *Node) survey(ctx context.Context, s *state.State) (*state.Holders, error) {
	var mu sync.Mutex
	var all [placement.MaxReplicas][placement.Groups][]*holding
	then := s.Map()
	note := func(t placement.Target, pool int, i chunkstore.Info) {
		mu.Lock()
		defer mu.Unlock()
		g := placement.Group(i.ID.Ino, i.ID.Index)
		at := slices.IndexFunc(all[pool][g], func(h *holding) bool { return h.target == t.ID })
		if at < 0 {
			served := len(then.Pools[pool]) > 0 && slices.ContainsFunc(then.Pools[pool][g].Serving, func(id placement.TargetID) bool {
				was, _ := then.Target(id)
				return was.Instance == t.Instance
			})
			at = len(all[pool][g])
			all[pool][g] = append(all[pool][g], &holding{target: t.ID, served: served, versions: map[chunkstore.ID]uint64{}})
		}
		h := all[pool][g][at]
		h.versions[i.ID] = i.Version
		h.sum.Add(&h.sum, new(big.Int).SetUint64(i.Version))
	}
	err := n.everyTarget(ctx, func(ctx context.Context, m *placement.Map, id placement.TargetID) error {
		t, _ := m.Target(id)
		for after := (chunkstore.ID{}); ; {
			page, err := callTarget(ctx, n, m, id, wire.ListChunks, &wire.ListChunksRequest{Target: id, After: after, Limit: pageEntries})
			if err != nil || len(page.Chunks) == 0 {
				return err
			}
			for _, i := range page.Chunks {
				after = i.ID
				if f, e := s.Lookup(command.At{Dir: i.ID.Ino}, true, &posix.Cred{}, 0); e == 0 && f.Layout.Valid() {
					note(t, int(f.Layout.Replicas-1), i)
				}
			}
		}
	})
	held := &state.Holders{}
	for pool := range held {
		for g := range held[pool] {
			held[pool][g] = rank(all[pool][g])
		}
	}
	return held, err
}

// rank puts the target first that a group is to go on with. That is the one with the greatest sum of versions, since who has everything lacks
// no chunk and has no old one; but one that was away may owe its sum to files that were deleted since the dump.
func rank(all []*holding) (ids []placement.TargetID) {
	slices.SortFunc(all, func(a, b *holding) int { return cmp.Or(b.sum.Cmp(&a.sum), cmp.Compare(a.target, b.target)) })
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

// newerThan reports whether h has some of the chunks that both have in a newer version, and none in an older one.
func (h *holding) newerThan(o *holding) (newer bool) {
	for id, mine := range h.versions {
		theirs, both := o.versions[id]
		if mine < theirs {
			return false
		}
		newer = newer || both && mine > theirs
	}
	return newer
}
