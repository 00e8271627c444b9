package e2e

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/test/support/tier"
)

// localJob runs 'benchfs run' in a directory with in/a, and checks that the test leaves no process,
// mount or data behind.
type localJob struct {
	t   *testing.T
	dir string
	cmd *exec.Cmd
}

// runPID is how a job's shell finds the process ID of 'benchfs run'. The shell's own parent is the reaper.
const runPID = `$(cut -d" " -f4 /proc/$PPID/stat)`

func newLocalJob(t *testing.T) *localJob {
	t.Parallel()
	j := &localJob{t: t, dir: t.TempDir()}
	sh := exec.Command("sh", "-ec", "mkdir in scratch && echo input >in/a")
	sh.Dir = j.dir
	if sh.Run() != nil {
		t.Fatal("cannot create the input")
	}
	t.Cleanup(func() {
		j.await("all processes to exit", func() bool { return len(j.findProcesses("")) == 0 })
		if mounts, _ := os.ReadFile("/proc/self/mounts"); bytes.Contains(mounts, []byte(j.dir)) {
			t.Errorf("a mount is left:\n%s", mounts)
		}
		if left, _ := filepath.Glob(j.dir + "/scratch/*"); len(left) > 0 {
			t.Errorf("data is left: %s", left)
		}
		if t.Failed() {
			t.Logf("output:\n%s", j.read("log"))
		}
	})
	return j
}

// start runs a shell command in the background, with its output in the file log.
func (j *localJob) start(line string) {
	j.cmd = exec.Command("sh", "-ec", "exec >log 2>&1 "+line)
	j.cmd.Dir, j.cmd.SysProcAttr = j.dir, &syscall.SysProcAttr{Setsid: true}
	j.cmd.Env = append(os.Environ(), "PATH="+Build(j.t)+":"+os.Getenv("PATH"), "TMPDIR="+j.dir+"/scratch",
		"SLURM_JOB_ID=")
	if err := j.cmd.Start(); err != nil {
		j.t.Fatal(err)
	}
}

func (j *localJob) wait(wantCode int) string {
	j.t.Helper()
	defer time.AfterFunc(commandTimeout, func() { _ = j.cmd.Process.Kill() }).Stop()
	_ = j.cmd.Wait()
	if j.cmd.ProcessState.ExitCode() != wantCode {
		j.t.Fatalf("%s: %s, want exit status %d", j.cmd.Args[2], j.cmd.ProcessState, wantCode)
	}
	return j.read("log")
}

func (j *localJob) run(wantCode int, line string) string {
	j.t.Helper()
	j.start(line)
	return j.wait(wantCode)
}

func (j *localJob) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(j.dir, name)) // callers compare it
	return string(text)
}

func (j *localJob) expect(name, want string) {
	j.t.Helper()
	if got := j.read(name); !strings.Contains(got, want) {
		j.t.Errorf("%s = %.200q, want it to contain %q", name, got, want)
	}
}

func (j *localJob) await(what string, done func() bool) {
	j.t.Helper()
	for end := time.Now().Add(2 * time.Minute); !done(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			j.t.Errorf("timed out waiting for %s", what)
			return
		}
	}
}

func (j *localJob) awaitOutput(text string) {
	j.t.Helper()
	j.await(text, func() bool { return strings.Contains(j.read("log"), text) })
}

// findProcesses returns the job's processes whose command line contains text.
func (j *localJob) findProcesses(text string) (pids []int) {
	all, _ := filepath.Glob("/proc/[1-9]*")
	for _, dir := range all {
		env, _ := os.ReadFile(dir + "/environ")
		line, _ := os.ReadFile(dir + "/cmdline")
		if bytes.Contains(env, []byte("TMPDIR="+j.dir)) && bytes.Contains(line, []byte(text)) {
			pid, _ := strconv.Atoi(filepath.Base(dir))
			pids = append(pids, pid)
		}
	}
	return pids
}

