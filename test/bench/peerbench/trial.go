package main

import (
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bytesize"
)

// nobody is the user and group ID of the workloads. Root would skip permission checks.
const nobody = 65534

// benchmark is what all trials share.
type benchmark struct {
	options
	dir  string // removed by the sandbox
	user shell  // runs workloads, in the directory with their input
}

func newBenchmark(o options) (*benchmark, error) {
	b := &benchmark{options: o, dir: os.TempDir()}
	home := filepath.Join(b.dir, "home")
	b.user = shell{
		dir: home, user: &syscall.Credential{Uid: nobody, Gid: nobody}, timeout: o.timeout,
		env: []string{"HOME=" + home, "TMPDIR=" + home},
	}
	// The user may have no access to the directory of this program.
	script := fmt.Sprintf(`install -d -o %d home; cp /proc/%d/exe home/peerbench`, nobody, os.Getpid())
	_, err := shell{dir: b.dir}.run(script)
	return b, err
}

// prepareInput creates the workload's input files, and checks that its data will fit on the disk.
func (b *benchmark) prepareInput(w workload) error {
	var disk unix.Statfs_t
	if err := unix.Statfs(b.dir, &disk); err != nil {
		return err
	}
	// Three replicas, and MooseFS rounds files up to 64 KiB.
	if need := uint64(w.bytes) * 9 / 2; disk.Bavail*uint64(disk.Bsize) < need {
		return fmt.Errorf("needs %s of free space: set TMPDIR or lower -scale", bytesize.Format(int64(need)))
	}
	if w.input == nil {
		return nil
	}
	return w.input(b)
}

// trial is one run of a workload on a system, with new servers and an empty file system.
type trial struct {
	*benchmark
	system   system
	workload workload
}

// deployment is the servers and mounts of a trial.
type deployment interface {
	start() error
	// run runs a script of a step on the first host and returns its output.
	run(script string) (string, error)
	emptyCaches() error
	readCounters() (counters, error)
	readUsage() (usage, error)
	// verify fails unless the system has run in the configuration that its name states.
	verify() error
	readLog() []byte
	// stop may also follow a failed start.
	stop() error
}

// wants reports whether the step is a requested row that applies to this system.
func (t *trial) wants(s step) bool {
	switch {
	case !t.options.wants(s), t.system.onlyReal && s.program == nil:
		return false
	case t.system.name == "local":
		return true
	case t.workload.onlyLocal, t.system.bin != "" && !t.baselineRows.MatchString(s.row):
		return false
	case strings.HasPrefix(s.row, probePrefix):
		return isBenchFS(t.system.name) && t.system.replicas == 1
	}
	return true
}

// needs reports whether the step is wanted, or one that is depends on it.
func (t *trial) needs(s step) bool {
	return t.wants(s) || s.isRequired() && slices.ContainsFunc(t.workload.steps, func(other step) bool {
		return t.wants(other) && other.dependsOn(s.group)
	})
}

func (s step) dependsOn(group string) bool { return group == "" || group == s.group }

// record runs the trial and adds its outcome to the report. It returns an error only if it cannot clean up.
func (t *trial) record(r *report) error {
	d := t.suite.deploy(t)
	samples, err := t.runSteps(d)
	if err != nil {
		log.Printf("  FAILED: %v\nEnd of the daemons' log:\n%s", err, tail(string(d.readLog())))
	}
	r.addTrial(t, samples, err)
	return errors.Join(d.stop(), t.syncDisk())
}

// runSteps returns the samples by row, up to the first failure in each group. If a required step fails, it
// returns none of that group, because the earlier steps may have written wrong data.
func (t *trial) runSteps(d deployment) (map[string]sample, error) {
	if err := d.start(); err != nil {
		return nil, fmt.Errorf("start: %w", err)
	}
	samples := map[string]sample{}
	var failedGroups []string
	var stepErr error
	for _, s := range t.workload.steps {
		if !t.needs(s) || slices.ContainsFunc(failedGroups, s.dependsOn) {
			continue
		}
		result, err := t.runStep(d, s)
		if err != nil {
			stepErr = errors.Join(stepErr, err)
			failedGroups = append(failedGroups, s.group)
			for _, other := range t.workload.steps {
				if s.isRequired() && other.dependsOn(s.group) {
					delete(samples, other.row)
				}
			}
		} else if t.wants(s) {
			log.Printf("  %s: %s %s", s.row, formatValue(result.Value), s.unit)
			samples[s.row] = result
		}
	}
	if err := d.verify(); err != nil {
		return nil, errors.Join(stepErr, err)
	}
	return samples, stepErr
}

