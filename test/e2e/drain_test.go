package e2e

import (
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/pytorch"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/tier"
)

// runScript runs a job whose command is a shell script in the mount. $H is the job's directory, and 'fails TEXT
// COMMAND...' expects an error. 'await CONDITION' polls, and 'same' drains and compares the working directory with
// $H/out.
func (j *localJob) runScript(wantCode int, flags, script string) string {
	j.t.Helper()
	j.startScript("", flags, script)
	return j.wait(wantCode)
}

// startScript starts the job of runScript, with the variables in env.
func (j *localJob) startScript(env, flags, script string) {
	const prelude = `H=$PWD; cd $BENCHFS_MOUNT
		fails() { t=$1; shift; ! output=$(set +x; "$@" 2>&1) && printf '%s\n' "$output" | grep -aq "$t"; }
		await() { timeout 100 sh -c "until $1; do sleep 0.05; done"; }
		list() {
			entries=$(find "$1" -name .benchfs -prune -o -type d -printf '%P %M %T@\n' -o -printf '%P %M %T@ %n\n')
			printf '%s\n' "$entries" | sort
		}
		same() {
			benchfs drain wait; diff -r --no-dereference -x .benchfs . $H/out
			listed=$(list .); drained=$(list $H/out); [ "$listed" = "$drained" ]
		}
		set -x; `
	mustSucceed(j.t, os.WriteFile(j.dir+"/script", []byte(prelude+script), 0o644))
	j.start("env " + env + " benchfs run --mount fs " + flags + " -- sh -e script")
}

func TestDrainFollowsTheJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --report job.html", `cd out
		mkdir -p a/empty b kept; echo 1 >a/f; echo 1 >b/f; echo 1 >kept/f; echo 1 >edited; echo 1 >both; echo 1 >type
		head -c 17M /dev/urandom >a/large; ln -s a latest; ln -s $H/in outside; exec 3>train.log; echo one >&3; same
		mv a c; mv b a; rm type; mkdir type; ln -sfn c latest; echo two >&3; same
		mv a b; mv c a; rmdir type; echo 2 >type; same
		echo theirs | tee $H/out/edited $H/out/both $H/out/kept/new; rm -r edited kept b; echo ours >both`)
	j.expect("log", "conflict: ")
	j.expect("job.html", "Published snapshot")
	j.runScript(0, "--drain out:/out", `cd out
		[ "$(cat both)" = ours ]; [ -L outside ]; [ ! -e b ]; [ "$(grep -rlx theirs . | wc -l)" = 3 ]
		cmp a/large $H/out/a/large; rm -r a`)
	if _, err := os.Stat(j.dir + "/out/a"); err == nil {
		t.Error("a checkpoint of the previous job was not removed")
	}
}

func TestDrainMessages(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	out := j.runScript(0, "--drain out:/out", `cd out; head -c 1M /dev/urandom >a; echo 1 >both; benchfs drain wait
		other="unshare --map-user=4242 --map-group=4242"
		if $other true; then fails 'the user who started the job' $other benchfs drain wait; fi
		echo theirs >$H/out/both; mv a b; echo 2 >both`)
	j.expect("log", "saved beside it as 'both.benchfs-conflict-")
	if !strings.Contains(out, "out: done, ") || regexp.MustCompile(`done, .* MiB in`).MatchString(out) {
		t.Errorf("a renamed file must not count as copied:\n%s", out)
	}
}

// The job removes each checkpoint long before it can have been copied, and is never quiet.
func TestDrainSlowerThanTheJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --drain-limit 1M --drain-interval 1s", `cd out; start=$(date +%s); i=0; set +x
		until [ -e $H/out/latest ]; do
			i=$((i + 1)); [ $i -lt 1000 ]; mkdir $i; head -c 2M /dev/urandom >$i/shard; md5sum $i/shard >new
			mv new latest; rm -rf $((i - 1)); sleep 0.2
		done
		[ $(($(date +%s) - start)) -ge 2 ]
		cd $H/out; await "md5sum -c latest >$H/checked"; [ $(cut -d: -f1 $H/checked) != $i/shard ]`)
}

// The file is overwritten after the snapshot, while the rate limit holds up its copy. The next round is held up too.
func TestDrainOfFileThatIsOverwrittenDuringItsCopy(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out --drain-limit 2M", `cd out
		head -c 5M /dev/urandom | tee $H/first >last.pt; benchfs drain wait &
		await "find $H/out -type f -size +100k | grep -q ."
		head -c 20M /dev/urandom >last.pt; await "cmp -s $H/first $H/out/last.pt"; kill $! || :`)
}

// The writers are out of step, so that one of them always needs longer than a healthy host may be paused.
func TestDrainBesideSlowWrites(t *testing.T) {
	NeedMount(t)
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	j.startScript("BENCHFS_FAILPOINTS='chunk.change.before-reply=sleep(1s)'", "--drain out:/out --drain-interval 1s",
		`cd out
		for i in 1 2 3 4; do dd if=/dev/zero of=$i bs=4k oflag=direct & writers="$writers $!"; sleep 0.25; done
		await "find $H/out/4 -size +12k 2>/dev/null | grep -q ."; kill $writers; wait || true`)
	j.wait(0)
}

// The kernel splits each record. The last request of a record is short, so the mounts can tell where it ends. That of
// a block in the stream is not.
func TestDrainBesideLargeAppends(t *testing.T) {
	NeedMount(t)
	tier.Require(t, tier.Long)
	newLocalJob(t).runScript(0, "--drain out:/out --drain-interval 200ms", `mkdir $H/second
		benchfs mount $H/second; trap "fusermount3 -uz $H/second" EXIT
		append() {
			set +x
			until [ -e $H/stop ]; do head -c $(($2 - 1)) /dev/zero | tr '\0' $1; echo; sleep 0.5; done |
				dd of=$3 bs=$2 iflag=fullblock oflag=append conv=notrunc
		}
		(append a 2500000 out/records & append b 2500000 $H/second/out/records; wait $!) & records=$!
		(append a 1048576 out/stream & append b 1048576 $H/second/out/stream; wait $!) &
		await "grep -qs a $H/out/stream && grep -q b $H/out/stream"
		for i in 1 2 3; do timeout 100 benchfs drain wait; done
		touch $H/stop; wait $!; wait "$records"; benchfs drain wait
		[ "$(tr -s ab <$H/out/records | sort -u | xargs)" = "a b" ]; [ $(wc -L <$H/out/records) = 2499999 ]`)
}

func TestDrainWaitWithOpenFiles(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out", `cd out; mkdir old; printf '\0' >old/busy; benchfs drain wait
		exec 3>>old/busy 4>idle; printf '\0' >&3; mv old new; printf '\0' >&4
		(set +x; for i in $(seq 600); do printf '\0' >&3; sleep 0.1; done) &
		size=$(stat -c %s new/busy); benchfs drain wait --json | grep seconds
		cmp idle $H/out/idle; cmp -n $size new/busy $H/out/new/busy
		[ ! -e $H/out/old ]; kill $!
		await 'benchfs query benchfs_job_drain_rounds_total | grep -q "[1-9][0-9]*$"'`)
}

// Like all tests here, this one runs without root, which could read and change anything.
func TestDrainRestoresExactly(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; mkdir -p closed/deep; echo 1 >closed/deep/f; ln closed/deep/f link
		echo secret >none; chmod 0 none; ln -s $PWD/link abs; mkfifo fifo; chmod 555 closed/deep closed
		touch -h -d 2001-01-01 . abs closed; list . >$H/state`)
	for range 2 { // a job that changes nothing leaves no trace
		j.runScript(0, "--drain out:/out", `list out | diff $H/state -; list $H/out | diff $H/state -`)
	}
	j.runScript(0, "--drain out:/out", `cd out; rm fifo; chmod -R u+rw .; grep secret none; same`)
	sh(t, j.dir, "! ls out/.benchfs | grep -v -e README -e ^manifest")
}

func TestDrainOfLinksAndReadOnlyDirectories(t *testing.T) {
	NeedMount(t)
	j, flags := newLocalJob(t), "--drain a:/out --drain b:/ck"
	j.runScript(0, flags, `mkdir ck/1; touch ck/1/a ck/1/b; chmod a-w ck/1; ln -s ../ck/1 out/latest
		benchfs drain wait; chmod u+w ck/1; rm ck/1/a`)
	j.runScript(0, flags, `[ -L out/latest ]; [ "$(ls out/latest)" = b ]; chmod u+w $H/b/1`)
}