func (j *localJob) signal(text string, s syscall.Signal) {
	for _, pid := range j.findProcesses(text) {
		_ = syscall.Kill(pid, s) // it may have exited
	}
}

func (j *localJob) findSalvageCommand() string {
	j.t.Helper()
	return j.findCommand("To salvage it")
}

// findCommand returns the command that the last output has on the line after intro.
func (j *localJob) findCommand(intro string) string {
	j.t.Helper()
	m := regexp.MustCompile(intro + `:\n(.*)`).FindStringSubmatch(j.read("log"))
	if m == nil {
		j.t.Fatalf("no command was printed after %q", intro)
	}
	return m[1]
}

func TestRunStagesAndReports(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(7,
		`benchfs run --nodes 3 --replicas 2 --mount fs --stage-in in --stage-in in:/again --stage-out out:/results \
			--report job.html -- sh -ec '
		mkdir fs/results
		cat fs/a "$BENCHFS_MOUNT/again/a" >fs/results/both
		benchfs cluster status >fs/results/status
		benchfs layout get /a >fs/results/layout
		stat -c %a "$BENCHFS_SECRET_FILE" "${BENCHFS_SECRET_FILE%/*}" >fs/results/modes
		BENCHFS_SECRET_FILE= benchfs ls / && exit 7'`) // the owner needs no variable
	j.expect("out/both", "input\ninput\n")
	j.expect("out/status", "ephemeral")
	j.expect("out/status", "node2")
	j.expect("out/layout", "replicas 2")
	j.expect("out/modes", "600\n700\n")
	j.expect("job.html", "results/both")
}

// interrupted is the exit status that asks for another run.
const interrupted = 75

// A scheduler signals every process of a job, and the command's children may outlive the command.
func TestRunStagesOutAfterSIGTERM(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.start(`benchfs run --mount fs --stage-out out --grace 1m -- sh -ec '
		(trap "trap \"\" TERM; sleep 1; echo saved >fs/checkpoint; exit" TERM; echo started
		while :; do sleep 0.1 || :; done) & wait $!'`)
	j.awaitOutput("started")
	j.signal("", syscall.SIGTERM)
	j.wait(128 + int(syscall.SIGTERM))
	j.expect("out/checkpoint", "saved")
}

func TestRunWaitsIfSIGTERMReachesTheCommandFirst(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(128+int(syscall.SIGTERM),
		`benchfs run --mount fs --stage-out out --grace 1m -- sh -ec '(sleep 1; echo saved >fs/checkpoint) & kill $$'`)
	j.expect("out/checkpoint", "saved")
}

func TestRunForwardsNotices(t *testing.T) {
	j := newLocalJob(t)
	j.run(0, `benchfs run -- sh -ec 'for s in USR1 ABRT CONT IO VTALRM WINCH; do
		got=; trap got=1 $s; kill -$s `+runPID+`
		for i in $(seq 3000); do if [ "$got" ]; then break; fi; sleep 0.01; done
		test "$got"; done'`)
}

// A scheduler sends its notice to every process of a job. By default, a Go program dies of these two.
func TestRunSurvivesNoticeForAllProcesses(t *testing.T) {
	NeedMount(t)
	for _, notice := range []syscall.Signal{syscall.SIGQUIT, syscall.SIGABRT} {
		t.Run(notice.String(), func(t *testing.T) {
			j := newLocalJob(t)
			j.start(`benchfs run --mount fs --stage-out out -- sh -ec 'ulimit -c 0; trap got=1 QUIT ABRT; echo started
				until [ "$got" ]; do sleep 0.05 || :; done; trap "" QUIT ABRT; sleep 0.5; echo saved >fs/checkpoint'`)
			j.awaitOutput("started")
			j.signal("", notice)
			if out := j.wait(0); strings.Contains(out, "unexpectedly") {
				t.Errorf("the notice has ended a daemon:\n%s", out)
			}
			j.expect("out/checkpoint", "saved")
		})
	}
}

