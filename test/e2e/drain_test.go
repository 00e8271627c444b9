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
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/hosts"
	"github.com/benchfs/benchfs/test/s3server"
	"github.com/benchfs/benchfs/test/tier"
)

// runScript runs a job whose command is a shell script in the mount. $H is the job's directory, and 'fails TEXT
// COMMAND...' expects an error.
func (j *localJob) runScript(wantCode int, flags, script string) string {
	j.t.Helper()
	const prelude = `H=$PWD; cd $BENCHFS_MOUNT
		fails() { t=$1; shift; "$@" 2>&1 | grep -a "$t" >/dev/null; }; set -ex; `
	mustSucceed(j.t, os.WriteFile(j.dir+"/script", []byte(prelude+script), 0o644))
	return j.run(wantCode, "benchfs run --mount fs "+flags+" -- sh script")
}

func TestDrainFollowsTheJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --report job.html", `cd out
		same() { benchfs drain wait; diff -r --no-dereference . $H/out; }
		mkdir -p a/empty b kept; echo 1 >a/f; echo 1 >b/f; echo 1 >kept/f; echo 1 >edited; echo 1 >both; echo 1 >type
		head -c 17M /dev/urandom >a/large; ln -s a latest; ln -s $H/in outside; exec 3>train.log; echo one >&3; same
		mv a c; mv b a; rm type; mkdir type; ln -sfn c latest; echo two >&3; same
		mv a b; mv c a; rmdir type; echo 2 >type; same
		echo theirs | tee $H/out/edited $H/out/both $H/out/kept/new; rm -r edited kept b; echo ours >both`)
	j.expect("log", "conflict: ")
	j.expect("job.html", "Last safe checkpoint")
	j.runScript(0, "--drain out:/out", `cd out
		[ "$(echo * kept/*)" = "a both edited kept latest outside train.log type kept/new" ]
		[ "$(cat both edited $H/out/both.*)" = "$(printf 'ours\ntheirs\ntheirs')" ]; [ -L outside ]
		cmp a/large $H/out/a/large; rm -r a`)
	if _, err := os.Stat(j.dir + "/out/a"); err == nil {
		t.Error("a checkpoint of the previous job was not removed")
	}
}

// The job removes each checkpoint long before it can have been copied, and overwrites its marker.
func TestDrainSlowerThanTheJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --drain-limit 1M", `cd out; start=$(date +%s); i=0; set +x
		until [ -e $H/out/latest ]; do
			i=$((i + 1)); [ $i -lt 1000 ]; mkdir $i; head -c 2M /dev/urandom >$i/shard; md5sum $i/shard >latest
			rm -rf $((i - 1)); sleep 0.2
		done
		[ $(($(date +%s) - start)) -ge 2 ]; cd $H/out; md5sum -c latest`)
}

func TestDrainOfFileThatIsOverwrittenFaster(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out --drain-limit 1M", `cd out; i=0; set +x
		until [ -e $H/out/sum ]; do
			i=$((i + 1)); [ $i -lt 200 ]; head -c 2M /dev/urandom >last.pt; md5sum last.pt >sum; sleep 0.5
		done
		cd $H/out; md5sum -c sum`)
}

func TestDrainWaitWithOpenFiles(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out", `cd out; mkdir old; printf '\0' >old/busy; benchfs drain wait
		exec 3>>old/busy 4>idle; printf '\0' >&3; mv old new; printf '\0' >&4
		(set +x; for i in $(seq 600); do printf '\0' >&3; sleep 0.1; done) &
		fails "being written: '/out/new/busy'$" benchfs drain wait; kill $!
		cmp idle $H/out/idle; [ -s $H/out/old/busy ]`)
}

// Both files are open for as long as a database might be. The second is never closed.
func TestDrainOfSlowSaves(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out", `cd out; echo 1 >1.pt; echo 1 >last.pt; benchfs drain wait
		save() { for i in $(seq $1); do head -c 99999 /dev/urandom; sleep 0.5; done; }
		exec 3>2.pt; save 24 >&3 & save 12 >last.pt; benchfs drain wait; cmp last.pt $H/out/last.pt
		wait; rm 1.pt; timeout 60 sh -c "while [ -e $H/out/1.pt ]; do sleep 0.1; done"; cmp 2.pt $H/out/2.pt`)
}

func TestDrainOfLinksAndReadOnlyDirectories(t *testing.T) {
	NeedMount(t)
	j, flags := newLocalJob(t), "--drain a:/out --drain b:/ck"
	j.runScript(0, flags, `mkdir ck/1; touch ck/1/a ck/1/b; chmod a-w ck/1; ln -s ../ck/1 out/latest
		benchfs drain wait; chmod u+w ck/1; rm ck/1/a`)
	j.runScript(0, flags, `[ -L out/latest ]; [ "$(ls out/latest)" = b ]; chmod u+w $H/b/1`)
}

func TestDrainKeepsChangesMadeDuringAPass(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out --drain-limit 1M", `mkdir tmp; cd out; O=$H/out
		mkdir last; echo 1 >last/s; echo 1 >f; benchfs drain wait
		echo 2 >../tmp/first; head -c 2M /dev/urandom >../tmp/s; rm -r last; mv ../tmp last; echo ours >f
		timeout 60 sh -c "until grep -qsx 2 $O/.benchfs-stage-*; do sleep 0.05; done"
		echo theirs | tee $O/last/eval $O/f; benchfs drain wait
		cmp last/s $O/last/s; [ "$(echo $(cat $O/last/eval $O/f*))" = "theirs ours theirs" ]
		echo theirs >$O/last/first; rm -r last`)
	j.expect("log", "last' is not removed")
	j.expect("log", "conflict: ")
}

func TestDrainWaitReportsFailure(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; echo 1 >old; echo 1 >status; echo old >done; benchfs drain wait
		echo >$H/out/new; echo 2 >status; mkdir new; echo 2 >new/shard; rm old; echo new | tee latest >t; mv t done
		fails out/new/shard benchfs drain wait; [ "$(echo $(ls -A $H/out | grep -v stage))" = "done new old status" ]
		rm $H/out/new; benchfs drain wait; diff -r . $H/out`)
}

