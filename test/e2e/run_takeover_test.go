package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/tier"
)

// killLauncher starts a job on h2, writes a/file and b/file, and kills 'benchfs run'. It returns when all nodes have
// stopped. Each host has its own $TMPDIR.
func killLauncher(t *testing.T, flags string) *hostsJob {
	t.Parallel()
	s := hosts.New(t, Build(t))
	j := &hostsJob{localJob: &localJob{t: t, dir: s.Home}, site: s}
	t.Cleanup(func() { t.Log(j.read("log")) })

	command, err := s.Hosts[1].Start(`exec benchfs run --scratch $SCRATCH --mount $TMPDIR/fs ` + flags +
		` -- sh -ec 'echo started; exec sleep 600' >>log 2>&1`)
	mustSucceed(t, err)
	j.awaitOutput("started")

	// No round must save the files before the takeover.
	mustSucceed(t, command.Process.Signal(syscall.SIGSTOP))
	j.on(0, "mkdir -p a b; printf data >a/file; printf data >b/file")
	mustSucceed(t, command.Process.Kill())
	j.await("the nodes to stop", func() bool { return len(s.ListLeftovers()) == 0 })
	return j
}

func TestTakeoverPrefersNodeThatSeesDestination(t *testing.T) {
	j := killLauncher(t, "--hosts h1,h2,h3 --drain $TMPDIR/local:/a --drain shared:/b")
	j.expect("log", "h2 continues with stage-out")
	j.expect("shared/file", "data")
	_, err := os.Stat(j.site.Hosts[1].Temp + "/local/file")
	mustSucceed(t, err)
}

func TestTakeoverDrainsDespiteUnseenStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	j := killLauncher(t, "--hosts h1,h3 --stage-out $TMPDIR/local:/a --drain shared:/b")
	j.expect("log", "h1 does not share this directory")
	j.expect("shared/file", "data")

	_, err := j.site.Hosts[1].Run(t.Context(), j.findCommand("To salvage it")+"\ntest -s $TMPDIR/local/file")
	mustSucceed(t, err)
}

func TestKilledJobLeavesNoSSHToDeadHost(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	s := hosts.New(t, Build(t))
	j := &localJob{t: t, dir: s.Home}
	command, err := s.Hosts[0].Start(`exec benchfs run --scratch $SCRATCH --hosts h2 --outage-timeout 5s -- \
		sh -ec 'echo started; exec sleep 600' >log 2>&1`)
	mustSucceed(t, err)
	j.awaitOutput("started")

	mustSucceed(t, s.Hosts[1].PowerOff(), command.Process.Kill())
	j.await("ssh to exit", func() bool { return len(s.Hosts[0].Find(hosts.SSH)) == 0 })
}

// closeReportDelay is ample for a mount to report its closes, which it does at each timing.SessionTick. Until then
// the loss of that mount makes even a synced file a suspect. No call of a program forces that report.
const closeReportDelay = 3 * time.Second

// interruptTakeover cuts off the first host until the second has taken over, which awaitTakeover must wait for. It then
// suspends that successor, so that the caller can take its time, and brings the first host back.
func interruptTakeover(t *testing.T, s *hosts.Site, awaitTakeover func()) {
	time.Sleep(closeReportDelay)
	s.Hosts[0].Signal(hosts.Any, syscall.SIGSTOP)
	mustSucceed(t, s.Hosts[0].Unplug())
	awaitTakeover()
	s.Hosts[1].Signal(hosts.Agent, syscall.SIGSTOP)
	mustSucceed(t, s.Hosts[0].Plug())
	s.Hosts[0].Signal(hosts.Any, syscall.SIGCONT)
}

// A batch script ends with 'benchfs run', and its scheduler then kills the nodes. So a 'benchfs run' that has been
// replaced during an outage must outlast its successor, and leave it the data of the launching host.
func TestReplacedLauncherAwaitsItsSuccessor(t *testing.T) {
	tier.Require(t, tier.Long)
	j := startHostsJob(t, "--outage-timeout 15s --grace 2m --stage-out out")
	for i, h := range j.site.Hosts {
		j.on(i, "printf saved | dd conv=fsync status=none of="+h.Name)
	}

	// The successor waits for this writer.
	j.on(2, "(until [ -e ~/end ]; do sleep 0.05; done) >open 2>&1 &")
	interruptTakeover(t, j.site, func() { j.awaitOutput("h2 continues with stage-out") })

	mustSucceed(t, hosts.WriteFile(j.dir+"/end", ""))
	j.awaitOutput("leaving the results to that node")
	j.site.Hosts[1].Signal(hosts.Agent, syscall.SIGCONT)
	j.end(interrupted)
	for _, h := range j.site.Hosts {
		j.expect("out/"+h.Name, "saved")
	}
}

