package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
)

// With one replica, ephemeral durability and no fsync, an open file survives the loss of the daemon.
func TestRunKeepsOpenFileIfDaemonDies(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.start(`benchfs run --mount fs --stage-out out -- sh -ec 'echo closed >fs/a; exec 3>fs/b; echo first >&3
		echo started; until grep -q restarting log; do sleep 0.1; done; cat fs/a >&3'`)
	j.awaitOutput("started")
	j.signal("node0/data.toml", syscall.SIGKILL)
	j.wait(0)
	j.expect("out/b", "first\nclosed\n")
}

// Without a mount, the death of an agent is no worse than that of its daemon.
func TestRunReplacesAgentWithoutMount(t *testing.T) {
	j := newLocalJob(t)
	j.start(`benchfs run --stage-in in --stage-out out -- sh -ec '
		echo started; until grep -q "its place" log && benchfs get /a b; do sleep 0.1; done; benchfs put b /b'`)
	j.awaitOutput("started")
	j.signal("benchfs\x00agent", syscall.SIGKILL)
	j.wait(0)
	j.expect("out/b", "input")
}

// Clients report closes in the background. A process that died before that would seem to have died while writing.
func TestRunSurvivesKillRightAfterStageIn(t *testing.T) {
	j := newLocalJob(t)

	// Only the agent is slow. A slow coordinator would give it the time to catch up.
	const ssh = `for last; do :; done; BENCHFS_FAILPOINTS='mount.queue.before-commit=sleep(700ms)' exec sh -ec "$last"`
	mustSucceed(t, os.WriteFile(j.dir+"/ssh", []byte(ssh), 0o644))
	j.run(0, `benchfs run --hosts localhost --ssh 'sh -e ssh' --interface lo --stage-in in --stage-out out -- sh -ec '
		`+findOwn+`kill -9 $(own agent); until grep -q "its place" log && benchfs ls /; do sleep 0.1; done'`)
	j.expect("out/a", "input")
}

// The job's only fetcher dies with the agent, after the first file. An attachment uses the same fetchers, but
// needs a mount, whose death would end the job.
func TestReplacedAgentFetchesRestoredData(t *testing.T) {
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir in/d; head -c 2M /dev/urandom | tee in/first >in/d/second")
	j.run(0, `benchfs run --drain in:/data --attach-fill none -- sh -ec '`+findOwn+`
		benchfs get /data/first a; kill -9 $(own agent)
		until grep -q "its place" log && benchfs ls /; do sleep 0.1; done; benchfs get /data/d/second b'`)
	sh(t, j.dir, "cmp b in/d/second")
}

// The writer lacks the job's environment, like one that ssh has started, and has no file open when the command exits.
func TestRunAwaitsBackgroundWriter(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, `benchfs run --mount fs --stage-out out --linger 1m -- sh -ec '
		BENCHFS_SECRET_FILE= setsid sh -ec "touch fs/a; touch begun; sleep 0.5; echo late >fs/b" &
		until [ -e begun ]; do sleep 0.05; done'`)
	j.expect("out/b", "late")
}

// The command has succeeded, but its worker has not finished. A scheduler's signal may reach that worker first.
func TestRunStoppedWhileAwaitingWriterIsInterrupted(t *testing.T) {
	NeedMount(t)
	for name, worker := range map[string]string{
		"worker is abandoned": "sleep 600",
		"worker dies":         "until grep -q terminating log; do sleep 0.1; done",
	} {
		t.Run(name, func(t *testing.T) {
			j := newLocalJob(t)
			j.start(`benchfs run --mount fs --stage-out out --linger 1m --grace 1s -- sh -ec '
				echo early >fs/a; (` + worker + `) &'`)
			j.awaitOutput("waiting up to")
			j.signal("benchfs\x00run", syscall.SIGTERM)
			j.wait(75)
			j.expect("out/a", "early")
		})
	}
}

// Without a terminal, SIGINT is a request to stop like SIGTERM. Sent to the process group, it kills the worker too.
func TestRunStoppedBySIGINTWhileAwaitingWriterIsInterrupted(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.start(`benchfs run --mount fs --stage-out out --linger 1m -- sh -ec '
		echo early >fs/a; env --default-signal=INT sleep 600 &'`)
	j.awaitOutput("waiting up to")
	mustSucceed(t, syscall.Kill(-j.cmd.Process.Pid, syscall.SIGINT))
	j.wait(75)
	j.expect("out/a", "early")
}

