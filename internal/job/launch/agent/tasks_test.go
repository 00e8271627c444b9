package agent

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// startTask runs script in a shell with a session of its own, which then waits until the test ends.
func startTask(t *testing.T, script string, env ...string) (pid int) {
	cmd := exec.Command("sh", "-ec", script+"; echo >&2; read line")
	cmd.Env, cmd.SysProcAttr = env, &syscall.SysProcAttr{Setsid: true}
	in, inErr := cmd.StdinPipe()
	ready, err := cmd.StderrPipe()
	treetest.Must(t, inErr, err, cmd.Start())
	t.Cleanup(func() { _, _ = in.Close(), cmd.Wait() })
	_, err = ready.Read(make([]byte, 1))
	treetest.Must(t, err)
	return cmd.Process.Pid
}

func findTask(f taskFinder, pid int) control.Task {
	tasks := f.list()
	if i := slices.IndexFunc(tasks, func(t control.Task) bool { return t.PID == pid }); i >= 0 {
		return tasks[i]
	}
	return control.Task{}
}

func TestSubmittedJobIsNoTask(t *testing.T) {
	t.Setenv("SLURM_JOB_ID", "1")
	for env, want := range map[string]bool{"SLURM_JOB_ID=1": true, "XSLURM_JOB_ID=2": true, "SLURM_JOB_ID=12": false} {
		got := findTask(taskFinder{entry: "JOB=a"}, startTask(t, ":", env, "JOB=a"))
		if got.Owned != want || (got.PID != 0) != want {
			t.Errorf("with %s: %+v", env, got)
		}
	}
}

// A shell whose arguments are those of a reaper starts a process without an environment, two levels below itself.
func TestProcessBelowOwnReaperIsDescendant(t *testing.T) {
	const script = `env -i sh -ec 'sh -ec "echo \$\$; read line"; :'; :`
	dir := t.TempDir()
	treetest.Must(t, os.WriteFile(dir+"/reaper", []byte(script), 0o600))
	treetest.Must(t, os.WriteFile(dir+"/other", []byte(script), 0o600))

	for _, c := range []struct {
		argument, env string
		want          bool
	}{{"reaper", "JOB=a", true}, {"reaper", "JOB=b", false}, {"other", "JOB=a", false}} {
		cmd := exec.Command("sh", c.argument, "3")
		cmd.Dir = dir
		cmd.Env = []string{c.env}
		in, inErr := cmd.StdinPipe()
		out, err := cmd.StdoutPipe()
		treetest.Must(t, inErr, err, cmd.Start())
		t.Cleanup(func() { _, _ = in.Close(), cmd.Wait() })

		var pid int
		_, err = fmt.Fscan(out, &pid)
		treetest.Must(t, err)
		if got := findTask(taskFinder{entry: "JOB=a"}, pid); got.IsDescendant != c.want || got.Owned != c.want {
			t.Errorf("%+v: %+v", c, got)
		}
	}
}

func TestReusedProcessIDIsNoTask(t *testing.T) {
	pid := startTask(t, ":")
	for idle, want := range map[time.Duration]bool{0: true, time.Hour: false} {
		w := activity.Writer{PID: pid, Parent: pid, Session: pid, Path: "/f", Idle: idle}
		if got := findTask(taskFinder{entry: "JOB=a", writers: []activity.Writer{w}}, pid); got.Owned != want {
			t.Errorf("%v after the write: %+v", idle, got)
		}
	}
}

func TestOnlyWritersCountHoweverIdle(t *testing.T) {
	for w, want := range map[activity.Writer]bool{
		{PID: 7, Idle: time.Hour}:    false,
		{Parent: 7, Idle: time.Hour}: false,
		{PID: 8, Idle: time.Second}:  false,
		{PID: 8, Idle: time.Hour}:    true,
	} {
		w.Path, w.Session = "/f", 5
		f := taskFinder{writers: []activity.Writer{w}}
		if name, got := f.findLastFile(procfs.ProcStat{PID: 7, Session: 5}, true); name != "/f" || got != want {
			t.Errorf("%+v: file %q, passive process = %t", w, name, got)
		}
	}
}
