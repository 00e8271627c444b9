package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/tier"
)

// Lines for the instances of a perNodeJob.
const (
	withSecret  = "export BENCHFS_JOB_SECRET=0123456789abcdef; "
	runInstance = "exec benchfs run --node-rank $NODE_RANK --nodes 3 --scratch $SCRATCH --mount $TMPDIR/fs "
	byAddress   = withSecret + runInstance + "--rendezvous h1:7000 "
	byDirectory = runInstance + "--rendezvous ./meet "

	// saveOnTerm counts the signals that it gets, and exits with the status in the file exitRANK once that exists.
	saveOnTerm = `--drain out:/ -- sh -ec 'r=$BENCHFS_NODE_RANK; trap "echo saved >>$BENCHFS_MOUNT/$r; end=1" TERM
		echo started; until [ "$end" -o -s exit$r ]; do sleep 0.05 || :; done
		sleep 0.3 || :; exit $(cat exit$r || echo 0)'`

	// saveOnce saves a file for each rank, and waits. A run that finds those files succeeds at once.
	saveOnce = `--outage-timeout 1h --drain out:/ -- sh -ec 'cd $BENCHFS_MOUNT
		if [ -e $NODE_RANK ]; then exit; fi
		echo saved >$NODE_RANK; benchfs drain wait; echo started; sleep 600'`

	// ignoreFailedSave exits with 0 after SIGTERM, even if it cannot write. That write takes seconds after a mount has
	// died, and the grace period must not cut it short on a busy machine.
	ignoreFailedSave = `--grace 1m --drain out:/ -- sh -ec 'trap end=1 TERM; echo started
		until [ "$end" ]; do sleep 0.05 || :; done; echo saved >$BENCHFS_MOUNT/$BENCHFS_NODE_RANK || :'`
)

// perNodeJob starts instances of 'benchfs run' on three hosts. Their output is a pipe, as under a scheduler.
type perNodeJob struct {
	*hosts.Site
	home      localJob // for its files
	t         *testing.T
	instances []*hosts.Command
}

func newPerNodeJob(t *testing.T) *perNodeJob {
	t.Parallel()
	return newPerNodeJobOn(t, hosts.New(t, Build(t)))
}

func newPerNodeJobOn(t *testing.T, s *hosts.Site) *perNodeJob {
	j := &perNodeJob{Site: s, t: t}
	j.home = localJob{t: t, dir: j.Home}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(sh(t, j.Home, "tail -n 40 log*"))
		}
	})
	return j
}

// newPerNodeJobWithSpares is like newPerNodeJob, with further hosts for replacements. Those have the numbers from 3 on.
func newPerNodeJobWithSpares(t *testing.T, spares int) *perNodeJob {
	hosts.Require(t)
	t.Parallel()
	s, err := hosts.Open(hosts.Config{Hosts: 3 + spares, Bin: Build(t), DiskBytes: 4 << 30})
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, s.Close()) })
	return newPerNodeJobOn(t, s)
}

// start starts an instance, and returns its number.
func (j *perNodeJob) start(host, rank int, line string) int {
	n := len(j.instances)
	mustSucceed(j.t, hosts.WriteFile(fmt.Sprint(j.Home, "/line", n), line))
	c, err := j.Hosts[host].Start(fmt.Sprintf(
		"NODE_RANK=%d bash -o pipefail -c 'sh -e line%d 2>&1 | cat >log%[2]d'", rank, n))
	mustSucceed(j.t, err)
	j.instances = append(j.instances, c)
	return n
}

func (j *perNodeJob) startAll(line string) []int {
	return []int{j.start(0, 0, line), j.start(1, 1, line), j.start(2, 2, line)}
}

func (j *perNodeJob) readLog(n int) string { return j.home.read(fmt.Sprint("log", n)) }

func (j *perNodeJob) awaitOutput(text string, instances ...int) {
	j.t.Helper()
	for _, n := range instances {
		j.home.await(text, func() bool { return strings.Contains(j.readLog(n), text) })
	}
}

// expectExit waits for instances, which must exit with that status and have printed text.
func (j *perNodeJob) expectExit(want int, text string, instances ...int) {
	j.t.Helper()
	ctx, cancel := context.WithTimeout(j.t.Context(), commandTimeout)
	defer cancel()
	for _, n := range instances {
		if got, err := j.instances[n].Wait(ctx); err != nil || got != want || !strings.Contains(j.readLog(n), text) {
			j.t.Fatalf("instance %d: status %d, %v; want %d and %q", n, got, err, want, text)
		}
	}
}

func (j *perNodeJob) expectSaved(ranks ...int) {
	j.t.Helper()
	for _, rank := range ranks {
		if got := j.home.read(fmt.Sprint("out/", rank)); got != "saved\n" {
			j.t.Errorf("rank %d has written %q, want one line", rank, got)
		}
	}
}

func (j *perNodeJob) expectClean() {
	j.t.Helper()
	j.home.await("the processes to exit", func() bool { return len(j.ListLeftovers()) == 0 })
	for _, dir := range []string{j.Hosts[0].Scratch.Dir, j.Hosts[1].Scratch.Dir, j.Hosts[2].Scratch.Dir} {
		if left, _ := filepath.Glob(dir + "/benchfs-*"); left != nil {
			j.t.Errorf("data is left: %s", left)
		}
	}
}