// Setting a process title overwrites the environment. Neither process has used the mount when the command exits.
func TestRunAwaitsAndKillsItsDescendants(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t) // checks that no process remains
	j.run(0, `benchfs run --mount fs --stage-out out --linger 1m -- sh -ec '
		setsid env -i sh -ec "touch begun; sleep 1.5; echo late >fs/b" & until [ -e begun ]; do sleep 0.05; done'`)
	j.expect("out/b", "late")
	j.run(0, `benchfs run --mount fs -- sh -c 'setsid env -i TMPDIR=$TMPDIR sleep 600 &'`)
}

func TestRunRefusesMountInSchedulersTempDir(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir 4711.1.all.q")
	const run = " TMPDIR=$PWD/4711.1.all.q benchfs run --mount "
	if out := j.run(1, "env JOB_ID=4711"+run+"4711.1.all.q/fs -- true"); !strings.Contains(out, "removing $TMPDIR") {
		t.Errorf("the job does not give its reason:\n%s", out)
	}
	j.run(0, "env JOB_ID=4711"+run+"fs -- true")
	j.run(0, "env JOB_ID=471"+run+"4711.1.all.q/fs -- true") // the directory is not this job's

	// Scripts have a JOB_ID of their own, which can match a part of any path.
	sh(t, j.dir, "mkdir nvme1")
	j.run(0, "env JOB_ID=1 TMPDIR=$PWD/nvme1 benchfs run --mount nvme1/fs -- true")
}

func TestRunNamesUnfinishedFile(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t) // checks that the writer is killed, and that no data is kept
	sh(t, j.dir, "mkdir out; echo good >out/moved")
	j.run(1, `benchfs run --mount fs --stage-out out --linger 0 -- sh -ec '
		exec 4>>fs/gpu.log; echo line >&4; echo whole >fs/a
		exec 3>fs/cut; echo half >&3; sync fs/cut; benchfs mv /cut /moved; setsid sleep 600 &'`)
	j.expect("log", "'/gpu.log': incomplete: still open for writing on node0")
	j.expect("out/gpu.log", "line")
	j.expect("out/a", "whole")
	j.expect("out/moved", "half")
	j.run(0, j.findCommand("To bring them back"))
	j.expect("out/moved", "good")
	if os.Geteuid() != 0 && os.WriteFile(j.dir+"/fs/late", nil, 0o600) == nil {
		t.Error("the bare mount point is writable")
	}
}

// hostsJob is a job on three hosts, whose command waits for the file 'end'.
type hostsJob struct {
	*localJob
	site    *hosts.Site
	command *hosts.Command
}

func startHostsJob(t *testing.T, flags string) *hostsJob {
	t.Parallel()
	return startJobOnSite(t, hosts.New(t, Build(t)), flags)
}

func startJobOnSite(t *testing.T, s *hosts.Site, flags string) *hostsJob {
	command, err := s.Hosts[0].Start(`exec benchfs run --hosts h1,h2,h3 --scratch $SCRATCH --mount $TMPDIR/fs ` +
		flags + ` -- sh -ec 'echo started; until [ -e end ]; do sleep 0.2; done' >>log 2>&1`)
	mustSucceed(t, err)
	j := &hostsJob{&localJob{t: t, dir: s.Home}, s, command}
	t.Cleanup(func() {
		j.await("the hosts to clean up", func() bool { return t.Failed() || len(s.ListLeftovers()) == 0 })
		t.Logf("left: %q; output:\n%s", s.ListLeftovers(), j.read("log"))
	})
	j.awaitOutput("started")
	return j
}

func (j *hostsJob) on(host int, script string) {
	j.t.Helper()
	ctx, cancel := context.WithTimeout(j.t.Context(), 2*time.Minute)
	defer cancel()
	_, err := j.site.Hosts[host].Run(ctx, "cd $TMPDIR/fs; "+script)
	mustSucceed(j.t, err)
}

func (j *hostsJob) end(want int) {
	j.t.Helper()
	ctx, cancel := context.WithTimeout(j.t.Context(), 2*time.Minute)
	defer cancel()
	mustSucceed(j.t, hosts.WriteFile(j.dir+"/end", ""))
	if status, err := j.command.Wait(ctx); err != nil || status != want {
		j.t.Fatalf("exit status %d, %v, want %d", status, err, want)
	}
}

