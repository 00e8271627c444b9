package slurm

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// pause is the start of a command that waits for the test.
const pause = `echo started; until [ -e continue ]; do sleep 0.2; done; `

// Patterns for listProcesses.
const (
	agentsSrun = `^srun --job-name=benchfs `
	agentsTask = `^/bin/sh -c trap|/benchfs agent`
	daemons    = `^\S*/benchfsd `
)

// expectSteps checks that at most limit steps have an srun. Each srun forks once, and has three ports.
func (u *user) expectSteps(limit int) (processes, ports int) {
	u.t.Helper()
	processes = len(findProcesses(func(dir string) bool {
		status := readFile(dir + "/status")
		return strings.HasPrefix(status, "Name:\tsrun\n") &&
			strings.Contains(status, fmt.Sprintf("\nUid:\t%d\t", u.uid))
	}))
	ports = strings.Count(u.run("ss -Hltnp"), `users:(("srun"`)
	u.t.Logf("%d nodes: %d srun processes, %d listening ports", len(u.site.slurmds), processes, ports)
	if processes > 2*limit || ports > 3*limit {
		u.t.Errorf("want the processes and ports of at most %d steps", limit)
	}
	return processes, ports
}

// watchDaemons returns a check that the first count nodes still have the daemons that they have now.
func (u *user) watchDaemons(count int) (expectSame func()) {
	list := func() (pids []int) {
		for i := range count {
			pids = append(pids, u.site.listProcesses(i, daemons)...)
		}
		return pids
	}
	before := list()
	return func() {
		u.t.Helper()
		if after := list(); len(before) < count || !slices.Equal(before, after) {
			u.t.Errorf("the healthy nodes had the daemons %v, and now have %v", before, after)
		}
	}
}

func TestManyNodes(t *testing.T) {
	const nodes = 32
	s := startSite(t, nodes)
	if s == nil {
		return
	}
	u := s.newUser(t)

	// The job has no mount, since a mount that dies with its agent stops the command.
	u.submit("--no-kill", `benchfs run --replicas 2 --stage-in in --stage-out out -- sh -ec '
		cp $BENCHFS_SECRET_FILE secret; `+pause+`
		srun --nodes=31 --exclude=n32 sh -ec "benchfs cp /a /\$(hostname)"' ||
			status=$?
		echo run exited with ${status:-0}`)
	u.awaitOutput("started", 1)
	if processes, ports := u.expectSteps(1); processes == 0 || ports == 0 {
		t.Error("the agents' srun was not counted")
	}
	secret := strings.TrimSpace(u.read("secret"))
	pids := findProcesses(func(dir string) bool { return strings.Contains(readFile(dir+"/cmdline"), secret) })
	if pids != nil {
		t.Errorf("the secret is on the command lines of %v", pids)
	}

	expectSameDaemons := u.watchDaemons(nodes - 1)
	s.killNode(t, nodes-1)
	s.markDown(t, nodes-1)
	u.awaitOutput("n32: node lost", 1)
	expectSameDaemons()
	u.run("touch continue")
	u.awaitOutput("run exited with", 1)
	for i := range nodes - 1 {
		u.expect(fmt.Sprint("out/n", i+1), "input")
	}
}

// pausedJob writes results, waits for the test, and stages them out.
const pausedJob = `benchfs run --replicas 2 --mount $FS --stage-in in --stage-out out -- sh -ec '
	srun sh -ec "cat $FS/a >$FS/\$(hostname); sync $FS/\$(hostname)"
	touch $FS $FS/n? # recalls the delegations, with which a node would count as having lost changes
	sync $FS; ` + pause + `' ||
		status=$?
	echo run exited with ${status:-0}`

// pausedJobWithoutMount outlives its agents, which would take their mounts with them.
const pausedJobWithoutMount = `benchfs run --replicas 2 --stage-in in --stage-out out -- sh -ec '
	srun sh -ec "benchfs put in/a /\$(hostname)"; ` + pause + `' ||
		status=$?
	echo run exited with ${status:-0}`

