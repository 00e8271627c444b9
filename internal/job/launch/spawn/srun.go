package spawn

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// The tasks of a step share one output. Each of their lines has taskPrefix, the node's name, a space and the text. A
// text that starts with exitPrefix gives the exit code of the node's agent.
const (
	taskPrefix = "benchfs-task: "
	exitPrefix = "benchfs-exit: "
)

// stepScript runs an agent as a Slurm task. Slurm kills a task's processes when it exits, so the trap keeps the job's
// signals from ending the shells. Slurm forwards long lines in pieces, so each line starts by ending whatever another
// node has left unfinished.
const stepScript = `trap '' HUP INT TERM USR1 USR2
{ "$0" agent; printf '\n` + exitPrefix + `%s\n' $?; } 2>&1 |
while IFS= read -r line; do printf '\n` + taskPrefix + `%s %s\n' "$SLURMD_NODENAME" "$line"; done`

// stepCommand returns the command that runs program's agent on each of nodes.
func stepCommand(nodes []string, program string) *exec.Cmd {
	count := strconv.Itoa(len(nodes))
	cmd := exec.Command("srun", "--job-name=benchfs",
		"--nodelist="+strings.Join(nodes, ","), "--nodes="+count, "--ntasks="+count, "--ntasks-per-node=1",

		// Without these, the step would end with its first failed node, and at some sites with its first task that
		// fails (KillOnBadExit) or exits (WaitTime).
		"--no-kill", "--kill-on-bad-exit=0", "--wait=0",

		// The step shares its CPUs and takes no GPUs, or the job's own srun would wait for them.
		"--overlap", "--gres=none",

		// These override defaults that a site may have chosen for MPI ranks. The daemon and the mount serve the whole
		// node and must not be bound to one task's CPU, and the agent is no MPI program.
		"--cpu-bind=none", "--mpi=none",

		// Our working directory need not exist on the nodes.
		"--export=ALL", "--chdir=/", "/bin/sh", "-c", stepScript, program)

	// Since Slurm 24.11, a site can have an OOM kill on one node end the step on all. Older versions would refuse the
	// option against that, but ignore its variable.
	cmd.Env = append(slices.DeleteFunc(os.Environ(), isStepOption), "SLURM_OOM_KILL_STEP=0")
	return cmd
}

// isStepOption reports whether srun could take an environment entry for an option. The job's task
// counts, GPUs and output settings are meant for its command, not for the agents.
func isStepOption(entry string) bool {
	name, _, _ := strings.Cut(entry, "=")
	needed := []string{
		"SLURM_JOB_ID", "SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTER_NAME", "SLURM_WORKING_CLUSTER", "SLURM_JWT",
	}
	return (strings.HasPrefix(name, "SLURM_") || strings.HasPrefix(name, "SRUN_")) && !slices.Contains(needed, name)
}

// stepOutput sorts the output of a step by node. It is safe for concurrent use.
type stepOutput struct {
	mu       sync.Mutex
	partial  string              // the last line, until it is complete
	hellos   map[string]string   // in JSON
	exits    map[string]int      // exit codes
	messages map[string][]string // the last maxMessages other lines; those of Slurm itself are under ""
	ended    error               // set once no more output can follow
}

// maxMessages is arbitrary: about what fits a screen.
const maxMessages = 20

func newStepOutput() *stepOutput {
	return &stepOutput{hellos: map[string]string{}, exits: map[string]int{}, messages: map[string][]string{}}
}

// read adds all that r has at the moment.
func (o *stepOutput) read(r io.Reader) {
	more, _ := io.ReadAll(r) // from memory
	o.mu.Lock()
	defer o.mu.Unlock()
	lines := strings.Split(o.partial+string(more), "\n")
	o.partial = lines[len(lines)-1]
	for _, line := range lines[:len(lines)-1] {
		node := ""
		if rest, ok := strings.CutPrefix(line, taskPrefix); ok {
			node, line, _ = strings.Cut(rest, " ")
		}
		if text, ok := strings.CutPrefix(line, control.HelloPrefix); ok {
			o.hellos[node] = text
		} else if code, ok := strings.CutPrefix(line, exitPrefix); ok {
			o.exits[node], _ = strconv.Atoi(code)
		} else if line != "" {
			all := append(o.messages[node], line)
			o.messages[node] = all[max(0, len(all)-maxMessages):]
		}
	}
}

// end makes err the outcome of the nodes that have none yet.
func (o *stepOutput) end(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.ended = err
}

func (o *stepOutput) hasAgents() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.hellos) > 0
}

func (o *stepOutput) hasAgent(node string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.hellos[node] != ""
}

// findOutcome returns the hello of node's agent, or why there will be none. done is false if neither is known yet.
func (o *stepOutput) findOutcome(node string) (h control.Hello, done bool, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if text, ok := o.hellos[node]; ok {
		err = json.Unmarshal([]byte(text), &h)
		return h, true, err
	}
	if code, ok := o.exits[node]; ok {
		err = fmt.Errorf("agent: exit status %d", code)
		if code == process.ExitSignalBase+int(syscall.SIGKILL) {
			err = InterruptedError{err}
		}
		return h, true, err
	}
	return h, o.ended != nil, o.ended
}

// explain appends the messages of those nodes and of Slurm to err.
func (o *stepOutput) explain(err error, nodes ...string) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	var lines []string
	for _, node := range append(nodes, "") {
		lines = append(lines, o.messages[node]...)
	}
	if len(lines) == 0 {
		return err
	}
	return fmt.Errorf("%w\n%s", err, strings.Join(lines, "\n"))
}
