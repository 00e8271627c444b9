package job

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	admincli "github.com/benchfs/benchfs/internal/cli/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/launch"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

const defaultPort = 50051

// startTimeout is the default wait for nodes to start. It allows for a slow ssh or a long log to replay, and is also
// how long nodes that cannot form a cluster keep the user waiting.
const startTimeout = time.Minute

type upCmd struct {
	*app.App
	hostFlags
	settingFlags
	dir           string
	nodes, port   int
	tls, insecure bool
	timeout       time.Duration
}

// UpCommand returns 'benchfs up'.
func UpCommand(a *app.App) *cobra.Command {
	v := &upCmd{App: a}
	cmd := &cobra.Command{
		Use:   "up --dir DIR",
		Short: "Create or restart a cluster, locally or over ssh",
		Long: `Start a cluster as background processes on this host and wait until it is ready.
If DIR already contains a cluster, restart its stopped nodes with their existing
data, except those that were removed with 'benchfs cluster remove'.

Node i (counting from 0) listens on PORT+2i for RPC, and on PORT+2i+1 for HTTP
and the web UI. Its configuration is DIR/node<i>.toml; its data, log and PID
file are in DIR/node<i>. Use BENCHFS_<SECTION>_<KEY> environment variables for
settings that have no flag. They are saved when the cluster is created. Later they
apply only to the nodes that are started, and cannot change credentials.

The cluster is private: it requires the secret in DIR/secret, which your own
commands find by themselves. Admit other users with 'benchfs tls issue DIR', or
everyone with --insecure.

With --hosts, start one node on each host over ssh instead. It stores its data
in DIR/<host> there, and listens on PORT if that is given and otherwise on a
free port. Settings apply only when a node is created.`,
		Example: `  benchfs up --nodes 3 --dir /tmp/cluster
  benchfs up --nodes 1 --dir /tmp/other --port 51000
  benchfs up --hosts 'cn[1-8]' --dir /nvme/benchfs --replicas 2
  benchfs down --dir /tmp/cluster`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return v.run(cmd.Context()) },
	}
	f := cmd.Flags()
	f.Var((*pathFlag)(&v.dir), "dir", "`DIR` holding the cluster's data and configuration (required)")
	f.IntVar(&v.nodes, "nodes", 1, "number of nodes")
	f.IntVar(&v.port, "port", defaultPort, "first `PORT`; each node uses two")

	// The settings default to zero, so that a flag that is not given leaves them to the environment or an existing
	// cluster.
	f.IntVar(&v.replicas, "replicas", 0, "default replication factor (default 1)")
	f.StringVar(&v.durability, "durability", "", "durability `CLASS`, fixed at creation: "+
		strings.Join(config.Durabilities, " or ")+" (default "+config.Durabilities[0]+")")
	f.BoolVar(&v.tls, "tls", false,
		"use a CA in DIR/tls instead of a shared secret, and also encrypt local connections")
	f.BoolVar(&v.insecure, "insecure", false, "create no credentials: every user of this host gets full access")
	f.DurationVar(&v.timeout, "timeout", startTimeout, "how long to wait for each node, and then for the cluster")
	f.StringVar(&v.transport, "transport", "", transportHelp)
	v.hostFlags.add(cmd)

	// With --hosts there is one node per host, and always a shared secret: agents distribute no certificates, and a
	// cluster without credentials would be open to the whole network.
	cmd.MarkFlagsMutuallyExclusive("hosts", "nodes")
	cmd.MarkFlagsMutuallyExclusive("hosts", "tls", "insecure")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func (v *upCmd) run(ctx context.Context) error {
	if err := v.validate(); err != nil {
		return err
	}
	if v.isRemote() {
		return v.upHosts(ctx)
	}
	return v.startLocal(ctx, false)
}

