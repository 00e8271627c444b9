package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// administer does what an operator wants with a member.
func (n *Node) administer(ctx context.Context, r *wire.AdministerRequest) (*wire.Empty, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	var ids []placement.TargetID
	m := n.meta.Map()
	for _, t := range m.Targets {
		if t.Node == r.Node && (r.Dir == "" || r.Dir == t.Path) {
			ids = append(ids, t.ID)
		}
	}
	if _, known := m.Node(r.Node); r.Action != wire.Rebalance && !known {
		return nil, refuse(syscall.ENOENT, "the cluster has no node %q", r.Node)
	}
	if len(ids) == 0 && r.Dir != "" {
		return nil, refuse(syscall.ENOENT, "node %s has no directory %q", r.Node, r.Dir)
	}
	if r.Action != wire.Remove { // what is done with it must not make it pass for one that answers
		if i := slices.IndexFunc(m.Targets, func(t placement.Target) bool { return !t.State.Answers() && slices.Contains(ids, t.ID) }); i >= 0 {
			return nil, refuse(syscall.EIO, "%s:%s is %v: start it again, or give it up with 'benchfs cluster remove'", r.Node, m.Targets[i].Path, m.Targets[i].State)
		}
	}
	switch r.Action {
	case wire.Drain:
		if err := n.mayDrain(ctx, r, ids); err != nil {
			return nil, err
		}
		return &wire.Empty{}, n.propose(ctx, &command.SetTargets{Targets: ids, State: placement.Draining})
	case wire.Undrain, wire.Rebalance:
		return &wire.Empty{}, n.propose(ctx, &command.SetTargets{Targets: ids, State: placement.Up})
	}
	return &wire.Empty{}, n.removeNode(ctx, r, ids)
}

func refuse(e syscall.Errno, format string, args ...any) error {
	return &wire.Status{Class: wire.Errno, Errno: e, Text: fmt.Sprintf(format, args...)}
}

// mayDrain refuses to empty targets without which files would have fewer copies than now, unless it is forced, or none.
func (n *Node) mayDrain(ctx context.Context, r *wire.AdministerRequest, ids []placement.TargetID) error {
	left := map[placement.NodeID]bool{}
	for _, t := range n.meta.Map().Targets {
		if (t.State == placement.Up || t.State == placement.Down) && !slices.Contains(ids, t.ID) {
			left[t.Node] = true
		}
	}
	used, err := look(ctx, n, (*state.State).Replicas)
	copies := int(slices.Max(append(used, 0)))
	switch {
	case err != nil:
		return err
	case len(left) == 0:
		return refuse(syscall.ENOSPC, "nobody could take the data of node %s: add a node first", r.Node)
	case len(left) < copies && !left[r.Node] && !r.Force:
		return refuse(syscall.ENOSPC, "without node %s, files with %d copies would have %d: add a node first, or accept that with --force", r.Node, copies, len(left))
	}
	return nil
}

// removeNode forgets a member. Without force it must hold nothing any more.
func (n *Node) removeNode(ctx context.Context, r *wire.AdministerRequest, ids []placement.TargetID) error {
	n.removing.Lock()
	defer n.removing.Unlock()
	m := n.meta.Map()
	if len(ids) == len(m.Targets) && r.Dir == "" {
		return refuse(syscall.EINVAL, "node %s is the last one that keeps data: add another first", r.Node)
	}
	used, err := look(ctx, n, (*state.State).Replicas)
	if err != nil {
		return err
	}
	if only := m.OnlyCopies(ids, used); only > 0 && !r.Force {
		e, first := syscall.EBUSY, "drain it first"
		if slices.ContainsFunc(m.Targets, func(t placement.Target) bool {
			return !t.State.Answers() && slices.Contains(ids, t.ID)
		}) {
			e, first = syscall.EIO, "start it again" // waiting does not help
		}
		return refuse(e, "node %s holds the only copy of %d of %d placement groups: %s, or lose them with --force",
			r.Node, only, placement.Groups*len(used), first)
	}
	var silent []placement.TargetID
	for _, t := range m.Targets {
		if !t.State.Answers() && t.Node != r.Node {
			silent = append(silent, t.ID)
		}
	}
	if unsure := m.OnlyCopies(slices.Concat(ids, silent), used) - m.OnlyCopies(silent, used); unsure > 0 && !r.Force && r.Dir == "" {
		return refuse(syscall.EIO, "node %s may hold the last copy of %d placement groups, whose other nodes do not answer: start these first, or trust them with --force", r.Node, unsure)
	}
	if r.Node == n.self.ID && r.Dir == "" { // the caller asks again, and finds who leads then
		if err := n.meta.TransferLeadership(ctx); err != nil {
			return wire.Busy("node %s leads the metadata, and nobody takes over: %v", r.Node, err)
		}
		return wire.NotLeader("")
	}
	if err := n.propose(ctx, &command.SetTargets{Targets: ids, State: placement.Out, Force: r.Force}); err != nil {
		return err
	}
	var forget command.Command = &command.RemoveNode{Node: r.Node}
	if r.Dir != "" {
		forget = &command.DropTargets{Targets: ids}
	}
	if err := n.propose(ctx, forget); errors.Is(err, syscall.EBUSY) {
		return refuse(syscall.EBUSY, "node %s is still in use; it is being emptied, try again", r.Node)
	} else if err != nil || r.Dir != "" {
		return err
	}
	return n.meta.RemoveMember(ctx, r.Node)
}

// remains tells what this node has of the metadata, and has the cluster go on with that if it is asked to.
func (n *Node) remains(_ context.Context, r *wire.RemainsRequest) (*wire.RemainsReply, error) {
	left, err := n.meta.Remains()
	if err != nil || !r.Outlive {
		return left, err
	}
	switch id, _ := n.meta.Leader(); {
	case id != "":
		return nil, refuse(syscall.EBUSY, "node %s leads the cluster", id)
	case left.Index == 0:
		return nil, refuse(syscall.ENODATA, "node %s has no metadata", n.self.ID)
	}
	if err := n.meta.OutliveOthers(); !errors.Is(err, metadata.ErrRestart) {
		return nil, err
	}
	return left, nil
}
