package control

import (
	"encoding/json"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
)

// Mode says what an agent expects in its directory, and what it leaves there.
type Mode int

const (
	ModeJob     Mode = iota // a new directory, removed at the end unless stage-out is incomplete
	ModeSalvage             // the directory that such a job has kept
	ModeService             // a new or existing directory; the daemon outlives the agent
)

// InstanceEnv names a 'benchfs run' across its restarts. The agents that it starts on its own host inherit it.
const InstanceEnv = "BENCHFS_INSTANCE_ID"

// Plan is what the coordinator sends to an agent's standard input. It is the only message that
// contains secrets.
type Plan struct {
	Description string // names the job in the messages of other jobs
	CommandLine string // a hash of the coordinator's arguments, environment and working directory

	Version    string
	Mode       Mode
	Node       string
	Dir        string   // the cluster's directory; nodes may share it, and each uses Dir/Node
	ExtraDirs  []string // a new job's directories on further drives; see drives.go
	SecretFile string
	Secret     string
	Settings   *config.Config // the keys to set in a new node's configuration; nil if none is written
	Env        []string       // other variables, such as the credentials for staging
	Loopback   bool
	SSH        bool   // the nodes are those of a host list
	Neighbor   string // address of another node, if one is known
	Host       string // the node's IP address; set only if an instance of 'benchfs run' starts the agent
	Interface  string
	Port       int // RPC port, followed by the HTTP port; 0 selects free ones

	// Prepared is set for a service in a [localcluster.Cluster]. The coordinator has configured the node and holds the
	// lock of Dir, and Dir/Node is the daemon's data directory. Such a cluster may have certificates or no credentials,
	// so there is no SecretFile: Secret is made up for this one command, and only protects the agents.
	Prepared bool

	Outage time.Duration // how long to wait for a silent coordinator or cluster
	Grace  time.Duration // for tasks to exit once the coordinator is gone
	State  NodeState

	Drains bool // the job has a drain, for which writers can wait

	// Step is set, with no other field but Version, in the input that the agents of a Slurm step share.
	Step *StepPlans
}

// HasInstance reports whether an instance of 'benchfs run' on the agent's own host starts that agent.
func (p Plan) HasInstance() bool { return p.Host != "" }

// OpenCredentials returns the credentials with which the coordinator and the agents authenticate each other.
func (p *Plan) OpenCredentials() (*auth.Credentials, error) {
	if p.Prepared {
		return auth.FromSecret(p.Secret)
	}
	return auth.Open(auth.Files{Secret: p.SecretFile})
}

// NodeState is what an agent needs to continue for another. It is zero for a node's first agent.
type NodeState struct {
	Hello       Hello // the addresses to keep
	Coordinator LivenessPort
	Peers       []string // set once the daemon is to run
	MountDir    string   // set before the mount is requested, and so even if its agent dies before it can respond
	Mount       MountState
	Takeover    *Takeover    // set while the cluster holds results that must be staged out
	Stop        *StopRequest // set once the node is stopping
	Fetches     []FetchRequest
}

// MountState is zero until the node has had a mount.
type MountState struct {
	Point   string // without symbolic links
	Started uint64 // when the mount's process started, in clock ticks since boot
	Device  uint64 // of the file system
}

// Hello is the agent's answer on standard output. It follows HelloPrefix, because login scripts
// write there too.
type Hello struct {
	Node    string
	Control string // address of the agent
	RPC     string // address that the daemon will have
	IsNew   bool   // the daemon has never run

	HasMount bool // set by the coordinator
}

// CoordinatorLost is a line that may follow the plan. It says that the plan's coordinator is certainly gone.
const CoordinatorLost = "coordinator lost"

// HelloPrefix starts the line that has a [Hello] in JSON.
const HelloPrefix = "benchfs-agent: "

// StepPlans holds the plans of a step's agents. srun sends its whole input to every task, and a plan can list all
// nodes, so what nodes have in common is sent only once.
type StepPlans struct {
	Shared []json.RawMessage // plans without the fields of OwnPlan
	Nodes  map[string]OwnPlan
}

// OwnPlan is the part of a plan that no two nodes share.
type OwnPlan struct {
	Shared int // index of the rest
	Hello  Hello
	Mount  MountState
}

// PackPlans returns the input of a step, given the plan of each node.
func PackPlans(plans map[string]Plan) (packed Plan) {
	s := &StepPlans{Nodes: map[string]OwnPlan{}}
	indexes := map[string]int{}
	for node, p := range plans {
		own := OwnPlan{Hello: p.State.Hello, Mount: p.State.Mount}
		p.Node = ""
		p.State.Hello = Hello{}
		p.State.Mount = MountState{}
		text, _ := json.Marshal(p) // plain data
		if _, ok := indexes[string(text)]; !ok {
			indexes[string(text)] = len(s.Shared)
			s.Shared = append(s.Shared, text)
		}
		own.Shared = indexes[string(text)]
		s.Nodes[node] = own
		packed.Version = p.Version
	}
	packed.Step = s
	return packed
}

// Unpack returns the plan of one node.
func (s *StepPlans) Unpack(node string) (p Plan, _ error) {
	own, ok := s.Nodes[node]
	if !ok {
		return p, fmt.Errorf("SLURMD_NODENAME is %q, which is not a node of this step", node)
	}
	err := json.Unmarshal(s.Shared[own.Shared], &p)
	p.Node = node
	p.State.Hello = own.Hello
	p.State.Mount = own.Mount
	return p, err
}

// SecretEnv names the variable with the path of the cluster's secret.
const SecretEnv = "BENCHFS_SECRET_FILE"

// ManagedEnv lists the daemon settings that agents choose, or that would conflict with those.
var ManagedEnv = []string{
	"BENCHFS_NODE_NODE_ID", "BENCHFS_NODE_DATA_DIR", "BENCHFS_STORAGE_DIRS", "BENCHFS_METRICS_HTTP_ADDR",
	"BENCHFS_NETWORK_BIND_ADDR", "BENCHFS_NETWORK_ADVERTISE_ADDR", "BENCHFS_NETWORK_PEERS",
	"BENCHFS_NETWORK_SECRET_FILE", "BENCHFS_NETWORK_TLS_CERT", "BENCHFS_NETWORK_TLS_KEY", "BENCHFS_NETWORK_TLS_CA",
}