// A script starts its background commands like this.
func TestRunKeepsSIGINTIgnored(t *testing.T) {
	j := newLocalJob(t)
	j.run(0, `env --ignore-signal=INT benchfs run -- sh -ec 'kill -INT `+runPID+` $PPID $$; sleep 0.2'`)
}

// A line that is written for several nodes must also work on one.
func TestRunRestartsOnOneNode(t *testing.T) {
	j := newLocalJob(t)
	j.run(interrupted, `benchfs run --nodes 1 --node-rank 0 --max-restarts 1 -- sh -ec 'echo ran >>runs; exit 75'`)
	j.expect("runs", "ran\nran\n")
}

// The job starts in the background of a terminal. After 'fg', Ctrl-C is only for its command.
func TestRunLeavesCtrlCToCommandAfterFg(t *testing.T) {
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, sys, time
terminal, name = pty.openpty()
os.open(os.ttyname(name), os.O_RDWR)  # this session's leader thereby gets a controlling terminal
job = os.posix_spawnp(sys.argv[1], sys.argv[1:], os.environ, setpgroup=0)
while not os.path.exists("started"):
    time.sleep(0.01)
os.tcsetpgrp(name, job)
os.write(terminal, b"\x03")
sys.exit(os.waitstatus_to_exitcode(os.waitpid(job, 0)[1]))
`), 0o600))
	j.run(0, `/usr/bin/python3 terminal.py benchfs run -- sh -ec 'trap got=1 INT; : >started
		until [ "$got" ]; do sleep 0.01 || true; done; sleep 0.2'`)
}

// Bash continues its script after Ctrl-C, unless the program that it was waiting for has died of that signal.
func TestRunLetsCtrlCEndTheCallingScript(t *testing.T) {
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, signal, subprocess, sys, time
shell, terminal = pty.fork()
if shell == 0:
    job = "benchfs run -- sh -ec ': >started; exec sleep 600' >job.log 2>&1"
    without_signal = subprocess.run(["benchfs", "run", "--", "sh", "-ec", "exit 130"], capture_output=True)
    with open("status", "w") as f:
        f.write(str(without_signal.returncode))
    os.execvp("bash", ["bash", "-ec", job + " || true; : >continued"])
while not os.path.exists("started"):
    time.sleep(0.01)
os.write(terminal, b"\x03")
status = os.waitstatus_to_exitcode(os.waitpid(shell, 0)[1])
sys.exit(status != -signal.SIGINT or os.path.exists("continued"))
`), 0o600))
	j.run(0, "/usr/bin/python3 terminal.py")
	j.expect("status", "130") // the status alone is not a signal
}

// The job would wait for the process that its command has left, and save the results afterwards.
func TestRunAbortedByCtrlCKeepsDataAndEndsTheScript(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, signal, sys, time
open("log", "a").close()
shell, terminal = pty.fork()
if shell == 0:
    job = "benchfs run --mount fs --stage-out out --linger 10m -- sh -ec 'echo result >fs/r; sleep 600 &' >>log 2>&1"
    os.execvp("bash", ["bash", "-ec", job + " || true; : >continued"])
for message in "waiting up to", "interrupt again":
    while message not in open("log").read():
        time.sleep(0.01)
    os.write(terminal, b"\x03")
status = os.waitstatus_to_exitcode(os.waitpid(shell, 0)[1])
sys.exit(status != -signal.SIGINT or os.path.exists("continued"))
`), 0o600))
	j.run(0, "/usr/bin/python3 terminal.py")
	j.run(0, j.findSalvageCommand())
	j.expect("out/r", "result")
}

