package volume

import (
	"slices"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// losses has for each placement group the epoch at which its data was last in doubt: all that had it had lost their power.
type losses [placement.MaxReplicas][placement.Groups]placement.Epoch

// note compares two cluster maps. What a target had is there if its machine has run all the time, unless the target is down and others went
// on without it: then they decide.
func (l *losses) note(old, now *view) {
	for r, pool := range old.Pools {
		for g, c := range pool[:min(len(pool), len(now.Pools[r]), placement.Groups)] {
			if now.Pools[r][g].Lost > c.Lost { // the last who had it was given up
				l[r][g] = now.Epoch
			}
		}
	}
	ran, down, cut := map[placement.TargetID]bool{}, map[placement.TargetID]bool{}, false
	for _, t := range old.Targets {
		was, _ := old.Node(t.Node)
		is, there := now.Node(t.Node)
		after, _ := now.Target(t.ID)
		ran[t.ID], down[t.ID] = !there || was.Machine() == is.Machine(), after.State == placement.Down
		cut = cut || !ran[t.ID]
	}
	if !cut { // whoever serves now, and may have come between the two maps, has it from those who had it
		return
	}
	for r, pool := range old.Pools {
		for g, c := range pool[:min(len(pool), len(now.Pools[r]), placement.Groups)] {
			kept := func(id placement.TargetID) bool {
				return ran[id] && (!down[id] || slices.Contains(now.Pools[r][g].Serving, id))
			}
			if len(c.Serving) > 0 && !slices.ContainsFunc(c.Serving, kept) {
				l[r][g] = now.Epoch
			}
		}
	}
}

// lostPower reports whether data of one of the groups has been in doubt since an epoch.
func (c *cluster) lostPower(set pools, since placement.Epoch) bool {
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