// The hosts have the same name, which does not resolve. The launcher passes a descriptor, as MPICH does. Rank 2
// leaves a writer that only its ancestry reveals.
func TestRunPerNode(t *testing.T) {
	j := newPerNodeJob(t)
	for _, h := range j.Hosts {
		mustSucceed(t, h.RunAsRoot("hostname pod"))
	}
	all := j.startAll(withSecret + `exec 3>>pmi; PMI_RANK=$NODE_RANK PMI_SIZE=3 MASTER_ADDR=h1 \
		exec benchfs run --scratch $SCRATCH --mount $TMPDIR/fs --drain out:/ --report job.html -- sh -ec '
		cd $BENCHFS_MOUNT; echo saved >$BENCHFS_NODE_RANK; until [ -s 0 -a -s 1 -a -s 2 ]; do sleep 0.05; done
		for p in $(pgrep "^benchfs"); do
			[ $p = $PPID -o $p = ` + runPID + ` ] || ! ls -l /proc/$p/fd | grep /pmi$ || exit 9; done
		echo $PMI_RANK/$BENCHFS_NODE_COUNT at $BENCHFS_MASTER_ADDR >&3; benchfs drain wait
		[ $PMI_RANK != 2 ] || exec env -i sh -ec "cd /; sleep 0.5; echo saved >$BENCHFS_MOUNT/3" &'`)
	j.expectExit(0, "", all...)
	j.expectSaved(0, 1, 2, 3)
	j.home.expect("pmi", "2/3 at "+j.Hosts[0].IP)
	j.home.expect("log0", "I/O report")
	if strings.Contains(j.readLog(1)+j.readLog(2), "benchfs:") {
		t.Error("only rank 0 should report")
	}
	j.expectClean()

	alone := `benchfs run --node-rank 0 --nodes 1 -- sh -c 'echo $BENCHFS_NODE_RANK/$BENCHFS_NODE_COUNT'`
	j.expectExit(0, "0/1", j.start(0, 0, alone))
}

// A running job survives stray instances, but not the failure of one command.
func TestRunPerNodeFailsTogether(t *testing.T) {
	j := newPerNodeJob(t)
	all := j.startAll(byDirectory + saveOnTerm)
	j.awaitOutput("started", all...)
	j.expectExit(1, "has arrived twice", j.start(2, 0, byDirectory+saveOnTerm), j.start(2, 1, byDirectory+saveOnTerm))

	// That is the status of a death by SIGTERM, but no instance has got a signal.
	mustSucceed(t, hosts.WriteFile(j.Home+"/exit2", "143"))
	j.expectExit(143, "rank 2 on h3: the command has exited with status 143", all...)
	j.expectSaved(0, 1)
	j.expectClean()
	mustSucceed(t, os.Remove(j.Home+"/meet"))
}

// A scheduler signals a command and its instance at once. The command's peers may report their failure first.
func TestRunPerNodeEvictedAfterPeerHasFailed(t *testing.T) {
	j := newPerNodeJob(t)
	j.expectExit(interrupted, "", j.startAll(byDirectory+`-- sh -ec 'trap end=1 TERM; : >started$NODE_RANK
		until [ -e started0 -a -e started1 -a -e started2 ]; do sleep 0.05 || :; done
		[ $NODE_RANK != 2 ] || exit 7
		until [ "$end" ]; do sleep 0.05 || :; done
		[ $NODE_RANK = 1 ] || exit 0
		kill -TERM `+runPID+`; sleep 1 || :'`)...)
}

// A scheduler may begin with SIGINT, and send the signal on which the command saves its state only later.
func TestRunPerNodeForwardsTerminationAfterInterrupt(t *testing.T) {
	j := newPerNodeJob(t)
	j.expectExit(interrupted, "", j.startAll(byDirectory+`--grace 1m -- sh -ec 'trap int=1 INT; trap term=1 TERM
		: >started$NODE_RANK; until [ -e started0 -a -e started1 -a -e started2 ]; do sleep 0.05 || :; done
		[ $NODE_RANK = 1 ] || exit 0
		kill -INT `+runPID+`; until [ "$int" ]; do sleep 0.05 || :; done
		kill -TERM `+runPID+`; until [ "$term" ]; do sleep 0.05 || :; done; echo saved >saved'`)...)
	j.home.expect("saved", "saved")
}

// Only rank 0 knows why the job has failed, and the other instances must say where to look.
func TestRunPerNodeLosesDaemon(t *testing.T) {
	j := newPerNodeJob(t)
	j.startAll(byDirectory + `--replicas 2 -- sh -ec '[ $NODE_RANK = 2 ] || exit 0
		config=$(echo $SCRATCH/*/rank2/data.toml); echo broken >$config; kill -9 $(pgrep -f "$config")
		until grep -q "^benchfsd: .*data.toml" ${config%.toml}/benchfsd.log; do sleep 0.1; done'`)
	j.expectExit(interrupted, "rank2: its daemon has not come back", 0)
	j.expectExit(interrupted, "the job has failed: rank 0 has printed the reason", 1, 2)
}

// Interrupts that were meant for the command do not abort stage-out.
func TestRunPerNodeSavesAfterInterrupts(t *testing.T) {
	j := newPerNodeJob(t)
	j.expectExit(interrupted, "", j.startAll(byDirectory+`--stage-out out:/ -- sh -ec 'trap "" INT TERM
		cd $BENCHFS_MOUNT
		echo saved >$NODE_RANK; until [ -s 0 -a -s 1 -a -s 2 ]; do sleep 0.05; done
		for i in 1 2 3 4; do kill -INT `+runPID+`; sleep 0.05; done'`)...)
	j.expectSaved(0, 1, 2)
}

