package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// Service is a cluster whose daemons run in the background until they are stopped.
type Service struct {
	Allocation Allocation
	Program    string         // benchfs; absolute, and the same on all nodes
	Dir        string         // absolute; holds the secret on this host, and also the data on the nodes
	Settings   *config.Config // as in [Job]; they apply to nodes that have no configuration yet
	Port       int            // RPC port of such nodes; 0 selects a free one on each
	Timeout    time.Duration
	Log        io.Writer
}

// SecretFile returns the path of the cluster's secret, on this host and on the nodes.
func (s *Service) SecretFile() string { return filepath.Join(s.Dir, auth.SecretName) }

// Up starts the daemons that are not running, waits until the cluster is ready and returns the
// nodes' addresses. On failure it stops the daemons that it has started.
func (s *Service) Up(ctx context.Context) (servers []string, err error) {
	if err := makePrivateDir(s.Dir); err != nil {
		return nil, err
	}
	if _, err := os.Stat(s.SecretFile()); errors.Is(err, fs.ErrNotExist) {
		if err := auth.CreateSecret(s.SecretFile()); err != nil {
			return nil, err
		}
	}
	g, p, err := s.open()
	if err != nil {
		return nil, err
	}
	defer g.close()
	if err := p.setSettings(s.Settings, len(s.Allocation.Nodes)); err != nil {
		return nil, err
	}
	if err := g.start(ctx, s.Allocation, s.Program, p, s.Timeout); err != nil {
		g.disconnect()
		return nil, errors.Join(err, broadcast(g, methodStop, stopRequest{Abort: true}))
	}
	if err := auth.Register(g.listServers(), auth.Files{Secret: p.SecretFile}); err != nil {
		fmt.Fprintln(s.Log, "benchfs: warning: your commands will need BENCHFS_SECRET_FILE:", err)
	}
	localcluster.LogTransport(ctx, g.client, g.log)
	return g.listServers(), nil
}

// Down stops the daemons on all nodes that it can reach. It returns the outcome for each node, in
// the allocation's order.
func (s *Service) Down(ctx context.Context) (outcomes []string, err error) {
	g, p, err := s.open()
	if err != nil {
		return nil, err
	}
	defer g.close()
	for _, name := range s.Allocation.Nodes {
		g.add(hello{Node: name})
		outcomes = append(outcomes, "failed")
	}
	return outcomes, visitAll(g.nodes, s.Timeout+requestTimeout, func(stopCtx context.Context, n *node) error {
		if err := g.launchNode(ctx, n, s.Allocation, s.Program, p, s.Timeout); err != nil {
			return err
		}
		outcome, err := methodStop.call(stopCtx, n, stopRequest{})
		outcomes[slices.Index(g.nodes, n)] = cmp.Or(outcome, "failed")
		return err
	})
}

func (s *Service) open() (*group, plan, error) {
	p := plan{Mode: modeService, Dir: s.Dir, SecretFile: s.SecretFile(), Port: s.Port, SSH: s.Allocation.ssh != nil}
	p.Outage = time.Minute
	secret, err := os.ReadFile(p.SecretFile)
	if err != nil {
		return nil, p, fmt.Errorf("%w; run this on a node, or where the cluster was started", err)
	}
	p.Secret = string(secret)
	credentials, err := auth.Open(auth.Files{Secret: p.SecretFile})
	if err != nil {
		return nil, p, err
	}
	return newGroup(p.SecretFile, credentials, log.New(s.Log, "benchfs: ", 0)), p, nil
}
