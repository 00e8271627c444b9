package drainoracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/jobfault"
)

// These values keep a job to a few seconds of CPU time.
const (
	halfSteps      = 30 // before the pause, and about as many after the faults
	drainInterval  = 200 * time.Millisecond
	sampleInterval = 250 * time.Millisecond
	// stallTimeout is how long the plan waits for programs or a drain that a fault may have stalled.
	stallTimeout = 4 * time.Second
)

// job is one 'benchfs run'. Unless noted, its methods run on the runner's goroutine, which alone uses the destination.
type job struct {
	*runner
	jobPlan
	dir         string // the mount point
	coordinator *hosts.Command
	tasks       [numHosts]*task // that of the launcher is the job's command
	clusterEnv  string

	alive      context.Context // ends with the coordinator or the command
	markDead   context.CancelFunc
	background sync.WaitGroup // ends once the hosts are reset
	repairs    errgroup.Group

	work         *workload // its mutex also guards evidence.promises and failedWaits
	programs     sync.WaitGroup
	running      context.Context    // ends with stopPrograms
	stopPrograms context.CancelFunc // after their current steps
	hurryUntil   atomic.Int64       // the number of steps that the plan waits for
	failedWaits  []interval

	latest       sample  // of the destination
	advances     int     // how often that has changed
	sampleErrors []error // since the last sample that has succeeded
	nextSample   time.Time
	struck       bool // a fault that is not harmless has been delivered

	hasBallast bool
	reader     reader
}

// runJob leaves no process behind.
func (r *runner) runJob(p jobPlan) (err error) {
	j := &job{runner: r, jobPlan: p, dir: r.site.Temp + "/fs", stopPrograms: func() {}}
	j.alive, j.markDead = context.WithCancel(context.Background())
	defer func() { err = errors.Join(err, j.cleanUp()) }()

	// The reader also watches the last round, which follows the end of j.alive.
	j.reader.destination = r.destination
	reading, stopReading := context.WithCancel(context.Background())
	defer stopReading()

	logged := len(r.readLog())
	launched := now()
	if err := j.launch(); err != nil {
		return err
	}
	restored, ok := j.checkRestore()
	if len(j.findings) > 0 || ok && j.ending == onlyRestore {
		return nil
	}

	j.counts.add("seeds", 1)
	j.counts.add("seeds on "+j.storage.Name, 1)
	if !ok {
		// The previous history continues, but as in checkRestore, this job may have stored markers for bare prefixes.
		j.evidence.adoptedFrom = cmp.Or(j.evidence.adoptedFrom, launched)
		if status := j.awaitStatus(); status != statusKilled || j.crash == "" {
			j.report(needlessFailure, "the job did not start: status %d", status)
		}
		j.counts.add("end: killed at a failpoint before the programs", 1)
		return nil
	}

	if notice := j.storage.Limits.DescribeForDrain(); !strings.Contains(j.readLog()[logged:], notice) {
		j.report(wrongAttributes, "the job did not say: %s", notice)
	}

	j.startHistory(restored)
	j.background.Go(func() { j.reader.run(reading) })
	if j.startsFull {
		j.addBallast()
	}
	j.startPrograms()
	j.awaitSteps(halfSteps)
	j.awaitAdvance()
	if err := j.runPause(); err != nil || len(j.findings) > 0 {
		return err
	}

	if !j.startsFull {
		j.addBallast()
	}

	if j.overflow == overflowBeforeFaults {
		if err := j.runOverflow(); err != nil {
			return err
		}
	}

	// A drain makes few rounds for busy programs, so it releases little without a request.
	if j.waits {
		j.awaitDrain()
		j.awaitSteps(halfSteps)
	}
	j.countReleases()
	if j.overflow == overflowBesideFaults {
		j.startOverflow(j.running)
	}

	for _, f := range j.faults {
		j.awaitSteps(j.rand.IntN(halfSteps / 2))
		if err := j.inject(f); err != nil {
			return err
		}
	}
	if j.ending != kill || j.rand.IntN(3) > 0 {
		if err := j.awaitRepairs(); err != nil {
			return err
		}
	}

	j.awaitSteps(halfSteps / 2)
	if j.waits {
		j.awaitAdvance()
	}
	j.readHandles()
	j.awaitSteps(j.rand.IntN(halfSteps / 2))
	j.end()
	return nil
}