func (u *user) finishPausedJob(status int) {
	u.t.Helper()
	u.run("touch continue")
	u.awaitOutput("run exited with", 1)
	u.expect("log", fmt.Sprintf("run exited with %d\n", status))
	u.expectResults()
}

// An OOM kill of a whole cgroup looks the same to Slurm.
func testTaskKilled(u *user) {
	u.submit("", pausedJobWithoutMount)
	u.awaitOutput("started", 1)
	u.expectSteps(1)
	expectSameDaemons := u.watchDaemons(2)
	for i := range 2 {
		killTogether(u.site.listProcesses(2, agentsTask))
		u.awaitOutput("n3: agent ended unexpectedly", i+1)
		u.expectSteps(2)
	}

	// KillOnBadExit starts with a SIGTERM, which the agents ignore. They would die only after KillWait.
	for _, pid := range u.site.listProcesses(0, agentsSrun) {
		if out := readFile(fmt.Sprintf("/proc/%d/fd/2", pid)); strings.Contains(out, "Terminating StepId") {
			u.t.Errorf("srun is ending the other tasks:\n%s", out)
		}
	}
	expectSameDaemons()
	u.finishPausedJob(0)
}

// The child of srun has Slurm kill the step, so all agents need to be replaced.
func testSrunKilled(u *user) {
	u.submit("", pausedJobWithoutMount)
	u.awaitOutput("started", 1)
	for _, pid := range u.site.listProcesses(0, agentsSrun) {
		if readFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", pid)) != "" {
			check(u.t, syscall.Kill(pid, syscall.SIGKILL))
		}
	}
	u.awaitOutput("agent ended unexpectedly", numNodes)
	u.expectSteps(1)
	u.finishPausedJob(0)
}

func testNodeDownAtStart(u *user) {
	u.submit("--no-kill", pause+"benchfs run -- true || echo run exited with $?")
	u.awaitOutput("started", 1)
	u.site.killNode(u.t, 2)
	defer u.site.restoreNode(u.t, 2)
	u.run("touch continue")
	u.awaitOutput("run exited with 1", 1)
	u.expect("log", "failed on node n3")
}

// The node returns before Slurm has missed it, and Slurm tells srun that the step is gone there.
func testNodeRebooted(u *user) {
	id := u.submit("--no-kill", pausedJobWithoutMount)
	u.awaitOutput("started", 1)
	expectSameDaemons := u.watchDaemons(2)
	u.site.killNode(u.t, 2)
	u.awaitOutput("n3: node lost", 1)
	u.site.bootNode(u.t, 2)
	defer u.site.awaitIdle(u.t)
	await(u.t, "the node's removal from the job", func() bool { return u.run("squeue -h -o %D -j "+id) == "2" })
	const refusal = "n3: cannot start another agent"
	u.awaitOutput(refusal, strings.Count(u.read("log"), refusal)+2)
	expectSameDaemons()
	u.finishPausedJob(75) // it has lost a node
	u.awaitJob(id)
}

// Without --no-kill, Slurm terminates the job, whose agents have no srun by then.
func testNodeFailureEndsJob(u *user) {
	id := u.submit("--no-requeue", "exec "+pausedJob)
	u.awaitOutput("started", 1)
	u.site.killNode(u.t, 2)
	defer u.site.restoreNode(u.t, 2)
	u.awaitOutput("n3: node lost", 1)
	u.site.markDown(u.t, 2)
	u.awaitJob(id, "JobState=NODE_FAIL")
	u.run("for n in n1 n2 n3; do cmp in/a out/benchfs-partial-*/$n; test ! -e out/$n; done")
}

// The agents' srun dies with the coordinator, and cannot have its step killed.
func testLaunchingHostKilled(u *user) {
	id := u.submit("--no-kill --no-requeue", pausedJob)
	u.awaitOutput("started", 1)
	u.site.killNode(u.t, 0)
	defer u.site.restoreNode(u.t, 0)
	u.awaitOutput("n2 continues with stage-out", 1)
	await(u.t, "the end of the agents", func() bool { return u.site.listProcesses(1, agentsTask) == nil })
	u.expectResults()
	u.run("scancel " + id)
}
