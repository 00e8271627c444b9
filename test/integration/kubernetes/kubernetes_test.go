package kubernetes

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"
)

const (
	ranks, epochs = 3, 200 // of the example

	// maxResumeTime is from the start of a replacement until the job has finished an epoch.
	maxResumeTime = 90 * time.Second
	// hangTimeout exceeds the longest delay of Kubernetes before a replacement.
	hangTimeout = 15 * time.Minute
)

type pod struct {
	Metadata struct{ Name, UID string }
	Status   struct {
		StartTime time.Time
	}
}

// findPod returns the latest pod that has started for a rank, or the zero value.
func (c cluster) findPod(rank int) (latest pod) {
	var pods struct{ Items []pod }
	c.decode(fmt.Sprint(podsPath, "?labelSelector=batch.kubernetes.io/job-completion-index=", rank), &pods)
	for _, p := range pods.Items {
		if p.Status.StartTime.After(latest.Status.StartTime) {
			latest = p
		}
	}
	return latest
}

func (c cluster) evict(p pod) {
	const eviction = `{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": %q}}`
	name := p.Metadata.Name
	if c.request(http.MethodPost, podsPath+"/"+name+"/eviction", fmt.Sprintf(eviction, name)) == "" {
		c.Fatal("cannot evict", name)
	}
}

// vanish ends a pod as a power failure would. Its link goes down first, so that its peers see no connection end.
func (c cluster) vanish(p pod) {
	all, err := procfs.AllProcs()
	c.must(err)
	members := slices.DeleteFunc(all, func(process procfs.Proc) bool {
		cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", process.PID)) // it may have exited
		return !strings.Contains(string(cgroups), p.Metadata.UID)
	})
	slices.SortFunc(members, func(a, b procfs.Proc) int { return a.PID - b.PID })
	c.run("nsenter", "--net", "--target", fmt.Sprint(members[0].PID), "ip", "link", "set", "eth0", "down")
	for _, s := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
		for _, process := range members {
			_ = syscall.Kill(process.PID, s) // likewise
		}
	}
}

var progressPattern = regexp.MustCompile(`(?s)starting after epoch (\d+).*?\nepoch \d+: loss`)

// awaitTraining waits until the job has resumed and trained since a pod's start. It returns the epoch of its
// checkpoint.
func (c cluster) awaitTraining(since pod) int {
	start := since.Status.StartTime
	var match []string
	c.await("the job to train", time.Until(start.Add(maxResumeTime)), func() bool {
		path := podsPath + "/" + c.findPod(0).Metadata.Name + "/log?sinceTime=" + start.UTC().Format(time.RFC3339)
		match = progressPattern.FindStringSubmatch(c.request(http.MethodGet, path, ""))
		return match != nil
	})
	epoch, _ := strconv.Atoi(match[1]) // the pattern has checked it
	return epoch
}

func (c cluster) awaitReplacement(rank int, old pod) (p pod) {
	c.await("a new pod", hangTimeout, func() bool {
		p = c.findPod(rank)
		return p.Status.StartTime.After(old.Status.StartTime)
	})
	return p
}

func TestExampleSurvivesPreemption(t *testing.T) {
	c, example := startCluster(t)
	evictions, err := strconv.Atoi(cmp.Or(os.Getenv("BENCHFS_TEST_EVICTIONS"), "10"))
	c.must(err)
	c.run("kubectl-test", "create", "secret", "generic", "train", "--from-literal=secret="+rand.Text())
	c.run("kubectl-test", "apply", "-f", sourceRoot+"examples/kubernetes/job.yaml")
	var pods [ranks]pod
	for rank := range pods {
		pods[rank] = c.awaitReplacement(rank, pod{})
	}
	resumed := c.awaitTraining(pods[0])

	// The ranks take turns. After the first eviction, an ordinary rank vanishes, and then rank 0.
	for i := range evictions + 2 {
		rank := (i + 1) % ranks
		fault := "evicted"
		least := resumed + 1 // an evicted job saves the epoch that it has printed
		if i == 1 || i == 2 {
			fault = "vanished"
			least = resumed
			c.vanish(pods[rank])
		} else {
			c.evict(pods[rank])
		}
		struck := time.Now()
		pods[rank] = c.awaitReplacement(rank, pods[rank])
		resumed = c.awaitTraining(pods[rank])
		start := pods[rank].Status.StartTime
		t.Logf("summary: rank %d %s, replaced after %.0f s, training %.0f s later from epoch %d",
			rank, fault, start.Sub(struck).Seconds(), time.Since(start).Seconds(), resumed)
		if resumed < least {
			t.Errorf("resumed after epoch %d, want at least %d\n%s", resumed, least, c.describePods())
		}
		for rank, p := range pods {
			if c.findPod(rank).Metadata != p.Metadata {
				t.Fatalf("the pod of rank %d has ended too\n%s", rank, c.describePods())
			}
			scratch := "/var/lib/kubelet/pods/" + p.Metadata.UID + "/volumes/kubernetes.io~empty-dir/scratch"
			if dirs, _ := filepath.Glob(scratch + "/benchfs-*/rank*"); len(dirs) != 1 {
				t.Errorf("rank %d has these scratch directories: %q", rank, dirs)
			}
		}
	}

	c.await("the Job to complete", hangTimeout, func() bool {
		var job struct{ Status struct{ Succeeded int } }
		c.decode("/apis/batch/v1/namespaces/default/jobs/train", &job)
		return job.Status.Succeeded == ranks
	})
	example.CheckWeights(c.readLog(pods[0].Metadata.Name), ranks, epochs)
}