// launch starts the job and a task on each host. It returns early if the job dies.
func (j *job) launch() error {
	for i := range numHosts {
		host := (j.launcher + i) % numHosts
		socket := fmt.Sprint(j.site.Home, "/task", host)
		listener, err := net.Listen("unix", socket)
		if err != nil {
			return err
		}
		defer listener.Close()
		if err := os.Chmod(socket, 0o666); err != nil {
			return err
		}

		command := fmt.Sprint(j.site.Self(), " workload ", socket, " ", j.dir)
		if host == j.launcher {
			err = j.startCoordinator(command)
		} else {
			_, err = j.site.Hosts[host].Start("exec " + command + " 2>>" + logFile)
		}
		if err != nil {
			return err
		}

		ctx, cancel := context.WithTimeout(j.alive, hangTimeout)
		context.AfterFunc(ctx, func() { _ = listener.Close() })
		conn, err := listener.Accept()
		cancel()
		if err != nil {
			j.markDead()
			return nil
		}

		// As under mpirun, the other tasks end with the command.
		t := newTask(conn)
		j.tasks[host] = t
		context.AfterFunc(j.alive, func() { _ = conn.Close() })
		j.background.Go(func() {
			t.receive()
			if host == j.launcher {
				j.markDead()
			}
		})
	}
	return nil
}

func (j *job) startCoordinator(command string) (err error) {
	failpoints := j.crash
	if j.skew != 0 {
		failpoints += fmt.Sprintf(";node.clock=%d*off->shift(%v)", j.rand.IntN(200), j.skew)
		j.counts.add("fault: clock skew", 1)
	}
	env := fmt.Sprintf("BENCHFS_METRICS_STORE=false BENCHFS_METRICS_PUSH_INTERVAL=0s BENCHFS_STORAGE_CHUNK_SIZE=%d "+
		"BENCHFS_STORAGE_MAX_STORAGE_GB=%f BENCHFS_FAILPOINTS='%s'",
		chunkBytes, float64(j.diskBytes())/(1<<30), strings.TrimPrefix(failpoints, ";"))

	args := fmt.Sprintf("run --hosts h1,h2,h3 --scratch $SCRATCH --mount %s --replicas %d --drain %s:/%s "+
		"--drain-interval %v", j.dir, j.replicas, j.location, topDir, drainInterval)
	if j.isSlow && !j.isLarge {
		args += " --drain-limit 1M"
	}
	if j.losesHost() {
		args += " --outage-timeout 10s"
	}

	j.coordinator, err = j.start(j.launcher, env, args+" -- "+command)
	if err != nil {
		return err
	}
	j.background.Go(func() {
		_, _ = j.coordinator.Wait(context.Background())
		j.markDead()
	})
	return nil
}

// checkRestore closes the previous job's history with what this job has found, and returns that.
func (j *job) checkRestore() (_ tree, ok bool) {
	found, ok := j.compareMount("at the start of the next job")
	if !ok {
		return nil, false
	}

	// This job's first round may have stored markers for bare prefixes already. Their attributes are this job's, so
	// they were compared with its mount above, and the previous history cannot know them.
	last := &j.evidence.samples[len(j.evidence.samples)-1]
	last.tree = maps.Clone(last.tree)
	for name, e := range last.tree {
		e.Adopted = isDir(e.Mode)

		// Such a server shows no attributes, but the restore must have the right ones.
		if isDir(e.Mode) && j.storage.LosesMarkers {
			e.Mode = found[name].Mode
			e.Mtime = found[name].Mtime
			e.Bare = false
		}
		last.tree[name] = e
	}

	j.checkSamples()
	j.counts.add("names restored", len(found)-1)
	return found, true
}