func TestRunPerNodeGuardsItsSecret(t *testing.T) {
	j := newPerNodeJob(t)
	const join = runInstance + "--rendezvous h1 --join-timeout 10ms true"
	const inFile = "echo 0123456789abcdef >secret; export BENCHFS_JOB_SECRET_FILE=secret; "
	for _, tt := range []struct{ name, line, want string }{
		{"a command", "export BENCHFS_JOB_SECRET='$(openssl rand -hex 16)'; " + join, "no shell has expanded"},
		{"a variable", "export BENCHFS_JOB_SECRET='${BENCHFS_JOB_SECRET}'; " + join, "no shell has expanded"},
		{"a public file", inFile + "chmod 644 secret; " + join, "all users can read"},
		{"a private file", inFile + "chmod 600 secret; " + join, "rank 0 did not arrive"},
		{"a source", "mkdir -p meet; " + byDirectory + "--join-timeout 10ms --attach meet:/in true", "among its data"},
		{"a destination", byDirectory + "--join-timeout 10ms --drain meet:/out true", "among its data"},
		{"the environment", withSecret + "benchfs run printenv BENCHFS_JOB_SECRET", "ready"},
	} {
		t.Log(tt.name)
		j.expectExit(1, tt.want, j.start(1, 1, tt.line))
	}
}

func TestRunPerNodeRefusals(t *testing.T) {
	j := newPerNodeJob(t)
	const line = byAddress + "true"
	startTwo := func(third int) []int { return []int{j.start(0, 0, line), j.start(1, 1, line), third} }
	j.expectExit(1, "BENCHFS_JOB_SECRET=", j.start(1, 1, runInstance+"--rendezvous h1 true"))
	j.expectExit(1, "rank 0 did not arrive", j.start(1, 1, byDirectory+"--join-timeout 10ms true"))
	j.expectExit(1, "rank 1 has arrived twice", startTwo(j.start(2, 1, line))...)
	j.expectExit(1, "are both on h2", startTwo(j.start(1, 2, line))...)
	j.expectExit(1, "--replicas is 2 for rank 2", startTwo(j.start(2, 2, byAddress+"--replicas 2 true"))...)
	j.expectExit(127, "rank 2 on h3: exec", startTwo(j.start(2, 2, byAddress+"missing"))...)
	j.expectExit(1, "no-data", j.startAll(byAddress+"--stage-in no-data true")...)
	if runtime.NumCPU() > 1 {
		const bind = `taskset -pc $(awk '{ print $39 }' /proc/self/stat) $$; `
		j.expectExit(1, "bound to 1 of", j.start(0, 0, bind+byAddress+"--join-timeout 10ms true"))
	}
	unbound := j.start(0, 0, "taskset -pc 0-1023 $$; "+byAddress+"--join-timeout 10ms true")
	j.expectExit(1, "ranks 1-2 did not arrive", unbound)
	if strings.Contains(j.readLog(unbound), "bound to") {
		t.Error("an instance with all CPUs has warned of its binding")
	}

	program, err := os.ReadFile(Build(t) + "/benchfs")
	mustSucceed(t, err)
	version := strings.Fields(sh(t, Build(t), "./benchfs --version"))[1]
	program = bytes.ReplaceAll(program, []byte(version), []byte("x"+version[1:]))
	mustSucceed(t, hosts.WriteFile(j.Home+"/other/benchfs", string(program)), os.Chmod(j.Home+"/other/benchfs", 0o755))
	j.expectExit(1, "rank 2 on h3 has version x", startTwo(j.start(2, 2, "PATH=$HOME/other:$PATH; "+line))...)
	j.expectClean()
}

// The first job has found the mount point free, and is held in fusermount3 while the second starts.
func TestJobsRaceForMountPoint(t *testing.T) {
	j := newPerNodeJob(t)
	const held = `#!/bin/sh -e
		echo yes >$HOME/held; until [ -e $HOME/go ]; do sleep 0.05; done; PATH=${PATH#*:}; exec fusermount3 "$@"`

	// The mount prefers a setuid program. The kernel ignores that bit of a script.
	script := j.Home + "/slow/fusermount3"
	mustSucceed(t, hosts.WriteFile(script, held), os.Chown(script, 0, 0), os.Chmod(script, os.ModeSetuid|0o755))
	first := j.start(0, 0, "PATH=$HOME/slow:$PATH benchfs run --scratch $SCRATCH --mount $TMPDIR/fs true")
	j.home.await("the first job to mount", func() bool { return j.home.read("held") != "" })

	second := j.start(0, 0, "ln -s $TMPDIR link; benchfs run --scratch $SCRATCH --mount link/fs true")
	j.expectExit(1, "its own mount point", second)
	mustSucceed(t, hosts.WriteFile(j.Home+"/go", ""))
	j.expectExit(0, "", first)
	j.expectClean()
}

// The start fails while fusermount3 is running, which must not leave a mount, however long that helper would take.
func TestRunRemovesMountOfOrphanedHelper(t *testing.T) {
	for _, tt := range []struct {
		name      string
		kill      []hosts.Role
		terminate bool
		code      int
	}{
		{"mount killed", []hosts.Role{hosts.Mount}, false, 1},
		{"job terminated", nil, true, interrupted},
		{"agent killed and job terminated", []hosts.Role{hosts.Agent}, true, interrupted},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newPerNodeJob(t)
			const late = `#!/bin/sh -e
				PATH=${PATH#*:}
				[ "$1" = -o ] || exec fusermount3 "$@"
				echo yes >$HOME/held
				for _ in $(seq 1200); do [ ! -e $HOME/go ] || break; sleep 0.05; done
				fusermount3 "$@"`
			script := j.Home + "/slow/fusermount3"
			mustSucceed(t, hosts.WriteFile(script, late), os.Chown(script, 0, 0), os.Chmod(script, os.ModeSetuid|0o755))

			job := j.start(0, 0, "PATH=$HOME/slow:$PATH benchfs run --scratch $SCRATCH --mount $TMPDIR/fs true")
			j.home.await("fusermount3 to start", func() bool { return j.home.read("held") != "" })
			for _, role := range tt.kill {
				j.Hosts[0].Signal(role, syscall.SIGKILL)
			}
			if tt.terminate {
				j.Hosts[0].Signal(hosts.Coordinator, syscall.SIGTERM)
			}
			j.expectExit(tt.code, "", job)
			mustSucceed(t, hosts.WriteFile(j.Home+"/go", ""))
			j.expectClean()
		})
	}
}