// The job never gets past its start, since it waits for a second instance.
func TestRunLetsCtrlCEndAScriptThatRetries(t *testing.T) {
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, signal, sys, time
shell, terminal = pty.fork()
if shell == 0:
    job = "benchfs run --nodes 2 --node-rank 0 --rendezvous ./meet -- true >job.log 2>&1"
    os.execvp("bash", ["bash", "-ec", job + " || true; : >continued"])
while not (os.path.isdir("meet") and os.listdir("meet")):
    time.sleep(0.01)
os.write(terminal, b"\x03")
status = os.waitstatus_to_exitcode(os.waitpid(shell, 0)[1])
sys.exit(status != -signal.SIGINT or os.path.exists("continued"))
`), 0o600))
	j.run(0, "/usr/bin/python3 terminal.py")
	j.expect("job.log", "ends by SIGINT, not with status 75")
}

// The status 143 gives the processes that the command has left a grace period, in which signals are forwarded too.
func TestRunDoesNotDoubleCtrlCForLeftovers(t *testing.T) {
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/command.py", []byte(`
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
command = os.getpid()
if os.fork() != 0:
    os._exit(143)
while os.getppid() == command:
    time.sleep(0.01)
time.sleep(0.2)  # an earlier Ctrl-C could arrive before the job knows of the exit, and would prove nothing
open("started", "w").close()
signal.sigwait([signal.SIGINT])
result = "twice" if signal.sigtimedwait([signal.SIGINT], 0.5) else "once"
with open("result", "w") as f:
    f.write(result)
`), 0o600))
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, time
job, terminal = pty.fork()
if job == 0:
    os.execvp("benchfs", ["benchfs", "run", "--grace", "1m", "--", "/usr/bin/python3", "command.py"])
while not os.path.exists("started"):
    time.sleep(0.01)
os.write(terminal, b"\x03")
os.waitpid(job, 0)
`), 0o600))
	j.run(0, "/usr/bin/python3 terminal.py")
	j.expect("result", "once")
}

// In the foreground of a terminal, neither the status 130 nor another signal stands for Ctrl-C.
func TestRunDoesNotTakeTerminationForCtrlC(t *testing.T) {
	j := newLocalJob(t)
	mustSucceed(t, os.WriteFile(j.dir+"/terminal.py", []byte(`
import os, pty, signal, sys, time
job, terminal = pty.fork()
if job == 0:
    command = "trap 'exit 130' TERM; : >started; while :; do sleep 0.05; done"
    os.execvp("benchfs", ["benchfs", "run", "--", "sh", "-ec", command])
while not os.path.exists("started"):
    time.sleep(0.01)
os.kill(job, signal.SIGTERM)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(job, 0)[1]) != 130)
`), 0o600))
	j.run(0, "/usr/bin/python3 terminal.py")
}

func TestRunKillsCommandAfterGrace(t *testing.T) {
	j := newLocalJob(t)
	j.start(`benchfs run --stage-in in --stage-out out --grace 100ms -- sh -ec 'trap "" INT; echo started; sleep 600'`)
	j.awaitOutput("started")
	_ = j.cmd.Process.Signal(syscall.SIGINT)
	j.wait(128 + int(syscall.SIGKILL))
	j.expect("out/a", "input")
}

func TestRunKillsChildrenAfterGrace(t *testing.T) {
	j := newLocalJob(t) // checks that no process remains
	j.start(`benchfs run --grace 100ms -- sh -ec '(trap "" TERM; echo started; exec sleep 600) & wait $!'`)
	j.awaitOutput("started")
	_ = j.cmd.Process.Signal(syscall.SIGTERM)
	j.wait(128 + int(syscall.SIGTERM))
}

func TestRunSavesSurvivorsIfMountDies(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "cp -r in out")
	j.start(
		`sh -ec 'mkdir real; ln -s real fs; exec "$@"' - \
		benchfs run --mount fs --stage-in in --stage-out out -- sh -ec '
		echo whole >fs/b; sync fs/b; exec 3>fs/open 4>fs/a; echo half >&4; sync fs/a fs/open
		trap "" TERM; echo started; until grep -q unexpectedly log; do sleep 0.1; done
		if touch fs/bare; then exit 9; fi'`)
	j.awaitOutput("started")
	j.signal("--supervised\x00--server", syscall.SIGKILL)
	j.wait(interrupted)
	j.expect("log", "not connected")
	j.expect("log", "'/open': may be missing or incomplete")
	if got := listContents(t, j.dir+"/out"); got != "a=input ~partial/a=half ~partial/b=whole" {
		t.Errorf("the destination holds %s", got)
	}
}

