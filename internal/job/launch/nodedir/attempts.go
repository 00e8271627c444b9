package nodedir

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// attemptName is the file in a node's directory that holds its attempt.
const attemptName = "attempt.json"

// attempt describes one run of a job on a host. A later run compares it with its own, to tell whether the directory
// is from the same job.
type attempt struct {
	CommandLine    string // see [control.Plan]
	Hostname, Boot string
	InitStart      uint64 // when process 1 has started; it changes with each start of a container
	RootLayer      string // see findRootLayer
	Instance       string // the value of [control.InstanceEnv]
	IsKept         bool   // the job has ended for good, and has told its user to salvage the data
}

func describeAttempt(p *control.Plan) attempt {
	// A value that cannot be read stays empty in all attempts. Nothing then shows that a container is new.
	hostname, _ := os.Hostname()
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return attempt{
		CommandLine: p.CommandLine, Hostname: hostname, Boot: string(boot),
		InitStart: process.ReadStat(1).Starttime, RootLayer: findRootLayer(), Instance: os.Getenv(control.InstanceEnv),
	}
}

// findRootLayer returns the writable layer of the root file system if that is an overlay, and otherwise "". Kubernetes
// gives a container a new one at each restart. Unlike InitStart, that also shows a restart if process 1 is the host's
// or the pod's, and tells it from a mere reboot of a host without containers.
func findRootLayer() (layer string) {
	table, _ := mounttable.Read()
	for _, e := range table {
		if e.Dir == "/" {
			_, layer, _ = strings.Cut(e.Options, "upperdir=")
			layer, _, _ = strings.Cut(layer, ",")
		}
	}
	return layer
}

// restarts reports whether a takes the place of old because a container or an instance has been restarted. No user is
// there to salvage such data, and each restart would add to it. A user who runs a line again may still want the data.
func (a attempt) restarts(old attempt) bool {
	if a.Instance != "" && a.Instance == old.Instance {
		return true
	}

	// A container that a user starts by hand looks like a restart too, so only what a kill or an interruption has
	// left is removed. The instructions for a salvage run warn of that.
	isSameJob := a.CommandLine == old.CommandLine && a.Hostname == old.Hostname
	hasNewInit := a.Boot == old.Boot && a.InitStart != old.InitStart
	hasNewRoot := a.RootLayer != old.RootLayer && a.RootLayer != "" && old.RootLayer != ""
	return isSameJob && (hasNewInit || hasNewRoot) && !old.IsKept
}

// SaveAttempt lets a later attempt of the job recognize the directory. isKept says that the job is ending for good,
// and leaves its data to be salvaged.
func (d *Dir) SaveAttempt(isKept bool) error {
	a := describeAttempt(&d.Plan)
	a.IsKept = isKept
	text, _ := json.Marshal(a) // it has only plain values
	return os.WriteFile(filepath.Join(d.Path, attemptName), text, 0o600)
}

// RemoveEarlierAttempts removes the data that this job had before its container or instance was restarted. It returns
// the directories that it has removed.
func (d *Dir) RemoveEarlierAttempts() (removed []string, err error) {
	if d.Plan.Mode != control.ModeJob {
		return nil, nil
	}
	own := describeAttempt(&d.Plan)
	for _, node := range d.listKeptNodes() {
		var old attempt
		text, _ := os.ReadFile(filepath.Join(node, attemptName)) // in doubt, the data stays
		if json.Unmarshal(text, &old) != nil || !own.restarts(old) {
			continue
		}
		job := filepath.Dir(node)
		earlier := Dir{Plan: control.Plan{Dir: job}, Path: node}
		if removeErr := earlier.Remove(); removeErr != nil {
			err = errors.Join(err, removeErr)
			continue
		}
		_ = os.Remove(job) // fails until the last of its nodes is gone
		removed = append(removed, job)
	}
	return slices.Compact(removed), err
}
