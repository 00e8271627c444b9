package main

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/localcluster"
)

// patience is how long a daemon may take to end by itself; it promises to need less.
const patience = 15 * time.Second

func downCommand(a *app) *cobra.Command {
	dir := ""
	cmd := &cobra.Command{
		Use:     "down --dir DIR",
		Short:   "Stop the cluster that 'benchfs up' started",
		Long:    `down stops the nodes of the cluster in DIR. Their data stays, and 'benchfs up' brings them back.`,
		Example: `  benchfs down --dir /tmp/cluster`,
		Args:    cobra.NoArgs,
		RunE:    func(*cobra.Command, []string) error { return a.down(dir) },
	}
	cmd.Flags().StringVar(&dir, "dir", "", "directory of the cluster")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func (a *app) down(dir string) error {
	dir, unlock, err := lockCluster(dir, false)
	if err != nil {
		return err
	}
	defer unlock()
	c, err := localcluster.Open(dir)
	if err != nil {
		return err
	}
	results := make([]string, len(c.Nodes))
	var g errgroup.Group
	for i, n := range c.Nodes {
		g.Go(func() error {
			was := n.Running()
			killed, err := n.Stop(patience)
			switch {
			case err != nil:
				return err
			case killed:
				results[i] = fmt.Sprintf("killed, it had not stopped after %s", patience)
			case was:
				results[i] = "stopped"
			default:
				results[i] = "was not running"
			}
			return nil
		})
	}
	err = g.Wait()
	t := table{}
	for i, n := range c.Nodes {
		t.add(n.ID(), results[i])
	}
	if e := t.print(a.out); err == nil {
		err = e
	}
	return err
}