func TestRunPerNodeFaults(t *testing.T) {
	tier.Require(t, tier.Long)
	test := func(name, args string, inject func(t *testing.T, j *perNodeJob)) {
		t.Run(name, func(t *testing.T) {
			j := newPerNodeJob(t)
			j.awaitOutput("started", j.startAll(byDirectory+args)...)
			inject(t, j)
			j.expectClean()
		})
	}
	for name, signaled := range map[string][]int{"terminate one": {1}, "terminate all": {0, 1, 2}} {
		test(name, saveOnTerm, func(_ *testing.T, j *perNodeJob) {
			for _, host := range signaled {
				j.Hosts[host].Signal(hosts.Coordinator, syscall.SIGTERM)
			}
			j.expectExit(interrupted, "", 0, 1, 2)
			j.expectSaved(0, 1, 2)
		})
	}
	test("kill an instance", saveOnTerm, func(_ *testing.T, j *perNodeJob) {
		j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGKILL)
		j.expectExit(interrupted, "rank 2 on h3 is gone", 0, 1)
		j.expectSaved(0, 1)
	})
	test("kill rank 0", saveOnTerm, func(_ *testing.T, j *perNodeJob) {
		j.Hosts[0].Signal(hosts.Coordinator, syscall.SIGKILL)
		j.expectExit(interrupted, "rank 0 is gone", 1, 2)
		j.expectSaved(1, 2)
		j.home.expect("log1", "rank0 continues with stage-out")
	})
	test("kill the container of rank 0", "--replicas 2 "+saveOnTerm, func(t *testing.T, j *perNodeJob) {
		j.Hosts[0].Signal(hosts.Any, syscall.SIGSTOP)
		j.Hosts[0].Signal(hosts.Any, syscall.SIGKILL)
		j.expectExit(interrupted, "rank 0 is gone", 1, 2)
		j.home.expect("log1", "rank1 continues with stage-out")
		for _, h := range j.Hosts {
			mustSucceed(t, h.Reset())
		}
	})
	for _, role := range []hosts.Role{hosts.Agent, hosts.Mount} {
		test("kill one "+string(role), ignoreFailedSave, func(t *testing.T, j *perNodeJob) {
			j.Hosts[1].Signal(role, syscall.SIGKILL)
			j.expectExit(interrupted, "rank1: its mount has died", 0, 1, 2)
			if got := listContents(t, j.Home+"/out"); got != "~partial/0=saved ~partial/2=saved" {
				t.Errorf("the destination holds %q", got)
			}
		})
	}
	test("end during an outage", saveOnTerm, func(t *testing.T, j *perNodeJob) {
		mustSucceed(t, j.Hosts[2].Unplug())
		sh(t, j.Home, "echo 0 | tee exit0 exit1 exit2")
		j.awaitOutput("rank2: node lost", 0)
		time.Sleep(5 * time.Second) // outlasts the keepalives of all connections
		mustSucceed(t, j.Hosts[2].Plug())
		j.expectExit(0, "", 0, 1, 2)
	})

	// The salvage run finds the killed job's rendezvous file, and numbers the hosts differently. It must also remove
	// the killed job's dead mounts, which expectClean would find.
	const ignoreTerm = `--grace 1m --stage-out out:/ -- sh -ec 'trap "" TERM; r=$BENCHFS_NODE_RANK
		echo saved >$r; benchfs put $r /$r; echo started; sleep 600'`
	killAll := func(j *perNodeJob) (salvageLine string) {
		j.Hosts[0].Signal(hosts.Coordinator, syscall.SIGTERM)
		j.awaitOutput("To salvage", 0)
		for _, s := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
			for _, h := range j.Hosts {
				h.Signal(hosts.Any, s)
			}
		}
		return regexp.MustCompile(`To salvage it:\n(.*)`).FindStringSubmatch(j.readLog(0))[1]
	}
	test("kill all and salvage", ignoreTerm, func(_ *testing.T, j *perNodeJob) {
		line := killAll(j)
		early := j.start(0, 1, line)
		j.awaitOutput("rank 1 is waiting for rank 0", early)
		j.expectExit(0, "", early, j.start(1, 2, line), j.start(2, 0, line))
		j.expectSaved(0, 1, 2)
	})

	// The salvage run completes and removes the data, so another would find nothing.
	test("terminate a salvage run", ignoreTerm, func(_ *testing.T, j *perNodeJob) {
		all := j.startAll("export BENCHFS_FAILPOINTS='publish.record.before=1*sleep(4s)'; " + killAll(j))
		j.awaitOutput("stage-out to", all[0])
		j.Hosts[1].Signal(hosts.Coordinator, syscall.SIGTERM)
		j.expectExit(0, "", all...)
		j.expectSaved(0, 1, 2)
	})

	// The salvage run says whom it waits for. It fails, since it could not remove all data, but is not to be repeated.
	test("lose a host at the end of a salvage run", ignoreTerm, func(t *testing.T, j *perNodeJob) {
		all := j.startAll("export BENCHFS_FAILPOINTS='stage.disarm.before=sleep(4s)'; " + killAll(j))
		j.awaitOutput(": done", all[0])
		mustSucceed(t, j.Hosts[2].PowerOff())
		j.awaitOutput("for 1 instance to answer", all[0])

		j.Hosts[0].Signal(hosts.Coordinator, syscall.SIGTERM)
		j.expectExit(1, "rank 2 on h3 does not answer", all[0], all[1])
		j.expectSaved(0, 1, 2)
		mustSucceed(t, j.Hosts[2].Reset())
	})
}

