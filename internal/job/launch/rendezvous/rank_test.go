package rendezvous

import (
	"fmt"
	"strings"
	"testing"
)

func TestFindRank(t *testing.T) {
	const (
		batch = "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=cn[1-4] SLURM_PROCID=0 "
		step  = batch + "SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=3 SLURM_STEP_NUM_NODES=3 SLURM_STEP_NODELIST=cn[2-4] "
		mpi   = "OMPI_COMM_WORLD_RANK=2 OMPI_COMM_WORLD_SIZE=4 "
		dense = "OMPI_COMM_WORLD_RANK=9 OMPI_COMM_WORLD_SIZE=24 OMPI_COMM_WORLD_LOCAL_SIZE=8 "
		torch = "RANK=1 WORLD_SIZE=16 MASTER_ADDR=m MASTER_PORT=23456 "
		shell = step + "SLURM_PROCID=0 PMI_RANK=0 PMI_SIZE=3 SLURM_PTY_PORT=1 tty=yes "
		pod   = "JOB_COMPLETION_INDEX=2 "
	)
	for _, tt := range []struct {
		name, env string
		flags     RankFlags
		want      string
	}{
		{"a shell", "", RankFlags{}, "once"},
		{"a batch script", batch, RankFlags{}, "once"},
		{"a batch script that prepares for PyTorch", batch + torch, RankFlags{}, "once"},
		{"independent pods", pod, RankFlags{}, "once"},
		{"local nodes in a pod", pod, RankFlags{Nodes: 3}, "once"},
		{"a cluster for each task", step, RankFlags{Nodes: 1}, "once"},
		{"an interactive step", batch + "SLURM_STEP_NUM_TASKS=1", RankFlags{}, "0 of 1"},
		{"srun --pty bash", shell, RankFlags{}, "once"},
		{"local nodes in that shell", shell, RankFlags{Nodes: 3}, "once"},
		{"srun in that shell", shell + "tty=", RankFlags{}, "0 of 3 at cn2:"},
		{"mpirun in that shell", shell + mpi, RankFlags{}, "2 of 4 at cn1:"},
		{"srun --pty benchfs run", shell, RankFlags{Rendezvous: "/d"}, "0 of 3 at /d"},
		{"srun", step, RankFlags{}, "1 of 3 at cn2:"},
		{"a salvage run under srun", step, RankFlags{Nodes: 3}, "1 of 3 at cn2:"},
		{"mpirun over srun", step + mpi, RankFlags{}, "2 of 4 at cn1:"},
		{"a range of one size", pod + "PET_NNODES=3:3 PET_MASTER_ADDR=m", RankFlags{}, "2 of 3 at m:"},
		{"MPICH", "PMI_RANK=1 PMI_SIZE=2", RankFlags{Rendezvous: "/d"}, "1 of 2 at /d"},
		{"PMIx", "PMIX_RANK=1", RankFlags{Nodes: 2, Rendezvous: "h:1"}, "1 of 2 at h:1"},
		{"Flux", step + "FLUX_TASK_RANK=0 FLUX_JOB_SIZE=2", RankFlags{Rendezvous: "/d"}, "0 of 2 at /d"},
		{"PyTorch", torch, RankFlags{}, "1 of 16 at m:29411"},
		{"Kubeflow", torch + "PET_NODE_RANK=1 PET_NNODES=2", RankFlags{}, "1 of 2 at m:29411"},
		{"an Indexed Job", pod + "PET_NNODES=3 PET_MASTER_ADDR=p", RankFlags{}, "2 of 3 at p:29411"},
		{"an Indexed Job with --nodes", pod + "MASTER_ADDR=p", RankFlags{Nodes: 3}, "2 of 3 at p:29411"},
		{"flags win", mpi, RankFlags{new(0), 2, "fd00::1"}, "0 of 2 at [fd00::1]:29411"},
		{"several tasks per node", step + "SLURM_STEP_NUM_TASKS=24", RankFlags{}, "--ntasks-per-node=1"},
		{"the same with --nodes", step + "SLURM_STEP_NUM_TASKS=24", RankFlags{Nodes: 3}, "--ntasks-per-node=1"},
		{"mpirun -np 24", dense, RankFlags{}, "8 instances on this node"},
		{"mpirun -np 24 with --nodes", dense, RankFlags{Nodes: 3, Rendezvous: "/d"}, "8 instances on this node"},
		{"a cluster for each MPI rank", dense, RankFlags{Nodes: 1}, "once"},
		{"one MPI rank of each node starts an instance", dense, RankFlags{new(1), 3, "/d"}, "1 of 3 at /d"},
		{"WORLD_SIZE counts GPUs", torch, RankFlags{Nodes: 2}, "1 of 2 at m:29411"},
		{"local nodes in an interactive step", batch + "SLURM_STEP_NUM_TASKS=1", RankFlags{Nodes: 3}, "once"},
		{"pods with a secret but no place", pod + "BENCHFS_JOB_SECRET=x", RankFlags{Nodes: 3}, "give --rendezvous"},
		{"an elastic job", "PET_NODE_RANK=0 PET_NNODES=1:4", RankFlags{}, "must be fixed"},
		{"no place", mpi, RankFlags{}, "give --rendezvous"},
		{"no count", "", RankFlags{Rank: new(1)}, "give --nodes"},
		{"no rank", batch, RankFlags{Nodes: 2, Rendezvous: "/d"}, "give --node-rank"},
		{"counted from 1", "", RankFlags{new(2), 2, "/d"}, "from 0 to 1"},
		{"an unset host", mpi, RankFlags{Rendezvous: ":1"}, "neither HOST"},
	} {
		env := map[string]string{}
		for entry := range strings.FieldsSeq(tt.env) {
			name, value, _ := strings.Cut(entry, "=")
			env[name] = value
		}
		got := "once"
		if r, err := findRank(tt.flags, func(name string) string { return env[name] }, env["tty"] != ""); err != nil {
			got = err.Error()
		} else if r != nil {
			got = fmt.Sprintf("%d of %d at %s", r.Index, r.Count, r.rendezvous)
		}
		if !strings.Contains(got, tt.want) {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
		}
	}
}
