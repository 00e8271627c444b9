package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

func recoverCommand(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Go on with what is left of a cluster that has lost most of its nodes for good",
		Long: `recover is for a cluster that has no leader any more because most of the nodes that vote have lost their disks. It finds the node that has
the newest names and attributes, and shows what the others have. With --force the cluster goes on with that. What only lost nodes knew is
gone then, and so is data of which only they had copies.

Nodes that come back later join again and take over what the cluster has. Do not start so many of the lost ones at once that they find a
majority among themselves: they would be the old cluster again, beside the new one.`,
		Example: "  benchfs cluster recover           # says what is left\n  benchfs cluster recover --force",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.recover(cmd.Context(), force)
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "go on, and lose what only lost nodes had")
	return cmd
}

func (a *app) recover(ctx context.Context, force bool) error {
	s, err := a.status(ctx)
	if err != nil {
		return err
	}
	if s.Leader != "" {
		return fmt.Errorf("node %s leads the cluster, so there is nothing to recover; 'benchfs cluster remove' forgets a node that is lost", s.Leader)
	}
	all := admin.New(a.cluster).RaftStatus(ctx)
	best := all[0]
	if best.Index == 0 {
		return errors.New("no node answers that has names and attributes: bring back a dump, see 'Back up' in docs/operations.md")
	}
	if err := a.showRemains(all); err != nil {
		return err
	}
	there := 0
	for _, r := range all {
		if r.Index > 0 && slices.Contains(best.Voters, r.Node.ID) {
			there++
		}
	}
	if 2*there > len(best.Voters) {
		return fmt.Errorf("%d of %d voters are there and will elect a leader as soon as they reach each other", there, len(best.Voters))
	}
	if _, err := fmt.Fprintf(a.out, "\nThe cluster can go on with what %s has. Changes that others acknowledged without it are lost then,\n"+
		"and data of which only lost nodes had copies.\n", best.Node.ID); err != nil {
		return err
	}
	if !force {
		return errors.New("nothing was changed: --force does it")
	}
	if err := admin.New(a.cluster).ForceQuorum(ctx, best.Node.Addr); err != nil {
		return err
	}
	return a.awaitHeir(ctx, all)
}

// showRemains prints what each node has, the newest first.
func (a *app) showRemains(all []admin.RaftStatus) error {
	t := table{}
	t.add("Node", "Address", "Names and attributes")
	for _, r := range all {
		has := "none"
		switch {
		case r.Node.State != "up":
			has = "it does not answer"
		case !r.LastEntry.IsZero():
			has = fmt.Sprintf("up to change %d, of %s", r.Index, r.LastEntry.Format(time.DateTime))
		case r.Index > 0:
			has = fmt.Sprintf("up to change %d", r.Index)
		}
		t.add(cmp.Or(r.Node.ID, "?"), r.Node.Addr, has)
	}
	return t.print(a.out)
}

// awaitHeir returns when the cluster has a leader again, and tells what there is to do about the nodes that are not back.
func (a *app) awaitHeir(ctx context.Context, all []admin.RaftStatus) error {
	limit, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	s, err := a.status(limit)
	for ; err != nil || s.Leader == ""; s, err = a.status(limit) {
		if limit.Err() != nil {
			return errors.Join(errors.New("the cluster has no leader after a minute: the nodes' logs say why"), ctx.Err())
		}
	}
	text := "\nThe cluster has a leader again. 'benchfs fsck' finds what is missing.\n"
	for _, n := range s.Nodes {
		if slices.ContainsFunc(all, func(r admin.RaftStatus) bool { return r.Index == 0 && r.Node.Addr == n.Addr }) {
			text += fmt.Sprintf("If the data of %s is lost: benchfs cluster remove --force %s, and start it again.\n", n.ID, n.ID)
		}
	}
	_, err = fmt.Fprint(a.out, text)
	return err
}
