package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/losses"
)

const (
	// minWriterWait covers files that are closed, but that the kernel has yet to release, which it does asynchronously.
	// With too little, a finished file would be reported as incomplete.
	minWriterWait = time.Second
	// maxInspectInterval is the longest pause between inspections. Each inspection reads /proc on all nodes, but a
	// longer pause delays stage-out.
	maxInspectInterval = 500 * time.Millisecond

	// flushTimeout bounds the mounts' final commit. It is generous, since its expiry fails the job.
	flushTimeout = time.Minute

	// degradedTimeout bounds the waits for writers and for that commit together while a node is lost, since both
	// may depend on it. It outlasts control.LostAfter and the election of a leader, and leaves more than half of
	// Slurm's usual 30 s before SIGKILL for saving what survives.
	degradedTimeout = 12 * time.Second

	// rejoinTimeout is how long after stage-out a crashed daemon may still take to come back. A restart that hangs
	// produces no event, so only time can end that wait. With much less, a busy host would make a complete job ask for
	// another run. With much more, a scheduler's SIGKILL could come before the cleanup.
	rejoinTimeout = timing.SchedulerGrace / 3
)

// ending is what a coordinator learns about a node at the end of the command.
type ending struct {
	usage     control.Usage // the result of the last successful inspection before the finalization
	silent    bool          // the last inspection has failed
	finalized control.FinalizeResult
	err       error // why the mount has not confirmed its final commit
}

// finalizer ends all writing to a job's file system, and finds out which results are not complete.
type finalizer struct {
	g       *group
	specs   []stage.Spec // of stage-out
	endings map[*node]*ending
	start   time.Time

	// degradedLimit bounds the waits before stage-out while a node is lost, from start on.
	degradedLimit time.Duration
	isStopped     bool // the job was told to end, so --grace limits the wait for writers, and not --linger
	isInGrace     bool // awaitGrace is in progress

	listLeftovers func() []string // describes the descendants of the command; nil if this process has run none
	leftovers     []string        // its last result
}

func newFinalizer(g *group, specs []stage.Spec) *finalizer {
	s := &finalizer{g: g, specs: specs, endings: map[*node]*ending{}, start: time.Now()}
	s.degradedLimit = degradedTimeout
	for _, n := range g.nodes {
		s.endings[n] = &ending{}
	}
	return s
}

// awaitGrace is awaitWriters for a successor, whose wait includes the grace period of the commands. The node of the
// lost coordinator is usually lost too, but that must not cut short what the user has asked for.
//
// Only the commands' own processes get more than degradedTimeout. Their grace period may have begun long before the
// takeover, and their instances kill them when it ends. Any other writer would be given that period a second time.
func (s *finalizer) awaitGrace(ctx context.Context, grace time.Duration) {
	s.isStopped = true
	s.isInGrace = true
	s.awaitWriters(ctx, grace)
	s.isInGrace = false

	// What the commands have not used must not go to a commit that hangs, since SIGKILL may come before stage-out. But
	// the mounts always get the time that the default grace period leaves them.
	const forCommits = degradedTimeout - timing.CommandGrace
	s.degradedLimit = max(degradedTimeout, time.Since(s.start)+forCommits)
}

// isAwaitingCommands reports whether awaitGrace is in progress, and the last inspection has found a command running.
func (s *finalizer) isAwaitingCommands() bool {
	runsCommand := func(n *node) bool {
		e := s.endings[n]
		return !e.silent && slices.ContainsFunc(e.usage.Tasks, func(t control.Task) bool { return t.IsDescendant })
	}
	return s.isInGrace && slices.ContainsFunc(s.g.nodes, runsCommand)
}

// isOutOfTime reports whether a node is lost, and the waits before stage-out have used up degradedLimit.
func (s *finalizer) isOutOfTime() bool {
	return !s.g.isWhole() && time.Since(s.start) > s.degradedLimit
}

