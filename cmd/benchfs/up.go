package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/localcluster"
)

const defaultPort = 50051

type up struct {
	*app
	dir                   string
	nodes, port, replicas int
	durability            string
	tls                   bool
	timeout               time.Duration
	given                 func(flag string) bool
}

func upCommand(a *app) *cobra.Command {
	v := &up{app: a}
	cmd := &cobra.Command{
		Use:   "up --dir DIR",
		Short: "Start a cluster on this machine, or bring one back",
		Long: `up starts the nodes of a cluster as background processes of this machine and returns when they serve. In a directory
that holds a cluster already, it starts those of its nodes that do not run, with all their data.

Node i, from 0, answers on port BASE+2i, and on BASE+2i+1 for HTTP. Its data, log and pid file are in DIR/node<i>, its
configuration is DIR/node<i>.toml. BENCHFS_<SECTION>_<KEY> in the environment sets what the flags do not.`,
		Example: `  benchfs up --nodes 3 --dir /tmp/cluster
  benchfs up --nodes 1 --dir /tmp/other --port 51000
  benchfs down --dir /tmp/cluster`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			v.given = cmd.Flags().Changed
			return v.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.StringVar(&v.dir, "dir", "", "directory of the cluster")
	f.IntVar(&v.nodes, "nodes", 1, "number of nodes")
	f.IntVar(&v.port, "port", defaultPort, "first port")
	f.IntVar(&v.replicas, "replicas", 0, "copies of new files' data (default 1)")
	f.StringVar(&v.durability, "durability", "", strings.Join(config.Classes, " or ")+": what the cluster promises, for good (default "+config.Classes[0]+")")
	f.BoolVar(&v.tls, "tls", false, "make certificates in DIR/tls, and talk to nobody without one")
	f.DurationVar(&v.timeout, "timeout", time.Minute, "how long the cluster may take")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func (v *up) run(ctx context.Context) error {
	if err := v.validate(); err != nil {
		return err
	}
	program, err := daemonProgram()
	if err != nil {
		return err
	}
	dir, unlock, err := lockCluster(v.dir, true)
	if err != nil {
		return err
	}
	defer unlock()
	c, err := v.open(dir)
	if err != nil {
		return err
	}
	return v.start(ctx, c, program)
}

// grow adds nodes to the cluster in dir.
func (v *up) grow(ctx context.Context) error {
	program, err := daemonProgram()
	if err != nil {
		return err
	}
	dir, unlock, err := lockCluster(v.dir, false)
	if err != nil {
		return err
	}
	defer unlock()
	c, err := localcluster.Open(dir)
	if err != nil {
		return err
	}
	if err := c.Grow(v.nodes); err != nil {
		return err
	}
	return v.start(ctx, c, program)
}

// start starts the nodes that do not run, and stops them again when the cluster does not come up.
func (v *up) start(ctx context.Context, c *localcluster.Cluster, program string) error {
	started, err := c.Start(program)
	if err == nil {
		err = v.await(ctx, c, started)
	}
	if err != nil {
		for _, n := range started {
			if _, e := n.Stop(patience); e != nil {
				v.report(e)
			}
		}
		return err
	}
	return v.tell(c, len(started))
}

func (v *up) validate() error {
	switch {
	case v.nodes < 1:
		return usagef("--nodes: %d is less than 1", v.nodes)
	case v.port < 1 || v.port+2*v.nodes-1 > 65535:
		return usagef("--port: %d nodes from port %d on need ports that do not exist", v.nodes, v.port)
	case v.replicas < 0 || v.replicas > placement.MaxReplicas:
		return usagef("--replicas: %d is not between 1 and %d", v.replicas, placement.MaxReplicas)
	case v.durability != "" && !slices.Contains(config.Classes, v.durability):
		return usagef("--durability: %q is not %s", v.durability, strings.Join(config.Classes, " or "))
	}
	return nil
}

// daemonProgram finds benchfsd beside this program, or where the shell would.
func daemonProgram() (string, error) {
	if self, err := os.Executable(); err == nil {
		if self, err = filepath.EvalSymlinks(self); err == nil {
			beside := filepath.Join(filepath.Dir(self), "benchfsd")
			if _, err := exec.LookPath(beside); err == nil {
				return beside, nil
			}
		}
	}
	path, err := exec.LookPath("benchfsd")
	if err != nil {
		return "", errors.New("there is no benchfsd beside this program or in $PATH")
	}
	return filepath.Abs(path)
}

// lockCluster returns the one name of a cluster's directory, which nobody else works with until unlock.
func lockCluster(dir string, create bool) (_ string, unlock func(), err error) {
	if create {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return "", nil, err
		}
	}
	if dir, err = filepath.Abs(dir); err != nil {
		return "", nil, err
	}
	if dir, err = filepath.EvalSymlinks(dir); err != nil {
		return "", nil, err
	}
	lock, err := localcluster.Lock(dir)
	if err != nil {
		return "", nil, err
	}
	return dir, func() { _ = lock.Close() }, nil
}

// open returns the cluster in dir, a new one if there is none.
func (v *up) open(dir string) (*localcluster.Cluster, error) {
	c, err := localcluster.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		like, err := config.Load(os.DevNull, os.Environ()) // the defaults and the environment
		if err != nil {
			return nil, usageError{err}
		}
		like.Storage.Replicas = cmp.Or(v.replicas, like.Storage.Replicas)
		like.Cluster.Durability = cmp.Or(v.durability, like.Cluster.Durability)
		if like.Storage.Replicas > v.nodes {
			return nil, usagef("%d copies need as many nodes, not %d", like.Storage.Replicas, v.nodes)
		}
		if v.tls {
			files, err := initTLS(filepath.Join(dir, "tls"), nil, 2*year)
			if err != nil {
				return nil, err
			}
			like.Network.TLSCert, like.Network.TLSKey, like.Network.TLSCA = files.node.Cert, files.node.Key, files.node.CA
		}
		c, err := localcluster.Create(dir, v.nodes, v.port, *like)
		if errors.Is(err, syscall.EADDRINUSE) {
			err = fmt.Errorf("%w; choose other ports with --port", err)
		}
		if err != nil && v.tls {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, "tls"))) // so that dir is empty for the next try
		}
		return c, err
	}
	if err != nil {
		return nil, err
	}
	is := c.Nodes[0].Config
	same := (!v.given("nodes") || v.nodes == len(c.Nodes)) &&
		(!v.given("port") || is.Network.BindAddr == fmt.Sprintf("127.0.0.1:%d", v.port)) &&
		(!v.given("replicas") || v.replicas == is.Storage.Replicas) &&
		(!v.given("durability") || v.durability == is.Cluster.Durability)
	if !same {
		return nil, fmt.Errorf("%s holds another cluster, %s from %s on with %s, %s: bring it back with --dir alone, or choose another directory",
			dir, count(len(c.Nodes), "node", "nodes"), is.Network.BindAddr, count(is.Storage.Replicas, "copy", "copies"), is.Cluster.Durability)
	}
	return c, nil
}

