package launch

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/job/stage"
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("error = %v, want %q", err, text)
	}
}

func exists(name string) bool {
	_, err := os.Lstat(name)
	return err == nil
}

func newPlan(t *testing.T) plan {
	dir := filepath.Join(t.TempDir(), "job")
	return plan{Node: "cn1", Dir: dir, Secret: strings.Repeat("s", 32), SecretFile: dir + "/" + secretPrefix + "1"}
}

// newIdleAgent returns an agent that has started neither a daemon nor a mount.
func newIdleAgent(t *testing.T) (*agent, *nodeDir) {
	dir, err := openNodeDir(newPlan(t))
	must(t, err)
	a, err := newAgent(dir, "", "")
	must(t, err)
	return a, dir
}

func TestAbandonedAgentKeepsResults(t *testing.T) {
	for _, row := range []struct {
		mode         mode
		stageOut     *takeover
		data, secret bool // remain
	}{
		{modeJob, nil, false, false},
		{modeJob, &takeover{}, true, false},
		{modeSalvage, nil, true, false},
		{modeService, nil, true, true},
	} {
		a, dir := newIdleAgent(t)
		a.plan.Mode, dir.plan.Mode, a.state.Takeover = row.mode, row.mode, row.stageOut
		must(t, a.cleanUp())
		if data, secret := exists(dir.path), exists(a.plan.SecretFile); data != row.data || secret != row.secret {
			t.Errorf("%+v: data remains: %t, secret remains: %t", row, data, secret)
		}
	}
}

func TestAgentProtocol(t *testing.T) {
	a, dir := newIdleAgent(t)
	defer dir.close()
	credentials, err := auth.Open(auth.Files{Secret: a.plan.SecretFile})
	must(t, err)
	a.credentials = credentials
	server := httptest.NewUnstartedServer(a.routes())
	server.Listener = tls.NewListener(server.Listener, credentials.TLSConfig())
	server.Start()
	defer server.Close()
	var output strings.Builder
	g := newGroup(a.plan.SecretFile, credentials, log.New(&output, "", 0))
	defer g.close()
	g.add(hello{Node: "cn1", Control: server.Listener.Addr().String()})
	a.events.add("daemon ended")
	must(t, g.ping(t.Context(), g.nodes[0]), g.ping(t.Context(), g.nodes[0]))
	if got := output.String(); got != "cn1: daemon ended\n" {
		t.Errorf("output = %q, want the agent's event, once", got)
	}
	must(t, g.stop(true))
	if !exists(dir.path) {
		t.Error("the data was not kept")
	}
	wantError(t, broadcast(g, methodStart, startRequest{}), "cn1: the node is stopping")
	wantError(t, broadcast(g, methodMount, mountRequest{}), "cn1: the node is stopping")
}

func TestOpenNodeDirRefuses(t *testing.T) {
	p := newPlan(t)
	refuse := func(m mode, want string) {
		t.Helper()
		p.Mode = m
		_, err := openNodeDir(p)
		wantError(t, err, want)
	}
	refuse(modeSalvage, "no data to salvage")
	p.Mode = modeService
	dir, err := openNodeDir(p)
	must(t, err)
	refuse(modeService, "another benchfs process")
	must(t, os.Mkdir(dir.path+"/data", 0o700), os.WriteFile(dir.path+"/data/identity.json", nil, 0o600), dir.close())
	refuse(modeSalvage, "was not created by 'benchfs run'")
	p.Secret += "other"
	refuse(modeService, "differs from the launching host's")
	must(t, os.Chmod(p.Dir, 0o777))
	refuse(modeJob, "others cannot write")
}

func TestPlanCarriesSettings(t *testing.T) {
	forwarded := map[string]bool{
		"AWS_REGION": true, "BENCHFS_JOB": true, "BENCHFS_SERVER": false, "TOKEN": false,
		"BENCHFS_STORAGE_REPLICAS": false, "BENCHFS_METRICS_LOCAL_HTTP": false,
	}
	for name := range forwarded {
		t.Setenv(name, "1")
	}
	settings, err := LoadSettings()
	must(t, err)
	config.Set(settings, &settings.Storage.Replicas, 3) // as --replicas does

	p := newPlan(t)
	p.Version = version.String()
	p.Outage = time.Minute
	wantError(t, p.setSettings(settings, 2), "exceeds the number of nodes (2)")
	must(t, p.setSettings(settings, 3))
	for name, want := range forwarded {
		if slices.Contains(p.Env, name+"=1") != want {
			t.Errorf("%s: want it forwarded: %t", name, want)
		}
	}

	// This process now plays an agent that has inherited the variables.
	text, err := json.Marshal(p)
	must(t, err)
	p, err = readPlan(strings.NewReader(string(text)))
	must(t, err)
	d := &daemon{plan: p, dir: t.TempDir(), host: "127.0.0.1", bindHost: "127.0.0.1", port: minPort}
	n, err := d.configure(nil)
	must(t, err)
	cfg, err := n.LoadWithEnv()
	must(t, err)
	if cfg.Storage.Replicas != 3 || !cfg.Metrics.LocalHTTP {
		t.Errorf("the daemon would have %d replicas and local_http = %t", cfg.Storage.Replicas, cfg.Metrics.LocalHTTP)
	}

	t.Setenv("BENCHFS_NODE_DATA_DIR", "/x")
	_, err = LoadSettings()
	wantError(t, err, "BENCHFS_NODE_DATA_DIR cannot be applied")
}

