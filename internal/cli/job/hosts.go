package job

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch"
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
		"network interface `NAME` for the cluster's traffic, such as ib0 (default: by host name)")
	h.given = f.Changed
}

// isRemote reports whether --hosts was given. An empty value, from an unset shell variable, counts.
func (h *hostFlags) isRemote() bool { return h.given("hosts") }

// findAllocation returns the nodes of --hosts, or that many local nodes, or the scheduler's.
func (h *hostFlags) findAllocation(localNodes int) (a launch.Allocation, err error) {
	switch {
	case h.isRemote():
		hosts, err := launch.ParseHosts(h.hosts)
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
		a = launch.SSH(hosts, ssh)
	case localNodes > 0:
		a = launch.Local(localNodes)
	default:
		a, err = launch.Detect()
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
	if v.given("port") {
		s.Port = v.port
	}
	servers, err := s.Up(ctx)
	if err != nil {
		return err
	}
	v.Printf("The cluster is ready, %s. To use it here or on its nodes:\n  export BENCHFS_SERVER=%s\n"+
		"Other hosts also need BENCHFS_SECRET_FILE, with a copy of %s.\n",
		app.Pluralize(len(servers), "node", "nodes"), strings.Join(servers, ","), s.SecretFile())
	return nil
}

// downHosts is 'benchfs down --hosts'.
func downHosts(ctx context.Context, a *app.App, h *hostFlags, dir string) error {
	s, err := newService(a, h, dir, a.ClusterTimeout)
	if err != nil {
		return err
	}
	outcomes, err := s.Down(ctx)
	t := app.Table{}
	for i, outcome := range outcomes {
		t.Add(s.Allocation.Nodes[i], outcome)
	}
	return errors.Join(err, t.Print(a.Out))
}