func TestDrainKeepsEditsMadeDuringARound(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --drain-limit 2M", `mkdir tmp; cd out; O=$H/out
		mkdir last; echo 1 >last/s; echo 1 >f; benchfs drain wait
		head -c 5M /dev/urandom >../tmp/s; rm -r last; mv ../tmp last; echo ours >f; benchfs drain wait &
		await "find $O -type f -size +100k | grep -q ."
		echo theirs | tee $O/last/eval $O/f; wait $!
		cmp last/s $O/last/s; [ "$(echo $(cat $O/last/eval $O/f*))" = "theirs ours theirs" ]
		echo theirs >$O/last/s; rm -r last`)
	j.expect("log", "conflict: ")
	if got := listContents(t, j.dir+"/out"); strings.Count(got, "=theirs") != 3 {
		t.Errorf("the destination holds %s, want all three edits", got)
	}
}

func TestDrainUndoAfterEdits(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; head -c 17M /dev/zero >db; echo old | tee f both`)

	// The limit keeps all rounds but the last from publishing.
	j.runScript(1, "--drain out:/out --drain-limit 1K", `cd out; echo theirs >$H/out/both
		head -c 2M /dev/urandom >>db; echo new | tee f both; exit 1`)
	sh(t, j.dir, "echo theirs >>out/db")

	j.start("benchfs drain undo out")
	j.wait(0)
	j.expect("log", "db.benchfs-conflict-")
	sh(t, j.dir, `cd out; head -c 17M /dev/zero | cmp - db
		[ "$(echo $(cat f both*; tail -c 7 db.*))" = "old theirs theirs" ]`)
}

// The logs are restored ones of both sizes. The last lines arrive with the last round of a job that fails.
func TestDrainServesOpenFiles(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir out; cd out; echo 1 | tee small renamed; truncate -s 5M large; echo 1 >>large")
	files := map[string]*os.File{}
	for _, name := range []string{"small", "large", "renamed"} {
		f, err := os.Open(j.dir + "/out/" + name)
		mustSucceed(t, err)
		defer f.Close()
		files[name] = f
	}

	j.runScript(1, "--drain out:/out", `cd out; seq 2 >new; mv new renamed; head -c 6M /dev/zero >>large
		echo 2 | tee -a small large; benchfs drain wait; echo 3 | tee -a small large; exit 1`)
	for name, want := range map[string]string{"small": "1\n2\n3\n", "large": "1\n2\n3\n", "renamed": "1\n"} {
		data, err := io.ReadAll(files[name])
		if got := strings.ReplaceAll(string(data), "\x00", ""); err != nil || got != want {
			t.Errorf("the reader of %s has got %q, %v; want %q", name, got, err, want)
		}
	}

	j.run(0, "benchfs drain kept --json out")
	j.expect("log", `"bytes": 0`)
}

