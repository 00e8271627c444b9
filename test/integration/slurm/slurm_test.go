package slurm

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/s3server"
)

func TestSlurm(t *testing.T) {
	s := startSite(t, numNodes)
	if s == nil {
		return
	}
	url, _ := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL", url)
	for _, tt := range []struct {
		name string
		run  func(*user)
	}{
		{"normal", testNormalJob},
		{"failing", testFailingJob},
		{"scancel", testScancel},
		{"scancel kills the batch step", testBatchStepKilled},
		{"time limit", testTimeLimit},
		{"warning signal", testWarningSignal},
		{"agents killed", testAgentsKilled},
		{"salvage", testSalvage},
		{"requeue", testRequeue},
		{"two users", testTwoUsers},
		{"node fails to start", testStartFailure},
		{"ssh", testSSH},
		{"up and down", testUpDown},
		{"prolog", testProlog},
		{"task killed", testTaskKilled},
		{"srun killed", testSrunKilled},
		{"node down at the start", testNodeDownAtStart},
		{"node killed", testNodeKilled},
		{"node rebooted", testNodeRebooted},
		{"node failure ends the job", testNodeFailureEndsJob},
		{"launching host killed", testLaunchingHostKilled},
		{"once per node", testOncePerNode},
		{"interactive shell", testInteractiveShell},
		{"PyTorch", testPyTorch},
	} {
		t.Run(tt.name, func(t *testing.T) { tt.run(s.newUser(t)) })
	}
}

// writeResults is a task that copies the input to a file named after its node.
const writeResults = `sh -ec 'cat $FS/a >$FS/$(hostname)'`

// saveOnSignal is a task that writes its result only some time after SIGTERM.
const saveOnSignal = `sh -ec 'trap "trap \"\" TERM; sleep 1; cat $FS/a >$FS/$(hostname); exit" TERM; echo started; ` +
	`while :; do sleep 0.2 || :; done'`

func (u *user) expectResults() {
	u.t.Helper()
	for i := range numNodes {
		u.expect(fmt.Sprint("out/n", i+1), "input")
	}
}

func testNormalJob(u *user) {
	const bucket = "s3://" + s3server.Bucket + "/normal"
	u.run("head -c 40M /dev/urandom >in/large")
	id := u.submit("--ntasks-per-node=2",
		`benchfs run --mount $FS --stage-in in --stage-out out --stage-out `+bucket+` --report job.html -- \
		srun sh -ec 'cmp $FS/large in/large; grep -q "$FS fuse.benchfs" /proc/mounts
		benchfs cat /a >>$FS/$(hostname)'`)
	u.awaitJob(id, "JobState=COMPLETED")
	u.expect("out/n3", "input\ninput\n")
	u.expect("job.html", "n3")
	id = u.submit("", `benchfs run --mount $FS --stage-in `+bucket+` -- srun diff -r $FS out`)
	u.awaitJob(id, "JobState=COMPLETED")
	u.run("cmp in/large out/large")
	u.expectResults()
}

func testRequeue(u *user) {
	id := u.startResumableJob()
	u.run("scontrol requeue " + id)
	u.expectResumed(id)
}

// With this setting, status 75 is all that Slurm needs. The site is separate, since the other tests' jobs must end.
func TestRequeueExit(t *testing.T) {
	s := startSite(t, numNodes, "RequeueExit=75")
	if s == nil {
		return
	}
	u := s.newUser(t)
	id := u.startResumableJob()
	killTogether(s.listProcesses(1, "benchfs mount "))
	u.expectResumed(id)
	u.expect("log", "n2: its mount has died")
}