// tell prints where the cluster is and what to do with it.
func (v *up) tell(c *localcluster.Cluster, started int) error {
	t := table{}
	known := c.Nodes[0].Config.Network.Trust()
	web, err := auth.Open(known)
	if err != nil {
		return err
	}
	var addrs []string
	for _, n := range c.Nodes {
		addrs = append(addrs, n.Config.Network.BindAddr)
		t.add(n.ID(), n.Config.Network.BindAddr, web.URL(n.Config.Metrics.HTTPAddr), n.LogFile())
	}
	if err := t.print(v.out); err != nil {
		return err
	}
	state := count(started, "node", "nodes") + " started"
	if started == 0 {
		state = "it was running"
	}
	try := []string{
		"benchfs put -r DIRECTORY /", "benchfs ls -l /", "benchfs cluster status",
		"benchfs query 'sum by (method) (benchfs_rpc_requests_total)'", "benchfs down --dir " + c.Dir,
	}
	if addrs[0] != fmt.Sprintf("127.0.0.1:%d", defaultPort) {
		try = append([]string{"export BENCHFS_SERVER=" + strings.Join(addrs, ",")}, try...)
	}
	if files := tlsFilesIn(filepath.Join(c.Dir, "tls")); known == files.node {
		try = append([]string{files.exports()}, try...)
	}
	_, err = fmt.Fprintf(v.out, "\nThe cluster is ready, %s. Try:\n  %s\n", state, strings.Join(try, "\n  "))
	return err
}