func TestRunSalvagesOnlyJobs(t *testing.T) {
	j := newLocalJob(t)
	data := j.dir + "/service/node0/data"
	mustSucceed(t, os.MkdirAll(data, 0o700), os.WriteFile(data+"/identity.json", []byte("{}"), 0o600))
	j.run(1, "benchfs run --salvage service --stage-out out")
	j.expect("log", "not created by 'benchfs run'")
	j.expect("service/node0/data/identity.json", "{}")
}

func TestRunCoordinatorKilled(t *testing.T) {
	NeedMount(t)
	for name, flags := range map[string]string{
		"agents clean up": "", "an agent stages out": "--stage-out out", "an agent drains": "--drain out",
	} {
		t.Run(name, func(t *testing.T) {
			j := newLocalJob(t)
			j.start(`benchfs run --nodes 2 --mount fs ` + flags +
				` -- sh -ec 'echo result >fs/r; echo started; exec sleep 600'`)
			j.awaitOutput("started")
			_ = j.cmd.Process.Kill()
			j.wait(-1)
			if flags != "" {
				j.awaitOutput("to " + j.dir + "/out: done")
				j.expect("out/r", "result")
			}
		})
	}
}

func TestRunSalvagesStageOut(t *testing.T) {
	j := newLocalJob(t)
	j.run(1,
		`benchfs run --nodes 3 --stage-in in --stage-out "it's out" -- sh -c 'rmdir it*out && touch "$0"' "it's out"`)
	if err := os.Remove(j.dir + "/it's out"); err != nil {
		t.Fatal(err)
	}
	j.run(0, j.findSalvageCommand())
	j.expect("it's out/a", "input")
}

// node0 bootstraps the cluster, so it is the leader. Its mount must fail over.
func TestRunSurvivesDaemonCrash(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.start(`benchfs run --nodes 3 --replicas 2 --mount fs --stage-in in --stage-out out -- sh -ec '
		echo started; until grep -q unexpectedly log; do sleep 0.1; done; cp fs/a fs/b'`)
	j.awaitOutput("started")
	j.signal("node0/data.toml", syscall.SIGKILL)
	j.wait(0)
	j.expect("log", "node0: daemon ended unexpectedly (signal: killed)")
	j.expect("out/b", "input")
}

// The command does not need the node, and succeeds. The job does so only if the node has come back.
func TestRunCountsDaemonThatCannotRestartAsLost(t *testing.T) {
	const (
		notBack = "node2: its daemon has not come back after a crash"

		breakRestart = `echo broken >$config; kill -9 $(pgrep -f "$config")
			until grep -q "unexpectedly (exit status" log; do sleep 0.1; done`

		// The command does not wait for the daemon, so the job must.
		repair = `; mv $config.good $config`

		// A daemon that opens this pipe never gets further.
		hangRestart = `mkfifo $config; kill -9 $(pgrep -f "$config")
			until grep -q "unexpectedly (signal" log; do sleep 0.1; done`
		killRestart = `; until [ $(grep -c "unexpectedly (signal" log) -ge 2 ]; do
			kill -9 $(pgrep -f "$config") || :; sleep 0.1; done`

		// The next agent can neither use the daemon's configuration nor write another.
		killAgent = `mkdir $config; daemon=$(pgrep -f "$config"); kill -9 $(ps -o ppid= $daemon) $daemon
			until grep -q "another has taken its place" log; do sleep 0.1; done`
	)
	for name, tt := range map[string]struct {
		fault    string
		status   int
		messages []string
	}{
		"fails":      {breakRestart, interrupted, []string{notBack, "\nLast lines of"}},
		"hangs":      {hangRestart, interrupted, []string{notBack, "/readyz"}},
		"is killed":  {hangRestart + killRestart, interrupted, []string{notBack}},
		"new agent":  {killAgent, interrupted, []string{notBack}},
		"comes back": {breakRestart + repair, 0, []string{"restarting it"}},
	} {
		t.Run(name, func(t *testing.T) {
			j := newLocalJob(t)
			j.run(tt.status, `benchfs run --nodes 3 --replicas 2 -- sh -ec '
				config=$(echo $TMPDIR/*/node2/data.toml); mv $config $config.good; `+tt.fault+`'`)
			for _, message := range tt.messages {
				j.expect("log", message)
			}
		})
	}
}

