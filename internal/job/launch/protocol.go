package launch

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

// mode says what an agent expects in its directory, and what it leaves there.
type mode int

const (
	modeJob     mode = iota // a new directory, removed at the end unless stage-out is incomplete
	modeSalvage             // the directory that such a job has kept
	modeService             // a new or existing directory; the daemon outlives the agent
)

// plan is what the coordinator sends to an agent's standard input. It is the only message that
// contains secrets.
type plan struct {
	Description string // names the job in the messages of other jobs

	Version    string
	Mode       mode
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
	State  nodeState

	Drains bool // the job has a drain, for which writers can wait

	// Step is set, with no other field but Version, in the input that the agents of a Slurm step share.
	Step *stepPlans
}

// openCredentials returns the credentials with which the coordinator and the agents authenticate each other.
func (p *plan) openCredentials() (*auth.Credentials, error) {
	if p.Prepared {
		return auth.FromSecret(p.Secret)
	}
	return auth.Open(auth.Files{Secret: p.SecretFile})
}

// nodeState is what an agent needs to continue for another. It is zero for a node's first agent.
type nodeState struct {
	Hello       hello // the addresses to keep
	Coordinator livenessPort
	Peers       []string // set once the daemon is to run
	Mount       mountState
	Takeover    *takeover    // set while the cluster holds results that must be staged out
	Stop        *stopRequest // set once the node is stopping
	Fetches     []fetchRequest
}

// mountState is zero until the node has had a mount.
type mountState struct {
	Point   string // without symbolic links
	Started uint64 // when the mount's process started, in clock ticks since boot
	Device  uint64 // of the file system
}

// hello is the agent's answer on standard output. It follows helloPrefix, because login scripts
// write there too.
type hello struct {
	Node    string
	Control string // address of the agent
	RPC     string // address that the daemon will have
	IsNew   bool   // the daemon has never run

	HasMount bool // set by the coordinator
}

const helloPrefix = "benchfs-agent: "

// keepAlive detects a dead host in 10 s. A suspended process keeps its connections, since its kernel responds for it. A
// connection that ends in a short outage is just made again.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: time.Second, Count: 5}

// method is the path of an agent's request, typed by its argument and result.
type method[In, Out any] string

const (
	methodPing     method[pingRequest, pingReply]         = "/ping"
	methodSurvey   method[none, survey]                   = "/survey"
	methodReach    method[[]route, []string]              = "/reach" // see testRoutes
	methodEcho     method[[]byte, echo]                   = "/echo"
	methodStart    method[startRequest, startReply]       = "/start"
	methodWatch    method[none, none]                     = "/watch" // fails when the daemon has exited
	methodMount    method[mountRequest, mountState]       = "/mount"
	methodStage    method[transfer.Task, transfer.Result] = "/stage"
	methodProbe    method[stage.SourcePlan, none]         = "/probe"
	methodFetch    method[fetchRequest, none]             = "/fetch"
	methodPace     method[paceRequest, pace.Sample]       = "/pace"
	methodArm      method[*takeover, none]                = "/arm" // nil if no results await stage-out
	methodCheck    method[none, checkReply]               = "/check"
	methodInspect  method[none, usage]                    = "/inspect"
	methodFinalize method[none, finalizeResult]           = "/finalize"
	methodPrint    method[[]byte, int]                    = "/print" // see instanceLog
	methodRelease  method[none, none]                     = "/release"
	methodStop     method[stopRequest, string]            = "/stop" // returns the outcome for a service

	methodListUnseen method[map[int]store.RawString, []int] = "/unseen"
)

type none struct{}

type startRequest struct {
	Addr    string // the daemon's own, which may be on another network than the agent has proposed
	Peers   []string
	Timeout time.Duration
}

type startReply struct {
	ID         string // of the node in its cluster
	WasRunning bool   // a service's daemon did not have to be started
}

type mountRequest struct {
	Dir     string
	Options []string
	Profile bool
}

type pingRequest struct {
	LivenessPort livenessPort
	Seen         eventCursor
}

