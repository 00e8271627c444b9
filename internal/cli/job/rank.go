package job

import (
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/launch/rendezvous"
)

// joinTimeout is the default of torchrun, and allows for one node that has to pull a large image.
const joinTimeout = 10 * time.Minute

// addRankFlags adds the flags for starting one instance per node. It must follow --hosts.
func (v *runCmd) addRankFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.IntVar(&v.nodeRank, "node-rank", 0, "`RANK` of this instance, from 0, if run is started once per node")
	f.Var((*pathFlag)(&v.rendezvous), "rendezvous",
		"`PLACE` where the instances meet: HOST[:PORT] of rank 0, or the path of a shared directory")
	f.DurationVar(&v.job.JoinTimeout, "join-timeout", joinTimeout, "how long the instances wait for each other")
	f.IntVar(&v.job.MaxRestarts, "max-restarts", 0,
		"start over up to `N` times instead of exiting with 75, as when another instance is evicted")
	cmd.MarkFlagsMutuallyExclusive("hosts", "node-rank")
	cmd.MarkFlagsMutuallyExclusive("hosts", "rendezvous")
}

// listSharedFlags returns the given flags on which all instances must agree.
func listSharedFlags(cmd *cobra.Command) map[string]string {
	flags := map[string]string{}
	cmd.Flags().Visit(func(f *pflag.Flag) { flags[f.Name] = f.Value.String() })
	for _, own := range []string{"node-rank", "nodes", "rendezvous", "join-timeout"} {
		delete(flags, own)
	}
	return flags
}

// findNodes sets the job's rank and allocation.
func (v *runCmd) findNodes() (err error) {
	j := &v.job
	flags := rendezvous.RankFlags{Nodes: v.nodes, Rendezvous: v.rendezvous}
	if v.given("node-rank") {
		flags.Rank = &v.nodeRank
	}

	// With an unset shell variable, each instance could start a cluster of its own.
	if v.given("rendezvous") && v.rendezvous == "" {
		return app.Usagef("--rendezvous is empty")
	}

	// The command to salvage may be run in another directory.
	if strings.Contains(v.rendezvous, "/") {
		flags.Rendezvous, err = filepath.Abs(v.rendezvous)
		if err != nil {
			return err
		}
	}

	// With --hosts, any rank in the environment is merely inherited.
	if !v.isRemote() {
		j.Rank, err = rendezvous.FindRank(flags)
		if err != nil {
			return app.AsUsage(err)
		}
	}

	if j.MaxRestarts > 0 && (j.Rank == nil || j.Salvage != "") {
		return app.Usagef("--max-restarts needs one instance per node, and does not apply to --salvage")
	}

	// An instance has only its own node. But the one task of an interactive step may use the whole Slurm job.
	local := v.nodes
	if flags.IsExplicit() || j.HasInstances() {
		local = 1
	}
	j.Allocation, err = v.findAllocation(local)
	return err
}
