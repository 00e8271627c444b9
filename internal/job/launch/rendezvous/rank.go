package rendezvous

import (
	"cmp"
	"errors"
	"fmt"
	"hash/crc32"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
)

// RankFlags are the flags of 'benchfs run' that place one of its instances. Zero values were not given.
type RankFlags struct {
	Rank       *int
	Nodes      int
	Rendezvous string
}

// IsExplicit reports whether the flags ask for one instance per node, whatever the environment says.
func (f RankFlags) IsExplicit() bool { return f.Rank != nil || f.Rendezvous != "" }

// Rank is the place of this process among the instances of 'benchfs run' that a scheduler has started, one per node.
type Rank struct {
	Index, Count int

	flags      RankFlags
	rendezvous string // HOST:PORT or a directory; empty if Count is 1
	launch     string // the scheduler's ID of this launch, if it has one
}

// rankSource names the variables with which one launcher numbers its processes.
type rankSource struct {
	rank, count string
	localCount  string   // of the processes on this node
	launch      []string // together they identify the launch
	// Batch scripts often export the variables of a generic source, for a command that they start only once.
	generic bool
	ofSrun  bool // srun can set it
}

// The variables of Slurm's source. A batch script has a rank too, but only a step has this count.
const slurmRank, slurmCount = "SLURM_PROCID", "SLURM_STEP_NUM_TASKS"

// rankSources has the inner launchers first. mpirun starts its daemons with srun, for example, and its ranks inherit
// the numbers of those.
var rankSources = []rankSource{
	{
		rank: "OMPI_COMM_WORLD_RANK", count: "OMPI_COMM_WORLD_SIZE", localCount: "OMPI_COMM_WORLD_LOCAL_SIZE",
		launch: []string{"SLURM_JOB_ID", "PMIX_NAMESPACE"},
	},
	{rank: "FLUX_TASK_RANK", count: "FLUX_JOB_SIZE", launch: []string{"FLUX_JOB_ID"}},
	{rank: "PMI_RANK", count: "PMI_SIZE", launch: []string{"SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID"}, ofSrun: true},
	{rank: slurmRank, count: slurmCount, launch: []string{"SLURM_JOB_ID", "SLURM_STEP_ID"}, ofSrun: true},
	{rank: "PMIX_RANK", launch: []string{"PMIX_NAMESPACE"}, ofSrun: true},
	{rank: "PET_NODE_RANK", count: "PET_NNODES", generic: true},
	{rank: "RANK", count: "WORLD_SIZE", generic: true},
	{rank: "JOB_COMPLETION_INDEX", generic: true},
}

const onePerNode = "start one instance per node, as with 'srun --ntasks-per-node=1', 'mpirun --map-by ppr:1:node' or " +
	"'mpiexec -ppn 1', or else put the launcher inside: 'benchfs run -- srun COMMAND'"

// maxInstances keeps a mistyped count from exhausting memory. It is arbitrary, and exceeds any cluster.
const maxInstances = 1 << 16

// FindRank returns the place of this process, or nil if it was not started once per node.
func FindRank(f RankFlags) (*Rank, error) {
	hasTerminal, _ := process.InspectTerminal()
	return findRank(f, os.Getenv, hasTerminal)
}

func findRank(f RankFlags, getenv func(string) string, hasTerminal bool) (*Rank, error) {
	source := findRankSource(f, getenv, hasTerminal)
	if !f.IsExplicit() && source.rank == "" {
		return nil, nil
	}

	// PyTorch's variables also serve where the rank has another origin, as in a Kubernetes Indexed Job.
	count := getFirst(getenv, source.count, "PET_NNODES")
	if count == "" && (source.generic || source.rank == "") {
		count = getenv("WORLD_SIZE")
	}

	// torchrun takes MIN:MAX, which is a fixed number if both are equal.
	if least, most, _ := strings.Cut(count, ":"); least == most {
		count = least
	}
	master := getFirst(getenv, "PET_MASTER_ADDR", "MASTER_ADDR")

	// A rank alone may number independent jobs, and --nodes alone means nodes on this machine. But if the launcher and
	// the flag both say several, even different numbers, one file system is meant. Separate ones would overwrite each
	// other's results.
	hasSecret := getFirst(getenv, JobSecretEnv, jobSecretFileEnv) != ""
	agrees := count != "" && (f.Nodes == 0 || (count == "1") == (f.Nodes == 1))
	completes := count == "" && f.Nodes > 0 && (master != "" || hasSecret)
	if !f.IsExplicit() && !agrees && !completes {
		return nil, nil
	}

	// This comes first, since any other error would have the user add flags or a secret in vain.
	if local, _ := strconv.Atoi(getenv(source.localCount)); local > 1 && f.Rank == nil && f.Nodes != 1 {
		return nil, fmt.Errorf("the launcher has started %d instances on this node; %s", local, onePerNode)
	}

	r := &Rank{flags: f}
	if err := r.setNumbers(source.rank, getenv(source.rank), count); err != nil || r.Count == 1 {
		return r, err
	}
	if f.Rank == nil {
		var ids []string
		for _, name := range source.launch {
			ids = append(ids, getenv(name))
		}
		r.launch = strings.Trim(strings.Join(ids, "."), ".")
	}

	// The instances would find this out when they meet, but only after the user has provided a secret in vain.
	nodes, err := strconv.Atoi(getenv("SLURM_STEP_NUM_NODES"))
	tasks, _ := strconv.Atoi(count) // Slurm's is a number
	if source.rank == slurmRank && f.Rank == nil && err == nil && nodes < tasks {
		return nil, fmt.Errorf("this step has more tasks (%d) than nodes (%d); %s", tasks, nodes, onePerNode)
	}
	if master == "" {
		master = findFirstSlurmNode(r.Count, getenv)
	}
	return r, r.setRendezvous(cmp.Or(f.Rendezvous, master))
}

