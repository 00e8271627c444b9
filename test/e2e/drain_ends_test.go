package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/test/support/s3server"
)

// endingJob is a job whose results go to a directory or to S3.
type endingJob struct {
	*localJob
	dst string
	s3  *minio.Client // nil for a directory
}

// Each way in which a job can end, with each kind of destination.
func TestJobEnds(t *testing.T) {
	NeedMount(t)
	endpoint, s3 := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL", endpoint)
	for name, test := range map[string]func(*endingJob){
		"failed":            testUndoAfterFailure,
		"terminated":        testUndoAfterTermination,
		"killed-publishing": testRecoverAfterKill,
		"killed-copying":    testKilledStageOut,
		"superseded":        testTwoLiveJobs,
		"mount-died":        testSurvivors,
		"forced":            testForcedWait,
	} {
		t.Run(name+"-directory", func(t *testing.T) {
			j := newLocalJob(t)
			test(&endingJob{localJob: j, dst: j.dir + "/out"})
		})
		t.Run(name+"-s3", func(t *testing.T) {
			test(&endingJob{localJob: newLocalJob(t), dst: stageBucket + name, s3: s3})
		})
	}
}

func (j *endingJob) drainFlag() string { return "--drain " + j.dst + ":/out" }

// fetch returns a directory with the destination's files, as a reader without BenchFS sees them.
func (j *endingJob) fetch() string {
	if j.s3 == nil {
		return j.dst
	}
	dir := j.t.TempDir()
	options := minio.ListObjectsOptions{Prefix: strings.TrimPrefix(j.dst, stageBucket) + "/", Recursive: true}
	for o := range j.s3.ListObjectsIter(j.t.Context(), s3server.Bucket, options) {
		mustSucceed(j.t, o.Err)
		if !strings.HasSuffix(o.Key, "/") && !strings.Contains(o.Key, "/.benchfs/") {
			name := filepath.Join(dir, strings.TrimPrefix(o.Key, options.Prefix))
			mustSucceed(j.t, j.s3.FGetObject(j.t.Context(), s3server.Bucket, o.Key, name, minio.GetObjectOptions{}))
		}
	}
	return dir
}

// expectFiles compares the destination with want, in the format of listContents.
func (j *endingJob) expectFiles(want string) {
	j.t.Helper()
	if got := listContents(j.t, j.fetch()); got != want {
		j.t.Fatalf("the destination holds %q, want %q", got, want)
	}
}

// preempt kills all processes of the job at once, and removes its data and its mount.
func (j *endingJob) preempt() {
	j.await("all processes to die", func() bool {
		j.signal("", syscall.SIGSTOP)
		j.signal("", syscall.SIGKILL)
		return len(j.findProcesses("")) == 0
	})
	j.wait(-1)
	j.run(0, "sh -ec 'rm -r scratch/*; benchfs umount fs; ! grep $PWD/fs /proc/mounts'")
}

func testUndoAfterFailure(j *endingJob) {
	j.runScript(9, j.drainFlag(), `cd out; echo good >last; echo 1 >old; benchfs drain wait
		echo half >last; rm old; echo 2 >new; exit 9`)
	j.expectFiles("last=half new=2")
	undo := j.findCommand("To bring them back")

	// The requeued job cannot load its checkpoint.
	j.runScript(1, j.drainFlag(), "grep good out/last")
	j.run(0, undo)
	j.expectFiles("last=good old=1")

	j.run(0, j.findCommand("To reverse this"))
	j.expectFiles("last=half new=2")
	j.run(1, "benchfs drain undo "+j.dst+" unknown")
	j.expect("log", "lists the old versions")

	j.run(1, "benchfs drain kept --remove "+j.dst+" unknown")
	j.run(0, "benchfs drain kept --remove "+j.dst)
	j.expect("log", "previous.undo-")
	j.run(0, "benchfs drain kept "+j.dst)
	j.expect("log", "has no old versions")
	j.expectFiles("last=half new=2")
}

