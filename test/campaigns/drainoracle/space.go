package drainoracle

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/jobfault"
	"github.com/benchfs/benchfs/test/support/rpccount"
)

const (
	// ballastPercent of each disk is taken by an undrained file. That is just enough for a drain to be short of
	// space, so it keeps releasing all that it can, and not only files that the programs have long left alone.
	ballastPercent = 74

	checkpointBytes = 2 * maxWriteBytes

	// pinnedBudget is how much data the programs keep in files that a drain cannot release, before they clean up.
	// Steps that are under way can exceed it, so it is well below the room that diskBytes leaves.
	pinnedBudget = 3 << 20
)

// diskBytes is the capacity of each host. Beside the ballast it leaves 7 MiB or more for files that are open or not
// drained.
func (p jobPlan) diskBytes() int { return (12 + 6*p.replicas) << 20 }

// countPinnedBytes returns the data in files that a drain cannot release: those that are outside the drained
// directory, open for writing, or open without a name. Zeros count as holes, which take no space.
func (h *history) countPinnedBytes() int {
	// A file can have several names and handles, so each step overrides the previous one. The first step takes all
	// files that still exist, whether through a name or through a handle.
	pinned := map[ino]bool{}
	for _, file := range h.current.list(".") {
		pinned[file] = true
	}
	for _, opened := range h.handles {
		pinned[opened.file] = true
	}

	// One name in the drained directory gives the file a copy at the destination, whatever other names it has.
	for _, file := range h.current.list(topDir) {
		delete(pinned, file)
	}

	// Even such a file stays on the disks while it is open for writing.
	for _, opened := range h.handles {
		if !opened.isReadOnly() {
			pinned[opened.file] = true
		}
	}

	total := 0
	for file := range pinned {
		for _, piece := range h.current[file].data {
			total += len(piece) - strings.Count(piece, "\x00")
		}
	}
	return total
}

// drawCleanUp closes one of the program's files, or removes an entry of sideDir.
func (p *program) drawCleanUp() []request {
	if handles := p.listHandles(); len(handles) > 0 && p.oneIn(2) {
		return []request{{Op: opClose, Handle: pick(p.rand, handles...).Handle}}
	}

	side := p.stat(sideDir)
	if len(side.children) == 0 {
		return nil
	}
	if !side.isWritable() {
		return []request{{Op: opChmod, Path: sideDir, Mode: 0o755}}
	}
	name := pick(p.rand, slices.Sorted(maps.Keys(side.children))...)
	return p.listRemovals(path.Join(sideDir, name))
}

// writeBallast runs in a task. It takes exactly size bytes on each host.
func writeBallast(size int) error {
	if err := os.Mkdir("ballast", 0o755); err != nil {
		return err
	}
	replicas := fmt.Sprint("--replicas=", numHosts)
	layout := exec.Command("benchfs", "layout", "set", replicas, "--chunk-size=4MiB", "/ballast")
	if out, err := layout.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return os.WriteFile("ballast/zeros", make([]byte, size), 0o644)
}

// scrapeCounts runs in a task, and returns the nodes' metrics under the names of the summary.
func scrapeCounts() (map[string]int, error) {
	nodes, err := rpccount.FindJob()
	if err != nil {
		return nil, err
	}
	stubs, stubsErr := nodes.ScrapeCounter("benchfs_metaserver_stubs_total", "event")
	refused, err := nodes.ScrapeCounter("benchfs_chunkserver_refused_credits_total", "")
	return map[string]int{
		lazyRestores: int(stubs["imported"]),
		releases:     int(stubs["released"]),
		fetches:      int(stubs["fetched"]),
		spaceWaits:   int(refused[""]),
	}, errors.Join(stubsErr, err)
}

// callCommand sends a request of the harness to the job's command. It is for the time before the faults.
func (j *job) callCommand(r request) reply {
	var result reply
	var err error
	if !j.await(string(r.Op), j.watch(func() { result, err = j.tasks[j.launcher].call(r) })) {
		return reply{}
	}
	if err != nil && j.crash == "" {
		j.report(needlessFailure, "%s: %v", r.Op, err)
	}
	return result
}

func (j *job) addBallast() {
	j.hasBallast = true
	j.callCommand(request{Op: opBallast, Size: j.diskBytes() * ballastPercent / 100})
}

// countReleases precedes the faults, which destroy the nodes' counters.
func (j *job) countReleases() {
	counts := j.callCommand(request{Op: opCount}).Counts
	for what, n := range counts {
		j.counts.add(what, n)
	}
	if j.overflow != overflowBeforeFaults || len(j.findings) > 0 {
		return
	}

	j.checkErrors()
	for _, what := range []string{releases, fetches, spaceWaits} {
		if counts[what] == 0 {
			j.report(notExercised, "there were no %s", what)
		}
	}
}