// The launching host, which also leads, is cut off for longer than the default timeouts of sessions and mounts.
func TestRunRidesOutOutage(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "create namespaces")
	j := startHostsJob(t, "--stage-out out")
	for i, h := range j.site.Hosts {
		j.on(i, "h="+h.Name+`; mkdir $h; (i=0; until [ -e ~/enough ]; do
			i=$((i + 1)); echo $i >$h/tmp; mv $h/tmp $h/$i; echo $i; [ $i != 9 ] || touch ~/$h.begun; sleep 0.03
			[ ! -e ~/slow ] || sleep 1; done >$h/log; echo $i >~/$h.count) 2>>~/log &
			until [ -e ~/$h.begun ]; do sleep 0.1; done`)
	}
	h1 := j.site.Hosts[0]
	mustSucceed(t, h1.Unplug(), hosts.WriteFile(j.dir+"/slow", ""))
	h1.Signal(hosts.SSH, syscall.SIGKILL)
	time.Sleep(150 * time.Second)
	mustSucceed(t, h1.Plug(), hosts.WriteFile(j.dir+"/enough", ""))
	j.awaitOutput("h2: node is back")
	j.awaitOutput("h3: node is back")
	j.end(0)
	for _, h := range j.site.Hosts {
		count, err := strconv.Atoi(strings.TrimSpace(j.read(h.Name + ".count")))
		mustSucceed(t, err)
		lines := ""
		for i := 1; i <= count; i++ {
			lines += fmt.Sprintln(i)
			j.expect(fmt.Sprintf("out/%s/%d", h.Name, i), fmt.Sprintln(i))
		}
		j.expect("out/"+h.Name+"/log", lines)
	}
}

// h3 is cut off while it holds the delegation of a directory, in which h2 then continues.
func TestRunKeepsQueuedCallsInOutage(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "create namespaces")
	j := startHostsJob(t, "--stage-out out")
	j.on(2, `for i in $(seq 50); do : >f$i; done; sync .; ls >/dev/null
		(until [ -e ~/cut ]; do sleep 0.01; done; mv f1 f2; mkdir -p step; echo 3 >step/h3; touch ~/done) 2>>~/log &`)
	mustSucceed(t, j.site.Hosts[2].Unplug(), hosts.WriteFile(j.dir+"/cut", ""))
	j.on(1, "mkdir -p step; echo 2 >step/h2")
	j.awaitOutput("h3: ")
	mustSucceed(t, j.site.Hosts[2].Plug())
	j.awaitOutput("h3: node is back")
	j.on(2, "until [ -e ~/done ]; do sleep 0.1; done")
	j.end(0)
	j.expect("out/step/h2", "2")
	j.expect("out/step/h3", "3")
}

func TestRunSavesSmallFilesOfSurvivors(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "create namespaces")
	j := startHostsJob(t, "--stage-out out")
	for host := range 3 {
		j.on(host, fmt.Sprintf("for i in $(seq 0 19); do echo data >%d-$i; done; sync %[1]d-*", host))
	}
	mustSucceed(t, j.site.Hosts[2].PowerOff())
	j.end(interrupted)
	partial := strings.TrimSpace(sh(t, j.dir, "echo out/*"))
	for i := range 20 {
		j.expect(fmt.Sprint(partial, "/0-", i), "data")
		j.expect(fmt.Sprint(partial, "/1-", i), "data")
		j.expect(partial+"/benchfs-missing.txt", fmt.Sprint("2-", i))
	}
}

