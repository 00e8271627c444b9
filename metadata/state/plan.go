package state

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// Plan computes the plan that a [command.Join] or [command.SetTargets] needs in the current state, and
// stores it in cmd. It ignores other commands. Pools get at least minGroups placement groups if their
// goals are planned at all. Commands can be applied meanwhile.
func (s *State) Plan(cmd command.Command, minGroups int) {
	t := readLock(s)
	old := t.cluster
	nextTarget := t.nextTarget
	o := placement.PlanOptions{Empty: t.findEmptyPools(), MinGroups: minGroups}
	s.mu.RUnlock()
	switch m := cmd.(type) {
	case *command.Join:
		next := admitNodes(old, nextTarget, m)
		o.Effort = chooseEffort(old.Targets, next.Targets)
		m.Plan = next.PlanRebalance(o)
	case *command.SetTargets:
		next, _ := setTargetStates(old, m)
		if len(m.Targets) == 0 {
			o.Effort = placement.Equalize
		} else if m.State != placement.Down { // a target that is expected back keeps its data
			o.Effort = placement.Adapt
		}
		m.Plan = next.PlanRebalance(o)
	}
}

// chooseEffort returns the rebalancing that a join calls for, which only appends targets.
func chooseEffort(before, after []placement.Target) (effort placement.Effort) {
	for i := range after {
		switch {
		case i < len(before) && before[i].Weight != after[i].Weight:
			return placement.Equalize
		case i >= len(before), before[i].State != after[i].State, before[i].Domain != after[i].Domain:
			effort = placement.Adapt
		}
	}
	return effort
}
