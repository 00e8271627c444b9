package volume

import (
	"slices"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// lossEpochs records, per placement group, the latest epoch at which unsynced data may have been
// lost because every replica lost power or was removed.
type lossEpochs [placement.MaxReplicas][placement.Groups]placement.Epoch

// update records the losses between two cluster maps. Unsynced data survives on a target whose
// machine has not rebooted. However, if that target is down and the chain continued without it,
// only the remaining members count.
func (l *lossEpochs) update(old, now *view) {
	for r, pool := range old.Pools {
		for g, c := range pool[:min(len(pool), len(now.Pools[r]), placement.Groups)] {
			if now.Pools[r][g].Losses > c.Losses { // the last replica was removed
				l[r][g] = now.Epoch
			}
		}
	}
	sameBoot, down, rebooted := map[placement.TargetID]bool{}, map[placement.TargetID]bool{}, false
	for _, t := range old.Targets {
		oldNode, _ := old.Node(t.Node)
		newNode, exists := now.Node(t.Node)
		after, _ := now.Target(t.ID)
		sameBoot[t.ID], down[t.ID] = !exists || oldNode.MachineBoot() == newNode.MachineBoot(), after.State == placement.Down
		rebooted = rebooted || !sameBoot[t.ID]
	}
	// No machine rebooted, so all current members, including any added between the two maps, have
	// the data or resynced it from a member that did.
	if !rebooted {
		return
	}
	for r, pool := range old.Pools {
		for g, c := range pool[:min(len(pool), len(now.Pools[r]), placement.Groups)] {
			kept := func(id placement.TargetID) bool {
				return sameBoot[id] && (!down[id] || slices.Contains(now.Pools[r][g].Serving, id))
			}
			if len(c.Serving) > 0 && !slices.ContainsFunc(c.Serving, kept) {
				l[r][g] = now.Epoch
			}
		}
	}
}

// mayHaveLostData reports whether any group in set may have lost unsynced data after epoch since.
func (c *cluster) mayHaveLostData(set groupSets, since placement.Epoch) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range c.losses {
		for g, epoch := range c.losses[r] {
			if epoch > since && set[r].Has(g) {
				return true
			}
		}
	}
	return false
}