type pingReply struct {
	RestartsDaemon bool // the daemon has crashed at some time, and the agent has not given up on it

	Events      []string // those after the request's cursor
	Seen        eventCursor
	Uncommitted []string // up to maxPingPaths of the mount's journal, in case the node is lost
	MountEnd    string   // see mount.explainEnd

	SourceErrors []string // see mountproc.Status
}

// maxPingPaths keeps pings small. It is arbitrary; the message about a lost node says that its list is partial.
const maxPingPaths = 100

// usage is what may still write on a node.
type usage struct {
	Tasks []task
	Open  []string
}

type finalizeResult struct {
	mountproc.Status
	Uncommitted []string // paths whose changes may be lost
	Ended       string   // see mount.explainEnd
	Profile     []byte
}

type stopRequest struct {
	Keep bool // keep the node's data
	// Abort limits the request to a service's daemon that this agent has started.
	Abort bool
}

// peerKey is the context key of a request's source address.
type peerKey struct{}

func (m method[In, Out]) handle(mux *http.ServeMux, f func(context.Context, In) (Out, error)) {
	serve := func(r *http.Request) (out Out, err error) {
		// The server notices a disconnect, and cancels the request's context, only once the body was read to its
		// end. A json.Decoder could stop short of that.
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return out, err
		}
		var in In
		if err := json.Unmarshal(body, &in); err != nil {
			return out, err
		}
		return f(context.WithValue(r.Context(), peerKey{}, r.RemoteAddr), in)
	}
	mux.HandleFunc("POST "+string(m), func(w http.ResponseWriter, r *http.Request) {
		out, err := serve(r)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_ = json.NewEncoder(w).Encode(out) // on failure, the coordinator sees a truncated response
	})
}

// retry is like call for an idempotent request, which it repeats until an agent has answered.
func (m method[In, Out]) retry(ctx context.Context, n *node, in In) (Out, error) {
	for {
		out, err := m.call(ctx, n, in)
		responded := err == nil || errors.As(err, new(refusedError))
		if responded || errors.Is(err, errNodeLost) || !backoff.Sleep(ctx, pollInterval) {
			return out, err
		}
	}
}

// await is like retry, but also waits for a lost node to return, until patience has passed since its start.
func (m method[In, Out]) await(ctx context.Context, n *node, patience time.Duration, in In) (Out, error) {
	for end := time.Now().Add(patience); ; {
		out, err := m.retry(ctx, n, in)
		if !errors.Is(err, errNodeLost) || time.Now().After(end) || !backoff.Sleep(ctx, pollInterval) {
			return out, err
		}
	}
}

// call sends a request to n's agent. It returns errNodeLost if the node is lost, or as soon as it is.
func (m method[In, Out]) call(ctx context.Context, n *node, in In) (out Out, err error) {
	contact := n.getContact()
	if contact == nil {
		return out, errNodeLost
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	unregister := context.AfterFunc(contact, func() { cancel(errNodeLost) })
	defer unregister()
	return m.post(ctx, n, in)
}

func (m method[In, Out]) post(ctx context.Context, n *node, in In) (out Out, err error) {
	body, err := json.Marshal(in)
	if err != nil {
		return out, err
	}
	resp, err := n.send(ctx, string(m), bytes.NewReader(body))
	if err != nil {
		return out, err
	}
	defer resp.Close()
	body, err = io.ReadAll(resp)
	if err != nil {
		return out, err
	}
	err = json.Unmarshal(body, &out)
	return out, err
}

// send returns the body of a successful response, or the agent's error.
func (n *node) send(ctx context.Context, path string, body io.Reader) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+n.Control+path, body)
	if err != nil {
		return nil, err
	}
	resp, err := n.http.Do(req)
	if err != nil {
		return nil, errors.Unwrap(err) // the URL says nothing to a user
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body) // a partial message is still useful
		return nil, refusedError(strings.TrimSpace(string(text)))
	}
	return resp.Body, nil
}

// refusedError is an error that an agent returned, as opposed to a failure to reach it.
type refusedError string

func (e refusedError) Error() string { return string(e) }

var errNodeLost = errors.New("node lost")