// The grace period has ended before the job asks for the crashed daemon. That must not make the daemon count as lost.
func TestRunAsksCrashedDaemonAfterGracePeriod(t *testing.T) {
	j := newLocalJob(t)
	j.start(`benchfs run --nodes 3 --replicas 2 --grace 1ms -- sh -ec 'trap "" TERM
		kill -9 $(pgrep -f "$(echo $TMPDIR/*/node2/data.toml)")
		until grep -q "restarting it" log; do sleep 0.1; done
		until [ $(grep -c "msg.:.ready" $TMPDIR/*/node2/data/benchfsd.log) -ge 2 ]; do sleep 0.1; done
		echo started; exec sleep 600'`)
	j.awaitOutput("started")
	_ = j.cmd.Process.Signal(syscall.SIGTERM)
	j.wait(128 + int(syscall.SIGKILL))
}

// One node does not return, and the others have new addresses.
func TestRunSalvagesAfterAllWereKilled(t *testing.T) {
	j := newLocalJob(t)
	j.start(`benchfs run --nodes 3 --replicas 2 --stage-in in --stage-out out --grace 10m -- sh -ec 'trap "" TERM; ` +
		`echo started; sleep 600'`)
	j.awaitOutput("started")
	_ = j.cmd.Process.Signal(syscall.SIGTERM)
	j.awaitOutput("To salvage")
	j.signal("", syscall.SIGSTOP)
	j.signal("", syscall.SIGKILL)
	j.wait(-1)
	j.await("all processes to exit", func() bool { return len(j.findProcesses("")) == 0 })
	lost, _ := filepath.Glob(j.dir + "/scratch/*/node2")
	if len(lost) != 1 || os.RemoveAll(lost[0]) != nil {
		t.Fatalf("cannot remove the data of node2: %q", lost)
	}
	j.run(0, strings.Replace(j.findSalvageCommand(), "--nodes 3", "--nodes 2", 1))
	j.expect("out/a", "input")
}

// With one replica, a salvage run without a node saves survivors and keeps the data. One with all nodes then publishes.
func TestRunSalvagesOnceTheNodeIsBack(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	sh(t, j.dir, "head -c 100M /dev/urandom >in/striped; seq 50 | split -l 1 - in/")
	j.run(1, `benchfs run --nodes 3 --stage-in in --stage-out out -- sh -c 'rmdir out && touch out'`)
	salvage := j.findSalvageCommand()
	sh(t, j.dir, "rm out")

	j.run(1, strings.Replace(salvage, "--nodes 3", "--nodes 2", 1))
	sh(t, j.dir, `[ "$(ls out | wc -l)" = 1 ]; grep offline out/benchfs-partial-*/benchfs-missing.txt`)
	j.run(0, salvage)
	sh(t, j.dir, "diff -r -x .benchfs -x 'benchfs-partial-*' in out")
}