// A drained directory that is gone must not empty its destination.
func TestStuckDrainSaysWhy(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out", `cd out; echo 1 >old; same; mv ../out ../moved; echo 2 >new
		fails "/out" benchfs drain wait; await "grep -q 'drain is failin[g].*/out' $H/log"; [ "$(ls $H/out)" = old ]
		mv ../moved ../out; same; await "grep -q 'working agai[n]' $H/log"`)
}

// The node's disk is full, except for files so small that they go to its journal. The job ignores the error.
func TestDrainDoesNotPublishLostWrites(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("BENCHFS_FAILPOINTS='chunk.data.before-write=error(ENOSPC)'", "--drain out:/out", `cd out
		save() { dd if=/dev/urandom of=shard bs=64k count=1 || :; echo $1 >marker; }
		echo 1 | tee shard marker; same; save 2; fails out/shard benchfs drain wait; grep 1 $H/out/marker
		echo 2 >shard; same; rm shard; save 3`)
	j.wait(1)
	if got := listContents(t, j.dir+"/out"); got != "marker=2 shard=2 ~partial/marker=3" {
		t.Errorf("the destination holds %s", got)
	}
}

// No round of the job sees the loss while the mount is alive. The snapshot of another stage-out takes all that the
// mount holds, so that its death leaves no suspect by itself.
func TestLostWritesOutliveTheirMount(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir out; echo 1 | tee out/shard out/marker")
	j.startScript("BENCHFS_FAILPOINTS='chunk.data.before-write=error(ENOSPC)'", "--stage-out out:/out", `
		mount=$(grep -la -e "--supervised.--server.*$TMPDIR" /proc/[0-9]*/cmdline | cut -d/ -f3)
		mkdir -p out; fails closing dd if=/dev/urandom of=out/shard bs=64k count=1; echo 2 >out/marker; cd $H
		benchfs stage out other:/out || :; trap "" TERM; kill -9 $mount || :`)
	j.wait(interrupted)
	if got := listContents(t, j.dir+"/out"); got != "marker=1 shard=1 ~partial/marker=2" {
		t.Errorf("the destination holds %s", got)
	}
	j.expect("log", "its mount has died")
	sh(t, j.dir, "grep 'shard.*could not store' out/benchfs-partial-*/benchfs-missing.txt")
}

// The disk has space for one checkpoint, but not also for the one that the drain is still copying.
func TestDrainYieldsSpaceToTheJob(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("BENCHFS_STORAGE_MAX_STORAGE_GB=1", "--drain out:/out --drain-limit 4M", `cd out
		save() { yes $1 | dd of=last.pt bs=1M count=600 iflag=fullblock conv=fsync; }
		save 1; benchfs drain wait & await "find $H/out -type f -size +100k | grep -q ."
		save 2; kill $!`)
	j.wait(0)
	sh(t, j.dir, "head -c 600M <(yes 2) | cmp - out/last.pt")
}

// preemptible is a job on three hosts that is killed again and again.
type preemptible struct {
	*hostsJob
	env, base string // variables for S3, and where the sources and destinations are
}

func newPreemptible(t *testing.T, s3 bool, program string) *preemptible {
	s := hosts.New(t, Build(t))
	j := &preemptible{hostsJob: &hostsJob{localJob: &localJob{t: t, dir: s.Home}, site: s}, base: s.Home}
	text, err := os.ReadFile(program)
	mustSucceed(t, err, hosts.WriteFile(s.Home+"/program.py", string(text)))
	t.Cleanup(func() { t.Logf("output of the last job:\n%s", j.read("log")) })
	if !s3 {
		return j
	}
	endpoint, _ := s3server.Start(t)
	l, err := s.Hosts[0].Listen()
	mustSucceed(t, err)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: strings.TrimPrefix(endpoint, "http://")})
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	server := &http.Server{Handler: proxy}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { _ = server.Close() })
	j.base, j.env = "s3://"+s3server.Bucket, fmt.Sprintf("AWS_ENDPOINT_URL=http://%s ", l.Addr())+
		os.ExpandEnv("AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY")
	return j
}

func (j *preemptible) launch(args string) {
	var err error
	_ = os.Remove(j.dir + "/log")
	j.command, err = j.site.Hosts[0].Start(fmt.Sprintf("B=%s; exec env %s benchfs run --hosts h1,h2,h3 "+
		"--scratch $SCRATCH --mount $TMPDIR/fs %s >>log 2>&1", j.base, j.env, args))
	mustSucceed(j.t, err)
}

// awaitNumber returns the number that the job prints after text.
func (j *preemptible) awaitNumber(text string) int {
	j.t.Helper()
	pattern := regexp.MustCompile(text + ` (\d+)\n|Traceback|did not start`)
	j.await(text, func() bool { return pattern.MatchString(j.read("log")) })
	n, err := strconv.Atoi(strings.TrimSpace(strings.TrimPrefix(pattern.FindString(j.read("log")), text)))
	mustSucceed(j.t, err)
	return n
}

// preempt kills all processes at once, and wipes the disks.
func (j *preemptible) preempt() {
	j.await("all processes to die", func() bool {
		count := 0
		for _, signal := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
			for _, h := range j.site.Hosts {
				count += h.Signal(hosts.Any, signal)
			}
		}
		return count == 0
	})
	for _, h := range j.site.Hosts {
		mustSucceed(j.t, h.RunAsRoot("rm -rf "+j.site.Scratch+"/*"))
	}
	if log := j.read("log"); strings.Contains(log, "Traceback") || strings.Contains(log, "failing") {
		j.t.Fatal("the job had an error before it was killed")
	}
}

func TestDrainSurvivesKills(t *testing.T) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	const kills = 12
	random := rand.New(rand.NewPCG(tier.Seed(t), 0))
	for _, kind := range []string{"directory", "s3"} {
		t.Run(kind, func(t *testing.T) {
			j, last := newPreemptible(t, kind == "s3", "testdata/checkpoints.py"), 0
			check := func(where string) {
				t.Helper()
				now := j.awaitNumber("complete")
				t.Logf("%s has step %d", where, now)
				if now < last {
					t.Fatalf("step %d was complete before", last)
				}
				last = now
			}
			// The delay makes it likely that a kill interrupts the publishing.
			j.env += " BENCHFS_FAILPOINTS='publish.step.before=sleep(10ms)'"
			for i := range kills {
				j.launch(fmt.Sprint(`--drain $B/out:/out --drain-interval 500ms -- sh -ec '
					ssh h2 /usr/bin/python3 program.py write $TMPDIR/fs/out `,
					0.3*float64(1-i/2%2), ` & until grep -q checkpointed log; do sleep 0.1; done
					benchfs drain wait; echo waited; wait $!'`))
				check("the mount")
				j.awaitOutput("waited")
				last++
				time.Sleep(time.Duration(random.Int64N(int64(3 * time.Second))))
				j.preempt()
				_, err := j.site.Hosts[0].Run(t.Context(), j.env+" benchfs drain recover "+j.base+"/out")
				mustSucceed(t, err)
				j.launch("--stage-in $B/out -- /usr/bin/python3 program.py check $TMPDIR/fs")
				check("the destination")
				j.end(0)
			}
		})
	}
}