func (j *job) startHistory(found tree) {
	cluster, _ := j.tasks[j.launcher].call(request{Op: opGetenv}) // if the task has died, so has the job
	j.clusterEnv = cluster.Env

	j.evidence = &evidence{seed: j.seed, history: newHistory(found), early: max(0, -j.skew), late: max(0, j.skew)}
	j.evidence.storage = j.storage
	j.work = &workload{history: j.evidence.history, names: oddNames}
	if !j.storage.IsS3 {
		j.work.names = slices.Concat(oddNames, rawNames)
	}
	j.work.execute = func(host int, r request) (string, error) {
		result, err := j.tasks[host].call(r)
		if r.Op == opRead && err == nil {
			j.counts.add(readsChecked, 1)
		}
		return result.Data, err
	}
	_ = j.work.perform(j.launcher, request{Op: opMkdir, Path: sideDir, Mode: 0o755}) // the history has the error
}

// compareMount checks that a mount shows exactly what the destination holds, and returns that. It flushes all
// write-back, so it is only for moments at which there should be none.
func (j *job) compareMount(when string) (_ tree, ok bool) {
	if !j.await("a destination without a commit record", func() bool { return j.sampleLive(when) }) {
		return nil, false
	}

	// A mount may show the mtime of a directory that others have changed up to a second late.
	reader := j.tasks[j.rand.IntN(numHosts)]
	diffs := ""
	for _, delay := range []time.Duration{0, 1100 * time.Millisecond} {
		time.Sleep(delay)
		mounted, err := reader.call(request{Op: opReadTree, Path: topDir})
		if err != nil {
			if j.alive.Err() == nil {
				j.report(needlessFailure, "%s: %v", when, err)
			}
			return nil, false
		}

		mounted.Tree.complete(j.latest.tree)
		diffs = diffTrees(j.latest.tree, mounted.Tree, j.storage)
		if diffs == "" {
			return mounted.Tree, true
		}
	}

	j.report(unlikeMount, "%s, in the destination:%s", when, diffs)
	return nil, false
}

// sampleLive takes a sample, unless a round interferes.
func (j *job) sampleLive(when string) bool {
	begin := now()
	stored, err := readLive(j.destination)

	// On a starved machine, reading large files can take longer than a round, so that no sample ever succeeds. The
	// drain is then advancing, and not stalled.
	if errors.Is(err, errAdvanced) {
		j.advances++
	}
	if err != nil {
		j.sampleErrors = append(j.sampleErrors, err)
		return false
	}
	j.sampleErrors = nil

	j.reader.stored.Store(&stored)
	previous := j.latest
	j.latest = sample{when, decode(stored), interval{begin, now()}}
	j.latest.tree.shareData(previous.tree)
	if previous.tree != nil && !maps.Equal(previous.tree, j.latest.tree) {
		j.advances++
		j.counts.add(roundsSeen, 1)
	}
	j.evidence.samples = append(j.evidence.samples, j.latest)
	return true
}

// await samples the destination until a condition holds or the job dies. A timeout is a violation, unless a fault
// explains it.
func (j *job) await(what string, condition func() bool) bool {
	timeout := hangTimeout
	if j.struck {
		timeout = stallTimeout
	}

	for start := time.Now(); j.alive.Err() == nil && len(j.findings) == 0; time.Sleep(25 * time.Millisecond) {
		if condition() {
			return true
		}
		if time.Since(start) > timeout {
			if !j.struck {
				j.report(stalled, "waited %v for %s; failed samples: %v", timeout, what, j.sampleErrors)
			}
			break
		}

		// Samples of many checkpoints would otherwise starve the programs, which share this process.
		if begin := time.Now(); j.work != nil && begin.After(j.nextSample) {
			j.sampleLive("while the job runs")
			j.nextSample = time.Now().Add(min(sampleInterval+10*time.Since(begin), stallTimeout))
		}
	}
	return false
}

func (j *job) awaitSteps(n int) {
	target := j.work.countSteps() + n
	j.hurryUntil.Store(int64(target))
	j.await("the programs", func() bool { return j.work.countSteps() >= target })
}

// awaitAdvance waits for a round, while the programs never leave the directory alone.
func (j *job) awaitAdvance() {
	j.await("a round beside busy programs", func() bool { return j.advances > 0 })
	j.advances = 0
}