// A host vanishes, and the scheduler starts its rank again. The others end long before the outage timeout, and their
// next run meets the replacement, which has waited.
func TestRunPerNodeReplacement(t *testing.T) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	for lost, message := range map[int]string{2: "has been replaced", 0: "rank 0 is gone"} {
		t.Run(fmt.Sprint("rank ", lost), func(t *testing.T) {
			const spareHost = 3
			j := newPerNodeJobWithSpares(t, 1)

			const line = byDirectory + saveOnce
			j.awaitOutput("started", j.startAll(line)...)
			survivors := slices.DeleteFunc([]int{0, 1, 2}, func(rank int) bool { return rank == lost })

			// The lost host stays off. Its closed ports would tell the others that its instance is gone.
			mustSucceed(t, j.Hosts[lost].PowerOff())
			next := []int{j.start(spareHost, lost, line)}
			j.expectExit(interrupted, "", survivors...)
			j.awaitOutput(message, survivors[0])

			for _, rank := range survivors {
				next = append(next, j.start(rank, rank, line))
			}
			j.expectExit(0, "", next...)
			j.expectSaved(0, 1, 2)
		})
	}
}

// A suspended host is replaced, and wakes up during the next run. It must leave, and say why, without ending that run.
func TestRunPerNodeReplacedInstanceReturns(t *testing.T) {
	tier.Require(t, tier.Long)
	const lost, spareHost = 2, 3
	j := newPerNodeJobWithSpares(t, 1)

	const line = byDirectory + `--max-restarts 1 --outage-timeout 1h --drain out:/ -- sh -ec '
		if [ -e $BENCHFS_MOUNT/$NODE_RANK ]; then echo resumed; until [ -e end ]; do sleep 0.05; done; exit; fi
		echo saved >$BENCHFS_MOUNT/$NODE_RANK; benchfs drain wait; echo started; sleep 600'`
	j.awaitOutput("started", j.startAll(line)...)
	j.Hosts[lost].Signal(hosts.Any, syscall.SIGSTOP)
	next := []int{0, 1, j.start(spareHost, lost, line)}
	j.awaitOutput("resumed", next...)

	j.Hosts[lost].Signal(hosts.Any, syscall.SIGCONT)
	j.expectExit(1, "has ended the job while this instance did not answer", lost)
	j.awaitOutput("unless one has replaced the other", lost)

	mustSucceed(t, hosts.WriteFile(j.Home+"/end", ""))
	j.expectExit(0, "", next...)
	j.expectSaved(0, 1, 2)
}

// Rank 0 is suspended during its stage-out, and wakes up after the next run. Another node has taken over its commit.
func TestRunPerNodeOldRank0LosesItsStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	const spareHost = 3
	j := newPerNodeJobWithSpares(t, 1)

	const line = byDirectory + `--max-restarts 1 --stage-out out:/ -- sh -c 'echo saved >$BENCHFS_MOUNT/$NODE_RANK'`
	j.start(0, 0, "export BENCHFS_FAILPOINTS='publish.record.before=1*sleep(8s)'; "+line)
	next := []int{j.start(1, 1, line), j.start(2, 2, line)}
	j.awaitOutput("stage-out to", 0)
	j.Hosts[0].Signal(hosts.Any, syscall.SIGSTOP)
	mustSucceed(t, j.Hosts[0].Unplug())
	j.expectExit(0, "", append(next, j.start(spareHost, 0, line))...)

	// Like any replaced instance, it starts over and finds no job to join.
	mustSucceed(t, j.Hosts[0].Plug())
	j.Hosts[0].Signal(hosts.Any, syscall.SIGCONT)
	j.awaitOutput("waiting for ranks 1", 0)
	j.Hosts[0].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.expectExit(interrupted, "", 0)
	j.expectSaved(0, 1, 2)
}

// One of two hosts is suspended during the stage-out, so no node can take over its commit. It completes that commit
// after the next run has published newer results.
func TestRunPerNodeOldStageOutSparesNewerResults(t *testing.T) {
	tier.Require(t, tier.Long)
	const spareHost = 2
	j := newPerNodeJob(t)

	const line = `exec benchfs run --node-rank $NODE_RANK --nodes 2 --scratch $SCRATCH --mount $TMPDIR/fs \
		--rendezvous ./meet --stage-out out:/ -- sh -c '[ $NODE_RANK = 1 ] || cp contents $BENCHFS_MOUNT/result'`
	mustSucceed(t, hosts.WriteFile(j.Home+"/contents", "old"))
	j.start(0, 0, "export BENCHFS_FAILPOINTS='publish.record.before=1*sleep(8s)'; "+line)
	j.start(1, 1, line)

	// The commit has begun once its directory exists. It then needs the other node no more.
	j.awaitOutput("stage-out to", 0)
	sh(t, j.Home, "timeout 60 sh -c 'until [ -e out/.benchfs/tx.*/new-0 ]; do sleep 0.02; done'")
	j.Hosts[0].Signal(hosts.Any, syscall.SIGSTOP)
	mustSucceed(t, j.Hosts[0].Unplug(), hosts.WriteFile(j.Home+"/contents", "new"))
	replacement := j.start(spareHost, 0, line)
	j.expectExit(interrupted, "", 1)
	j.expectExit(0, "", replacement, j.start(1, 1, line))

	mustSucceed(t, j.Hosts[0].Plug())
	j.Hosts[0].Signal(hosts.Any, syscall.SIGCONT)
	j.expectExit(interrupted, "the job's version may be out of date", 0)
	j.home.expect("out/result", "new")
	sh(t, j.Home, "grep -x old out/result.benchfs-conflict-*")
}