// awaitWriters waits until no node has a task or an open result. It gives up when timeout has passed, ctx is
// canceled or isOutOfTime holds, but not before minWriterWait. It tests those only between inspections, each of
// which can take up to requestTimeout. It reports whether a node was still busy after minWriterWait.
func (s *finalizer) awaitWriters(ctx context.Context, timeout time.Duration) (hasWaited bool) {
	defer s.printLastMessages()

	// Most jobs leave nothing or are done in a moment, so the polls start fast and slow down.
	var waited time.Duration
	for ; ; time.Sleep(min(process.ExitPollInterval+waited, maxInspectInterval)) {
		// The time is taken first, so that the inspection on which we give up has begun after minWriterWait.
		waited = time.Since(s.start)

		// The requests do not use the caller's ctx. Even if that has ended, assess needs to know what was still
		// running.
		_ = visitAll(s.g.nodes, requestTimeout, s.inspect) // finalize reports a lost node

		// The command's descendants are on this host, which may have no agent to report them.
		if s.listLeftovers != nil {
			s.leftovers = s.listLeftovers()
		}
		busy := s.listBusy()
		if len(busy) == 0 {
			return hasWaited
		}

		// A running command pushes the limit ahead of itself. It may exit just before the next inspection, and the
		// files that its exit closes then need minWriterWait, like any others.
		if s.isAwaitingCommands() {
			s.degradedLimit = max(s.degradedLimit, time.Since(s.start)+maxInspectInterval+minWriterWait)
		}

		// The kernel reports a close to the mount only after the call has returned. So even with no time left, a
		// short wait is needed to keep the command's last files from counting as open.
		expired := waited > timeout || ctx.Err() != nil || s.isOutOfTime()
		if expired && waited > minWriterWait {
			return true
		}

		// For the same reason the message is held back, or jobs that have left nothing would print it.
		if waited > minWriterWait && !hasWaited {
			hasWaited = true
			s.g.log.Printf("waiting up to %s for %s", s.describeLimit(timeout), abbreviate(busy))
		}
	}
}

// describeLimit says for how long awaitWriters will wait with that timeout.
func (s *finalizer) describeLimit(timeout time.Duration) string {
	limit := timeout.Round(time.Second).String()
	if !s.g.isWhole() && !s.isAwaitingCommands() && timeout > s.degradedLimit {
		return fmt.Sprintf("%v (%s if the lost nodes return)", s.degradedLimit, limit)
	}
	return limit
}

// inspect updates what is known of a node's tasks and open files.
func (s *finalizer) inspect(ctx context.Context, n *node) error {
	u, err := retryCall(ctx, n, control.MethodInspect, control.None{})

	// A failure does not show that the node's writers have finished, so those that are known stay.
	e := s.endings[n]
	e.silent = err != nil
	if err == nil {
		e.usage = u
	}
	return err
}

func (s *finalizer) listBusy() (busy []string) {
	for _, n := range s.g.nodes {
		// A silent node may be dead, and waiting for its writers would only use up the time for stage-out.
		if s.endings[n].silent {
			continue
		}
		u := s.endings[n].usage
		for _, t := range u.Tasks {
			busy = append(busy, fmt.Sprintf("%s (process %d on %s)", t.Name, t.PID, n.Node))
		}
		if slices.ContainsFunc(u.Open, s.isResult) {
			busy = append(busy, "open files on "+n.Node)
		}
	}

	// The agents usually find the command's descendants too, which must not be listed twice.
	if len(busy) == 0 {
		return s.leftovers
	}
	return busy
}

func abbreviate(items []string) string {
	const limit = 5
	if len(items) > limit {
		items = append(items[:limit:limit], fmt.Sprint(len(items)-limit, " more"))
	}
	return english.WordSeries(items, "and")
}

// isResult reports whether a path in the file system may be staged out.
func (s *finalizer) isResult(name string) bool {
	return name != "" && slices.ContainsFunc(s.specs, func(spec stage.Spec) bool {
		return strings.HasPrefix(name+"/", strings.TrimSuffix(spec.Path, "/")+"/") ||
			strings.HasPrefix(name, activity.UnknownDir)
	})
}