// runOverflow overfills the disks while the other programs rest.
func (j *job) runOverflow() error {
	if !j.finishSteps() {
		return nil
	}
	defer j.startPrograms()

	// On a busy machine the drain can be as fast as the writer, so it is paused until that has had to wait.
	pause := jobfault.Kind{Action: jobfault.Pause, Role: hosts.Coordinator}
	resume, err := pause.Strike(j.site, j.launcher, j.launcher)
	if err != nil {
		return err
	}
	hasEnded := j.startOverflow(j.alive)
	j.await("a writer to run out of space", func() bool {
		return hasEnded() || j.work.isStill() && j.callCommand(request{Op: opCount}).Counts[spaceWaits] > 0
	})
	if err := resume(); err != nil {
		return err
	}
	j.await("checkpoints that exceed the disks", hasEnded)

	// After this round, the copies of the checkpoints are no longer where they were.
	j.awaitDrain()
	j.readHandles()
	return nil
}

// isStill reports whether no call has begun lately. The time only saves scrapes.
func (w *workload) isStill() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Duration(now()-w.calls[len(w.calls)-1].begin) > 200*time.Millisecond
}

// startOverflow starts a program whose only step is drawOverflow, and returns a condition that holds once it has ended.
func (j *job) startOverflow(ctx context.Context) func() bool {
	p := &program{workload: j.work, rand: j.newRand(), host: j.rand.IntN(numHosts), rank: maxRanks}
	freeBytes := j.diskBytes() * (100 - ballastPercent) / 100 * numHosts / j.replicas

	j.programs.Add(1)
	return j.watch(func() {
		defer j.programs.Done()
		for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
			p.mu.Lock()
			step := p.drawOverflow(freeBytes * 4 / 3 / checkpointBytes)
			held := p.tryClaim(p.host, step)
			p.mu.Unlock()
			if held != nil {
				p.performClaimed(held, step)
				return
			}
		}
	})
}

// drawOverflow writes more checkpoints than fit. It then uses the first ones, which must have been released, in each
// way that fetches a file or endangers its copy, and leaves them open for readHandles.
func (p *program) drawOverflow(checkpoints int) (step []request) {
	dir := p.makeTemporaryName(topDir)
	outside := p.makeTemporaryName(sideDir)
	if p.failed[p.host] || p.stat(dir).mode != 0 {
		return nil
	}
	for _, parent := range []string{topDir, sideDir} {
		if !p.stat(parent).isWritable() {
			step = append(step, request{Op: opChmod, Path: parent, Mode: 0o755})
		}
	}
	step = append(step, request{Op: opMkdir, Path: dir, Mode: 0o755})

	name := func(i int) string { return fmt.Sprint(dir, "/", i) }
	modify := func(i, flags int, changes ...request) {
		open, _ := p.drawOpen(name(i), flags) // the directory does not exist yet
		step = append(step, open)
		for _, r := range append(changes, request{Op: opClose}) {
			r.Handle = open.Handle
			step = append(step, r)
		}
	}
	write := func(off, size int) request { return request{Op: opWrite, Off: off, Data: p.drawData(size)} }

	// The small ones stay. They are alike in size and mtime, by which alone a directory tells versions apart.
	const small, smallBytes = 10, chunkBytes + 100
	for i := range small {
		modify(i, unix.O_WRONLY, write(0, smallBytes))
		step = append(step, request{Op: opSetMtime, Path: name(i)}, p.openReader(name(i)))
	}
	for i := range checkpoints {
		modify(small+i, unix.O_WRONLY, write(0, maxWriteBytes), write(maxWriteBytes, maxWriteBytes))
	}

	modify(0, unix.O_WRONLY|unix.O_APPEND, request{Op: opAppend, Data: p.drawData(100)})
	modify(1, unix.O_WRONLY, write(100, 100))
	modify(2, unix.O_WRONLY, request{Op: opTruncate, Size: 100})
	modify(3, unix.O_WRONLY|unix.O_TRUNC, write(chunkBytes, 100))
	step = append(step,
		request{Op: opExchange, Path: name(4), To: name(5)},
		request{Op: opUnlink, Path: name(6)},
		request{Op: opRename, Path: name(7), To: outside},
		request{Op: opChmod, Path: name(8)},
		request{Op: opLink, Path: name(9), To: dir + "/link"},
		request{Op: opUnlink, Path: name(9)},
	)

	// The others would make all later samples slow.
	for i := range checkpoints {
		step = append(step, request{Op: opUnlink, Path: name(small + i)})
	}
	return step
}

// isResident reports whether the nodes surely have the data of a drained file, so that an edit of its copy destroys
// nothing. The programs must have stopped.
func (j *job) isResident(stored string) bool {
	file := j.work.current.lookup(path.Join(topDir, decodeName(stored)))
	written := j.work.current[file].written
	for _, opened := range j.work.handles {
		if opened.file == file && !opened.isReadOnly() && opened.begin <= written {
			return true
		}
	}
	return written != 0 && !j.hasBallast
}