func TestJobPrintsAddressOfWebUI(t *testing.T) {
	hosts.Require(t)
	if RunInOwnProcess(t) {
		return
	}
	j := newPreemptible(t, false, os.DevNull)
	j.env = "BENCHFS_METRICS_LOCAL_HTTP=1" // any spelling that the daemon accepts
	j.launch(`-- sh -ec 'set -- $(grep "web UI" log); ssh ${5%:} curl -fsSL $6 | grep -i "<title>"'`)
	j.end(0)
}

// The example must end with the same weights however often it is preempted.
func TestDrainPyTorch(t *testing.T) {
	tier.Require(t, tier.Long)
	const kills = 30
	random := rand.New(rand.NewPCG(tier.Seed(t), 0))
	for _, kind := range []string{"directory", "s3"} {
		t.Run(kind, func(t *testing.T) {
			j := newPreemptible(t, kind == "s3", os.DevNull)
			mustSucceed(t, j.site.IsolateSharedMemory())
			example := pytorch.Install(t, j.dir)
			mustSucceed(t, hosts.WriteFile(j.dir+"/ranks", `
				rank="env BENCHFS_MOUNT=$BENCHFS_MOUNT WORLD_SIZE=2 MASTER_ADDR=h2 MASTER_PORT=29500"
				ssh h3 $rank RANK=1 "$@" & ssh h2 $rank RANK=0 "$@" && wait $!`))
			j.launch("--stage-out $B/data:/data -- cp -rT " + example.Samples + " $TMPDIR/fs/data")
			j.end(0)
			const job = "--attach $B/data:/data --drain $B/out:/out --drain-interval 500ms -- sh -e ranks "
			var resumed []int
			for i := range kills {
				j.launch(job + example.FormatCommand(pytorch.Endless))
				if i%10 != 9 { // those hit the start and the restore
					epoch := j.awaitNumber("starting after epoch")
					resumed = append(resumed, epoch)

					// A slow machine completes hardly any epoch in the random time below. Half of the jobs therefore
					// train for two epochs first, so that a lack of progress means that checkpoints were lost.
					if i%2 == 0 {
						line := fmt.Sprintf("epoch %d: loss", epoch+2)
						j.await(line, func() bool { return strings.Contains(j.read("log"), line) })
					}
					time.Sleep(time.Duration(random.Int64N(int64(3 * time.Second))))
				}
				time.Sleep(time.Duration(random.Int64N(int64(2 * time.Second))))
				j.preempt()
			}
			t.Log("resumed after epochs", resumed)
			if !slices.IsSorted(resumed) || slices.Max(resumed) < kills/3 {
				t.Fatal("checkpoints were lost")
			}
			epochs := slices.Max(resumed) + 30
			j.launch(job + example.FormatCommand(epochs))
			j.end(0)
			example.CheckWeights(j.read("log"), 2, epochs)
		})
	}
}

// A job gets such a directory by copying the destination of another job.
func TestDrainRestoresWhatLooksLikeAWorkArea(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out", `mkdir -p a/.benchfs b/new; echo one >a/.benchfs/README; echo two >b/new/README
		echo three >b/new/README_; benchfs drain wait; mv b/new b/.benchfs`)
	j.runScript(0, "--drain out", `grep one a/.benchfs/README; grep two b/.benchfs/README
		grep three b/.benchfs/README_; mv b/.benchfs b/plain`)
	j.expect("out/b/plain/README", "two")
	j.expect("out/b/plain/README_", "three")
}
