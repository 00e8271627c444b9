package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

func clusterCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster",
		Short: "Look after a cluster",
		Args:  cobra.NoArgs,
		RunE:  func(*cobra.Command, []string) error { return usagef("say what to do with the cluster") },
	}
	cmd.AddCommand(statusCommand(a))
	cmd.AddCommand(memberCommands(a)...)
	return cmd
}

func statusCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the nodes, who leads, and how full they are",
		Example: `  benchfs cluster status
  benchfs cluster status --json | jq -r .leader`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s, err := a.status(cmd.Context())
			if err != nil {
				return err
			}
			if a.json {
				err = printJSON(a.out, s)
			} else {
				err = a.showStatus(s)
			}
			return errors.Join(err, leaderless(s))
		},
	}
	a.jsonFlag(cmd)
	return cmd
}

// status asks the cluster how it is.
func (a *app) status(ctx context.Context) (*admin.Status, error) {
	c, err := a.dial(ctx)
	if err != nil {
		return nil, err
	}
	r, err := admin.New(c).StatusNow(ctx)
	if err != nil {
		return nil, fmt.Errorf("ask for the cluster's status: %w", err)
	}
	return r, nil
}

// leaderless returns an error when nobody leads the cluster, with what is known of the reasons.
func leaderless(s *admin.Status) error {
	if s.Leader != "" {
		return nil
	}
	const short = "the cluster has no leader"
	text := short
	for _, n := range s.Nodes {
		if n.Problem != "" && n.Problem != short {
			text += fmt.Sprintf("\n  %s: %s", strings.TrimSpace(n.ID+" "+n.Addr), n.Problem)
		}
	}
	return errors.New(text)
}

func (a *app) showStatus(s *admin.Status) error {
	web, err := known()
	if err != nil {
		return err
	}
	about := fmt.Sprintf("Cluster %s, %s, epoch %d, led by %s", s.ClusterID, s.Durability, s.Epoch, s.Leader)
	if s.Leader == "" {
		about = fmt.Sprintf("Cluster %s, epoch %d, led by nobody", s.ClusterID, s.Epoch)
	}
	if _, err := fmt.Fprintf(a.out, "%s\n\n", about); err != nil {
		return err
	}
	t := table{right: "-----rr"}
	t.add("Node", "State", "Role", "Address", "HTTP", "Used", "Size")
	for _, n := range s.Nodes {
		t.add(n.ID, n.State, n.Role, n.Addr, web.URL(n.HTTPAddr), human(n.Used), human(n.Capacity))
	}
	dirs := table{right: "-r--rr"}
	dirs.add("Directory", "Target", "State", "Domain", "Used", "Size")
	for _, n := range s.Nodes {
		for _, d := range n.Targets {
			state := d.State
			if d.Fault != "" {
				state += ": " + d.Fault
			}
			dirs.add(n.ID+":"+d.Dir, strconv.Itoa(int(d.ID)), state, d.Domain, human(d.Used), human(d.Capacity))
		}
	}
	if err := t.print(a.out); err != nil || s.Leader == "" {
		return err // nobody knows more
	}
	_, err = fmt.Fprintln(a.out)
	if err = errors.Join(err, dirs.print(a.out)); err != nil || s.Groups == (admin.GroupHealth{}) {
		return err
	}
	_, err = fmt.Fprintf(a.out, "\nPlacement groups: %d moving, %d short of copies, %d not served\n",
		s.Groups.Moving, s.Groups.Degraded, s.Groups.Unavailable)
	if err == nil && s.Resync.Total > 0 {
		_, err = fmt.Fprintf(a.out, "Copying: %s of %s done, about %v left\n", human(s.Resync.Done), human(s.Resync.Total),
			time.Duration(s.Resync.Left)*time.Second)
	}
	return err
}