// The command exits with 0, and a round before the last one publishes what it has left.
func testUndoAfterTermination(j *endingJob) {
	j.runScript(interrupted, j.drainFlag()+" --grace 2m", `cd out; echo good >last; benchfs drain wait
		trap '' TERM; kill `+runPID+`; await "grep -q 'terminatin[g]' $H/log"; echo half >last; benchfs drain wait`)
	j.expectFiles("last=half")
	j.expect("log", "To bring them back")
	j.run(0, "benchfs drain undo --json "+j.dst)
	j.expect("log", `"reverse"`)
	j.expectFiles("last=good")
}

func testRecoverAfterKill(j *endingJob) {
	j.runScript(0, j.drainFlag(), "cd out; echo 1 | tee a b c d")
	j.startScript("BENCHFS_FAILPOINTS='publish.step.before=2*off->sleep(10m)'", j.drainFlag(),
		"mkdir new; echo 2 | tee new/a new/b new/c new/e; mv out old; mv new out")
	j.await("a mix of both states", func() bool { return strings.Contains(listContents(j.t, j.fetch()), "=2") })
	j.preempt()

	inner := j.dst + "/inner"
	if !strings.HasPrefix(inner, "s3://") {
		j.run(0, "mkdir "+inner)
	}
	j.run(0, "benchfs drain recover "+inner)
	j.expect("log", "nothing to recover")
	j.expect("log", "recover that too")

	j.run(0, "benchfs drain recover --json "+j.dst)
	j.expect("log", `"rolled_forward": true`)
	j.expectFiles("a=2 b=2 c=2 e=2")
	j.run(0, "benchfs drain recover "+j.dst)
	j.expect("log", "nothing was being published")
}

func testKilledStageOut(j *endingJob) {
	j.runScript(0, "", fmt.Sprintf(`echo 1 >a; benchfs stage out %[1]s; echo 2 | tee a b
		BENCHFS_FAILPOINTS=publish.record.before=kill benchfs stage out %[1]s || [ $? = 137 ]`, j.dst))
	j.expectFiles("a=1")
	j.run(0, "benchfs drain recover "+j.dst)
	j.expect("log", "benchfs-partial-")
	j.expectFiles("a=1 ~partial/a=2 ~partial/b=2")
}

// The second job runs while the first one's command does, which then tries to overwrite its result.
func testTwoLiveJobs(j *endingJob) {
	j.runScript(0, j.drainFlag(), "echo restored >out/r")
	j.startScript("PBS_JOBID=17", j.drainFlag(), `cd out; echo first >f; benchfs drain wait
		trap 'echo late >f; exit 0' TERM
		echo started; await "[ -e $H/second ]"; benchfs drain wait || :; set +x; while :; do sleep 0.1 || :; done`)
	j.awaitOutput("\nstarted")
	second := &localJob{t: j.t, dir: j.t.TempDir()}
	second.startScript("PBS_JOBID=18", j.drainFlag(), "grep first out/f; echo second >out/f")
	second.wait(0)
	second.expect("log", "from job 17 (process ")

	sh(j.t, j.dir, "touch second")
	j.wait(1)
	j.expect("log", "no longer holds its destination")
	j.expect("log", "job 18 (process ")
	if log := j.read("log"); strings.Count(log, "--salvage") != 1 {
		j.t.Errorf("want one salvage command:\n%s", log)
	}

	// The destination itself is refused, and the printed command works as it is.
	salvage := j.findSalvageCommand()
	start, relocated, _ := strings.Cut(salvage, "--stage-out ")
	j.run(1, start+j.drainFlag())
	j.expectFiles("f=second r=restored")
	j.run(0, salvage)
	j.dst, _, _ = strings.Cut(relocated, ":/out")
	j.expectFiles("f=late r=restored")
}

// keepBuffered is the environment of a job whose mount flushes only when it must.
const keepBuffered = "BENCHFS_FAILPOINTS='mount.buffer.age=error(EIO)'"

// killMount kills the job's mount while it is overwriting the file a. Under an interval of an hour, the drain takes
// a snapshot only in a pause. One process makes all changes, since its start could be such a pause.
func (j *endingJob) killMount() {
	j.startScript(keepBuffered, j.drainFlag()+" --drain-interval 1h", `cd out; echo 1 | tee a b; benchfs drain wait
		trap '' TERM; python3 -c 'if True:
			import os, sys
			a = os.open("a", os.O_WRONLY | os.O_TRUNC)
			b = os.open("b", os.O_WRONLY | os.O_TRUNC)
			os.write(b, b"2\n"); os.fsync(b); os.close(b)
			os.write(a, b"half"); os.fsync(a); os.write(a, b"lost"); os.kill(int(sys.argv[1]), 9)
		' $(grep -la -e "--supervised.--serve[r].*$TMPDIR" /proc/[0-9]*/cmdline | cut -d/ -f3)
		cd $H; await "grep -q 'unexpectedl[y]' log"`)
	j.wait(interrupted)
	j.expect("log", "its mount has died")
}