// startResumableJob submits the example for requeuing, and returns the job's ID once its first results are drained.
// The first run then waits, and a second run appends to the results and succeeds.
func (u *user) startResumableJob() string {
	u.t.Helper()
	check(u.t, os.WriteFile(u.home+"/job", []byte(readFile("../../../examples/slurm/requeue.sbatch")), 0o644))
	id := u.run(`MOUNT_POINT=$FS sbatch --parsable --nodes=3 --output=log job in out \
		sh -ec 'cd $BENCHFS_MOUNT; f=out/$(hostname)
		if [ -e $f ]; then echo resumed >>$f; else cat data/a >$f; benchfs drain wait; echo is safe; sleep 600; fi'`)
	u.awaitOutput("is safe", numNodes)
	u.expectResults()
	return id
}

// expectResumed waits until Slurm has requeued a job, and checks that its second run has continued from the first.
func (u *user) expectResumed(id string) {
	u.t.Helper()
	await(u.t, "the requeue", func() bool { return u.run("squeue -h -o %t -j "+id) == "PD" })

	// Slurm delays a requeued job by two minutes, which this skips. But a launch can fail without any output in the
	// second in which the previous run has ended, since the nodes revoke credentials by whole seconds.
	time.Sleep(time.Second)
	u.run("scontrol update StartTime=now JobId=" + id)
	u.awaitJob(id, "JobState=COMPLETED", "Restarts=1")
	for i := range numNodes {
		u.expect(fmt.Sprint("out/n", i+1), "input\nresumed\n")
	}
}

func testFailingJob(u *user) {
	id := u.submit("",
		`benchfs run --mount $FS --stage-in in --stage-out out -- srun sh -ec 'cat $FS/a >$FS/$(hostname); exit 42'`)
	u.awaitJob(id, "JobState=FAILED", "ExitCode=42:0")
	u.expectResults()
}

func testScancel(u *user) {
	id := u.submit("",
		"exec benchfs run --mount $FS --stage-in in --stage-out out --report job.html -- srun "+saveOnSignal)
	u.awaitOutput("started", numNodes)
	u.run("scancel " + id)
	u.awaitJob(id, "JobState=CANCELLED")
	u.expectResults()
	u.expect("job.html", "n3")
}

// With proctrack/cgroup, only the batch script gets SIGTERM, and all its descendants are killed when
// it exits. The trap does the same here, where the machine's cgroups are not ours to change.
func testBatchStepKilled(u *user) {
	id := u.submit("", `descendants() { for p in $(cat /proc/$1/task/*/children); do echo $p; descendants $p; done; }
		benchfs run --mount $FS --stage-in in --stage-out out -- srun `+saveOnSignal+` &
		until [ $(grep -c started log) = 3 ]; do sleep 0.1; done
		victims="$! $(descendants $!)"
		trap 'kill -KILL $victims' TERM
		echo armed
		wait $!`)
	u.awaitOutput("armed", 1)
	u.run("scancel " + id)
	u.awaitJob(id, "JobState=CANCELLED")
	u.expectResults()
	u.expect("log", "n1 continues with stage-out")
}

func testTimeLimit(u *user) {
	id := u.submit("--time=10", "benchfs run --mount $FS --stage-in in --stage-out out -- srun "+saveOnSignal)
	u.awaitOutput("started", numNodes)
	u.run("scontrol update JobId=" + id + " EndTime=now+2")
	u.awaitJob(id, "JobState=TIMEOUT")
	u.expectResults()
}

// Like sbatch --signal=TERM@SECONDS, this signals all steps of a job that continues to run.
func testWarningSignal(u *user) {
	id := u.submit("", "benchfs run --mount $FS --stage-in in --stage-out out -- srun "+saveOnSignal)
	u.awaitOutput("started", numNodes)
	u.run("scancel --signal=TERM " + id)
	u.awaitJob(id)
	u.expectResults()
}