func (j *job) newRand() *rand.Rand { return rand.New(rand.NewPCG(j.rand.Uint64(), 0)) }

func drawDelay(r *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(limit)))
}

func (j *job) startPrograms() {
	ctx, cancel := context.WithCancel(j.alive)
	j.running = ctx
	j.stopPrograms = cancel

	count := numHosts
	if j.isSerial {
		count = 1
	}
	for host := range count {
		var ranks []*program
		for rank := range j.ranks {
			ranks = append(ranks, &program{
				workload: j.work, rand: j.newRand(), isSerial: j.isSerial, isLarge: j.isLarge,
				host: host, rank: rank, dir: topDir,
			})
		}
		j.programs.Go(func() {
			// Bursts fill the mounts' queues. While the plan waits for something else, they are rarer, or a slow
			// machine would get ever more to do.
			for ctx.Err() == nil {
				// The ranks begin their steps together. At this pace, they would otherwise seldom overlap.
				var steps sync.WaitGroup
				for _, p := range ranks {
					steps.Go(p.runStep)
				}
				steps.Wait()

				p := ranks[0]
				gap := 60 * time.Millisecond
				if int64(p.countSteps()) > j.hurryUntil.Load() {
					gap *= 10
				}
				if p.rand.IntN(3) < j.ranks {
					backoff.Sleep(ctx, drawDelay(p.rand, gap*time.Duration(count)))
				}
			}
		})
	}

	if j.waits {
		r := j.newRand()
		j.programs.Go(func() {
			for limit := 300 * time.Millisecond; ctx.Err() == nil; limit += 200 * time.Millisecond {
				backoff.Sleep(ctx, drawDelay(r, limit))
				j.waitForDrain(ctx, r.IntN(numHosts))
			}
		})
	}
}

// finishSteps stops the programs, and reports whether they have finished their steps.
func (j *job) finishSteps() bool {
	j.stopPrograms()
	return j.await("the programs to stop", j.watch(j.programs.Wait))
}

// readHandles checks the files that the programs keep open for reading, many of which have no drained name any more.
func (j *job) readHandles() {
	j.programs.Add(1)
	j.await("reads of the open files", j.watch(func() {
		defer j.programs.Done()
		j.work.readHandles()
	}))
}

// watch calls f in the background, and returns a condition that holds once it has returned.
func (j *job) watch(f func()) func() bool {
	var done atomic.Bool
	j.background.Go(func() {
		f()
		done.Store(true)
	})
	return done.Load
}

// waitForDrain runs 'benchfs drain wait', and records its promise. It may be called concurrently.
func (j *job) waitForDrain(ctx context.Context, host int) bool {
	if ctx.Err() != nil {
		return false
	}
	begin := now()
	status, err := j.runCommand(ctx, host, j.clusterEnv, "drain wait")
	if ctx.Err() != nil {
		return false
	}
	j.note("drain wait on h%d, since %s: status %d, error %v", host+1, formatTime(begin), status, err)

	j.work.mu.Lock()
	defer j.work.mu.Unlock()
	if err != nil || status != 0 {
		j.failedWaits = append(j.failedWaits, interval{begin, now()})
		return false
	}
	j.evidence.promises = append(j.evidence.promises, promise{from: now(), covers: begin})
	j.counts.add("promises of drain wait", 1)
	return true
}

// awaitDrain runs 'benchfs drain wait' on any host, and samples the destination meanwhile.
func (j *job) awaitDrain() {
	host := j.rand.IntN(numHosts)
	j.await("drain wait", j.watch(func() { j.waitForDrain(j.alive, host) }))
}

func (j *job) runPause() error {
	if j.pause == noPause || !j.finishSteps() {
		return nil
	}
	defer j.startPrograms()

	if j.pause == pauseToIdle {
		if !j.await("the drain to catch up with idle programs", j.isCaughtUp) {
			return nil
		}
		j.counts.add("catch-ups without drain wait", 1)
	}
	if !j.waitForDrain(j.alive, j.rand.IntN(numHosts)) {
		return nil
	}
	j.readHandles()
	if _, ok := j.compareMount("after drain wait"); !ok {
		return nil
	}

	if err := j.editDestination(j.isResident); err != nil {
		return err
	}
	j.latest.tree = nil // an edit is not a round
	j.advances = 0
	j.sampleLive("after the owner's edits")
	return nil
}

