package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

// memberAction is a change to cluster membership or data placement.
type memberAction int

const (
	actionDrain memberAction = iota
	actionUndrain
	actionRemove
	actionRebalance
)

// memberCommands returns the verbs that change who belongs to the cluster and where its data lies.
func memberCommands(a *app) []*cobra.Command {
	return []*cobra.Command{
		a.memberCommand("drain NODE[:DIR]", "Move all data away from a node or one of its directories, which goes on serving", actionDrain),
		a.memberCommand("undrain NODE[:DIR]", "Use a node or directory again that was being drained", actionUndrain),
		a.memberCommand("rebalance", "Spread the data over all nodes anew", actionRebalance),
		addCommand(a), removeCommand(a), replaceCommand(a), recoverCommand(a),
	}
}

// memberCommand returns a verb that sends an action and waits until the data lies where it is to be.
func (a *app) memberCommand(use, short string, action memberAction) *cobra.Command {
	wait, force := true, false
	args := cobra.NoArgs
	if action != actionRebalance {
		args = cobra.ExactArgs(1)
	}
	cmd := &cobra.Command{
		Use: use, Short: short, Args: args,
		Example: "  benchfs cluster " + use,
		RunE: func(cmd *cobra.Command, args []string) error {
			var m admin.Member
			if len(args) > 0 {
				m = nodeAndDir(args[0])
			}
			if err := a.administer(cmd.Context(), action, m, force); err != nil || !wait {
				return err
			}
			return a.awaitMoves(cmd.Context())
		},
	}
	cmd.Flags().BoolVar(&wait, "wait", true, "return when the data has moved")
	if action == actionDrain {
		cmd.Flags().BoolVar(&force, "force", false, "also when too few nodes are left for all copies")
	}
	return cmd
}

// nodeAndDir takes apart what names a node, or with a colon behind it one of its storage directories.
func nodeAndDir(arg string) admin.Member {
	node, dir, _ := strings.Cut(arg, ":")
	return admin.Member{Node: node, Dir: dir}
}

func (a *app) administer(ctx context.Context, action memberAction, m admin.Member, force bool) error {
	c, err := a.led(ctx)
	if err != nil {
		return err
	}
	switch action {
	case actionDrain:
		return admin.New(c).Drain(ctx, m, force)
	case actionUndrain:
		return admin.New(c).Undrain(ctx, m)
	case actionRemove:
		return admin.New(c).Remove(ctx, m, force)
	default:
		return admin.New(c).Rebalance(ctx)
	}
}

// awaitMoves returns when every chain has the members it is to have, or when those that have not are waiting for nodes that stay away.
func (a *app) awaitMoves(ctx context.Context) error {
	most, moved := 0, time.Now()
	return a.watch(ctx, func() (string, bool, error) {
		s, err := admin.New(a.cluster).Status(ctx)
		if err != nil {
			return "", false, fmt.Errorf("ask for the cluster's status: %w", err)
		}
		left := s.Groups.Moving
		most = max(most, left)
		if left == 0 || s.Groups.Stuck < left {
			moved = time.Now()
		} else if time.Since(moved) > a.wait {
			return "", false, hinted{
				fmt.Errorf("%d placement groups wait for %s", left, strings.Join(absent(s), ", ")),
				"They move by themselves when that is back, or was given up by 'benchfs cluster remove'.",
			}
		}
		return fmt.Sprintf("%d of %d placement groups have moved", most-left, most), left == 0, nil
	})
}

// absent names the storage directories that do not answer.
func absent(s *admin.Status) (names []string) {
	for _, n := range s.Nodes {
		for _, t := range n.Targets {
			if !t.Online() {
				names = append(names, fmt.Sprintf("%s:%s (%v)", n.ID, t.Dir, t.State))
			}
		}
	}
	return names
}

