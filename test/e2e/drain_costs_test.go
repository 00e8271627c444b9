package e2e

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/tier"
)

// meteredJob drains to S3 through a proxy that records the requests of all its processes.
type meteredJob struct {
	endingJob
	env string

	mu       sync.Mutex
	requests []string
}

// withMeteredJob needs a subtest, because a job's test is parallel and the server sets environment variables.
func withMeteredJob(t *testing.T, test func(*testing.T, *meteredJob)) {
	NeedMount(t)
	endpoint, s3 := s3server.Start(t)
	server, err := url.Parse(endpoint)
	mustSucceed(t, err)

	t.Run("s3", func(t *testing.T) {
		j := &meteredJob{localJob: newLocalJob(t), dst: stageBucket + "team/me/job/run", s3: s3}
		j.env = s3Fixture{server: server}.proxy(t, func(r *http.Request) {
			j.mu.Lock()
			defer j.mu.Unlock()
			j.requests = append(j.requests, r.Method+" "+r.URL.RequestURI())
		}, nil)
		test(t, j)
	})
}

// takeRequests returns those since its last call.
func (j *meteredJob) takeRequests() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	requests := j.requests
	j.requests = nil
	return requests
}

func (j *meteredJob) expectRequests(what string, limit int) {
	requests := j.takeRequests()
	j.t.Logf("%s: %d requests", what, len(requests))
	if len(requests) > limit {
		j.t.Errorf("%s: over %d requests:\n%s", what, limit, strings.Join(requests, "\n"))
	}
}

// stepFunction defines 'step NAME', with which a script waits for the test to call proceed.
const stepFunction = `set +x; step() { echo "at $1."; until [ -e $H/$1 ]; do sleep 0.1; done; rm $H/$1; }; cd out; `

func (j *meteredJob) awaitStep(name string) { j.awaitOutput("at " + name + ".") }

func (j *meteredJob) proceed(name string) { mustSucceed(j.t, os.WriteFile(j.dir+"/"+name, nil, 0o644)) }

// TestDrainRequests checks the price of a round that package timing assumes. The long tier adds the hourly rates.
func TestDrainRequests(t *testing.T) { withMeteredJob(t, testRequests) }

func testRequests(_ *testing.T, j *meteredJob) {
	j.startScript(j.env, j.drainFlag(), stepFunction+`mkdir logs; seq 900000 >logs/train; benchfs drain wait
		step saved; echo line >>logs/train; benchfs drain wait; step appended
		exec 3>>logs/train; until [ -e $H/end ]; do echo open >&3; echo closed >>logs/train; sleep 1; done`)
	j.awaitStep("saved")
	j.takeRequests()
	j.proceed("saved")
	j.awaitStep("appended")
	j.expectRequests("one round", 50)

	if tier.Is(tier.Long) {
		time.Sleep(time.Hour / 40)
		j.expectRequests("idle", 200/40)
	}
	j.proceed("appended")
	if tier.Is(tier.Long) {
		time.Sleep(time.Hour / 15)
		j.expectRequests("one log", 2000/15)
	}
	j.proceed("end")
	j.wait(0)
}

// TestDrainCostsStayLevel compares a destination after 10 rounds and 3 preemptions with the same one after 1,000 and
// 30. BENCHFS_TEST_KILLS replaces the 30.
func TestDrainCostsStayLevel(t *testing.T) {
	tier.Require(t, tier.Long)
	withMeteredJob(t, testLevelCosts)
}

func testLevelCosts(t *testing.T, j *meteredJob) {
	kills, err := strconv.Atoi(cmp.Or(os.Getenv("BENCHFS_TEST_KILLS"), "30"))
	mustSucceed(t, err)

	j.runAttempt(3, true)
	j.runAttempt(3, true)
	j.runAttempt(4, false)
	early := j.runAttempt(1, true)

	// Half of the rounds are in the last attempt, so that a leak within one process shows too.
	for i := 5; i <= kills; i++ {
		j.runAttempt(19, (kills-i)%2 == 1)
	}
	late := j.runAttempt(17*kills, true)

	for what, before := range early {
		t.Logf("%s: %d, and then %d", what, before, late[what])
		if before == 0 || 2*late[what] > 3*before {
			t.Errorf("%s: not within 1.5 times", what)
		}
	}
}

// runAttempt runs a job that keeps two checkpoints, and returns its costs. Then it kills the job, or else terminates
// it, upon which that saves once more.
func (j *meteredJob) runAttempt(rounds int, terminates bool) (costs map[string]int64) {
	mustSucceed(j.t, os.RemoveAll(j.dir+"/log")) // or the steps of the last attempt would count
	j.takeRequests()
	j.startScript(j.env, j.drainFlag(), stepFunction+fmt.Sprintf(`step started
		save() {
			n=$(($(cat latest || echo 0) + 1)); mkdir c$n; head -c 256K /dev/urandom >c$n/weights
			echo $n >latest; echo $n >>log; rm -rf c$((n - 2))
		}
		for i in $(seq %d); do save; benchfs drain wait; echo "at $i."; done
		step saved; trap 'save; exit 9' TERM; kill `+runPID+`; while :; do sleep 0.1 || :; done`, rounds))
	j.awaitStep("started")
	costs = map[string]int64{"requests of the start": int64(len(j.takeRequests()))}
	j.proceed("started")
	for i := range rounds {
		j.awaitStep(strconv.Itoa(i + 1))
	}

	for o := range j.s3.ListObjectsIter(j.t.Context(), s3server.Bucket, minio.ListObjectsOptions{Recursive: true}) {
		mustSucceed(j.t, o.Err)
		if strings.Contains(o.Key, "benchfs") {
			costs["hidden bytes"] += o.Size
		}
	}
	for _, pid := range j.findProcesses("benchfs") {
		var size, resident int64
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid)) // the process may have ended
		_, _ = fmt.Sscan(string(text), &size, &resident)
		costs["bytes of memory"] += resident * int64(os.Getpagesize())
	}

	if terminates {
		j.proceed("saved")
		j.wait(9)
	} else {
		j.preempt()
	}
	return costs
}

func TestNestedJobsAreRefused(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("PBS_JOBID=17", "--drain all/run:/out", stepFunction+"step started; echo 2 >last")
	j.awaitOutput("at started.")

	sh(t, j.dir, "mkdir all/run/existing")
	var others []*localJob
	for _, dst := range []string{"/all/run/existing/new/eval", "/all"} {
		other := &localJob{t: t, dir: t.TempDir()}
		other.startScript("", "--drain "+j.dir+dst+":/out", "true")
		others = append(others, other)
	}
	for _, other := range others {
		other.wait(1)
		other.expect("log", "job 17 (process ")
		other.expect("log", "cannot be inside another")
	}

	sh(t, j.dir, "rmdir all/run/existing; touch started") // only the refused job's own directories are gone
	j.wait(0)
	j.expect("all/run/last", "2")
}