func testSurvivors(j *endingJob) {
	j.killMount()
	j.expect("log", "benchfs-partial-")
	const want = "a=1 b=1 ~partial/a=half ~partial/b=2"
	j.expectFiles(want)
	sh(j.t, j.fetch(), "grep -w a benchfs-partial-*/benchfs-missing.txt")

	// The survivors are neither restored nor removed.
	j.runScript(0, j.drainFlag(), `[ "$(echo out/*)" = "out/a out/b" ]`)
	j.expectFiles(want)
}

// The mount that dies is not the job's own, so the job continues.
func testForcedWait(j *endingJob) {
	j.runScript(0, j.drainFlag()+" --drain-interval 1h", `echo 1 | tee out/a out/b; benchfs drain wait; cd $H
		mkdir second; benchfs mount --foreground second & mount=$!
		trap "fusermount3 -uz second" EXIT; await "[ -e second/out ]"
		exec 3>second/out/a; echo half >&3; sync second/out/a; kill -9 $mount; exec 3>&-
		benchfs drain wait --force; echo 3 >fs/out/c; benchfs drain wait; rm fs/out/b`)
	j.expectFiles("a=half c=3")
}

func TestDrainUsageErrors(t *testing.T) {
	j := newLocalJob(t)
	for _, tt := range []struct {
		line string
		code int
		want string
	}{
		{"run --drain-interval 5s true", 2, "needs --drain"},
		{"run --drain out --drain-interval 0 true", 2, "must be at least"},
		{"drain recover ftp://host", 2, "invalid location"},
		{"drain recover missing", 1, "No such file"},
		{"drain undo in", 1, "lists the old versions"},
	} {
		j.run(tt.code, "benchfs "+tt.line)
		j.expect("log", tt.want)
	}
}

// A program that saves on SIGTERM and then waits for the drain must not hold up the agent that takes over.
func TestDrainWaitAfterCoordinatorDied(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(-1, "--drain out:/out --grace 10m", `cd out; trap '' TERM; kill -9 `+runPID+`
		fails "the job is ending" benchfs drain wait; echo released >f`)
	j.await("all processes to end", func() bool { return len(j.findProcesses("")) == 0 })
	j.expect("out/f", "released")
}

func TestDrainBringsBackPurgedResults(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; mkdir d; echo result >d/f; benchfs drain wait; rm -r $H/out/d`)
	j.expect("log", "copying 1 path again")
	j.expect("out/d/f", "result")
}

// A patch keeps the inode at the destination, whereas a copy of the whole file would replace it.
func TestDrainPatchesAfterCoordinatorDied(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(-1, "--drain out:/out --grace 10m", `cd out; trap '' TERM; exec 3>large; yes | head -c 9M >&3
		benchfs drain wait; stat -c %i $H/out/large >$H/inode; kill -9 `+runPID+`; echo appended >&3`)
	j.await("all processes to end", func() bool { return len(j.findProcesses("")) == 0 })
	j.run(0, `sh -c 'tail -n 1 out/large | grep -x appended && stat -c %i out/large | cmp - inode'`)
}

func TestStageOutIgnoresNoName(t *testing.T) {
	NeedMount(t)
	const name = ".benchfs-stage-0000000000000001-0000000000000002-0000000000000003"
	j := newLocalJob(t)
	j.runScript(0, "--stage-out out", "echo result >"+name)
	j.expect("out/"+name, "result")
}

// Stage-out names what it knows. Whether the job fails is open until its last attempt.
func TestUnconfirmedWritesAreNoAbnormalEnd(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir out; echo old >out/f")
	j.startScript("", "--stage-out out:/ --linger 0s", "exec 3>f; echo newer >&3; sleep 60 & true")
	j.wait(1)
	j.expect("log", "stage-out began while some writes were unconfirmed")
}