// Rank 0 is cut off for longer than the outage timeout, and no scheduler replaces it. Another node saves the results.
// Rank 0 must not take that node for a newer job, since the other instances are waiting for it.
func TestRunPerNodeRank0ReturnsAfterOutage(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	line := byDirectory + "--max-restarts 1 --replicas 2 " + strings.Replace(saveOnce, "1h", "15s", 1)
	j.awaitOutput("started", j.startAll(line)...)
	j.Hosts[0].Signal(hosts.Any, syscall.SIGSTOP)
	mustSucceed(t, j.Hosts[0].Unplug())
	j.awaitOutput("starting the job again", 1, 2)
	j.awaitOutput("rank1 continues with stage-out", 1)

	mustSucceed(t, j.Hosts[0].Plug())
	j.Hosts[0].Signal(hosts.Any, syscall.SIGCONT)
	j.expectExit(0, "", 0, 1, 2)
	j.expectSaved(0, 1, 2)
}

// Rank 0 returns while another node is saving the results. That node needs the data of all, since there is one replica.
func TestRunPerNodeRank0ReturnsDuringTakeover(t *testing.T) {
	tier.Require(t, tier.Long)
	for _, output := range []string{"--stage-out out", "--drain out:/ --drain-interval 1h"} {
		t.Run(strings.Fields(output)[0], func(t *testing.T) {
			j := newPerNodeJob(t)

			// The commands of ranks 1 and 2 outlast the termination, so the successor has to wait for them.
			line := byDirectory + "--outage-timeout 15s --grace 2m " + output + ` -- sh -ec 'trap "" TERM
				echo saved | dd of=$BENCHFS_MOUNT/$NODE_RANK conv=fsync status=none; echo started
				until [ -e end$NODE_RANK ]; do sleep 0.05; done'`
			j.awaitOutput("started", j.startAll(line)...)
			interruptTakeover(t, j.Site, func() { j.awaitOutput("rank1 continues with stage-out", 1) })

			mustSucceed(t, hosts.WriteFile(j.Home+"/end0", ""))
			j.awaitOutput("leaving the results to that node", 0)
			mustSucceed(t, hosts.WriteFile(j.Home+"/end1", ""), hosts.WriteFile(j.Home+"/end2", ""))
			j.Hosts[1].Signal(hosts.Agent, syscall.SIGCONT)

			// A scheduler may kill all instances once one has exited, so the results must be there by then.
			j.expectExit(interrupted, "If that node has not finished", 0)
			j.expectSaved(0, 1, 2)
			j.expectExit(interrupted, "", 1, 2)
			for _, h := range j.Hosts {
				mustSucceed(t, h.Reset())
			}
		})
	}
}

// Rank 0 vanishes, and during the takeover so does another node. The successor must not wait for a leader at each step.
func TestRunPerNodeSuccessorWithoutQuorum(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)

	// The successor has something to save, and is slow at that, so the second host fails during its last round.
	const saveAtEnd = `trap "echo last >last; exit" TERM; sleep 600 & wait $!`
	line := byDirectory + strings.Replace(saveOnce, "sleep 600", saveAtEnd, 1)
	const slow = "export BENCHFS_FAILPOINTS='stage.write.before=sleep(8s)'; "
	j.awaitOutput("started", j.start(0, 0, line), j.start(1, 1, slow+line), j.start(2, 2, slow+line))
	mustSucceed(t, j.Hosts[0].PowerOff())
	next := []int{j.start(3, 0, line)}
	j.awaitOutput("rank1 continues with stage-out", 1)
	j.awaitOutput("0 of 1 files", 1)

	mustSucceed(t, j.Hosts[2].PowerOff())
	start := time.Now()
	next = append(next, j.start(4, 2, line))
	j.expectExit(interrupted, "gone for good", 1)
	if elapsed := time.Since(start); elapsed > 90*time.Second {
		t.Errorf("rank 1 has ended after %v", elapsed)
	}

	j.expectExit(0, "", append(next, j.start(1, 1, line))...)
	j.expectSaved(0, 1, 2)
}

// As above, but the second node is only cut off for long enough to count as lost. The successor must wait for it.
func TestRunPerNodeSuccessorRidesOutOutage(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	// The commands of ranks 1 and 2 outlast the termination, so the outage begins before the stage-out.
	const line = byDirectory + `--outage-timeout 15s --grace 20s --replicas 3 --stage-out out -- sh -ec 'trap "" TERM
		echo saved | dd of=$BENCHFS_MOUNT/$NODE_RANK conv=fsync status=none; echo started; sleep 600'`
	j.awaitOutput("started", j.startAll(line)...)
	time.Sleep(closeReportDelay)
	mustSucceed(t, j.Hosts[0].PowerOff())
	j.awaitOutput("rank1 continues with stage-out", 1)

	mustSucceed(t, j.Hosts[2].Unplug())
	time.Sleep(17 * time.Second)
	mustSucceed(t, j.Hosts[2].Plug())
	j.expectExit(interrupted, "", 1, 2)
	if log := j.readLog(1); strings.Contains(log, "gone for good") {
		t.Error("the successor has given up the cluster")
	}
	j.expectSaved(0, 1, 2)
	mustSucceed(t, j.Hosts[0].Reset())
}

// The host of rank 0 fails, and the scheduler ends the job. The other nodes must save the results before its SIGKILL.
func TestRunPerNodeTerminatedWithoutRank0(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	// Each host has eight tasks, to which its command passes the signal. Each task then saves a file of its own.
	const tasks = 8
	line := byDirectory + fmt.Sprintf(`--outage-timeout 1h --grace 1m --replicas 2 --drain out:/ -- sh -ec '
		for task in $(seq %d); do (
			trap end=1 TERM; name=$NODE_RANK.$task; touch ready$name
			until [ "$end" ]; do sleep 0.2 || :; done; echo saved >$BENCHFS_MOUNT/$name
		) & pids="$pids $!"; done
		trap "kill $pids" TERM
		for task in $(seq %[1]d); do until [ -e ready$NODE_RANK.$task ]; do sleep 0.05; done; done
		echo started; for pid in $pids; do wait "$pid" || wait "$pid"; done'`, tasks)
	j.awaitOutput("started", j.startAll(line)...)
	mustSucceed(t, j.Hosts[0].PowerOff())
	j.Hosts[1].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.expectExit(interrupted, "rank 0 is gone", 1, 2)
	j.awaitOutput("rank1 continues with stage-out", 1)

	for rank := 1; rank <= 2; rank++ {
		for task := 1; task <= tasks; task++ {
			j.home.expect(fmt.Sprintf("out/%d.%d", rank, task), "saved")
		}
	}
	mustSucceed(t, j.Hosts[0].Reset())
}