// finalize makes the mounts read-only, and waits for their final commits. It can be repeated for those that fail.
func (s *finalizer) finalize(abort context.Context) {
	start := time.Now()
	_ = visitAll(s.g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		// Each request waits a moment for the commit, which paces this loop, and lets it notice that time has run
		// out.
		for e := s.endings[n]; n.HasMount && !e.finalized.Flushed; {
			// Whatever has stopped the command must fail the job. But an end after the finalization does not count.
			known := n.getMountEnd()
			e.finalized, e.err = s.finalizeNode(ctx, n)
			e.finalized.Ended = cmp.Or(e.finalized.Ended, known)
			if e.err != nil {
				// The node cannot say what it was changing. Its last ping is the best that is known.
				e.finalized.Uncommitted = n.getLastPing().Uncommitted
				e.finalized.Ended = n.getMountEnd()
				break
			}
			if e.finalized.Ended == control.AgentDied && len(e.finalized.Uncommitted) == 0 {
				e.finalized.Uncommitted = n.getLastPing().Uncommitted
			}
			expired := time.Since(start) > flushTimeout || s.isOutOfTime() || abort.Err() != nil
			if expired && !e.finalized.Flushed {
				e.err = errors.New("timed out")
				break
			}
		}
		return nil
	})
}

func (s *finalizer) finalizeNode(ctx context.Context, n *node) (control.FinalizeResult, error) {
	// A node that was silent during the wait may be back, with writers that were never seen. The finalization would
	// make them fail and exit, and the job would succeed with their output cut short. So they are listed first.
	if s.endings[n].silent {
		if err := s.inspect(ctx, n); err != nil {
			return control.FinalizeResult{}, err
		}
	}
	return retryCall(ctx, n, control.MethodFinalize, control.None{})
}

// hasLostNode reports whether a mount has ended or was unreachable before its final commit, a node is lost now, or a
// crashed daemon does not come back. It waits for such a daemon until rejoinTimeout has passed or waiting has ended.
// It must follow saveResults. mustConfirm says to ask all nodes first, instead of relying on their pings.
func (s *finalizer) hasLostNode(waiting context.Context, mustConfirm bool) bool {
	// The pings of a host that has just vanished have not been missing for long enough. Each request ends when its node
	// has either answered or counts as lost, so the test below is then up to date.
	if mustConfirm {
		_ = broadcast(s.g, control.MethodEcho, nil)
	}

	isLost := func(n *node) bool {
		e := s.endings[n]
		return e.finalized.Ended != "" || errors.Is(e.err, errNodeLost) || n.isLost()
	}
	if slices.ContainsFunc(s.g.nodes, isLost) {
		return true
	}

	waiting, cancel := context.WithTimeout(waiting, rejoinTimeout)
	defer cancel()

	// A crash alone is not a loss, since a restart hides it. But a restart can fail, be killed for lack of memory, or
	// hang on a broken disk. Only the daemon's own answer tells all of those from a success, so it is asked now.
	err := visitAll(s.g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		if !n.getLastPing().HasCrashedDaemon {
			return nil
		}

		// The requests do not use waiting. A long stage-out can outlast it, and a daemon that is back must count then.
		for {
			_, err := retryCall(ctx, n, control.MethodRejoin, control.None{})
			mayReturn := errors.As(err, new(control.RefusedError)) && n.getLastPing().RestartsDaemon
			if !mayReturn || !backoff.Sleep(waiting, timing.PollInterval) {
				return err
			}
		}
	})
	if err != nil {
		s.g.log.Print(err)
	}
	return err != nil
}

// updateLostPaths gives the files that have lost changes their current paths. A mount does not see the renames of other
// hosts, such as that by which rank 0 completes a checkpoint. It must follow finalize, which commits those renames.
func (s *finalizer) updateLostPaths(ctx context.Context) {
	var lost []*losses.File
	for _, e := range s.endings {
		for i := range e.finalized.Lost {
			lost = append(lost, &e.finalized.Lost[i])
		}
	}
	if len(lost) == 0 {
		return
	}

	// Stage-out is waiting, and matters more than the names.
	ctx, cancel := context.WithTimeout(ctx, control.PingTimeout)
	defer cancel()
	volume.Unwrap(s.g.client).UpdateLostPaths(ctx, lost)
}