// startLocal starts the stopped nodes of a local cluster. With grow it first adds nodes to an existing one.
func (v *upCmd) startLocal(ctx context.Context, grow bool) error {
	localcluster.ResolveEnvPaths()

	// The agents would notice a missing daemon too, but only after the cluster has been configured.
	if _, err := findDaemon(); err != nil {
		return err
	}

	// The lock is held until the nodes are ready. Two commands could otherwise both find a node stopped and start
	// it, or one stop what the other waits for.
	dir, unlock, err := lockCluster(v.dir, !grow)
	if err != nil {
		return err
	}
	defer unlock()
	open := v.openOrCreate
	if grow {
		open = localcluster.Open
	}
	c, err := open(dir)
	if err != nil {
		return err
	}

	// This precedes Grow, which would save the environment's credentials for nodes that could then not join.
	if err := checkCredentialEnv(c); err != nil {
		return err
	}

	// Only nodes that are running already can have other settings than they would get now.
	verify := slices.DeleteFunc(c.ListMembers(), func(n *localcluster.Node) bool { return !n.Running() })
	if grow {
		if err := c.Grow(v.nodes); err != nil {
			return err
		}
		verify = nil // the environment is meant for the new nodes
	}

	// The credentials are registered before the nodes listen. A command that already waits for the cluster connects
	// at that moment, and would be refused without them.
	own := findOwnerCredentials(c)
	if err := auth.Register(c.Addrs(), own); err != nil {
		v.Warn(fmt.Sprintf("%v; your commands will need: %s", err, admincli.FormatExport(own)))
	}
	r, err := v.startNodes(ctx, c)
	if err != nil {
		return cmp.Or(ctx.Err(), err)
	}
	v.Cluster = r.Client // closed when the command ends

	// The cluster works, so settings that have not taken effect are only warnings. Finding them needs the running
	// nodes.
	v.Warn(localcluster.CheckEnv()...)
	v.Warn(findUnapplied(ctx, admin.New(r.Client), verify)...)

	// A request for RDMA can fall back to TCP unnoticed, so the outcome is shown. Unlike with --hosts, nothing is
	// said otherwise: nodes on one host have no fabric between them to leave unused.
	if c.Nodes[0].Config.Network.Transport == "ucx" {
		localcluster.LogTransport(ctx, r.Client, log.New(v.Errs, "benchfs: ", 0))
	}
	v.printSummary(c, r.Started)
	return nil
}

// startNodes starts the stopped members of c, and waits until the cluster is ready.
func (v *upCmd) startNodes(ctx context.Context, c *localcluster.Cluster) (*launch.Running, error) {
	for _, n := range c.Nodes {
		if n.Removed() {
			v.Warn(n.ID() + " was removed; to add it again, stop it and delete " + n.Config.Node.DataDir)
		}
	}
	s, err := newLocalService(v.App, c, c.ListMembers(), v.timeout)
	if err != nil {
		return nil, err
	}
	v.ShowStatus("starting " + app.Pluralize(len(s.Allocation.Nodes), "node", "nodes") + " ")
	defer v.ShowStatus("")
	return s.Up(ctx)
}

// findOwnerCredentials returns the credentials for the commands of c's owner.
func findOwnerCredentials(c *localcluster.Cluster) auth.Files {
	node := c.Nodes[0].CredentialFiles()
	if generated := admincli.TLSFilesIn(filepath.Join(c.Dir, "tls")); node == generated.Node {
		return generated.Client
	}
	return node
}

func (v *upCmd) validate() error {
	switch {
	case v.nodes < 1:
		return app.Usagef("--nodes must be at least 1, got %d", v.nodes)
	case v.port < 1 || v.port+2*v.nodes-1 > 65535:
		return app.Usagef("--port: %d nodes starting at port %d do not fit in the range 1-65535", v.nodes, v.port)
	case v.device != "" && !v.isRemote():
		return app.Usagef("--interface needs --hosts")
	}
	return v.validateSettings()
}

// findDaemon locates benchfsd in the directory of this executable or in $PATH.
func findDaemon() (string, error) {
	if self, err := os.Executable(); err == nil {
		self, err = filepath.EvalSymlinks(self)
		if err == nil {
			sibling := filepath.Join(filepath.Dir(self), "benchfsd")
			if _, err := exec.LookPath(sibling); err == nil {
				return sibling, nil
			}
		}
	}
	path, err := exec.LookPath("benchfsd")
	if err != nil {
		return "", errors.New("benchfsd not found next to benchfs or in $PATH")
	}
	return filepath.Abs(path)
}