// getFirst returns the value of the first variable that is set.
func getFirst(getenv func(string) string, names ...string) string {
	for _, name := range names {
		if value := getenv(name); value != "" {
			return value
		}
	}
	return ""
}

// findRankSource returns the zero value if no launcher has numbered this process.
func findRankSource(f RankFlags, getenv func(string) string, hasTerminal bool) rankSource {
	// The shell of 'srun --pty bash' is one of several tasks, but the others do not run what is typed there. Steps that
	// it starts inherit the variable, and have no terminal.
	isInteractive := hasTerminal && getenv("SLURM_PTY_PORT") != "" && !f.IsExplicit()
	for _, s := range rankSources {
		switch {
		case getenv(s.rank) == "":
		case s.rank == slurmRank && getenv(slurmCount) == "":
		case s.ofSrun && isInteractive:
		case s.generic && !f.IsExplicit() && getenv("SLURM_JOB_ID") != "":
		default:
			return s
		}
	}
	return rankSource{}
}

// setNumbers takes the rank and the count from the flags, or else from these values of variables.
func (r *Rank) setNumbers(rankName, rank, count string) (err error) {
	r.Count = r.flags.Nodes
	if r.Count == 0 {
		if count == "" {
			return errors.New("cannot tell how many nodes the job has; give --nodes")
		}
		r.Count, err = strconv.Atoi(count)
		if err != nil {
			return fmt.Errorf("the environment gives %q as the number of nodes, which must be fixed", count)
		}
	}
	if r.Count < 1 || r.Count > maxInstances {
		return fmt.Errorf("a job cannot have %d nodes", r.Count)
	}

	switch {
	case r.flags.Rank != nil:
		r.Index = *r.flags.Rank
	case rank != "":
		r.Index, err = strconv.Atoi(rank)
		if err != nil {
			return fmt.Errorf("%s=%s is not a number; give --node-rank", rankName, rank)
		}
	case r.Count > 1:
		return errors.New("cannot tell which of the job's nodes this is; give --node-rank")
	}
	if r.Index < 0 || r.Index >= r.Count {
		return fmt.Errorf("the node's rank is %d, but must be from 0 to %d", r.Index, r.Count-1)
	}
	return nil
}

// findFirstSlurmNode returns the host of rank 0 among count instances, or "" outside Slurm.
func findFirstSlurmNode(count int, getenv func(string) string) string {
	// A step with fewer nodes is that of mpirun's daemons, which leaves out the host of mpirun and rank 0.
	for _, name := range []string{"SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST"} {
		if nodes, err := spawn.ExpandHosts(getenv(name)); err == nil && len(nodes) >= count {
			return nodes[0]
		}
	}
	return ""
}

// The default ports are above those of daemons, and below the ephemeral range. They avoid PyTorch's 29400 and 29500,
// and Kubeflow's 23456. A launch with an ID takes one of a range, so that jobs can share a node.
const (
	defaultRendezvousPort         = 29411
	minLaunchPort, numLaunchPorts = 24000, 5000
)

func (r *Rank) setRendezvous(place string) error {
	if place == "" {
		return fmt.Errorf("this is one of %d instances, which do not know where to meet: give --rendezvous with a "+
			"directory that they share, or with the host of rank 0. For a cluster of its own, give --nodes 1", r.Count)
	}
	r.rendezvous = place
	if r.meetsInDirectory() {
		return nil
	}

	host, port, err := net.SplitHostPort(place)
	if err != nil {
		host = strings.Trim(place, "[]")
		port = strconv.Itoa(defaultRendezvousPort)
		if r.launch != "" {
			port = fmt.Sprint(minLaunchPort + r.hashLaunch()%numLaunchPorts)
		}
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || strings.Trim(host, ".") == "" {
		return fmt.Errorf("the rendezvous %q is neither HOST[:PORT] nor a directory with a slash in its path", place)
	}
	r.rendezvous = net.JoinHostPort(host, port)
	return nil
}

func (r *Rank) meetsInDirectory() bool { return strings.Contains(r.rendezvous, "/") }

// Directory returns the directory in which the instances meet, or "" if they meet at a host.
func (r *Rank) Directory() string {
	if r.meetsInDirectory() {
		return r.rendezvous
	}
	return ""
}

func (r *Rank) hashLaunch() uint32 { return crc32.ChecksumIEEE([]byte(r.launch)) }

// formatCommand returns a line for each node to run, given the words before and after the flags that place it.
func (r *Rank) formatCommand(before, after []string) string {
	line := process.QuoteWords(before...)
	if r.flags.Rank != nil {
		line += " --node-rank $NODE_RANK"
	}
	flags := []string{"--nodes", strconv.Itoa(r.Count)}
	if r.flags.Rendezvous != "" {
		flags = append(flags, "--rendezvous", r.flags.Rendezvous)
	}
	return line + " " + process.QuoteWords(slices.Concat(flags, after)...)
}

// ListVariables returns what the command needs to find its peers. master is the address of rank 0.
func (r *Rank) ListVariables(master string) []string {
	return []string{
		fmt.Sprint("BENCHFS_NODE_RANK=", r.Index),
		fmt.Sprint("BENCHFS_NODE_COUNT=", r.Count),
		"BENCHFS_MASTER_ADDR=" + master,
	}
}