// verdict is what the mounts' endings mean for the results.
type verdict struct {
	problems []error            // each fails the job
	files    map[string]string  // why each of these paths fails the job
	losses   []string           // see round.FinishOptions
	unstored round.MissingError // likewise
	warnings []string
	profiles map[string][]byte // by node
}

// assess derives the verdict from what awaitWriters and finalize have learned.
func (s *finalizer) assess() *verdict {
	v := &verdict{files: map[string]string{}, profiles: map[string][]byte{}}
	for _, n := range s.g.nodes {
		e := s.endings[n]
		if len(e.finalized.Profile) > 0 {
			v.profiles[n.Node] = e.finalized.Profile
		}
		s.assessCommit(v, n.Node, e)
		s.assessWriters(v, n.Node, e)
	}

	// A certain loss replaces any other reason for the same file, so these come last.
	for _, n := range s.g.nodes {
		assessLosses(v, n.Node, s.endings[n])
	}

	// As in listBusy, the command's descendants are named only if no agent has reported leftover processes.
	if s.leftovers != nil && v.warnings == nil {
		v.warnings = append(v.warnings, "no longer waiting for "+abbreviate(s.leftovers))
	}
	return v
}

// assessCommit adds the outcome of one mount's final commit to v. A mount that has not confirmed it fails the job
// even if no result is named below, because the list of names can be partial.
func (s *finalizer) assessCommit(v *verdict, node string, e *ending) {
	// Even if the mount had stored everything, the node's programs have missed their part of what the others have
	// written since, such as a checkpoint on SIGTERM.
	if e.finalized.Ended != "" {
		loss := node + ": " + e.finalized.Ended
		v.losses = append(v.losses, loss)
		effect := "so the last output of that node may be lost"
		if e.finalized.Ended == control.AgentDied {
			effect += ", and perhaps not all of its names can be known"
		}
		const remedy = "Run the job again; a drain continues from its last complete snapshot"
		v.problems = append(v.problems, fmt.Errorf("%s, %s. %s", loss, effect, remedy))

		// These are named wherever they are, since the job may keep its results by other means than stage-out.
		reason := errors.New("may be missing or incomplete: " + node + " was changing it")
		for _, name := range e.finalized.Uncommitted {
			v.files[name] = reason.Error()
			v.unstored = append(v.unstored, round.Missing{Path: name, Err: reason})
		}
	}

	switch {
	case e.err != nil:
		v.problems = append(v.problems, fmt.Errorf("%s: its mount has not confirmed its last changes (%v), and not "+
			"all of their names can be known. Check the files that were written last on that node", node, e.err))
	case e.finalized.Failure != "":
		v.problems = append(v.problems, fmt.Errorf("%s: %s. Check the files that were written on that node at the time",
			node, e.finalized.Failure))
	}

	// Uncommitted files may well be whole, so they are only named for the user to check.
	for _, name := range e.finalized.Uncommitted {
		if s.isResult(name) {
			v.files[name] = "may be missing or incomplete: " + node + " was changing it"
		}
	}
}

// assessLosses fails the job if a mount has dropped acknowledged changes. It does not matter where the files are, or
// whether they still exist, since any result may have been computed from them.
func assessLosses(v *verdict, node string, e *ending) {
	if len(e.finalized.Lost) == 0 {
		return
	}
	for _, file := range e.finalized.Lost {
		v.files[file.Path] = "on " + node + ", " + file.Reason
	}

	problem := "its mount has lost changes that had succeeded for the program"
	if e.finalized.LostMore {
		problem += ", in more files than are listed"
	}
	v.problems = append(v.problems, fmt.Errorf("%s: %s. Remove the cause, and run the job again", node, problem))
}