// isCaughtUp reports whether the destination has the names and bytes of the programs, which must have stopped.
func (j *job) isCaughtUp() bool {
	s := j.work.current
	return len(j.evidence.prepare(j.latest).diffContents(s, s.list(topDir), 1)) == 0
}

func (j *job) inject(f fault) error {
	if j.alive.Err() != nil {
		return nil
	}
	if leaders := j.listLeaders(); f.atLeader && len(leaders) > 0 {
		f.host = leaders[len(leaders)-1]
	}

	begin := now()
	undo, err := f.Strike(j.site, j.launcher, f.host)
	if errors.Is(err, jobfault.ErrNoVictim) {
		return nil
	} else if err != nil {
		return fmt.Errorf("%v: %w", f, err)
	}
	j.note("fault: %v", f)
	j.counts.add("fault: "+f.Kind.String(), 1)
	if !f.allowsFinalState() {
		j.evidence.lossyFrom = cmp.Or(j.evidence.lossyFrom, begin)
	}
	if !f.isHarmless() && (f.Action == jobfault.Pause || f.Action == jobfault.Unplug) {
		j.evidence.outages = append(j.evidence.outages, outage{f.host, interval{begin, begin + int64(f.duration)}})
	}
	j.struck = j.struck || !f.isHarmless()
	j.advances = 0

	if f.duration > 0 {
		j.repairs.Go(func() error {
			backoff.Sleep(j.alive, f.duration)
			return undo()
		})
	}
	return nil
}

func (j *job) awaitRepairs() error {
	j.await("the end of the faults", j.watch(func() { _ = j.repairs.Wait() }))
	return j.repairs.Wait()
}

// daemonLog is relative to a node's directory.
const daemonLog = "data/benchfsd.log"

var leaderPattern = regexp.MustCompile(`became metadata leader.*"term": ?(\d+)`)

// listLeaders returns the host of each metadata leader so far, in order.
func (j *job) listLeaders() (leaders []int) {
	byTerm := map[int]int{}
	for host := range numHosts {
		for _, m := range leaderPattern.FindAllStringSubmatch(j.readNodeLog(host, daemonLog), -1) {
			term, _ := strconv.Atoi(m[1]) // the pattern has checked it
			byTerm[term] = host
		}
	}
	for _, term := range slices.Sorted(maps.Keys(byTerm)) {
		leaders = append(leaders, byTerm[term])
	}
	return leaders
}

func (j *job) readNodeLog(host int, name string) string {
	paths, _ := filepath.Glob(j.site.Hosts[host].Scratch.Dir + "/*/*/" + name) // the pattern is valid
	if len(paths) == 0 {
		return ""
	}
	return readFile(paths[0])
}

var problemPattern = regexp.MustCompile(`(?im)^.*\b(warn|error|panic)\b.*$`)

// noteProblems copies the nodes' last warnings, which the end of the job removes.
func (j *job) noteProblems() {
	for host := range numHosts {
		for _, name := range []string{daemonLog, "mount.log"} {
			lines := problemPattern.FindAllString(j.readNodeLog(host, name), -1)
			for _, line := range lines[max(0, len(lines)-6):] {
				fmt.Fprintf(j.log, "h%d %s: %s\n", host+1, name, line)
			}
		}
	}
}