// The successor vanishes just as the launcher has left the job to it. The two other nodes have all data, and one of
// them must save it, although the third still serves the successor until its outage timeout.
func TestSuccessorVanishesAfterLauncherHasResigned(t *testing.T) {
	tier.Require(t, tier.Long)
	j := startHostsJob(t, "--outage-timeout 15s --grace 2m --replicas 3 --stage-out out")
	j.on(0, "printf saved | dd conv=fsync status=none of=h1")
	j.on(2, "(until [ -e ~/end ]; do sleep 0.05; done) >~/writer 2>&1 3>open &")
	interruptTakeover(t, j.site, func() { j.awaitOutput("h2 continues with stage-out") })

	mustSucceed(t, hosts.WriteFile(j.dir+"/end", ""))
	j.awaitOutput("leaving the results to that node")
	mustSucceed(t, j.site.Hosts[1].PowerOff())
	j.end(interrupted)
	j.expect("out/h1", "saved")
}

// Agents learn of a vanished rank 0 at different times, since only some get a signal. Rank 2 gets none, and refuses
// any candidate for half of the outage timeout. Ranks 3 and 4 never take over, but must stay for the majority.
func TestLateTakeoverStillFindsMajority(t *testing.T) {
	tier.Require(t, tier.Long)
	for name, signaled := range map[string][]int{"candidate is refused": {1, 3, 4}, "candidates learn late": {3, 4}} {
		t.Run(name, func(t *testing.T) {
			j := newPerNodeJobWithSpares(t, 2)
			line := strings.Replace(byDirectory, "--nodes 3", "--nodes 5", 1) + `--outage-timeout 1m --replicas 2 \
				--stage-out out -- sh -ec 'echo saved | dd of=$BENCHFS_MOUNT/$NODE_RANK conv=fsync status=none
				echo started; exec sleep 600'`
			j.awaitOutput("started", append(j.startAll(line), j.start(3, 3, line), j.start(4, 4, line))...)
			time.Sleep(closeReportDelay)

			start := time.Now()
			mustSucceed(t, j.Hosts[0].PowerOff())
			for _, rank := range signaled {
				j.Hosts[rank].Signal(hosts.Coordinator, syscall.SIGTERM)
			}
			j.expectExit(interrupted, "", 3, 4)
			if elapsed := time.Since(start); elapsed < 30*time.Second {
				t.Errorf("ranks 3 and 4 have ended after %v, so they have not waited for rank 2", elapsed)
			}
			j.expectExit(interrupted, "", 1, 2)
			j.expectSaved(0, 1, 2, 3, 4)
		})
	}
}

// With all three candidates, the quorum is gone too. The other nodes must not wait for the outage timeout.
func TestAgentsStopWithoutCandidates(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)
	line := strings.Replace(byDirectory, "--nodes 3", "--nodes 5", 1) +
		`--outage-timeout 1h --stage-out out -- sh -ec 'echo started; exec sleep 600'`
	j.awaitOutput("started", append(j.startAll(line), j.start(3, 3, line), j.start(4, 4, line))...)

	mustSucceed(t, j.Hosts[0].PowerOff(), j.Hosts[1].PowerOff(), j.Hosts[2].PowerOff())
	j.Hosts[3].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.Hosts[4].Signal(hosts.Coordinator, syscall.SIGTERM)
	j.expectExit(interrupted, "To salvage it", 3, 4)
}

// Rank 0 has been replaced, and rank 2 is unreachable just when rank 1 tries to take over. Giving up then would
// lose all files, since the restart removes the nodes' data.
func TestCandidateRidesOutOutage(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 1)
	const line = byDirectory + `--max-restarts 1 --outage-timeout 1h --replicas 3 --drain out:/ --drain-interval 1h \
		-- sh -ec 'cd $BENCHFS_MOUNT; if [ -e ~/second ]; then exit; fi
		echo saved | dd of=$NODE_RANK conv=fsync status=none; echo started; exec sleep 600'`
	j.awaitOutput("started", j.startAll(line)...)
	time.Sleep(closeReportDelay)
	mustSucceed(t, hosts.WriteFile(j.Home+"/second", ""), j.Hosts[0].PowerOff())
	replacement := j.start(3, 0, line)

	j.awaitOutput("rank 0 is gone", 1, 2)
	mustSucceed(t, j.Hosts[2].Unplug())
	time.Sleep(12 * time.Second)
	mustSucceed(t, j.Hosts[2].Plug())
	j.expectExit(0, "", replacement, 1, 2)
	j.expectSaved(0, 1, 2)
}

// Three of five nodes are lost. Each candidate that gives up must say so, and the first must spare the other its own
// wait. The commands must still get their grace period.
func TestCandidatesWithoutMajorityWaitOnlyOnce(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)
	line := strings.Replace(byDirectory, "--nodes 3", "--nodes 5", 1) + `--outage-timeout 15s --grace 2m \
		--stage-out out -- sh -ec 'trap "" TERM; echo started
		until [ $(cat log1 log2 | grep -c "reaches only") = 2 ]; do sleep 0.2; done; sleep 15; echo finished'`
	j.awaitOutput("started", append(j.startAll(line), j.start(3, 3, line), j.start(4, 4, line))...)

	mustSucceed(t, j.Hosts[0].PowerOff(), j.Hosts[3].PowerOff(), j.Hosts[4].PowerOff())
	countFailures := func() int { return strings.Count(j.readLog(1)+j.readLog(2), "because it reaches only") }
	j.home.await("a candidate to give up", func() bool { return countFailures() > 0 })
	start := time.Now()
	j.home.await("the other to give up", func() bool { return countFailures() == 2 })
	if waited := time.Since(start); waited >= 30*time.Second {
		t.Errorf("the second candidate has given up %v after the first, so their waits have added up", waited)
	}

	j.expectExit(interrupted, "\nfinished\n", 1, 2)
	for _, h := range j.Hosts[1:3] {
		if kept, _ := filepath.Glob(h.Scratch.Dir + "/benchfs-*"); kept == nil {
			t.Errorf("%s has not kept its data", h.Name)
		}
	}
}