// The mounts end with their agents. New agents save what the tasks have synced, but do not publish it.
func testAgentsKilled(u *user) {
	id := u.submit("", `benchfs run --mount $FS --stage-out out -- srun sh -ec '
		f=$BENCHFS_MOUNT/$SLURMD_NODENAME; echo result >$f; sync $f
		until grep -qx 1000 /proc/$$/oom_score_adj; do sleep 0.1; done; echo started; sleep 600'`)
	u.awaitOutput("started", numNodes)
	for _, pid := range findProcesses(func(dir string) bool {
		return strings.HasSuffix(readFile(dir+"/cmdline"), "/benchfs\x00agent\x00") &&
			strings.Contains(readFile(dir+"/status"), fmt.Sprintf("\nUid:\t%d\t", u.uid))
	}) {
		u.run(fmt.Sprint("kill -KILL ", pid))
	}
	u.awaitOutput("another has taken its place", numNodes)
	u.awaitJob(id, "JobState=FAILED")
	u.expect("log", "its mount has died with its agent; stopping the command")
	got := u.run("cat out/benchfs-partial-*/n?")
	if strings.Count(got, "result") != numNodes || u.read("out/n1") != "" {
		u.t.Errorf("the survivors hold %q, want all results there and none published", got)
	}
}

func (u *user) findSalvageCommand() string {
	u.t.Helper()
	m := regexp.MustCompile(`To salvage it:\n(.*)`).FindStringSubmatch(u.read("log"))
	if m == nil {
		u.t.Fatal("no salvage command was printed")
	}
	return m[1]
}

func testSalvage(u *user) {
	id := u.submit("", `benchfs run --mount $FS --stage-in in --stage-out out -- sh -ec 'rmdir out; touch out; srun `+
		`"$@"' - `+writeResults)
	u.awaitJob(id, "JobState=FAILED", "ExitCode=1:0")
	submitted := strings.Fields(u.run("rm out; " + u.findSalvageCommand()))
	u.awaitJob(submitted[len(submitted)-1], "JobState=COMPLETED")
	u.expectResults()
}

func testTwoUsers(u *user) {
	users, ids := []*user{u, u.site.newUser(u.t)}, []string{}
	for _, v := range users {
		v.run("id -u >>in/a")
		ids = append(ids, v.submit("", `benchfs run --mount $FS --stage-in in --stage-out out -- sh -ec '
			echo "export BENCHFS_SERVER=$BENCHFS_SERVER SECRET=$BENCHFS_SECRET_FILE THEIRS=$FS" >env
			echo started; until [ -e continue ]; do sleep 0.1; done; srun "$@"' - `+writeResults))
	}
	for _, v := range users {
		v.awaitOutput("started", 1)
	}
	for attempt, want := range map[string]string{
		`benchfs cat /a`: "BENCHFS_SECRET_FILE",
		`BENCHFS_SECRET_FILE=$(. ./env; echo $SECRET) benchfs cat /a`: "BENCHFS_SECRET_FILE",
		`cat $SECRET`:   "Permission denied",
		`cat $THEIRS/a`: "Permission denied",
	} {
		if out, code := u.try("ssh n2 'set -e; . " + users[1].home + "/env; " + attempt + "'"); code == 0 ||
			!strings.Contains(out, want) {
			u.t.Errorf("%s, on another user's job: exit %d, want %q in:\n%s", attempt, code, want, out)
		}
	}
	for i, v := range users {
		v.run("touch continue")
		v.awaitJob(ids[i], "JobState=COMPLETED")
		v.expect("out/n2", fmt.Sprintf("input\n%d\n", v.uid))
	}
}

func testStartFailure(u *user) {
	u.run("ssh n2 touch $FS")
	u.awaitJob(u.submit("", "benchfs run --mount $FS -- true"), "JobState=FAILED")
	u.expect("log", "n2 did not start")

	// Here the agent itself fails, and its message has to be picked from the output of all.
	u.run("ssh n3 touch $FS.scratch")
	u.awaitJob(u.submit("", "benchfs run --scratch $FS.scratch -- true"), "JobState=FAILED")
	u.expect("log", "n3 did not start: agent: exit status 1")
	u.expect("log", "Not a directory")
	if strings.Contains(u.read("log"), "node lost") {
		u.t.Error("a healthy node is reported as lost")
	}

	if out, code := u.try("benchfs run --hosts 'n[1-2],nowhere' -- true"); code != 1 ||
		!regexp.MustCompile(`nowhere did not start.*\n.*resolve`).MatchString(out) {
		u.t.Errorf("with an unknown host: exit %d\n%s", code, out)
	}
}

