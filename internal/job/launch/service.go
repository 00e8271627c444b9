package launch

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// Service is a cluster whose daemons run in the background until they are stopped.
type Service struct {
	Allocation spawn.Allocation
	Program    string         // benchfs; absolute, and the same on all nodes
	Dir        string         // absolute; holds the secret on this host, and also the data on the nodes
	Settings   *config.Config // as in [Job]; they apply to nodes that have no configuration yet
	Port       int            // RPC port of such nodes; 0 selects a free one on each
	Timeout    time.Duration
	Log        io.Writer

	local *localcluster.Cluster // set by LocalService
}

// LocalService returns the service of some nodes of c. The caller must hold the lock of c's directory, and set Program,
// Timeout and Log. The daemons inherit this process's environment.
func LocalService(c *localcluster.Cluster, nodes []*localcluster.Node) *Service {
	s := &Service{Dir: c.Dir, local: c}
	for _, n := range nodes {
		s.Allocation.Nodes = append(s.Allocation.Nodes, filepath.Base(n.Config.Node.DataDir))
	}
	return s
}

// Running describes a service that is ready.
type Running struct {
	Servers []string   // RPC addresses of the nodes
	Started int        // number of daemons that were not running before
	Client  *client.FS // the caller closes it
}

// SecretFile returns the path of the cluster's secret, on this host and on the nodes.
func (s *Service) SecretFile() string { return filepath.Join(s.Dir, auth.SecretName) }

// Up starts the daemons that are not running, and waits until the cluster is ready. On failure it stops the daemons
// that it has started.
func (s *Service) Up(ctx context.Context) (*Running, error) {
	p := s.newPlan()
	if s.local != nil {
		release := s.local.HoldPorts()
		defer release()
	} else if err := s.prepareHosts(&p); err != nil {
		return nil, err
	}
	g, err := s.open(&p)
	if err != nil {
		return nil, err
	}
	defer g.close()

	if err := g.start(ctx, s.Allocation, s.Program, p, s.Timeout); err != nil {
		// The client is closed while the daemons can still end its session. Abort spares those that were running
		// before, so that a failed restart of one node does not take down a cluster that is in use.
		g.disconnect()
		return nil, errors.Join(err, broadcast(g, control.MethodStop, control.StopRequest{Abort: true}))
	}

	r := &Running{Servers: g.listServers(), Started: len(g.nodes) - len(g.wereRunning), Client: g.client}
	g.client = nil // keeps g.close from closing it
	return r, nil
}

// prepareHosts provides the settings and the secret with which agents configure new nodes.
func (s *Service) prepareHosts(p *control.Plan) error {
	if err := setSettings(p, s.Settings, len(s.Allocation.Nodes)); err != nil {
		return err
	}
	if err := nodedir.MakePrivateDir(s.Dir); err != nil {
		return err
	}
	if _, err := os.Stat(s.SecretFile()); errors.Is(err, fs.ErrNotExist) {
		return auth.CreateSecret(s.SecretFile())
	}
	return nil
}

// Down stops the daemons on all nodes that it can reach. It returns the outcome for each node, in
// the allocation's order.
func (s *Service) Down(ctx context.Context) (outcomes []string, err error) {
	p := s.newPlan()
	g, err := s.open(&p)
	if err != nil {
		return nil, err
	}
	defer g.close()
	for _, name := range s.Allocation.Nodes {
		g.add(control.Hello{Node: name})
		outcomes = append(outcomes, "failed")
	}

	// Unlike at a start, one unreachable host must not cancel the others. The agents of Up are long gone, so each
	// node gets a new one, which finds the daemon by its configuration file.
	return outcomes, visitAll(g.nodes, s.Timeout+requestTimeout, func(stopCtx context.Context, n *node) error {
		if err := g.launchNode(ctx, n, s.Allocation, s.Program, p, s.Timeout); err != nil {
			return err
		}
		outcome, err := call(stopCtx, n, control.MethodStop, control.StopRequest{})
		outcomes[slices.Index(g.nodes, n)] = cmp.Or(outcome, "failed")
		return err
	})
}

// serviceOutage is how long a service's agent waits for a ping before it exits and releases its lock. It is well above
// control.LostAfter. The daemon is not affected.
const serviceOutage = time.Minute

func (s *Service) newPlan() control.Plan {
	return control.Plan{
		Mode: control.ModeService, Prepared: s.local != nil, Dir: s.Dir, Port: s.Port, SSH: s.Allocation.UsesSSH(),
		Outage: serviceOutage,
	}
}

// open adds the secret to p, and returns a group that has no nodes yet.
func (s *Service) open(p *control.Plan) (*group, error) {
	if p.Prepared {
		p.Secret = rand.Text()
	} else {
		p.SecretFile = s.SecretFile()
		secret, err := os.ReadFile(p.SecretFile)
		if err != nil {
			return nil, fmt.Errorf("%w; run this on a node, or where the cluster was started", err)
		}
		p.Secret = string(secret)
	}
	credentials, err := p.OpenCredentials()
	if err != nil {
		return nil, err
	}

	g := newGroup(p.SecretFile, credentials, log.New(s.Log, "benchfs: ", 0))
	if p.Prepared {
		g.clientAuth = s.local.Nodes[0].CredentialFiles()
	}
	return g, nil
}
