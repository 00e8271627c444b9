package cluster

import (
	"context"
	"errors"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// administer decommissions, recommissions or removes a node or one of its targets, or rebalances the cluster.
func (c *Controller) administer(ctx context.Context, r *wire.AdministerRequest) (*wire.Empty, error) {
	if err := c.cfg.Meta.RequireLeader(); err != nil {
		return nil, err
	}
	var ids []placement.TargetID
	m := c.cfg.Meta.Map()
	for _, t := range m.Targets {
		if t.Node == r.Node && (r.Dir == "" || r.Dir == t.Path) {
			ids = append(ids, t.ID)
		}
	}
	if _, known := m.Node(r.Node); r.Action != wire.Rebalance && !known {
		return nil, wire.Failf(syscall.ENOENT, "the cluster has no node %q", r.Node)
	}
	if len(ids) == 0 && r.Dir != "" {
		return nil, wire.Failf(syscall.ENOENT, "node %s has no directory %q", r.Node, r.Dir)
	}

	// Decommissioning and Up both count as online, so either state would route requests to a dead target.
	if r.Action != wire.Remove {
		isOffline := func(t placement.Target) bool { return !t.State.Online() && slices.Contains(ids, t.ID) }
		if i := slices.IndexFunc(m.Targets, isOffline); i >= 0 {
			return nil, wire.Failf(syscall.EIO, "%s:%s is %v: restart it, or remove it with 'benchfs cluster remove'",
				r.Node, m.Targets[i].Path, m.Targets[i].State)
		}
	}
	switch r.Action {
	case wire.Decommission:
		if err := c.checkDecommission(ctx, r, ids); err != nil {
			return nil, err
		}
		change := &command.SetTargets{Targets: ids, State: placement.Decommissioning}
		return &wire.Empty{}, c.planner.submit(ctx, change, 0)
	case wire.Recommission, wire.Rebalance:
		// Every change of states is planned again. A rebalance is such a change with no targets.
		up := &command.SetTargets{Targets: ids, State: placement.Up}
		return &wire.Empty{}, c.planner.submit(ctx, up, int(r.MinGroups))
	}
	return &wire.Empty{}, c.removeNode(ctx, r, ids)
}

// checkDecommission rejects a decommission that would leave no target or, unless it is forced, fewer nodes than
// the highest replication factor in use.
func (c *Controller) checkDecommission(ctx context.Context, r *wire.AdministerRequest, ids []placement.TargetID) error {
	remaining := map[placement.NodeID]bool{}
	for _, t := range c.cfg.Meta.Map().Targets {
		if (t.State == placement.Up || t.State == placement.Down) && !slices.Contains(ids, t.ID) {
			remaining[t.Node] = true
		}
	}
	used, err := metadata.ReadLocal(c.cfg.Meta, (*state.State).ReplicationFactors)
	replicas := int(slices.Max(append(used, 0)))
	switch {
	case err != nil:
		return err
	case len(remaining) == 0:
		return wire.Failf(syscall.ENOSPC, "no other node can take the data of node %s: add a node first", r.Node)
	case len(remaining) < replicas && !remaining[r.Node] && !r.Force:
		return wire.Failf(syscall.ENOSPC, "without node %s, files with %d replicas would have %d: add a node first, "+
			"or accept that with --force", r.Node, replicas, len(remaining))
	}
	return nil
}

// checkHistory rejects a removal that would lose metrics which a decommission can save.
func (c *Controller) checkHistory(r *wire.AdministerRequest) error {
	d, err := c.detector.Current()
	if err == nil && r.Dir == "" && !r.Force && newStorePlanner(c.cfg.Meta.Map(), d.health).holdsOnlyHistory(r.Node) {
		return wire.Failf(syscall.EBUSY, "node %s holds the only complete replica of the metrics: "+
			"wait for 'benchfs cluster decommission' to hand them over, or lose them with --force", r.Node)
	}
	return err
}

// removeNode removes a node, or one of its targets, from the cluster. Unless the removal is forced,
// all of its data must have replicas elsewhere.
func (c *Controller) removeNode(ctx context.Context, r *wire.AdministerRequest, ids []placement.TargetID) error {
	// The removal takes two commands. In between, the failure detector would see a live target that is out, and
	// mark it up again.
	c.removing <- struct{}{}
	defer func() { <-c.removing }()
	m := c.cfg.Meta.Map()
	if len(ids) == len(m.Targets) && r.Dir == "" {
		return wire.Failf(syscall.EINVAL, "node %s is the last storage node: add another first", r.Node)
	}

	// Only replication factors that files use count. Each target is the sole replica of some groups with one
	// replica, even if those are empty.
	used, err := metadata.ReadLocal(c.cfg.Meta, (*state.State).ReplicationFactors)
	if err != nil {
		return err
	}
	if only := m.CountSoleReplicas(ids, used); only > 0 && !r.Force {
		errno := syscall.EBUSY
		advice := "decommission it first"
		if slices.ContainsFunc(m.Targets, func(t placement.Target) bool {
			return !t.State.Online() && slices.Contains(ids, t.ID)
		}) {
			errno = syscall.EIO
			advice = "restart it" // retrying will not help
		}
		return wire.Failf(errno, "node %s holds the only replica of %d of %d placement groups: %s, "+
			"or lose them with --force",
			r.Node, only, countGroups(m, used), advice)
	}

	// A replica on an unreachable node may never come back. Groups that depend on such nodes already are
	// subtracted, since this removal does not make them worse.
	var unreachable []placement.TargetID
	for _, t := range m.Targets {
		if !t.State.Online() && t.Node != r.Node {
			unreachable = append(unreachable, t.ID)
		}
	}
	atRisk := m.CountSoleReplicas(slices.Concat(ids, unreachable), used) - m.CountSoleReplicas(unreachable, used)

	// The check is not made for a single directory, which is also how a node discards a corrupt target by itself;
	// see Member.RemoveTarget. Such a removal is refused only for a sole replica, above.
	if atRisk > 0 && !r.Force && r.Dir == "" {
		return wire.Failf(syscall.EIO, "node %s may hold the last replica of %d placement groups whose other nodes "+
			"are unreachable: start those first, or override with --force", r.Node, atRisk)
	}
	if err := c.checkHistory(r); err != nil {
		return err
	}

	// The leader has to finish the steps below, which it could not do after removing itself. The client retries on
	// the new one.
	if r.Node == c.cfg.Self && r.Dir == "" {
		if err := c.cfg.Meta.Raft.TransferLeadership(ctx); err != nil {
			return wire.Busy("transfer metadata leadership away from node %s: %v", r.Node, err)
		}
		return wire.NotLeader("")
	}

	d, err := c.detector.Current()
	if err != nil {
		return err
	}
	if err := d.revokeLease(m, r.Node, ids); err != nil {
		return err
	}

	// The targets leave their chains first, then the map, and the node leaves Raft last. No chain ever names a
	// target that the map lacks.
	// If a later step fails, nothing is undone here. The request can be repeated while the map lists the node, and
	// the failure detector brings back targets that are still alive.
	out := &command.SetTargets{Targets: ids, State: placement.Out, Force: r.Force}
	if err := c.planner.submit(ctx, out, 0); err != nil {
		return err
	}

	// The node's other targets need the lease again. After an error above, the command might yet be committed.
	d.restoreLease(r.Node)
	var remove command.Command = &command.RemoveNode{Node: r.Node}
	if r.Dir != "" {
		remove = &command.DropTargets{Targets: ids}
	}
	if err := c.cfg.Meta.Submit(ctx, remove); errors.Is(err, syscall.EBUSY) {
		return wire.Failf(syscall.EBUSY, "node %s is still being decommissioned; retry later", r.Node)
	} else if err != nil || r.Dir != "" {
		return err
	}
	return c.cfg.Meta.Membership.RemoveMember(ctx, r.Node)
}