func testSSH(u *user) {
	const bucket = "s3://" + s3server.Bucket + "/ssh"
	u.run(`echo 'n[1-3] slots=2' >hosts
		benchfs run --hosts hosts --mount $FS --stage-in in --stage-out ` + bucket + ` -- \
			sh -ec 'for n in n1 n2 n3; do ssh $n "cat $FS/a >$FS/$n"; done' >log 2>&1`)
	u.try(`benchfs run --hosts 'n[1-3]' --stage-in ` + bucket +
		` --stage-out out -- sh -ec 'rmdir out; touch out' >log 2>&1`)
	u.run("rm out; " + u.findSalvageCommand())
	u.expectResults()
}

func testUpDown(u *user) {
	const cluster = " --hosts 'n[1-3]' --dir /var/tmp/service"
	export := regexp.MustCompile(`export .*`).FindString(u.run("benchfs up --replicas 2" + cluster))
	u.run(export + "; benchfs put in/a /; benchfs cluster wait --nodes 3; benchfs up" + cluster)
	if out := u.run("benchfs down" + cluster); strings.Count(out, "stopped") != numNodes {
		u.t.Errorf("down printed:\n%s", out)
	}
	if out, code := u.try(export + "; benchfs ls /"); code == 0 {
		u.t.Errorf("the cluster still answers after down: %s", out)
	}
	u.run("benchfs up" + cluster + "; " + export + "; benchfs get /a copy; benchfs down" + cluster)
	u.expect("copy", "input")
}

func testProlog(u *user) {
	id := u.submit("--constraint=benchfs", `export FS=/mnt/benchfs/$SLURM_JOB_ID
		cp in/a $FS && srun `+writeResults+` && cp -r $FS out`)
	u.awaitJob(id, "JobState=COMPLETED")
	u.expectResults()
	await(u.t, "the epilog's cleanup", func() bool {
		data, _ := filepath.Glob(u.site.dir + "/*.spool/benchfs/*")
		return len(data) == 0 && len(findProcesses(func(dir string) bool {
			env := readFile(dir + "/environ")
			return strings.Contains(env, "SECRET_FILE=/var/spool/benchfs/"+id+"/")
		})) == 0
	})
}

func testNodeKilled(u *user) {
	u.run("for i in $(seq 20); do head -c 1M /dev/urandom >in/$i; done; head -c 40M /dev/urandom >in/large")
	id := u.submit("--no-kill", `benchfs run --replicas 2 --mount $FS --stage-in in --stage-out out \
		--grace 2m -- sh -ec '
		srun sh -ec "cp in/large $FS/\$(hostname); sync $FS/\$(hostname)"
		trap "" TERM; echo started; until [ -e continue ]; do sleep 0.1; done
		cp $FS/n3 $FS/after' ||
			status=$?
		echo run exited with ${status:-0}`)
	u.awaitOutput("started", 1)
	u.site.killNode(u.t, 2)
	defer u.site.restoreNode(u.t, 2)
	u.run("touch continue")
	u.awaitOutput("run exited with", 1)
	u.expect("log", "run exited with 75")
	u.expect("log", "n3: its mount has died") // its ports refuse connections
	u.expect("log", "n3: its mount has not confirmed")
	u.expect("log", "n3: node lost")
	u.run(`mv out/benchfs-partial-* saved; left=$(ls out); test -z "$left"; rm saved/benchfs-missing.txt
		for f in n1 n2 n3 after; do cmp in/large saved/$f; rm saved/$f; done; diff -r in saved`)

	// All files are among the survivors, so a salvage run would have nothing to add.
	u.run("for n in n1 n2; do ssh $n test ! -e '/var/tmp/benchfs-" + id + "-*' || exit; done")
}
