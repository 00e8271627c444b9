package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

func scrubCommand(a *app) *cobra.Command {
	wait := false
	cmd := &cobra.Command{
		Use:   "scrub",
		Short: "Read everything on all nodes' disks and check it",
		Long: `scrub has every node read all its chunks and compare them with their checksums. Damaged copies are replaced from good ones.
Nodes do this by themselves from time to time (scrub_interval). With --wait it returns when a whole pass is over that began after
the command, and exits with 3 when there is damage of which no good copy is left.`,
		Example: "  benchfs scrub --wait",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return a.scrub(cmd.Context(), wait) },
	}
	cmd.Flags().BoolVar(&wait, "wait", false, "return when all is checked")
	a.jsonFlag(cmd)
	return cmd
}

// scrubbed is what scrub --wait --json prints, over all nodes.
type scrubbed struct {
	Chunks   int64 `json:"chunks"`
	Damaged  int64 `json:"damaged"`
	Hopeless int64 `json:"without_good_copy"`
}

// scrub has all nodes check their chunks, and tells what they found when wait is set.
func (a *app) scrub(ctx context.Context, wait bool) error {
	c, err := a.led(ctx)
	if err != nil {
		return err
	}
	run := admin.NewRunID()
	all, err := admin.New(c).Scrub(ctx, run)
	if err != nil || !wait {
		return err
	}
	err = a.watch(ctx, func() (string, bool, error) {
		all, err = admin.New(c).Scrub(ctx, run)
		return fmt.Sprintf("%d chunks checked", add(all).Chunks), !underWay(all), err
	})
	if err != nil {
		return err
	}
	return a.tellScrubbed(all)
}

func (a *app) tellScrubbed(all []admin.ScrubStatus) error {
	sum := add(all)
	for _, r := range all {
		if r.Error != "" {
			return fmt.Errorf("not everything was checked: %s", r.Error)
		}
	}
	if sum.Hopeless > 0 {
		a.code = exitDamaged
	}
	if a.json {
		return printJSON(a.out, sum)
	}
	_, err := fmt.Fprintf(a.out, "%d chunks checked, %d were damaged, %d of them without a good copy\n", sum.Chunks, sum.Damaged, sum.Hopeless)
	return err
}

// underWay reports whether a node is still checking, or replacing what it found.
func underWay(all []admin.ScrubStatus) bool {
	return slices.ContainsFunc(all, func(r admin.ScrubStatus) bool { return r.Running || r.Repairing > 0 })
}

func add(all []admin.ScrubStatus) (sum scrubbed) {
	for _, r := range all {
		sum.Chunks += r.Done
		sum.Damaged += r.Corrupt
		sum.Hopeless += r.Unrecoverable
	}
	return sum
}