// end ends the job as planned, and records what it has promised by the way in which it ended.
func (j *job) end() {
	j.counts.add(failovers, max(0, len(j.listLeaders())-1))
	j.noteProblems()
	if j.ending == killAfterWait {
		j.awaitDrain()
	}
	isOrderly := (j.ending == succeed || j.ending == fail || j.ending == killInLastRound) && j.finishSteps()

	// Errors count only if nothing can have caused them. The death of the coordinator takes a moment to notice.
	if !j.struck && j.crash == "" {
		j.checkErrors()
	}
	if len(j.findings) > 0 {
		return
	}

	how := j.ending
	if j.alive.Err() != nil {
		how = "a fault or a failpoint"
	}
	j.note("end: %s", how)
	j.counts.add("end: "+string(how), 1)

	switch {
	case how == kill || how == killAfterWait:
		return
	case how == terminate:
		_ = j.coordinator.Process.Signal(syscall.SIGTERM) // a failpoint may have killed it
	case how == fail && isOrderly:
		_, _ = j.tasks[j.launcher].call(request{Op: opExit, Status: 3}) // there is no reply
	default:
		j.markDead() // the tasks exit with status 0
	}
	if how == killInLastRound {
		time.Sleep(drawDelay(j.rand, pick(j.rand, 100*time.Millisecond, time.Second)))
		return
	}

	// A node takes the place of a killed coordinator. After a failpoint it seldom gets the time for that, so that
	// most of those kills leave a half-published round.
	status := j.awaitStatus()
	if status == statusKilled && j.crash != "" {
		time.Sleep(drawDelay(j.rand, pick(j.rand, time.Millisecond, time.Millisecond, time.Second)))
		return
	}
	if status == statusKilled {
		j.awaitTakeover()
	}
	j.checkStatus(status, how)
}

func (j *job) awaitStatus() int {
	ctx, cancel := context.WithTimeout(context.Background(), hangTimeout)
	defer cancel()
	status, err := j.coordinator.Wait(ctx)
	if err != nil {
		j.report(stalled, "the job did not end within %v", hangTimeout)
		_ = j.coordinator.Process.Signal(syscall.SIGQUIT) // its stacks go to the log
		time.Sleep(time.Second)
		return 1
	}
	j.note("status %d", status)
	return status
}

func (j *job) awaitTakeover() {
	hasAgent := func(h *hosts.Host) bool { return len(h.Find(hosts.Agent)) > 0 }
	for start := time.Now(); slices.ContainsFunc(j.site.Hosts, hasAgent); time.Sleep(500 * time.Millisecond) {
		if time.Since(start) > hangTimeout {
			j.report(stalled, "the nodes outlived the coordinator by %v", hangTimeout)
			return
		}
	}
}

// checkErrors keeps a file system or a drain that always fails from passing.
func (j *job) checkErrors() {
	j.work.mu.Lock()
	defer j.work.mu.Unlock()
	if j.alive.Err() != nil {
		j.report(needlessFailure, "the job ended by itself")
	}
	for _, c := range j.work.calls {
		if c.err != nil {
			j.report(needlessFailure, "%v", c)
		}
	}
	for _, wait := range j.failedWaits {
		if !j.work.mayLackTop(wait) {
			j.report(needlessFailure, "drain wait failed, from %v", wait)
		}
	}
}

// checkStatus holds a job that has ended to its final state, unless it has both a reason and a status that says so.
func (j *job) checkStatus(status int, how ending) {
	j.markDead()
	j.programs.Wait()

	// Two faults can add up to more than either, such as a killed coordinator and a paused agent.
	mustDeliver := (!j.struck || len(j.faults) == 1) && j.hasOnly(fault.allowsFinalState) &&
		!j.work.mayLackTop(interval{now(), never})
	if status == 0 || mustDeliver {
		j.evidence.promises = append(j.evidence.promises, promise{from: now(), covers: never})
		j.counts.add("promises of the final state", 1)
	}
	if mustDeliver && how == succeed && !j.struck && status != 0 {
		j.report(needlessFailure, "the job has status %d", status)
	}
}

// cleanUp kills all that is left of the job at once, as a scheduler does.
func (j *job) cleanUp() (err error) {
	_, _ = jobfault.Kind{Action: jobfault.Preempt}.Strike(j.site, j.launcher, j.launcher) // nothing may be left
	j.markDead()
	err = j.repairs.Wait()
	for _, h := range j.site.Hosts[:numHosts] {
		err = errors.Join(err, h.Reset())
	}
	j.programs.Wait()
	j.background.Wait()
	j.relay.settle()

	if j.work != nil {
		j.counts.add("system calls", len(j.work.calls))
		j.checkReader()
	}
	return err
}