// A command succeeds, but its background worker is killed by a scheduler that signals one process after another. The
// instance's own signal comes only after the stage-out. The worker has not finished, so the job has not succeeded.
func TestRunPerNodeSignaledAfterItsWorkerWasKilled(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	const line = byDirectory + `--linger 10m --stage-out out:/ -- sh -ec '
		if [ $NODE_RANK = 1 ]; then sleep 600 >$BENCHFS_MOUNT/unfinished & fi'`
	all := j.startAll(line)
	j.awaitOutput("waiting up to", 0)

	// Rank 0 does not announce a success until all instances answer. So it waits here, with the results saved.
	j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGSTOP)
	j.expectExit(0, "", j.start(1, 1, "pkill -TERM -fx 'sleep 600'"))
	j.awaitOutput("for 1 instance to answer", 0)

	j.Hosts[1].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.awaitOutput("the job was interrupted", 0)
	j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGCONT)
	j.expectExit(interrupted, "", all...)
	if strings.Contains(j.readLog(0), "does not answer") {
		t.Error("the loss of rank 2 has decided the status, and not the signal")
	}
}

// A recovery takes over the commit of a preempted job. That job keeps its destination, and asks for another run.
func TestRunPerNodeRecoveryDuringStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	line := byDirectory + strings.Replace(saveOnTerm, "--drain", "--stage-out", 1)
	j.awaitOutput("started", j.startAll("export BENCHFS_FAILPOINTS='publish.step.before=3*sleep(8s)'; "+line)...)
	j.Hosts[1].Signal(hosts.Coordinator, syscall.SIGTERM)
	sh(t, j.Home, "timeout 60 sh -c 'until [ -e out/.benchfs/tx.*/record ]; do sleep 0.02; done'")
	j.expectExit(0, "", j.start(1, 1, "exec benchfs drain recover out"))

	j.expectExit(interrupted, "", 0, 1, 2)
	j.awaitOutput("Stage-out is incomplete", 0)
	j.expectSaved(0, 1, 2)
	for _, h := range j.Hosts {
		mustSucceed(t, h.Reset())
	}
}

// Two of three hosts vanish and are replaced. Rank 0 must not wait for a leader at each step of its end.
func TestRunPerNodeQuorumReplaced(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)

	const line = byDirectory + saveOnce
	j.awaitOutput("started", j.startAll(line)...)
	mustSucceed(t, j.Hosts[1].PowerOff(), j.Hosts[2].PowerOff())
	start := time.Now()
	next := []int{j.start(3, 1, line), j.start(4, 2, line)}
	j.expectExit(interrupted, "gone for good", 0)
	if elapsed := time.Since(start); elapsed > time.Minute {
		t.Errorf("rank 0 has ended after %v", elapsed)
	}

	j.expectExit(0, "", append(next, j.start(0, 0, line))...)
	j.expectSaved(0, 1, 2)
}

// Rank 0 vanishes, and so does the node that has taken over from it. The last one must not wait for that node either.
func TestRunPerNodeSuccessorReplaced(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)

	// The delay keeps the successor from finishing the job before it vanishes.
	const line = byDirectory + saveOnce
	const neverFinish = "export BENCHFS_FAILPOINTS='stage.disarm.before=sleep(1h)'; "
	j.awaitOutput("started", j.start(0, 0, line), j.start(1, 1, neverFinish+line), j.start(2, 2, neverFinish+line))
	mustSucceed(t, j.Hosts[0].PowerOff())
	next := []int{j.start(3, 0, line)}

	// Rank 1 has the first turn, but rank 2 refuses it if that learns of the loss much later.
	hasTakenOver := func(rank int) bool { return strings.Contains(j.readLog(rank), "continues with stage-out") }
	j.home.await("a takeover", func() bool { return hasTakenOver(1) || hasTakenOver(2) })
	successor, last := 1, 2
	if hasTakenOver(2) {
		successor, last = 2, 1
	}

	mustSucceed(t, j.Hosts[successor].PowerOff())
	next = append(next, j.start(4, successor, line))
	j.expectExit(interrupted, "rank 0 is gone", last)

	j.expectExit(0, "", append(next, j.start(last, last, line))...)
	j.expectSaved(0, 1, 2)
}

