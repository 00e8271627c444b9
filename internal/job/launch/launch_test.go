package launch

import (
	"context"
	"io"
	"log"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestPlanCarriesSettings(t *testing.T) {
	forwarded := map[string]bool{
		"AWS_REGION": true, "BENCHFS_JOB": true, "BENCHFS_SERVER": false, "TOKEN": false,
		"BENCHFS_STORAGE_REPLICAS": false, "BENCHFS_METRICS_LOCAL_HTTP": false,
	}
	for name := range forwarded {
		t.Setenv(name, "1")
	}
	settings, err := LoadSettings()
	treetest.Must(t, err)
	config.Set(settings, &settings.Storage.Replicas, 3) // as --replicas does

	var p control.Plan
	treetest.WantError(t, setSettings(&p, settings, 2), "exceeds the number of nodes (2)")
	treetest.Must(t, setSettings(&p, settings, 3))
	for name, want := range forwarded {
		if slices.Contains(p.Env, name+"=1") != want {
			t.Errorf("%s: want it forwarded: %t", name, want)
		}
	}

	t.Setenv("BENCHFS_NODE_DATA_DIR", "/x")
	_, err = LoadSettings()
	treetest.WantError(t, err, "BENCHFS_NODE_DATA_DIR cannot be applied")
}

func TestNewServiceDoesNotMakeAnotherJob(t *testing.T) {
	before := hashCommandLine()
	t.Setenv("WEB_SERVICE_HOST", "10.0.0.9")
	t.Setenv("WEB_PORT", "tcp://10.0.0.9:80")
	t.Setenv("WEB_PORT_80_TCP_ADDR", "10.0.0.9")
	if hashCommandLine() != before {
		t.Error("a Service has changed the hash")
	}
	t.Setenv("LEARNING_RATE", "0.1")
	if hashCommandLine() == before {
		t.Error("a parameter has not changed the hash")
	}
}

func TestOnlySecondInterruptAbortsStageOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, abort := context.WithCancel(t.Context())
		signals := make(chan os.Signal, 4)
		o := &outputs{g: newGroup("", nil, log.New(io.Discard, "", 0))}
		e := &execution{job: &Job{}, outputs: o, background: &background{}, endWait: func() {}, abort: abort}
		go e.watchSignals(ctx, signals)
		for i, s := range []os.Signal{syscall.SIGTERM, syscall.SIGINT, syscall.SIGTERM, syscall.SIGINT} {
			signals <- s
			synctest.Wait()
			if (ctx.Err() != nil) != (i == 3) {
				t.Errorf("after signal %d (%v): %v", i, s, ctx.Err())
			}
		}
	})
}

// No signal is sent, so rank 0's instance never reports one. That is the worst case of a late report.
func TestStopDuringStartIsAnInterruption(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	newJob := func() *Job {
		return &Job{
			Command: []string{"true"}, Program: "/bin/false", Scratch: []string{t.TempDir()},
			Settings: config.Default(), Log: io.Discard, Timeout: time.Minute, JoinTimeout: time.Minute,
		}
	}

	j := newJob()
	j.Allocation.Nodes = []string{"node0"}
	if code, err := j.Run(ctx); code != process.ExitInterrupted {
		t.Errorf("a single job has status %d: %v", code, err)
	}

	j = newJob()
	j.Rank = findRankAt(t, t.TempDir())
	if code := j.RunInstance(ctx, func(err error) { t.Log(err) }); code != process.ExitInterrupted {
		t.Errorf("rank 0 has status %d", code)
	}
}

func TestFailedNodeCancelsStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := []*node{{Node: "slow"}, {Node: "bad"}}
		treetest.WantError(t, startAll(t.Context(), nodes, func(ctx context.Context, n *node) error {
			if n.Node == "slow" {
				<-ctx.Done()
			}
			return io.EOF
		}), "bad did not start: EOF")
	})
}

func TestProbesDetectUnsharedDestination(t *testing.T) {
	probes, remove := placeProbes([]stage.Spec{{External: t.TempDir() + "/new/dir"}, {External: "s3://bucket"}}, nil)
	if len(control.ListUnseen(probes)) > 0 {
		t.Error("a shared destination counts as unshared")
	}
	remove()
	if len(control.ListUnseen(probes)) != 1 {
		t.Error("a missing probe went unnoticed")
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
	treetest.Must(t, os.Remove(staging))
	if len(control.ListUnseen(probes)) != 1 {
		t.Error("a missing staging directory went unnoticed")
	}
}