func TestRunReplacesStaleMount(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	for _, point := range []string{"fs", "link"} {
		t.Run(point, func(t *testing.T) {
			j := newLocalJob(t)
			sh(t, j.dir, "mkdir -p fs; ln -s fs link")
			j.start(`benchfs run --scratch killed --mount ` + point + ` -- sh -ec '
				benchfs run --mount fs true || echo started; exec sleep 600'`)
			j.awaitOutput("started")
			j.expect("log", "already mounted")
			j.signal("", syscall.SIGSTOP)
			j.signal("", syscall.SIGKILL)
			j.wait(-1)
			j.await("a stale mount", func() bool {
				return syscall.Statfs(j.dir+"/fs", new(syscall.Statfs_t)) == syscall.ENOTCONN
			})
			j.run(0, `benchfs run --mount `+point+` -o noexec --interface lo -- \
				grep "$PWD/fs fuse.benchfs .*noexec" /proc/self/mounts`)
		})
	}
}

func TestRunFailsBeforeTheCommand(t *testing.T) {
	for _, tt := range []struct {
		name, line string
		code       int
		want       string
	}{
		{
			"daemon fails",
			"env BENCHFS_METRICS_WEB_ADDR=127.0.0.1:0 BENCHFS_METRICS_WEB_CONFIG=/missing.yml benchfs run", 1,
			`node0 did not start(?s:.*)benchfsd.log:(?s:.*)missing.yml`,
		},
		{"ssh fails", "benchfs run --hosts cn1 --ssh false", 1, "cn1 did not start: false: exit status 1"},
		{"mount point in use", "benchfs run --mount in", 1, "node0 did not start: mount point .* is not empty"},
		{"report is a directory", "benchfs run --mount fs --report in", 1, "(?i)is a directory"},
		{"report in the mount", "benchfs run --mount fs --report fs/job.html", 1, "inside the mount"},
		{"nothing to salvage", "benchfs run --salvage scratch/gone", 1, "no data to salvage"},
		{"missing source", "benchfs run --stage-in missing", 1, "missing"},
		{"unknown interface", "benchfs run --interface nope0", 1, "interface nope0"},
		{"too few nodes", "benchfs run --replicas 2", 1, "exceeds the number of nodes"},
		{"managed setting", "env BENCHFS_NODE_DATA_DIR=/x benchfs run", 1, "BENCHFS_NODE_DATA_DIR cannot be applied"},
		{"empty host list", "benchfs run --hosts ''", 2, "not a host name"},
		{"unknown command", "benchfs run -- no-such-program", 127, "not found"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newLocalJob(t)
			if out := j.run(tt.code, tt.line+" -- echo RAN"); !regexp.MustCompile(tt.want).MatchString(out) ||
				strings.Contains(out, "RAN") {
				t.Errorf("want %q and no command run", tt.want)
			}
		})
	}
}

func TestWaitForCluster(t *testing.T) {
	t.Parallel()
	port := ports.Reserve(t)
	c := &Cluster{Dir: t.TempDir(), t: t, bin: Build(t), Servers: []string{fmt.Sprint("127.0.0.1:", port)}}
	t.Cleanup(c.cleanup)
	waiters := []*exec.Cmd{c.Command("ls", "--timeout", "2m", "/"), c.Command("cluster", "wait", "--timeout", "2m")}
	for _, w := range waiters {
		if err := w.Start(); err != nil {
			t.Fatal(err)
		}
	}
	// This also gives the waiters time to find the port closed.
	if _, errs, code := c.Try("ls", "--timeout", "1s", "/"); code != 1 || !strings.Contains(errs, "within 1s") {
		t.Errorf("ls --timeout 1s: exit %d, %s", code, errs)
	}
	if _, errs, code := c.Try("ls", "/"); code != 1 || !strings.Contains(errs, "refused") {
		t.Errorf("ls: exit %d, %s", code, errs)
	}
	c.Run("up", "--dir", c.Dir, "--port", strconv.Itoa(port))
	for _, w := range waiters {
		if err := w.Wait(); err != nil {
			t.Errorf("%s: %v", w.Args[1:], err)
		}
	}
	if _, errs, code := c.Try("cluster", "wait", "--nodes", "2", "--timeout", "3s"); code != 1 ||
		!strings.Contains(errs, "1 of 2 nodes") {
		t.Errorf("cluster wait --nodes 2: exit %d, %s", code, errs)
	}
}