func TestSlurmAllocation(t *testing.T) {
	t.Setenv("SLURM_JOB_ID", "7")
	t.Setenv("SLURM_JOB_NODELIST", "cn[1-2]")
	t.Setenv("SLURM_STEP_NUM_TASKS", "1")
	a, err := Detect()
	must(t, err)
	cmd := stepCommand(a.Nodes[1:], "benchfs")
	if !slices.Contains(cmd.Args, "--nodelist=cn2") || !slices.Contains(cmd.Env, "SLURM_JOB_ID=7") ||
		slices.Contains(cmd.Env, "SLURM_STEP_NUM_TASKS=1") {
		t.Errorf("%q must run on cn2, with the job's ID but not its options", cmd.Args)
	}
}

func TestSalvageCommand(t *testing.T) {
	hosts := []string{"a", "b"}
	for want, a := range map[string]Allocation{
		`fs run --nodes 2 'x y'`:                                           Local(2),
		`fs run --hosts a,b --ssh 'ssh -p 2' 'x y'`:                        SSH(hosts, []string{"ssh", "-p", "2"}),
		`sbatch --nodes=2 --nodelist=a,b --wrap 'exec fs run '\''x y'\'''`: {Nodes: hosts, slurm: true},
	} {
		if got := a.formatCommand("fs", []string{"x y"}); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestOnlySecondInterruptAbortsStageOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, abort := context.WithCancel(t.Context())
		signals := make(chan os.Signal, 4)
		go watchSignals(ctx, signals, log.New(io.Discard, "", 0), func() {}, abort)
		for i, s := range []os.Signal{syscall.SIGTERM, syscall.SIGINT, syscall.SIGTERM, syscall.SIGINT} {
			signals <- s
			synctest.Wait()
			if (ctx.Err() != nil) != (i == 3) {
				t.Errorf("after signal %d (%v): %v", i, s, ctx.Err())
			}
		}
	})
}

func TestFailedNodeCancelsStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := []*node{{hello: hello{Node: "slow"}}, {hello: hello{Node: "bad"}}}
		wantError(t, startAll(t.Context(), nodes, func(ctx context.Context, n *node) error {
			if n.Node == "slow" {
				<-ctx.Done()
			}
			return io.EOF
		}), "bad did not start: EOF")
	})
}

func TestProbesDetectUnsharedDestination(t *testing.T) {
	probes, remove := placeProbes([]stage.Spec{{External: t.TempDir() + "/new/dir"}, {External: "s3://bucket"}}, nil)
	if len(listUnseen(probes)) > 0 {
		t.Error("a shared destination counts as unshared")
	}
	remove()
	if len(listUnseen(probes)) != 1 {
		t.Error("a missing probe went unnoticed")
	}
}

func TestAgentOfExistingNodeKeepsItsInterface(t *testing.T) {
	settings, err := LoadSettings()
	must(t, err)
	p := newPlan(t)
	p.Mode = modeService
	must(t, p.setSettings(settings, 1))
	first := &daemon{plan: p, dir: t.TempDir(), host: "127.0.0.2", bindHost: "127.0.0.2", port: minPort}
	_, err = first.configure(nil)
	must(t, err)

	second := &daemon{plan: first.plan, dir: first.dir}
	must(t, second.openService())
	if second.bindHost != first.bindHost {
		t.Errorf("the agent listens on %q, want %q", second.bindHost, first.bindHost)
	}
}

func TestProbesLeaveDrainedDirectoryAlone(t *testing.T) {
	dir := t.TempDir()
	staging := t.TempDir()
	probes, remove := placeProbes([]stage.Spec{{External: dir, Drain: true}}, []string{staging})
	if entries, err := os.ReadDir(dir); len(entries) > 0 || err != nil {
		t.Errorf("the destination holds %v, %v", entries, err)
	}

	remove()
	must(t, os.Remove(staging))
	if len(listUnseen(probes)) != 1 {
		t.Error("a missing staging directory went unnoticed")
	}
}

func TestCommandThatDiesOfSIGTERMIsTerminated(t *testing.T) {
	for script, want := range map[string]bool{"exit 143": true, "exit 1": false} {
		stopped := false
		_, _, err := runCommand(exec.Command("sh", "-ec", script), nil, time.Minute, func() { stopped = true })
		if err != nil || stopped != want {
			t.Errorf("%s: terminated: %t, %v", script, stopped, err)
		}
	}
}
