package placement

import "slices"

// Impact counts the placement groups that suffer from a node's offline targets.
type Impact struct {
	Unavailable int // have their only up-to-date replicas there
	Degraded    int // lack a replica, but have another one
	Repairable  int // degraded, and another target can take the missing replica
}

// MeasureImpact returns the impact of a node's offline targets. Chains forget a target that is marked
// out, so such a target is charged with all groups that are waiting for a new replica.
func (m *Map) MeasureImpact(node NodeID) (impact Impact) {
	state := map[TargetID]TargetState{}
	own := map[TargetID]bool{}
	up, out := 0, false
	for _, t := range m.Targets {
		if state[t.ID] = t.State; t.State == Up {
			up++
		}
		if t.Node == node && !t.State.Online() {
			own[t.ID], out = true, out || t.State == Out
		}
	}
	isOwn := func(id TargetID) bool { return own[id] }
	for _, pool := range m.Pools {
		for _, c := range pool {
			online := 0
			for _, id := range c.Serving {
				if state[id].Online() {
					online++
				}
			}
			isNew := func(id TargetID) bool { return state[id] == Up && !slices.Contains(c.Serving, id) }
			switch {
			case online == 0:
				if slices.ContainsFunc(c.Serving, isOwn) {
					impact.Unavailable++
				}
			case online >= len(c.Goal):
			case slices.ContainsFunc(c.Offline, isOwn), out && slices.ContainsFunc(c.Goal, isNew):
				if impact.Degraded++; online < up {
					impact.Repairable++
				}
			}
		}
	}
	return impact
}

// stampDowntime sets DownSince for the targets that have gone offline, to now in Unix seconds, and
// clears it for the others.
func (m *Map) stampDowntime(now int64) {
	m.Targets = slices.Clone(m.Targets)
	for i := range m.Targets {
		if t := &m.Targets[i]; t.State.Online() {
			t.DownSince = 0
		} else if t.DownSince == 0 {
			t.DownSince = uint32(now)
		}
	}
}