func TestRunAfterHostFaults(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "create namespaces")
	for name, fault := range map[string]func(j *hostsJob, h1, h2, h3 *hosts.Host){
		"stopped processes": func(j *hostsJob, _, h2, _ *hosts.Host) {
			for _, role := range []hosts.Role{hosts.Mount, hosts.Daemon} {
				h2.Signal(role, syscall.SIGSTOP)
			}
			j.on(1, "sync r; cat r")
			j.end(0)
		},
		"idle leftover": func(j *hostsJob, _, _, _ *hosts.Host) {
			j.on(1, "exec >server.log 2>&1; echo listening; nohup sleep 600 &")
			j.end(1)
			j.expect("out/server.log", "listening")
		},
		"all processes of a node killed": func(j *hostsJob, _, h2, _ *hosts.Host) {
			h2.Signal(hosts.Any, syscall.SIGSTOP)
			h2.Signal(hosts.Any, syscall.SIGKILL)
			j.awaitOutput("another has taken its place")
			j.end(interrupted)
			j.expect("log", "h2: its mount has died")
		},
		"power lost just now": func(j *hostsJob, _, _, h3 *hosts.Host) {
			mustSucceed(j.t, h3.PowerOff())
			j.end(interrupted)
			j.expect("log", "h3: its mount has not confirmed")
		},
		"coordinator and agents killed": func(j *hostsJob, h1, h2, h3 *hosts.Host) {
			h1.Signal(hosts.Coordinator, syscall.SIGSTOP)
			for _, h := range []*hosts.Host{h1, h2, h3} {
				h.Signal(hosts.Agent, syscall.SIGKILL)
			}
			h1.Signal(hosts.Coordinator, syscall.SIGKILL)
			for _, h := range j.site.Hosts {
				j.await("the node to stop", func() bool { return len(h.ListProcesses()) == 0 })
				expectOnHost(j.t, h, "fusermount3 -uz $TMPDIR/fs")
			}
			expectOnHost(j.t, h1, "benchfs run --hosts h1,h2,h3 --salvage $SCRATCH/* --stage-out out || ls out/*/r")
		},
		"launching host lost": func(j *hostsJob, h1, _, _ *hosts.Host) {
			mustSucceed(j.t, h1.PowerOff())
			j.awaitOutput("h1: its mount has not confirmed")
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := startHostsJob(t, "--replicas 2 --stage-out out --linger 2s --outage-timeout 20s")
			j.on(1, "echo result >r; sync r")
			fault(j, j.site.Hosts[0], j.site.Hosts[1], j.site.Hosts[2])

			// A salvage run knows of a dead mount only if that had yet to return its delegations.
			got := listContents(t, j.dir+"/out")
			want := "r=result"
			if name == "all processes of a node killed" || name == "coordinator and agents killed" && got != want {
				want = "~partial/r=result"
			}
			if !strings.HasPrefix(got, want) {
				t.Errorf("the destination holds %q", got)
			}
		})
	}
}

func TestHardMountEndsAfterForcedUnmount(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "force an unmount")
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	m := c.MountForeground("--hard")
	// The shell writes faster than the mount flushes, until the dead daemon blocks it.
	writer := exec.Command("sh", "-ec", `exec 3>"$0/f"; echo x >&3; sleep 2; echo; while echo x >&3; do :; done`, m.Dir)
	out, err := writer.StdoutPipe()
	mustSucceed(t, err, writer.Start())
	_, err = out.Read(make([]byte, 1))
	c.Kill(0)
	time.Sleep(5 * time.Second) // until its lease has ended
	mustSucceed(t, err, unix.Unmount(m.Dir, unix.MNT_FORCE|unix.MNT_DETACH))
	_ = writer.Wait()
	select {
	case <-m.Exited:
		if m.Status != 1 {
			t.Errorf("exit status %d, although writes were lost", m.Status)
		}
	case <-time.After(time.Minute):
		t.Error("the mount process is still running one minute after the unmount")
	}
}

// The daemon takes longer to rejoin than stage-out would wait for a node of which it knows nothing.
func TestRunAwaitsSlowRestartBeforeStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	sh(t, j.dir, fmt.Sprintf(`head -c 48M /dev/urandom >in/striped; mkdir slow; cp %[1]s/benchfs slow
		printf '#!/bin/sh\n[ ! -e %[2]s/killed ] || sleep 25; exec %[1]s/benchfsd "$@"' >slow/benchfsd
		chmod +x slow/benchfsd`, Build(t), j.dir))
	j.start(`slow/benchfs run --nodes 3 --stage-in in --stage-out out -- sh -ec '
		echo started; until grep -q restarting log; do sleep 0.1; done'`)
	j.awaitOutput("started")
	sh(t, j.dir, "touch killed")
	j.signal("node2/data.toml", syscall.SIGKILL)
	j.wait(0)
	sh(t, j.dir, "cmp in/striped out/striped; [ ! -e out/benchfs-partial-* ]")
}

func TestRunReportsLostQuorumAtOnce(t *testing.T) {
	tier.Require(t, tier.Long)
	sandbox.NeedRoot(t, "create namespaces")
	j := startHostsJob(t, "")
	h2, h3 := j.site.Hosts[1], j.site.Hosts[2]
	mustSucceed(t, h2.Unplug())
	j.awaitOutput("h2: node lost")
	if strings.Contains(j.read("log"), "no quorum") {
		t.Error("the loss of one node in three is reported as that of the quorum")
	}
	mustSucceed(t, h3.Unplug())
	j.awaitOutput("no quorum")
	mustSucceed(t, h2.Plug(), h3.Plug())
	j.awaitOutput("h2: node is back")
	j.awaitOutput("h3: node is back")
	j.end(0)
}
