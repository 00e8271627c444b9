package state

import (
	"slices"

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
		switch {
		case m.State == placement.Down: // a target that is expected back keeps its data
			o.Effort = placement.KeepGoals
		case len(m.Targets) == 0:
			o.Effort = placement.Equalize
		default:
			o.Effort = placement.Adapt
		}
		m.Plan = next.PlanRebalance(o)
	}
}

// HasUnavailableEmptyPool reports whether a plan would make a pool available without moving any data.
func (s *State) HasUnavailableEmptyPool() bool {
	t := readLock(s)
	defer s.mu.RUnlock()
	isUp := func(t placement.Target) bool { return t.State == placement.Up }
	for p, isUnavailable := range t.cluster.Unavailable {
		// The count of inodes comes first, because findEmptyPools scans all open files.
		if isUnavailable && t.poolInodes[p] == 0 && t.findEmptyPools()[p] {
			return slices.ContainsFunc(t.cluster.Targets, isUp)
		}
	}
	return false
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
