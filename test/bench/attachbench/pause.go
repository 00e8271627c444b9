package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// The kinds of writers.
const (
	light      = "light"
	saturating = "saturating"
)

const (
	lightSleep = 100 * time.Millisecond // lets 50 mounts run on two cores without saturating them
	slowStep   = 10 * time.Millisecond  // far more than a step takes that the mount only buffers
	minWriting = 15 * time.Second
	minStates  = 3 // that must reach the destination while the writers run
)

// writerReport is what a writer has seen.
type writerReport struct {
	Steps   int
	Longest time.Duration // step
	Slow    time.Duration // the sum of the steps that took over slowStep
	Elapsed time.Duration
}

// runWriter writes in the working directory until $HOME/stop exists, and prints a [writerReport]. Its argument is the
// kind of writer.
func runWriter(args []string) error {
	const blocks = 64
	block := bytes.Repeat([]byte{1}, mib)
	if args[0] == light {
		block = block[:4096]
	}

	logFile := must(os.OpenFile("log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644))
	dataFile := must(os.Create("data"))
	stop := filepath.Join(os.Getenv("HOME"), "stop")

	var r writerReport
	start := time.Now()
	for !exists(stop) {
		// A snapshot recalls the delegations of files and of directories, so each step needs both kinds.
		stepStart := time.Now()
		must(fmt.Fprintln(logFile, r.Steps))
		must(dataFile.WriteAt(block, int64(r.Steps%blocks*len(block))))
		check(os.WriteFile("step.tmp", fmt.Append(nil, r.Steps), 0o644))
		check(os.Rename("step.tmp", "step"))
		took := time.Since(stepStart)

		r.Steps++
		r.Longest = max(r.Longest, took)
		if took > slowStep {
			r.Slow += took
		}
		if args[0] == light {
			time.Sleep(lightSleep)
		}
	}

	r.Elapsed = time.Since(start)
	return errors.Join(logFile.Close(), dataFile.Close(), json.NewEncoder(os.Stdout).Encode(r))
}

func exists(name string) bool {
	_, err := os.Stat(name)
	return err == nil
}

// writers is a workload with one writer, and one directory, for each mount.
type writers struct {
	kind   string
	mounts int
}

func (w writers) measurePauses() {
	fmt.Printf("\nPauses of %s writers on %d mounts; the target on %d is at most 0.5 s, and 2%% of the time\n",
		w.kind, w.mounts, ranks)
	fmt.Printf("%-16s %9s %16s %22s\n",
		"worst writer", "steps/s", "longest step, s", fmt.Sprint("in steps over ", slowStep))

	j := startWritingJob("")
	w.run(j, "without a drain", func() bool { return true })
	j.close()

	flags := drained
	if *interval > 0 {
		flags += " --drain-interval " + interval.String()
	}
	j = startWritingJob(flags)
	defer j.close()
	states := map[string]bool{}
	elapsed := w.run(j, "with a drain", func() bool {
		if step, err := os.ReadFile(j.destination() + "/0/step"); err == nil {
			states[string(step)] = true
		}
		return len(states) >= minStates
	})
	if len(must(filepath.Glob(j.destination()+"/*/step"))) != w.mounts {
		j.fail("some writers are missing at the destination")
	}

	// The sum includes the snapshots before and after the writers' run, so the share is an upper bound.
	j.awaitMetrics()
	fmt.Printf("%d states arrived in %.0f s. The drain reports a longest pause of %.3f s, and %.2f%% of the time.\n",
		len(states), elapsed.Seconds(), j.query("max(benchfs_job_drain_max_pause_seconds)"),
		100*j.query("max(benchfs_job_drain_paused_seconds_total)")/elapsed.Seconds())
}

// run lets the writers work for minWriting and until isDone, prints their row, and returns how long they ran.
func (w writers) run(j *job, label string, isDone func() bool) time.Duration {
	dirs := make([]string, w.mounts)
	for i := range dirs {
		mount := "$TMPDIR/fs"
		if i >= ranks {
			mount = fmt.Sprint(mount, i)
			j.run(i%ranks, fmt.Sprintf("mkdir %s && %s benchfs mount %[1]s", mount, inJob))
		}
		dirs[i] = fmt.Sprint(mount, "/out/", i)
	}
	for i, dir := range dirs {
		j.run(i%ranks, "mkdir "+dir)
	}

	reports := make([]writerReport, w.mounts)
	start := time.Now()
	var running sync.WaitGroup
	for i, dir := range dirs {
		running.Go(func() {
			out := j.run(i%ranks, fmt.Sprintln("cd", dir, "&&", j.site.Self(), "write", w.kind))
			check(json.Unmarshal([]byte(out), &reports[i]))
		})
	}
	j.await("the destination to advance", func() bool { return isDone() && time.Since(start) >= minWriting })
	elapsed := time.Since(start)
	check(os.WriteFile(j.site.Home+"/stop", nil, 0o644))
	running.Wait()

	steps := reports[0].Steps
	var longest, share float64
	for _, r := range reports {
		steps = min(steps, r.Steps)
		longest = max(longest, r.Longest.Seconds())
		share = max(share, r.Slow.Seconds()/r.Elapsed.Seconds())
	}
	fmt.Printf("%-16s %9.1f %16.3f %21.2f%%\n", label, float64(steps)/elapsed.Seconds(), longest, 100*share)
	return elapsed
}
