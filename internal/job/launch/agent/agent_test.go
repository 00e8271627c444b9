package agent

import (
	"crypto/tls"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func newPlan(t *testing.T) control.Plan {
	dir := filepath.Join(t.TempDir(), "job")
	secretFile := filepath.Join(dir, nodedir.SecretPrefix+"1")
	return control.Plan{Node: "cn1", Dir: dir, Secret: strings.Repeat("s", 32), SecretFile: secretFile}
}

// newIdleAgent returns an agent that has started neither a daemon nor a mount.
func newIdleAgent(t *testing.T) (*agent, *nodedir.Dir) {
	dir, err := nodedir.Open(newPlan(t))
	treetest.Must(t, err)
	a, err := newAgent(dir, "", "")
	treetest.Must(t, err)
	return a, dir
}

func TestAbandonedAgentKeepsResults(t *testing.T) {
	for _, row := range []struct {
		mode         control.Mode
		stageOut     *control.Takeover
		data, secret bool // remain
	}{
		{control.ModeJob, nil, false, false},
		{control.ModeJob, &control.Takeover{}, true, false},
		{control.ModeSalvage, nil, true, false},
		{control.ModeService, nil, true, true},
	} {
		a, dir := newIdleAgent(t)
		a.plan.Mode, dir.Plan.Mode, a.state.Takeover = row.mode, row.mode, row.stageOut
		treetest.Must(t, a.cleanUp())
		if data, secret := exists(dir.Path), exists(a.plan.SecretFile); data != row.data || secret != row.secret {
			t.Errorf("%+v: data remains: %t, secret remains: %t", row, data, secret)
		}
	}
}

func TestAgentProtocol(t *testing.T) {
	a, dir := newIdleAgent(t)
	defer dir.Close()
	credentials, err := auth.Open(auth.Files{Secret: a.plan.SecretFile})
	treetest.Must(t, err)
	a.credentials = credentials
	server := httptest.NewUnstartedServer(a.routes())
	server.Listener = tls.NewListener(server.Listener, credentials.TLSConfig())
	server.Start()
	defer server.Close()
	transport := &http.Transport{TLSClientConfig: credentials.TLSConfig()}
	defer transport.CloseIdleConnections()
	to := control.Peer{Addr: server.Listener.Addr().String(), HTTP: &http.Client{Transport: transport}}

	a.events.add("daemon ended")
	first, err := control.MethodPing.Post(t.Context(), to, control.PingRequest{})
	treetest.Must(t, err)
	second, err := control.MethodPing.Post(t.Context(), to, control.PingRequest{Seen: first.Seen})
	treetest.Must(t, err)
	if got := append(first.Events, second.Events...); !slices.Equal(got, []string{"daemon ended"}) {
		t.Errorf("events = %q, want the agent's event, once", got)
	}

	for _, takeover := range []*control.Takeover{{}, nil} {
		_, err = control.MethodArm.Post(t.Context(), to, takeover)
		treetest.Must(t, err)
		reply, err := control.MethodPing.Post(t.Context(), to, control.PingRequest{})
		if err != nil || reply.IsArmed != (takeover != nil) {
			t.Errorf("after arming with %v, IsArmed is %t, %v", takeover, reply.IsArmed, err)
		}
	}

	treetest.Must(t, a.probeAgent(t.Context(), control.Hello{Control: to.Addr}))
	_, err = control.MethodWithdraw.Post(t.Context(), to, a.plan.Node)
	treetest.Must(t, err)
	treetest.WantError(t, a.probeAgent(t.Context(), control.Hello{Control: to.Addr}), "has withdrawn")

	_, err = control.MethodStop.Post(t.Context(), to, control.StopRequest{Keep: true})
	treetest.Must(t, err)
	if !exists(dir.Path) {
		t.Error("the data was not kept")
	}
	_, err = control.MethodStart.Post(t.Context(), to, control.StartRequest{})
	treetest.WantError(t, err, "the node is stopping")
	_, err = control.MethodMount.Post(t.Context(), to, control.MountRequest{})
	treetest.WantError(t, err, "the node is stopping")
}

// srun passes on the variables from which the coordinator has got the settings, and which flags may have overridden.
func TestPlanOverridesInheritedVariables(t *testing.T) {
	t.Setenv("BENCHFS_STORAGE_REPLICAS", "1")
	t.Setenv("BENCHFS_METRICS_LOCAL_HTTP", "1")
	settings, err := config.Load(os.DevNull, os.Environ())
	treetest.Must(t, err)
	config.Set(settings, &settings.Storage.Replicas, 3) // as --replicas does

	p := newPlan(t)
	p.Version = version.String()
	p.Outage = time.Minute
	p.Settings = settings
	text, err := json.Marshal(p)
	treetest.Must(t, err)
	p, err = readPlan(strings.NewReader(string(text)))
	treetest.Must(t, err)
	d := &daemon{plan: p, dir: t.TempDir(), host: "127.0.0.1", bindHost: "127.0.0.1", port: minPort}
	n, err := d.configure(nil)
	treetest.Must(t, err)
	cfg, err := n.LoadWithEnv()
	treetest.Must(t, err)
	if cfg.Storage.Replicas != 3 || !cfg.Metrics.LocalHTTP {
		t.Errorf("the daemon would have %d replicas and local_http = %t", cfg.Storage.Replicas, cfg.Metrics.LocalHTTP)
	}
}

func TestAgentOfExistingNodeKeepsItsInterface(t *testing.T) {
	settings, err := config.Load(os.DevNull, nil)
	treetest.Must(t, err)
	p := newPlan(t)
	p.Mode = control.ModeService
	p.Settings = settings
	first := &daemon{plan: p, dir: t.TempDir(), host: "127.0.0.2", bindHost: "127.0.0.2", port: minPort}
	_, err = first.configure(nil)
	treetest.Must(t, err)

	second := &daemon{plan: first.plan, dir: first.dir}
	treetest.Must(t, second.openService())
	if second.bindHost != first.bindHost {
		t.Errorf("the agent listens on %q, want %q", second.bindHost, first.bindHost)
	}
}

func exists(name string) bool {
	_, err := os.Lstat(name)
	return err == nil
}