// evictCaches evicts the files below dirs from the page cache and, with -drop-caches, all else that the kernel caches.
func (b *benchmark) evictCaches(dirs ...string) error {
	err := b.syncDisk()
	if b.dropCaches {
		return errors.Join(err, os.WriteFile("/proc/sys/vm/drop_caches", []byte("3"), 0))
	}
	for _, dir := range dirs {
		err = errors.Join(err, filepath.WalkDir(dir, evictFile))
	}
	return err
}

func evictFile(path string, d fs.DirEntry, err error) error {
	if err == nil && d.Type().IsRegular() {
		err = withFD(path, func(fd int) error { return unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED) })
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil // the servers are still running
	}
	return err
}

// syncDisk writes back dirty pages, which cannot be evicted and would slow the next measurement.
func (b *benchmark) syncDisk() error { return withFD(b.dir, unix.Syncfs) }

func withFD(path string, use func(fd int) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	return use(int(f.Fd()))
}

// measure returns the costs of work, with its seconds as the value. Unless the step is wanted, it only runs work.
func (t *trial) measure(d deployment, s step, work func() error) (sample, error) {
	if !t.wants(s) {
		begin := time.Now()
		err := work()
		return sample{Value: time.Since(begin).Seconds()}, err
	}
	if s.group != "" { // it must not pay for the dirty pages of other groups
		if err := t.syncDisk(); err != nil {
			return sample{}, err
		}
	}
	// Reporting their RPCs costs the servers CPU time, so it stays outside of the two readings.
	counted, rpcErr := d.readCounters()
	before, err := d.readUsage()
	if err := errors.Join(err, rpcErr); err != nil {
		return sample{}, err
	}
	before.counters = counted
	stopProfile, err := t.startProfile(s)
	if err != nil {
		return sample{}, err
	}
	begin := time.Now()
	err = work()
	elapsed := time.Since(begin)
	if err := errors.Join(err, stopProfile()); err != nil {
		return sample{}, err
	}
	after, err := d.readUsage()
	after.counters, rpcErr = d.readCounters()
	return newSample(elapsed.Seconds(), before, after), errors.Join(err, rpcErr)
}

// runStep measures a step and then verifies its result.
func (t *trial) runStep(d deployment, s step) (sample, error) {
	if s.cold {
		if err := d.emptyCaches(); err != nil {
			return sample{}, err
		}
	}
	if s.task != nil {
		return d.(*site).runTask(s) // only the suite for a site has tasks
	}
	if s.program != nil {
		return d.(*site).runProgram(s)
	}
	if s.before != "" {
		if _, err := d.run(s.before); err != nil {
			return sample{}, err
		}
	}
	var out string
	result, err := t.measure(d, s, func() (err error) {
		out, err = d.run(s.run)
		return err
	})
	if err != nil || s.parse == nil {
		return sample{}, err
	}
	result.Value, result.Ops, err = s.parse(out, time.Duration(result.Value*float64(time.Second)))
	if err != nil {
		return sample{}, err
	} else if !(result.Value > 0 && result.Ops > 0) {
		return sample{}, fmt.Errorf("no result in the output: %s", tail(out))
	}
	if s.check != "" {
		if s.checkCold {
			if err := d.emptyCaches(); err != nil {
				return sample{}, err
			}
		}
		if _, err := d.run(fmt.Sprint("OPS=", result.Ops, "; ", s.check)); err != nil {
			return sample{}, fmt.Errorf("verify: %w", err)
		}
	}
	return result, nil
}