// lockCluster locks a cluster directory and returns its canonical path. With create, it first creates the directory
// if necessary, and makes sure that no other user can write to it.
func lockCluster(dir string, create bool) (_ string, unlock func(), err error) {
	if create {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return "", nil, err
		}
	}

	// A daemon is recognized by the path of its configuration, so every spelling of the directory must give the
	// same.
	dir, err = filepath.Abs(dir)
	if err != nil {
		return "", nil, err
	}
	dir, err = filepath.EvalSymlinks(dir)
	if err != nil {
		return "", nil, err
	}

	// Only 'up' passes create, since it may be about to put a secret into a directory that others have made. 'down'
	// and 'cluster add' need one that 'up' has checked, and must not create or change a mistyped one.
	if create {
		if err := localcluster.ProtectDir(dir); err != nil {
			return "", nil, err
		}
	}
	lock, err := localcluster.Lock(dir)
	if err != nil {
		return "", nil, err
	}
	return dir, func() { _ = lock.Close() }, nil
}

// openOrCreate opens the cluster in dir and checks it against the flags, or creates a new one.
func (v *upCmd) openOrCreate(dir string) (*localcluster.Cluster, error) {
	c, err := localcluster.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return v.create(dir)
	}
	if err != nil {
		return nil, err
	}

	// An existing cluster starts from its files, so a flag that differs from them would be ignored silently, and
	// the user might rely on replicas or TLS that are not there. The transport has its own message, since editing
	// the files is enough to change it.
	existing := c.Nodes[0].Config
	if v.transport != "" && v.transport != existing.Network.Transport {
		return nil, fmt.Errorf("%s contains a cluster with the transport %s: to change that, run 'benchfs down' and "+
			"set network.transport in %[1]s/node*.toml", dir, existing.Network.Transport)
	}
	hasTLS := existing.Network.TLSCert != ""
	isOpen := existing.Network.CredentialFiles().Empty()

	// Only flags that were given are compared. Both the original command and a bare 'up --dir' thus restart the
	// cluster.
	same := (!v.given("nodes") || v.nodes == len(c.Nodes)) &&
		(!v.given("port") || existing.Network.BindAddr == fmt.Sprintf("127.0.0.1:%d", v.port)) &&
		(!v.given("replicas") || v.replicas == existing.Storage.Replicas) &&
		(!v.given("tls") || v.tls == hasTLS) &&
		(!v.given("insecure") || v.insecure == isOpen) &&
		(!v.given("durability") || v.durability == existing.Cluster.Durability)
	if !same {
		return nil, fmt.Errorf("%s contains a cluster with different settings (%s starting at %s, %s, %s, --tls=%t, "+
			"--insecure=%t): restart it with only --dir, or choose another directory",
			dir, app.Pluralize(len(c.Nodes), "node", "nodes"), existing.Network.BindAddr,
			app.Pluralize(existing.Storage.Replicas, "replica", "replicas"), existing.Cluster.Durability,
			hasTLS, isOpen)
	}
	return c, nil
}

// create configures a new cluster from the flags and the environment.
func (v *upCmd) create(dir string) (_ *localcluster.Cluster, err error) {
	// An empty path would select any benchfs.toml in the working directory, so an empty file is loaded instead. The
	// result is saved, so that a restart from another shell has the same settings.
	// Each node gets its own address, so the template must not derive a secret from an address in the environment.
	isBindAddr := func(entry string) bool { return strings.HasPrefix(entry, "BENCHFS_NETWORK_BIND_ADDR=") }
	template, err := config.Load(os.DevNull, slices.DeleteFunc(os.Environ(), isBindAddr))
	if err != nil {
		return nil, app.AsUsage(err)
	}

	// This compares the flags with the environment's values, and so must come before they replace those.
	if err := v.checkFlagsAgainstEnv(template); err != nil {
		return nil, err
	}
	v.applySettings(template)
	if template.Storage.Replicas > v.nodes {
		return nil, app.Usagef("replication factor %d exceeds the number of nodes (%d)",
			template.Storage.Replicas, v.nodes)
	}

	// The credentials must exist before the files that name them. If a port then turns out to be in use, they are
	// removed, since the next attempt would refuse a directory that is neither empty nor a cluster.
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(dir+"/tls"), os.RemoveAll(filepath.Join(dir, auth.SecretName)))
		}
	}()
	if err := v.createCredentials(dir, template); err != nil {
		return nil, err
	}
	c, err := localcluster.Create(dir, v.nodes, v.port, *template)
	if errors.Is(err, syscall.EADDRINUSE) {
		err = fmt.Errorf("%w; choose other ports with --port", err)
	}
	return c, err
}