// Rank 1 cannot reach ranks 3 and 4, and so finds no majority. Rank 2 does, and needs the node of rank 1 for a quorum.
func TestLaterCandidateFindsMajority(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJobWithSpares(t, 2)
	line := strings.Replace(byDirectory, "--nodes 3", "--nodes 5", 1) + `--replicas 3 --stage-out out -- \
		sh -ec 'echo saved | dd of=$BENCHFS_MOUNT/$NODE_RANK conv=fsync status=none; echo started; exec sleep 600'`
	j.awaitOutput("started", append(j.startAll(line), j.start(3, 3, line), j.start(4, 4, line))...)
	time.Sleep(closeReportDelay)

	changeRoutes := func(verb string) {
		for _, h := range j.Hosts[3:] {
			mustSucceed(t, h.RunAsRoot("ip route "+verb+" blackhole "+j.Hosts[1].IP))
		}
	}
	changeRoutes("add")
	j.Hosts[0].Signal(hosts.Any, syscall.SIGKILL)
	j.awaitOutput("because it reaches only 2 of the 5 nodes", 1)
	j.awaitOutput("rank2 continues with stage-out", 2)
	changeRoutes("del")

	j.expectExit(interrupted, "", 1, 2, 3, 4)
	j.expectSaved(0, 1, 2, 3, 4)
}

// The commands get all of --grace, although the node of rank 0 is lost. A user can stop waiting for them with two
// interrupts, after which the node still finishes its part of the job.
func TestSuccessorWaitsForGracePeriod(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	const line = byDirectory + `--grace 2m --replicas 3 --stage-out out -- sh -ec 'cd $BENCHFS_MOUNT
		if [ $NODE_RANK = 1 ]; then trap "sleep 25; echo saved >1; exit" TERM; fi
		echo started; while :; do sleep 0.1; done'`
	j.awaitOutput("started", j.startAll(line)...)
	j.Hosts[0].Signal(hosts.Any, syscall.SIGKILL)
	j.awaitOutput("rank1 continues with stage-out", 1)

	j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGINT)
	j.awaitOutput("interrupt again", 2)
	j.Hosts[2].Signal(hosts.Coordinator, syscall.SIGINT)
	j.expectExit(interrupted, "", 2)
	if j.home.read("out/1") != "" {
		t.Error("rank 2 has waited for the stage-out despite two interrupts")
	}

	j.expectExit(interrupted, "", 1)
	j.expectSaved(1)
	j.home.await("the nodes to stop", func() bool { return len(j.Hosts[2].ListProcesses()) == 0 })
}

// A program that clears its environment, or overwrites it with a process title, is still a part of the command. This
// one does not touch the mount before it saves, so nothing but its place in the process tree shows that.
func TestSuccessorWaitsForCommandWithoutEnvironment(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	const line = byDirectory + `--grace 2m --replicas 3 --stage-out out -- sh -ec 'cd $BENCHFS_MOUNT
		if [ $NODE_RANK = 1 ]; then save="trap \"sleep 25; echo saved >1; exit\" TERM"; fi
		exec env -i sh -ec "$save
			echo started; while :; do sleep 0.1; done"'`
	j.awaitOutput("started", j.startAll(line)...)
	j.Hosts[0].Signal(hosts.Any, syscall.SIGKILL)
	j.expectExit(interrupted, "", 1, 2)
	j.expectSaved(1)
}

// A host vanishes so late that its pings have not been missed when the stage-out ends.
func TestHostVanishesAtEndOfStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	s := hosts.New(t, Build(t))
	j := &localJob{t: t, dir: s.Home}
	t.Cleanup(func() { t.Log(j.read("log")) })
	command, err := s.Hosts[0].Start(`BENCHFS_FAILPOINTS='publish.record.before=1*sleep(2s)' exec benchfs run \
		--scratch $SCRATCH --mount $TMPDIR/fs --hosts h1,h2,h3 --replicas 3 --stage-out out -- \
		sh -ec 'echo saved >$BENCHFS_MOUNT/file' >log 2>&1`)
	mustSucceed(t, err)
	j.awaitOutput("stage-out to")
	mustSucceed(t, s.Hosts[2].PowerOff())

	if status, err := command.Wait(t.Context()); err != nil || status != interrupted {
		t.Errorf("the job has exited with %d, %v; want %d", status, err, interrupted)
	}
	j.expect("out/file", "saved")
}