// A forked child keeps the marker open, and an unrelated directory keeps losing entries.
func TestDrainWithOpenFilesAndAQueue(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, `sh -c 'mkdir -p out/1 out/db out/todo; cd out; touch 1/shard 1/done db/a db/b $(seq -f todo/%g 300)'`)
	j.runScript(0, "--drain out:/out", `cd out; (set +x; for f in todo/*; do rm $f; sleep 0.3; done) &
		exec 4>>db/a; head -c 99999 /dev/zero | tee db/b >&4
		mkdir 2; echo 2 >2/shard; exec 3>2/done; rm -r 1
		timeout 60 sh -c "while [ -e $H/out/1 ]; do sleep 0.1; done"
		kill $!; diff -r 2 $H/out/2; diff -r db $H/out/db
		timeout 60 sh -c 'until benchfs query benchfs_job_drain_backlog_bytes | grep -q "[0-9]$"; do sleep 1; done'`)
}

func TestDrainOfInterruptedJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(9, "--drain out:/out", `cd out
		for f in A.shard A.done B.shard B.done; do echo 1 >$f; done; benchfs drain wait; rm A.*; echo half >A.shard
		for i in 1 2; do mkdir $i; echo $i >$i/shard; echo $i >$i/done; done; rm 1/shard; exit 9`)
	j.expect("out/B.done", "1")
	if j.read("out/A.done") != "" {
		t.Error("a shard was replaced beneath its marker")
	}
	j.expect("out/2/done", "2")
	if j.read("out/1/done") != "" && j.read("out/1/shard") == "" {
		t.Error("a marker was published without its shard")
	}
}

// The command outlives the writer, as under srun.
func TestDrainKeepsCheckpointWhoseOverwriteIsTerminated(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(9, "--drain out:/out", `cd out; mkdir d p; seq 299999 | tee last.pt d/0 d/1 >p/plot
		benchfs drain wait; echo smaller >p/plot; sleep 0.1; touch p/next
		trap '' TERM; exec 3>last.pt 4>d/1; echo half >&3; seq 2 299999 >d/0; kill $PPID
		timeout 60 sh -c "until grep -q 'terminatin[g]' $H/log; do sleep 0.1; done"; exec 3>&- 4>&-; sleep 2; exit 9`)
	j.expect("out/p/plot", "smaller")
	j.expect("log", "last.pt.benchfs-incomplete-")
	j.run(0, `sh -ec 'cd out; for f in last.pt d/0 d/1; do seq 299999 | cmp - $f; done'`)
}

