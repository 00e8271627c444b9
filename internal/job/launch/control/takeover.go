package control

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Takeover is what an agent needs to stage out in place of a coordinator that was killed. Slurm kills the coordinator
// as soon as the batch script exits, and a shell exits on SIGTERM. The agents' steps live on until KillWait is over.
type Takeover struct {
	Agents   []Hello
	StageOut []stage.Spec
	LogFile  string // the coordinator's standard error, if that is a file
	Salvage  SalvageAdvice

	AttachRequests int // see Job

	// Voters names the nodes that replicated the metadata at the job's start. It is nil if that is unknown.
	Voters []string

	// Unseen has, by node, the indexes in StageOut of the directories that the node does not share with the
	// coordinator. It would write those results to its own disk, where the user would not look.
	Unseen map[string][]int
}

// SalvageAdvice has the ends of sentences that tell the user how to save the data that the nodes have kept.
type SalvageAdvice struct {
	Repeat   string // to the job's destinations
	Relocate string // to new directories in place of the drains' destinations, if another job has taken one
}

const (
	// The first NumCandidates agents try to replace a lost coordinator, TakeoverDelay apart. The first node often dies
	// with the coordinator, which runs there. The delay exceeds PingTimeout, by which agents can differ in noticing the
	// loss, and all turns must fit well into the time before Slurm's SIGKILL.
	NumCandidates = 3
	TakeoverDelay = PingTimeout + PingInterval

	// AttachTimeout is how long a candidate waits for the agents to admit it.
	AttachTimeout = TakeoverDelay + PingInterval

	// TakeoverRound is the time in which all candidates have a turn, with the margin of one more.
	TakeoverRound = (NumCandidates + 1) * TakeoverDelay

	// GoneAfter is how long the nodes of a job with instances let a silent node return during a takeover, before that
	// node counts as gone. Together with the time to notice the loss, such a wait delays the replacements by about a
	// minute.
	GoneAfter = 30 * time.Second
)

// ChoosePatience returns how long an agent waits for silent nodes while its job has no coordinator, and at least
// AttachTimeout. A candidate waits for its majority, and any other agent for a candidate. failed names the candidates
// that have found no majority.
func ChoosePatience(p Plan, failed []string) time.Duration {
	// A restart of instances removes the data that was not saved, so they wait out an outage. They do so only once,
	// since the replacements of the silent nodes are idle meanwhile, and a failed candidate has already waited.
	if p.HasInstance() && len(failed) == 0 {
		return GoneAfter
	}

	// In other jobs, the data stays for a salvage run, and the nodes need the time before Slurm's SIGKILL to stop
	// cleanly.
	return AttachTimeout
}

// SelectOutputs returns the outputs that a node can save, and an error about the others if there are any.
func (t *Takeover) SelectOutputs(node string) (specs []stage.Spec, err error) {
	lacksDrain := false
	for i, spec := range t.StageOut {
		if !slices.Contains(t.Unseen[node], i) {
			specs = append(specs, spec)
			continue
		}
		lacksDrain = lacksDrain || spec.Drain
		cause := fmt.Errorf("%s does not share this directory with the launching host", node)
		err = errors.Join(err, spec.WrapError(cause))
	}

	// The next job resumes from all drains, so they must stay at the same snapshot. A stage-out may need released
	// files, whose only data is in the drain's directory.
	if lacksDrain {
		return nil, err
	}
	return specs, err
}

// FindTurn returns a node's place in the order in which the candidates try to take over, from 0.
func (t *Takeover) FindTurn(node string) int {
	return slices.IndexFunc(t.sortAgents(), func(h Hello) bool { return h.Node == node })
}

// ListCandidates returns the agents whose turn is below NumCandidates, except for those on the failed nodes.
func (t *Takeover) ListCandidates(failed []string) []Hello {
	candidates := t.sortAgents()[:min(len(t.Agents), NumCandidates)]
	return slices.DeleteFunc(candidates, func(h Hello) bool { return slices.Contains(failed, h.Node) })
}

// sortAgents returns the agents in the order of their turns. Those that can save the most outputs come first. All
// agents have the same lists, which gives them an order without an election.
func (t *Takeover) sortAgents() []Hello {
	order := slices.Clone(t.Agents)
	slices.SortStableFunc(order, func(a, b Hello) int {
		ofA, _ := t.SelectOutputs(a.Node)
		ofB, _ := t.SelectOutputs(b.Node)
		return len(ofB) - len(ofA)
	})
	return order
}

// ListUnseen returns the indexes of the probes that do not exist on this host.
func ListUnseen(probes map[int]store.RawString) (unseen []int) {
	for i, name := range probes {
		if _, err := os.Lstat(string(name)); err != nil {
			unseen = append(unseen, i)
		}
	}
	return unseen
}