// assessWriters fails the job if results are to be staged out and a writer is left, wherever it has written. A
// process that has finished writing cannot be distinguished from one that sleeps or waits for a GPU, and any file
// may be about to be renamed into the results.
func (s *finalizer) assessWriters(v *verdict, node string, e *ending) {
	files := map[string]string{}
	var left []string
	for _, t := range e.usage.Tasks {
		left = append(left, fmt.Sprintf("%s (process %d)", t.Name, t.PID))

		// A passive process has written nothing itself, and the writers of its session have gone quiet.
		if t.Wrote != "" && !t.Passive && len(s.specs) > 0 {
			files[t.Wrote] = "the last file of a writer that was still running on " + node
		}
	}

	// An open file has lost nothing. It is published as a kill of its writer would leave it on a local disk.
	for _, name := range e.finalized.Open {
		if s.isResult(name) {
			files[name] = "incomplete: still open for writing on " + node
		}
	}
	maps.Copy(v.files, files)

	// A leftover that has not written, such as an ssh-agent, only gets a warning.
	if len(left) > 0 {
		v.warnings = append(v.warnings, fmt.Sprintf("%s: no longer waiting for %s", node, abbreviate(left)))
	}
	if len(files) > 0 {
		remedy := "Let the command wait for it or stop it, or raise --linger"
		if s.isStopped {
			remedy = "Let it end sooner after SIGTERM, or raise --grace"
		}
		problem := fmt.Errorf("%s: a background process had not finished writing. %s", node, remedy)
		v.problems = append(v.problems, problem)
	}
}

// saveResults finalizes the mounts and stages out. It returns their I/O profiles by node, whether a salvage run could
// save more, and nil only if everything that the job has closed is at its destination.
func (s *finalizer) saveResults(
	ctx context.Context, o *outputs,
) (profiles map[string][]byte, salvageable bool, _ error) {
	var v *verdict
	var stageErr error
	isReplaced := false

	// The patience is 0 because the scheduler may kill the job at any moment. A node that is back by the end of an
	// attempt earns another, but none is waited for. What counts is the last attempt's v and stageErr.
	_ = s.g.retryAfterFaults(ctx, "stage-out", 0, func() error {
		// The finalization comes first, so that no leftover process sees a write succeed that the last snapshot lacks.
		s.finalize(ctx)

		// The successor locks the destinations only once the commands have ended. A last round here would save too
		// little, and then give up the locks from which the successor has to continue.
		isReplaced = s.g.isReplaced()
		if isReplaced {
			return nil
		}

		s.updateLostPaths(ctx)
		v = s.assess()
		for _, warning := range v.warnings {
			s.g.log.Print(warning)
		}

		// The last round runs whatever the verdict. If data is lost, it saves the rest and publishes nothing.
		o.hurry(false)
		if len(v.problems) > 0 {
			o.keepReplaced()
		}
		salvageable, stageErr = o.finish(ctx, v)

		// The end of a mount is final. If all that survives has been saved, another attempt would only save it twice.
		err := stageErr
		if len(v.losses) > 0 && !salvageable {
			err = nil
		}

		// A mount that has not confirmed its commit is worth another attempt even if all visible files were copied.
		for _, e := range s.endings {
			err = cmp.Or(err, e.err)
		}
		return err
	})
	if isReplaced {
		o.keepLocks()
		return nil, true, errReplaced
	}

	err := errors.Join(stageErr, errors.Join(v.problems...), listFiles(v.files, newMissingList(s.specs)))
	return v.profiles, salvageable, err
}

// listFiles returns an error that gives each path with its reason, or nil if there are none.
func listFiles(files map[string]string, list *missingList) error {
	var lines []string
	for _, name := range slices.Sorted(maps.Keys(files)) {
		lines = append(lines, fmt.Sprintf("  %s: %s", filetree.Quote(name), files[name]))
	}
	if len(lines) == 0 {
		return nil
	}
	return errors.New(list.shorten("check these files, which --salvage cannot repair:\n" + strings.Join(lines, "\n")))
}