func TestDrainCopiesTrajectoryBeforeItsCheckpoint(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out", `cd out; exec 3>traj.xtc 4>md.log
		for i in 1 2; do
			head -c 2M /dev/urandom >&3; seq 300000 >&4; sync traj.xtc md.log; echo $i >new; mv new state.cpt
			timeout 60 sh -c "until grep -qs $i $H/out/state.cpt; do printf . >&3; sleep 0.05; done"
			cmp -n $((2 * i))M traj.xtc $H/out/traj.xtc; cmp md.log $H/out/md.log
		done`)
}

func TestDrainRevealsNumberedCheckpointInOneStep(t *testing.T) {
	NeedMount(t)
	newLocalJob(t).runScript(0, "--drain out:/out --drain-limit 1M", `cd out; mkdir checkpoint-1; cd checkpoint-1
		exec 3>optimizer; echo 1 >config; for i in $(seq 15); do head -c 99999 /dev/urandom >&3; sleep 0.1; done
		exec 3>&-; timeout 60 sh -c "until [ -e $H/out/checkpoint-1 ]; do sleep 0.05; done"
		diff -r . $H/out/checkpoint-1`)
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
	hosts.Require(t)
	kills, random := 1, rand.New(rand.NewPCG(tier.Seed(t), 0))
	if tier.Is(tier.Long) {
		kills = 12
	} else if RunInOwnProcess(t) {
		return
	}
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
			// The delays make it likely that a kill interrupts a pass.
			j.env += " BENCHFS_FAILPOINTS='stage.publish.before=sleep(10ms);stage.remove.before=sleep(10ms)"
			env := j.env
			for i := range kills {
				j.env = env + []string{"'", ";stage.exchange.unsupported=error(EIO)'"}[i%2]
				j.launch(fmt.Sprint(`--drain $B/out:/out -- sh -c '
					ssh h2 /usr/bin/python3 program.py write $TMPDIR/fs/out `,
					0.3*float64(1-i/2%2), ` & until grep -q saved log; do sleep 0.1; done
					benchfs drain wait && echo waited; wait'`))
				check("the mount")
				j.awaitOutput("waited")
				last++
				time.Sleep(time.Duration(random.Int64N(int64(3 * time.Second))))
				j.preempt()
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
	j.launch(`-- sh -c 'set -- $(grep "web UI" log); ssh ${5%:} curl -fsSL $6 | grep -i "<title>"'`)
	j.end(0)
}

func TestDrainKilledInASwapKeepsForeignFiles(t *testing.T) {
	hosts.Require(t)
	if RunInOwnProcess(t) {
		return
	}
	j := newPreemptible(t, false, os.DevNull)
	j.env = "BENCHFS_FAILPOINTS='stage.carryover.before=sleep(1m)'"
	j.launch(`--drain out:/out -- sh -c 'cd $TMPDIR/fs; mkdir new out/last; echo 1 >out/last/s; benchfs drain wait
		echo theirs >~/out/last/eval; echo 2 >new/s; mv out/last old; mv new out/last; sleep 60'`)
	j.await("the swap", func() bool { return strings.HasPrefix(j.read("out/last/s"), "2") })
	j.preempt()
	j.launch(`--drain out:/out -- sh -c 'grep 2 $TMPDIR/fs/out/last/s && cat out/.last.benchfs-conflict-*/eval'`)
	j.end(0)
}

// The example must end with the same weights however often it is preempted.
func TestDrainPyTorch(t *testing.T) {
	tier.Require(t, tier.Long)
	python, err := exec.LookPath("python3-torch")
	if err != nil {
		t.Skip("needs PyTorch")
	}
	python, err = filepath.EvalSymlinks(python)
	mustSucceed(t, err)
	const kills = 30
	random, weights := rand.New(rand.NewPCG(tier.Seed(t), 0)), regexp.MustCompile(`weights \w+`)
	for _, kind := range []string{"directory", "s3"} {
		t.Run(kind, func(t *testing.T) {
			j := newPreemptible(t, kind == "s3", "../../examples/pytorch/train.py")
			for _, h := range j.site.Hosts { // OpenMP registers there by process ID, which is unique only per host
				mustSucceed(t, h.RunAsRoot("mount -t tmpfs none /dev/shm"))
			}
			mustSucceed(t, hosts.WriteFile(j.dir+"/ranks", `rank="env BENCHFS_MOUNT=$1 WORLD_SIZE=2 MASTER_ADDR=h2
				MASTER_PORT=29500 OMP_NUM_THREADS=1 USER=user"; train="`+python+` program.py --epochs $2"
				ssh h3 $rank RANK=1 $train & ssh h2 $rank RANK=0 $train && wait $!`))
			j.launch(`--stage-out $B/data:/data -- sh -c '` + python + ` program.py --generate plain/data
				cp -r plain/data $BENCHFS_MOUNT'`)
			j.end(0)
			const job = "--attach $B/data:/data --drain $B/out:/out -- sh ranks $TMPDIR/fs "
			var resumed []int
			for i := range kills {
				j.launch(job + "1000000")
				if i%10 != 9 { // those hit the start and the restore
					resumed = append(resumed, j.awaitNumber("starting after epoch"))
					time.Sleep(time.Duration(random.Int64N(int64(3 * time.Second))))
				}
				time.Sleep(time.Duration(random.Int64N(int64(2 * time.Second))))
				j.preempt()
			}
			t.Log("resumed after epochs", resumed)
			if !slices.IsSorted(resumed) || slices.Max(resumed) < kills/3 {
				t.Fatal("checkpoints were lost")
			}
			epochs := strconv.Itoa(slices.Max(resumed) + 30)
			j.launch(job + epochs)
			j.end(0)
			want, err := j.site.Hosts[0].Run(t.Context(), "sh ranks $HOME/plain "+epochs) // without BenchFS
			if got := weights.FindString(j.read("log")); err != nil || got == "" || got != weights.FindString(want) {
				t.Errorf("got %q, want %q: %v", got, weights.FindString(want), err)
			}
		})
	}
}