// createCredentials generates credentials in dir and adds them to cfg: certificates for --tls, and otherwise a
// secret, unless --insecure is set or the environment supplies credentials.
func (v *upCmd) createCredentials(dir string, cfg *config.Config) error {
	n := &cfg.Network
	if v.tls {
		files, err := admincli.InitTLS(filepath.Join(dir, "tls"), nil, 2*admincli.Year)
		n.TLSCert = files.Node.Cert
		n.TLSKey = files.Node.Key
		n.TLSCA = files.Node.CA
		n.Encrypt = "always"
		return err
	}
	if v.insecure || !n.CredentialFiles().Empty() {
		return nil
	}
	return localcluster.MakePrivate(dir, cfg)
}

// printSummary prints the node addresses and suggested commands.
func (v *upCmd) printSummary(c *localcluster.Cluster, started int) {
	t := app.Table{}
	addrs := c.Servers()
	for _, n := range c.Nodes {
		// A browser has no client certificate, so the address is plain HTTP wherever the node allows that.
		scheme := "https://"
		if n.Config.Metrics.LocalHTTP || n.Config.Network.CredentialFiles().Empty() {
			scheme = "http://"
		}

		// A node that was removed from the cluster keeps its configuration file, but is not started.
		if !n.Removed() {
			t.Add(n.ID(), n.Config.Network.BindAddr, scheme+n.Config.Metrics.HTTPAddr, n.LogFile())
		}
	}
	v.Printf("%s", &t)

	state := app.Pluralize(started, "node", "nodes") + " started"
	if started == 0 {
		state = "already running"
	}
	try := []string{
		"benchfs put -r DIRECTORY /", "benchfs ls -l /", "benchfs mount MOUNTPOINT", "benchfs cluster status",
		"benchfs query 'sum by (method) (benchfs_rpc_requests_total)'",
		process.QuoteWords("benchfs", "down", "--dir", c.Dir),
	}

	// Commands find the default port by themselves. On any other, the suggestions work only after this line.
	if addrs[0] != fmt.Sprintf("127.0.0.1:%d", defaultPort) {
		try = append([]string{"export BENCHFS_SERVER=" + strings.Join(addrs, ",")}, try...)
	}
	v.Printf("\nThe cluster is ready, %s. Try:\n  %s\n", state, strings.Join(try, "\n  "))
}

// AddCommand returns 'benchfs cluster add'.
func AddCommand(a *app.App) *cobra.Command {
	// Adding nodes is 'up' with more configuration files, so it also restarts the members that have stopped. This
	// command does not define the --timeout flag of 'up', so the default is set here.
	v := &upCmd{App: a, timeout: startTimeout}
	cmd := &cobra.Command{
		Use:   "add --dir DIR",
		Short: "Add nodes to a local cluster",
		Long: `Add nodes to a cluster created by 'benchfs up'. Data is rebalanced onto them
while the cluster stays online. They get the settings of node0 and of the
BENCHFS_<SECTION>_<KEY> environment variables, which are saved, and the next
free ports.

To add a node on another host, start benchfsd there with any existing member in
network.peers. It joins automatically.`,
		Example: "  benchfs cluster add --dir /tmp/cluster --nodes 2",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if v.nodes < 1 {
				return app.Usagef("--nodes must be at least 1, got %d", v.nodes)
			}
			return v.startLocal(cmd.Context(), true)
		},
	}

	// A local cluster is known only by its directory, which has no default.
	cmd.Flags().Var((*pathFlag)(&v.dir), "dir", "`DIR` holding the cluster's data and configuration (required)")
	cmd.Flags().IntVar(&v.nodes, "nodes", 1, "number of nodes to add")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}