func addCommand(a *app) *cobra.Command {
	v := &up{app: a, timeout: time.Minute}
	cmd := &cobra.Command{
		Use:   "add --dir DIR",
		Short: "Add nodes to a cluster that 'benchfs up' made",
		Long: `add starts further nodes of a cluster on this machine. They take their share of the data while everyone serves.
On other machines, start benchfsd with any node of the cluster among its peers: it joins by itself.`,
		Example: "  benchfs cluster add --dir /tmp/cluster --nodes 2",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if v.nodes < 1 {
				return usagef("--nodes: %d is less than 1", v.nodes)
			}
			return v.grow(cmd.Context())
		},
	}
	cmd.Flags().StringVar(&v.dir, "dir", "", "directory of the cluster")
	cmd.Flags().IntVar(&v.nodes, "nodes", 1, "number of nodes to add")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func removeCommand(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "remove NODE[:DIR]",
		Short: "Forget a node or one of its directories that was drained or will not come back",
		Long: `remove makes the cluster forget a node, or one of its storage directories as 'benchfs cluster status' names them. It is refused while
that holds the only copy of anything: drain it first. With --force what only it had is lost, and the files are named: such parts of them read
as errors from then on, or as they are in an older copy.
A node whose disk was replaced uses the empty directory when what it held was removed, from its next start on.`,
		Example: "  benchfs cluster drain node2 && benchfs cluster remove node2",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.remove(cmd.Context(), args[0], force); err != nil || !force {
				return err
			}
			return a.tellLost(cmd.Context(), args[0])
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "lose what only this node has")
	return cmd
}

// tellLost names the files that lack data, now that a node or a directory is gone.
func (a *app) tellLost(ctx context.Context, gone string) error {
	r, err := a.check(ctx, false)
	if err != nil { // the removal has succeeded all the same
		_, err = fmt.Fprintf(a.out, "What only %s had is lost. 'benchfs fsck' names the files, which it cannot do now: %v\n", gone, err)
		return err
	}
	var text strings.Builder
	lost := 0
	for _, f := range r.Faults {
		if f.Kind == "missing" {
			lost++
			fmt.Fprintf(&text, "%s: %s\n", a.pathOrInode(f.Path, uint64(f.Ino)), f.Text)
		}
	}
	fmt.Fprintf(&text, "%s is removed; %s lost data", gone, count(lost, "file has", "files have"))
	if r.More > 0 {
		fmt.Fprintf(&text, ", and up to %d more", r.More)
	}
	_, err = fmt.Fprintf(a.out, "%s. Not among them are files with holes, and those that an older copy stands in for.\n", &text)
	return err
}

// remove forgets a node or a directory, and waits while others take over its duties.
func (a *app) remove(ctx context.Context, what string, force bool) error {
	m := nodeAndDir(what)
	for deadline := time.Now().Add(time.Minute); ; {
		err := a.administer(ctx, actionRemove, m, force)
		if !errors.Is(err, syscall.EBUSY) || time.Now().After(deadline) || a.cluster == nil {
			return err
		}
		s, e := admin.New(a.cluster).Status(ctx)
		if e != nil || s.Groups.Moving == 0 {
			return err
		}
		if e := a.awaitMoves(ctx); e != nil {
			return e
		}
	}
}

func replaceCommand(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "replace OLD NEW",
		Short:   "Let a node that has joined take over from another, which is removed",
		Example: "  benchfs cluster replace node2 node5",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == args[1] { // it would be drained and removed
				return usagef("%s cannot take over from itself", args[0])
			}
			ctx := cmd.Context()
			s, err := a.status(ctx)
			if err != nil {
				return err
			}
			there := false
			for _, n := range s.Nodes {
				there = there || n.ID == args[1] && n.State == "up"
			}
			if !there {
				return fmt.Errorf("node %s is not up: start it with this cluster's nodes as its peers", args[1])
			}
			m := nodeAndDir(args[0])
			err = a.administer(ctx, actionDrain, m, false)
			if err == nil {
				err = a.awaitMoves(ctx)
			}
			if err != nil && !errors.Is(err, syscall.EIO) { // one that is dead cannot be drained
				return err
			}
			if err := a.remove(ctx, args[0], false); err != nil {
				return err
			}
			return a.awaitMoves(ctx)
		},
	}
}