// A host vanishes after all commands have succeeded. Whichever step of the job's end that hits, the other instances
// must agree on another run, or the scheduler's replacement would have no job to join.
func TestRunPerNodeLosesNodeAtTheEnd(t *testing.T) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	t.Parallel()
	const lost, spareHost = 2, 3
	const line = byDirectory + `--outage-timeout 1h --stage-out out:/ -- sh -c 'echo saved >$BENCHFS_MOUNT/$NODE_RANK'`
	start := func(t *testing.T, failpoints string) *perNodeJob {
		j := newPerNodeJobWithSpares(t, 1)
		j.startAll("export BENCHFS_FAILPOINTS='" + failpoints + "'; " + line)
		return j
	}

	// In these, the scheduler is slow, and no replacement tells the job of its loss.
	for name, failpoints := range map[string]string{
		"during a stage-out that succeeds": "publish.record.before=1*sleep(20s)",
		"before a stage-out fails":         "publish.record.before=1*sleep(4s);publish.step.before=error(EIO)",
	} {
		t.Run(name, func(t *testing.T) {
			j := start(t, failpoints)
			j.awaitOutput("stage-out to", 0)
			mustSucceed(t, j.Hosts[lost].PowerOff())
			j.expectExit(interrupted, "", 0, 1)
			j.awaitOutput("rank2: node lost", 0)
		})
	}

	t.Run("during the cleanup", func(t *testing.T) {
		j := start(t, "stage.disarm.before=sleep(4s)")
		j.awaitOutput(": done", 0)
		mustSucceed(t, j.Hosts[lost].PowerOff())
		j.awaitOutput("rank2: cannot remove the job's data", 0)

		next := j.start(spareHost, lost, line)
		j.expectExit(interrupted, "has been replaced", 0, 1)
		j.awaitOutput("the job was interrupted", 0)
		j.expectSaved(0, 1, 2)
		j.expectExit(0, "", next, j.start(0, 0, line), j.start(1, 1, line))
	})

	t.Run("during the cleanup of a failed job", func(t *testing.T) {
		j := newPerNodeJobWithSpares(t, 1)
		const failing = byDirectory + `--outage-timeout 1h --stage-out out:/ -- sh -c 'exit 7'`
		j.startAll("export BENCHFS_FAILPOINTS='stage.disarm.before=sleep(4s)'; " + failing)
		j.awaitOutput(": done", 0)
		mustSucceed(t, j.Hosts[lost].PowerOff())
		j.awaitOutput("rank2: cannot remove the job's data", 0)

		next := j.start(spareHost, lost, failing)
		j.expectExit(interrupted, "", 0, 1)
		j.expectExit(7, "", next, j.start(0, 0, failing), j.start(1, 1, failing))
	})

	// Rank 0 waits for most agents, to keep them from staging out again. One replacement must end all of its waits.
	t.Run("most hosts during the cleanup", func(t *testing.T) {
		j := start(t, "stage.disarm.before=sleep(4s)")
		j.awaitOutput(": done", 0)
		mustSucceed(t, j.Hosts[1].PowerOff(), j.Hosts[lost].PowerOff())
		j.awaitOutput("notify the unreachable", 0)

		j.start(spareHost, lost, line)
		j.expectExit(interrupted, "has been replaced", 0)
		j.expectSaved(0, 1, 2)
	})
}

// Only the evicted instance exits. The others start over, and meet its replacement.
func TestRunPerNodeRestarts(t *testing.T) {
	j := newPerNodeJob(t)
	const line = byAddress + `--max-restarts 1 --drain out:/ -- sh -ec 'cd $BENCHFS_MOUNT
		if [ -e $NODE_RANK ]; then exit; fi
		echo saved >$NODE_RANK; until [ -s 0 -a -s 1 -a -s 2 ]; do sleep 0.05; done
		if [ $NODE_RANK = 2 ]; then kill ` + runPID + `; fi
		exec sleep 600'`
	j.startAll(line)
	j.expectExit(interrupted, "", 2)
	j.expectExit(0, "", j.start(2, 2, line))
	j.expectExit(0, "restart 1 of at most 1", 0, 1)
	j.expectSaved(0, 1, 2)
	j.expectClean()
}

// The other nodes are a majority, but must not take over a job whose results have arrived.
func TestRunPerNodeCutOffAfterStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)

	// The nodes count as lost after this delay. An earlier request would wait in its socket, and still arrive.
	all := j.startAll("export BENCHFS_FAILPOINTS='stage.disarm.before=sleep(12s)'; " + byDirectory +
		`--stage-out out:/ -- sh -c 'echo saved >$BENCHFS_MOUNT/$BENCHFS_NODE_RANK'`)
	j.awaitOutput(": done", 0)
	mustSucceed(t, j.Hosts[0].Unplug())
	j.home.await("rank 0 to miss the others", func() bool {
		return regexp.MustCompile("notify the unreachable|cannot remove").MatchString(j.readLog(0))
	})
	mustSucceed(t, j.Hosts[0].Plug())

	j.expectExit(0, "", all...)
	if strings.Contains(j.readLog(1)+j.readLog(2), "continues with stage-out") {
		t.Error("a node has staged out again")
	}
	j.expectSaved(0, 1, 2)
}

// Neither idle connections nor an instance with another secret disturb the rendezvous, and a name may resolve late.
func TestRunPerNodeAdmitsOnlyItsInstances(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	const line = runInstance + "--rendezvous late:7000 true"
	all := j.startAll(withSecret + "ulimit -n 1024; " + line)
	j.expectExit(1, "has another secret",
		j.start(1, 1, "export BENCHFS_JOB_SECRET=fedcba9876543210; "+runInstance+"--rendezvous h1:7000 true"))
	j.awaitOutput("flooded", j.start(2, 0,
		`bash -ec 'for i in {1..200}; do exec {fd}<>/dev/tcp/h1/7000; done; echo flooded; sleep 600'`))
	j.awaitOutput("waiting for ranks 1-2", 0)
	mustSucceed(t, j.Hosts[0].RunAsRoot("echo "+j.Hosts[0].IP+" late >>/etc/hosts"))
	j.expectExit(0, "", all...)

	const twice = byAddress + "--nodes 2 true"
	j.expectExit(1, "rank 0 has arrived twice", j.start(0, 0, twice), j.start(1, 0, twice))

	// Even root, who can read it, does not trust another user's rendezvous file.
	j.start(0, 0, byDirectory+"true")
	err := j.Hosts[1].RunAsRoot(fmt.Sprintf(`cd %s
		until mv meet/benchfs-* meet/benchfs-rendezvous-0-0; do sleep 0.1; done
		%s/benchfs run --node-rank 1 --nodes 3 --rendezvous ./meet --join-timeout 10ms true`, j.Home, Build(t)))
	if err == nil || !strings.Contains(err.Error(), "not a private file of yours") {
		t.Errorf("got %v", err)
	}
}
