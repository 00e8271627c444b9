package spawn

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// Allocation is a set of nodes and the means to start a process on each.
type Allocation struct {
	Nodes []string
	// Interface names the network interface for the cluster's traffic. If it is empty, nodes are
	// addressed by name.
	Interface string

	// Instances is set if a scheduler has started an instance of 'benchfs run' on each node.
	Instances Instances

	slurm  bool
	ssh    []string // the ssh command, if it is used
	logins []string // its [USER@]HOST for each node

	steps *stepLauncher // set by [Allocation.prepare], under Slurm
}

// Instances start the agents of a job that has a process on each node already.
type Instances interface {
	// StartAgent is like [Allocation.StartAgent] for the node with that index.
	StartAgent(ctx context.Context, rank int, p control.Plan) (control.Hello, error)
	// FormatCommand returns a line for each node to run, given the words before and after the flags that place it.
	FormatCommand(before, after []string) string
}

// Local returns an allocation of count nodes on this machine. They listen on loopback only.
func Local(count int) Allocation {
	var a Allocation
	for i := range count {
		a.Nodes = append(a.Nodes, fmt.Sprint("node", i))
	}
	return a
}

// SSH returns an allocation of hosts that are reached with command, such as {"ssh", "-p", "2222"}.
// Each is [USER@]HOST.
func SSH(hosts, command []string) Allocation {
	a := Allocation{ssh: command, logins: hosts}
	for _, login := range hosts {
		a.Nodes = append(a.Nodes, trimUser(login))
	}
	return a
}

// Detect returns the Slurm allocation that this process runs in, or else this machine.
func Detect() (Allocation, error) {
	if os.Getenv("SLURM_JOB_ID") == "" {
		return Local(1), nil
	}
	nodes, err := ExpandHosts(os.Getenv("SLURM_JOB_NODELIST"))
	if err != nil {
		return Allocation{}, fmt.Errorf("SLURM_JOB_NODELIST: %w", err)
	}
	return Allocation{Nodes: nodes, slurm: true}, nil
}

// IsLocal reports whether all nodes are on this machine.
func (a Allocation) IsLocal() bool { return !a.slurm && a.ssh == nil && a.Instances == nil }

// UsesSSH reports whether the nodes are those of a host list.
func (a Allocation) UsesSSH() bool { return a.ssh != nil }

// Prepare must precede [Allocation.StartAgent] under Slurm. timeout is how long the first agent of a step may take.
func (a *Allocation) Prepare(program string, timeout time.Duration, o Owner) {
	if a.slurm {
		a.steps = newStepLauncher(o, a.Nodes, program, timeout)
	}
}

// StartAgent starts program's agent on p.Node. The launcher is nil if it is shared or belongs to another process.
func (a Allocation) StartAgent(ctx context.Context, program string, p control.Plan) (control.Hello, *Launcher, error) {
	if a.Instances != nil {
		h, err := a.Instances.StartAgent(ctx, slices.Index(a.Nodes, p.Node), p)
		return h, nil, err
	}
	if a.slurm {
		h, err := a.steps.launch(ctx, p)
		return h, nil, err
	}
	h, l, err := StartLauncher(ctx, a.agentCommand(p.Node, program, p.Outage), p)
	if err == nil {
		// Such an agent writes nothing after its hello, and a descriptor per node is worth saving.
		_ = l.stdout.Close()
	}
	return h, l, err
}

// agentCommand returns the command that runs program's agent on node. outage is how long the node may be unreachable.
func (a Allocation) agentCommand(node, program string, outage time.Duration) *exec.Cmd {
	if a.ssh != nil {
		login := a.logins[slices.Index(a.Nodes, node)]

		// As with MPI, localhost works without an sshd, unless the user has chosen an ssh command.
		if login == "localhost" && slices.Equal(a.ssh, []string{"ssh"}) {
			cmd := exec.Command(program, "agent")

			// The agent would take its address from this variable, but the user's own login may have used another
			// network.
			cmd.Env = append(os.Environ(), "SSH_CONNECTION=")
			return cmd
		}

		// A terminal would echo the plan with its secret, hence -T. BatchMode makes ssh fail instead of asking for
		// a password, which it could not read.
		// ssh hands the command to a shell, hence the quotes. With exec, that shell does not stay as the agent's
		// parent.
		remote := "exec " + process.QuoteWords(program) + " agent"
		args := slices.Concat(a.ssh[1:], []string{"-T", "-o", "BatchMode=yes"}, formatKeepAlive(outage))
		args = append(args, login, remote)
		cmd := exec.Command(a.ssh[0], args...)
		cmd.Dir = "." // for a wrapper, a key or a configuration file with a relative path
		return cmd
	}
	return exec.Command(program, "agent")
}

// formatKeepAlive returns the options that make ssh exit once its host has been silent for outage.
//
// If 'benchfs run' is killed, ssh stays until its agent exits, of which it never hears if the host has died. It must
// not simply die with 'benchfs run': some sites kill the processes of a closed session, and the agent has yet to stage
// out.
func formatKeepAlive(outage time.Duration) []string {
	const probes = 3 // the default of ssh, which the user's configuration may have changed
	seconds := int(math.Ceil(outage.Seconds() / probes))
	return []string{"-o", fmt.Sprint("ServerAliveInterval=", seconds), "-o", fmt.Sprint("ServerAliveCountMax=", probes)}
}

// FormatCommand returns a shell command that runs 'program run args' on the same nodes.
func (a Allocation) FormatCommand(program string, args []string) string {
	nodes := strings.Join(a.Nodes, ",")
	words := []string{program, "run"}
	if a.Interface != "" {
		words = append(words, "--interface", a.Interface)
	}
	switch {
	case a.Instances != nil:
		return a.Instances.FormatCommand(words, args)
	case a.slurm:
		script := "exec " + process.QuoteWords(append(words, args...)...)
		return process.QuoteWords("sbatch", fmt.Sprint("--nodes=", len(a.Nodes)), "--nodelist="+nodes, "--wrap", script)
	case a.ssh == nil:
		words = append(words, "--nodes", strconv.Itoa(len(a.Nodes)))
	case slices.Equal(a.ssh, []string{"ssh"}):
		words = append(words, "--hosts", strings.Join(a.logins, ","))
	default:
		words = append(words, "--hosts", strings.Join(a.logins, ","), "--ssh", strings.Join(a.ssh, " "))
	}
	return process.QuoteWords(append(words, args...)...)
}
