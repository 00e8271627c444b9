package job

import (
	"context"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// hostFlags are the flags that select other machines.
type hostFlags struct {
	hosts, ssh, device string
	given              func(flag string) bool
}

func (h *hostFlags) add(cmd *cobra.Command) {
	f := cmd.Flags()
	f.Var((*pathFlag)(&h.hosts), "hosts", "nodes to reach over ssh: a `LIST` such as 'cn[1-8],gpu1', or a host file")
	f.StringVar(&h.ssh, "ssh", "ssh", "ssh `COMMAND` for --hosts, with options")
	f.StringVar(&h.device, "interface", "",
		"`NAME` of the cluster's network interface, such as ib0 (default: the fastest for run, else by name)")
	h.given = f.Changed
}

// isRemote reports whether --hosts was given. An empty value, from an unset shell variable, counts.
func (h *hostFlags) isRemote() bool { return h.given("hosts") }

// findAllocation returns the nodes of --hosts, or that many local nodes, or the scheduler's.
func (h *hostFlags) findAllocation(localNodes int) (a spawn.Allocation, err error) {
	switch {
	case h.isRemote():
		hosts, err := spawn.ParseHosts(h.hosts)
		if err != nil {
			return a, app.Usagef("--hosts: %w", err)
		}
		ssh := strings.Fields(h.ssh)
		if len(ssh) == 0 {
			return a, app.Usagef("--ssh is empty")
		}
		ssh[0], err = filetree.ExpandHome(ssh[0])
		if err != nil {
			return a, app.Usagef("--ssh: %w", err)
		}
		a = spawn.SSH(hosts, ssh)
	case localNodes > 0:
		a = spawn.Local(localNodes)
	default:
		a, err = spawn.Detect()
	}
	a.Interface = h.device
	return a, err
}

func newService(a *app.App, h *hostFlags, dir string, timeout time.Duration) (s *launch.Service, err error) {
	s = &launch.Service{Timeout: timeout, Log: a.Errs}
	s.Allocation, err = h.findAllocation(0)
	if err != nil {
		return nil, err
	}
	s.Dir, err = filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	s.Program, err = os.Executable()
	return s, err
}

func newLocalService(
	a *app.App, c *localcluster.Cluster, nodes []*localcluster.Node, timeout time.Duration,
) (s *launch.Service, err error) {
	s = launch.LocalService(c, nodes)
	s.Timeout = timeout
	s.Log = a.Errs
	s.Program, err = os.Executable()
	return s, err
}

// upHosts is 'benchfs up --hosts'.
func (v *upCmd) upHosts(ctx context.Context) error {
	s, err := newService(v.App, &v.hostFlags, v.dir, v.timeout)
	if err != nil {
		return err
	}
	s.Settings, err = v.loadSettings()
	if err != nil {
		return err
	}

	// The default port is for local clusters. Without the flag, each host selects a free one.
	if v.given("port") {
		s.Port = v.port
	}
	r, err := s.Up(ctx)
	if err != nil {
		return err
	}
	v.Cluster = r.Client // closed when the command ends

	// The agents have registered the secret on their nodes, but this host need not be one. The cluster is running by
	// now, so a failure is only a warning.
	if err := auth.Register(r.Servers, auth.Files{Secret: s.SecretFile()}); err != nil {
		v.Warn("your commands will need BENCHFS_SECRET_FILE: " + err.Error())
	}
	localcluster.LogTransport(ctx, r.Client, log.New(v.Errs, "benchfs: ", 0))
	v.Printf("The cluster is ready, %s. To use it here or on its nodes:\n  export BENCHFS_SERVER=%s\n"+
		"Other hosts also need BENCHFS_SECRET_FILE, with a copy of %s.\n",
		app.Pluralize(len(r.Servers), "node", "nodes"), strings.Join(r.Servers, ","), s.SecretFile())
	return nil
}

// downHosts is 'benchfs down --hosts'.
func downHosts(ctx context.Context, a *app.App, h *hostFlags, dir string) error {
	s, err := newService(a, h, dir, a.ClusterTimeout)
	if err != nil {
		return err
	}
	return stopService(ctx, a, s)
}

// stopService prints the outcome for each node, even if some have failed.
func stopService(ctx context.Context, a *app.App, s *launch.Service) error {
	outcomes, err := s.Down(ctx)
	t := app.Table{}
	for i, outcome := range outcomes {
		t.Add(s.Allocation.Nodes[i], outcome)
	}
	a.Printf("%s", &t)
	return err
}
