package spawn

import (
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestLogins(t *testing.T) {
	a := SSH([]string{"me@cn1", "localhost"}, []string{"ssh"})
	args := a.agentCommand("cn1", "fs", time.Minute).Args
	for _, want := range []string{"me@cn1", "ServerAliveInterval=20", "ServerAliveCountMax=3"} {
		if !slices.Contains(args, want) {
			t.Errorf("%s is missing from %q", want, args)
		}
	}
	if args := a.agentCommand("localhost", "fs", time.Minute).Args; args[0] != "fs" {
		t.Errorf("localhost is reached by %q", args)
	}
}

func TestSlurmAllocation(t *testing.T) {
	t.Setenv("SLURM_JOB_ID", "7")
	t.Setenv("SLURM_JOB_NODELIST", "cn[1-2]")
	t.Setenv("SLURM_STEP_NUM_TASKS", "1")
	a, err := Detect()
	treetest.Must(t, err)
	cmd := stepCommand(a.Nodes[1:], "benchfs")
	if !slices.Contains(cmd.Args, "--nodelist=cn2") || !slices.Contains(cmd.Env, "SLURM_JOB_ID=7") ||
		slices.Contains(cmd.Env, "SLURM_STEP_NUM_TASKS=1") {
		t.Errorf("%q must run on cn2, with the job's ID but not its options", cmd.Args)
	}
}

func TestSalvageCommand(t *testing.T) {
	hosts := []string{"a", "b"}
	for want, a := range map[string]Allocation{
		`fs run --nodes 2 'x y'`:                                           Local(2),
		`fs run --hosts a,b --ssh 'ssh -p 2' 'x y'`:                        SSH(hosts, []string{"ssh", "-p", "2"}),
		`sbatch --nodes=2 --nodelist=a,b --wrap 'exec fs run '\''x y'\'''`: {Nodes: hosts, slurm: true},
	} {
		if got := a.FormatCommand("fs", []string{"x y"}); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
