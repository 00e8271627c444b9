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
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/oldstage"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/mount/activity"
)

const (
	// minWriterWait covers files that are closed, but that the kernel has yet to release, which it does
	// asynchronously. It is a judgment. With too little, a finished file would be reported as incomplete.
	minWriterWait = time.Second
	// maxInspectInterval is a judgment. Each inspection reads /proc on all nodes, but a longer pause delays stage-out.
	maxInspectInterval = 500 * time.Millisecond

	// flushTimeout bounds the mounts' final commit. It is a generous judgment, since its expiry fails the job.
	flushTimeout = time.Minute

	// degradedTimeout bounds the waits for writers and for that commit together while a node is lost, since both
	// may depend on it. It outlasts lostAfter and the election of a leader, and leaves more than half of Slurm's
	// usual 30 s before SIGKILL for saving what survives.
	degradedTimeout = 12 * time.Second
)

// ending is what a coordinator learns about a node at the end of the command.
type ending struct {
	usage  usage // the result of the last successful inspection before the seal
	silent bool  // the last inspection has failed
	sealed sealResult
	err    error // why the mount has not confirmed its final commit
}

// sealer ends all writing to a job's file system, and finds out which results are not complete.
type sealer struct {
	g       *group
	specs   []stage.Spec // of stage-out
	endings map[*node]*ending
	start   time.Time
	outage  time.Duration // the session timeout, or 0 if any session may have expired
	resumed bool          // the mounts of an earlier run have ended, in whatever state
	command processGroup

	succeeded bool // the command has exited with status 0
}

func newSealer(g *group, specs []stage.Spec, outage time.Duration) *sealer {
	s := &sealer{g: g, specs: specs, outage: outage, endings: map[*node]*ending{}, start: time.Now()}
	for _, n := range g.nodes {
		s.endings[n] = &ending{}
	}
	return s
}

// isOutOfTime reports whether a node is lost, and the waits before stage-out have used up degradedTimeout.
func (s *sealer) isOutOfTime() bool { return !s.g.isWhole() && time.Since(s.start) > degradedTimeout }

// awaitWriters waits until no node has a task or an open result. It gives up when timeout has passed, ctx is
// canceled or isOutOfTime holds, but not before minWriterWait. It tests those only between inspections, each of
// which can take up to requestTimeout.
func (s *sealer) awaitWriters(ctx context.Context, timeout time.Duration) {
	// Most jobs leave nothing or are done in a moment, so the polls start fast and slow down.
	var waited time.Duration
	for announced := false; ; time.Sleep(min(exitPollInterval+waited, maxInspectInterval)) {
		// The time is taken first, so that the inspection on which we give up has begun after minWriterWait.
		waited = time.Since(s.start)

		// The requests do not use the caller's ctx. Even if that has ended, assess needs to know what was still
		// running.
		_ = visitAll(s.g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
			u, err := methodInspect.retry(ctx, n, none{})

			// A failure does not show that the node's writers have finished. If they were forgotten, and the node
			// came back in time to confirm its seal, the job would succeed with their output cut short.
			e := s.endings[n]
			e.silent = err != nil
			if err == nil {
				e.usage = u
			}
			return err // seal reports a lost node
		})

		// The command's process group is on this host, which may have no agent to report it.
		s.command.refresh()
		busy := s.listBusy()
		if len(busy) == 0 {
			return
		}

		// The kernel reports a close to the mount only after the call has returned. So even with no time left, a
		// short wait is needed to keep the command's last files from counting as open.
		expired := waited > timeout || ctx.Err() != nil || s.isOutOfTime()
		if expired && waited > minWriterWait {
			return
		}

		// For the same reason the message is held back, or jobs that have left nothing would print it.
		if waited > minWriterWait && !announced {
			announced = true
			s.g.log.Printf("waiting up to %v for %s", timeout.Round(time.Second), abbreviate(busy))
		}
	}
}

func (s *sealer) listBusy() (busy []string) {
	for _, n := range s.g.nodes {
		// A silent node may be dead, and waiting for its writers would only use up the time for stage-out.
		if s.endings[n].silent {
			continue
		}
		u := s.endings[n].usage
		for _, t := range u.Tasks {
			busy = append(busy, fmt.Sprintf("%s (process %d on %s)", t.Name, t.PID, n.Node))
		}
		if slices.ContainsFunc(u.Open, func(f activity.File) bool { return s.isResult(f.Path) }) {
			busy = append(busy, "open files on "+n.Node)
		}
	}

	// The agents usually find the members of the command's process group too, which must not be listed twice.
	if len(busy) == 0 {
		return s.command.describe()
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
func (s *sealer) isResult(name string) bool {
	return name != "" && slices.ContainsFunc(s.specs, func(spec stage.Spec) bool {
		return strings.HasPrefix(name+"/", strings.TrimSuffix(spec.Path, "/")+"/") ||
			strings.HasPrefix(name, activity.UnknownDir)
	})
}

// seal makes the mounts read-only, and waits for their final commits. It can be repeated for those that fail.
func (s *sealer) seal(abort context.Context) {
	start := time.Now()
	_ = visitAll(s.g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		// Each request waits a moment for the commit, which paces this loop, and lets it notice that time has run
		// out.
		for e := s.endings[n]; n.HasMount && !e.sealed.Flushed; {
			e.sealed, e.err = methodSeal.retry(ctx, n, none{})
			if e.err != nil {
				// The node cannot say what it was changing. Its last ping is the best that is known.
				e.sealed.Uncommitted = n.listUncommitted()
				break
			}
			expired := time.Since(start) > flushTimeout || s.isOutOfTime() || abort.Err() != nil
			if expired && !e.sealed.Flushed {
				e.err = errors.New("timed out")
				break
			}
		}
		return nil
	})
}

// verdict is what the mounts' endings mean for the results.
type verdict struct {
	problems    []error             // each fails the job
	files       map[string]string   // why each of these paths fails the job
	incomplete  oldstage.Incomplete // includes files outside the results, since a result may link to any file
	unconfirmed bool                // a mount has failed, so the nodes may have more than stage-out has seen
	warnings    []string
	profiles    map[string][]byte // by node
}

// assess derives the verdict from what awaitWriters and seal have learned.
func (s *sealer) assess() *verdict {
	v := &verdict{files: map[string]string{}, profiles: map[string][]byte{}}
	for _, n := range s.g.nodes {
		e := s.endings[n]
		if len(e.sealed.Profile) > 0 {
			v.profiles[n.Node] = e.sealed.Profile
		}
		s.assessCommit(v, n.Node, e)
		s.assessWriters(v, n.Node, e)

		// The leader knows which files a dead mount had open, but only until its session expires. After that they
		// cannot be distinguished from those that it had just closed, so all in its journal count as incomplete.
		//
		// The mount was alive when its journal last changed, so its session lasts for about s.outage from then; a
		// quarter of that is left as a margin. A mount that has committed everything has no Uncommitted paths.
		if n.isIdleFor(s.outage * 3 / 4) {
			v.incomplete.Paths = append(v.incomplete.Paths, e.sealed.Uncommitted...)
		}
	}

	// As in listBusy, the command's process group is named only if no agent has reported leftover processes.
	if left := s.command.describe(); left != nil && v.warnings == nil {
		v.warnings = append(v.warnings, "no longer waiting for "+abbreviate(left))
	}

	// A mount that has not confirmed its end has not listed its open files either, so stage-out must ask the
	// leader.
	// The same holds for a resume, whose mounts know nothing of what the earlier run had open.
	v.incomplete.Open = v.unconfirmed || s.resumed
	return v
}

// assessCommit adds the outcome of one mount's final commit to v. A mount that has not confirmed it, or has lost
// changes, fails the job even if no result is named below, because the list of names can be partial.
func (s *sealer) assessCommit(v *verdict, node string, e *ending) {
	v.unconfirmed = v.unconfirmed || e.err != nil || e.sealed.Loss != ""
	switch {
	case e.err != nil:
		v.problems = append(v.problems, fmt.Errorf("%s: its mount has not confirmed its last changes (%v), and not "+
			"all of their names can be known. Check the files that were written last on that node", node, e.err))
	case e.sealed.Loss != "":
		v.problems = append(v.problems, fmt.Errorf("%s: %s. Check the files that were written on that node at the time",
			node, e.sealed.Loss))
	}

	// Uncommitted files may well be whole, so they are only named for the user to check.
	for _, name := range e.sealed.Uncommitted {
		if s.isResult(name) {
			v.files[name] = "may be missing or incomplete: " + node + " was changing it"
		}
	}

	// Failed files are known to have lost writes, and must not replace a good file at the destination.
	for _, f := range e.sealed.Failed {
		// The inode is marked even outside the results, since a result may be a link to it. Only a file that is a
		// result by its own path is reported here.
		v.incomplete.Inos = append(v.incomplete.Inos, f.Ino)
		if s.isResult(f.Path) {
			v.files[f.Path] = "incomplete: close or fsync failed on " + node
		}
	}
}

// assessWriters fails the job if results are to be staged out and a writer is left, wherever it has written. A
// process that has finished writing cannot be distinguished from one that sleeps or waits for a GPU, and any file
// may be about to be renamed into the results.
func (s *sealer) assessWriters(v *verdict, node string, e *ending) {
	files := map[string]string{}
	var left []string
	for _, t := range e.usage.Tasks {
		left = append(left, fmt.Sprintf("%s (process %d)", t.Name, t.PID))

		// A bystander has written nothing itself, and the writers of its session have gone quiet. The file of a
		// real writer is named, but not marked as incomplete: unless it is still open, it is whole as far as is
		// known.
		if t.Wrote != "" && !t.Bystander && len(s.specs) > 0 {
			files[t.Wrote] = "the last file of a writer that was still running on " + node
		}
	}

	// An open file is marked by inode wherever it is, because a result may be a link to it.
	for _, f := range e.sealed.Open {
		v.incomplete.Inos = append(v.incomplete.Inos, f.Ino)
		if s.isResult(f.Path) {
			files[f.Path] = "incomplete: still open for writing on " + node
		}
	}
	maps.Copy(v.files, files)

	// A leftover that has not written, such as an ssh-agent, only gets a warning.
	if len(left) > 0 {
		v.warnings = append(v.warnings, fmt.Sprintf("%s: no longer waiting for %s", node, abbreviate(left)))
	}
	if len(files) > 0 {
		v.problems = append(v.problems, fmt.Errorf("%s: a background process had not finished writing. "+
			"Let the command wait for it or stop it, or raise --linger", node))
	}
}

// saveResults seals the mounts and stages out. It returns their I/O profiles by node, whether a resume could save more,
// and nil only if everything that the job has closed is at its destination.
func (s *sealer) saveResults(ctx context.Context) (profiles map[string][]byte, resumable bool, _ error) {
	var v *verdict
	var stageErr error

	// The patience is 0 because the scheduler may kill the job at any moment. A node that is back by the end of an
	// attempt earns another, but none is waited for. What counts is the last attempt's v and stageErr.
	_ = s.g.retryAfterFaults(ctx, "stage-out", 0, func() error {
		// The seal comes first. It commits what the mounts have queued, which stage-out's clients could not see,
		// and keeps leftover processes from changing a file while it is copied.
		s.seal(ctx)
		v = s.assess()
		for _, warning := range v.warnings {
			s.g.log.Print(warning)
		}

		// Stage-out will distrust every file for which the leader has a writer. A live mount stays registered as
		// one for a moment after a close, and its files must not be taken for those of a dead mount.
		// Without specs, nothing is staged out, and the wait would be wasted.
		if v.incomplete.Open && len(s.specs) > 0 {
			backoff.Sleep(ctx, minWriterWait)
		}

		// Stage-out runs whatever the verdict, to save what it can. After a failure the job may have been halfway
		// through replacing a checkpoint, so Interrupted keeps a drain from removing the last good one.
		resumable, stageErr = s.g.stageOut(ctx, s.specs, oldstage.OutOptions{
			Incomplete: v.incomplete, Resumed: s.resumed, Interrupted: !s.succeeded || len(v.problems) > 0,
		})

		// A mount that has not confirmed its commit is worth another attempt even if all visible files were copied.
		err := stageErr
		for _, e := range s.endings {
			err = cmp.Or(err, e.err)
		}
		return err
	})

	// The data is kept only if a resume could do better. It cannot complete a file whose writer has not finished.
	err := errors.Join(stageErr, errors.Join(v.problems...), listFiles(v.files, newMissingList()))

	// After an unconfirmed commit, the nodes may have files that stage-out has not seen. Without specs, there is
	// nothing for a resume to save.
	return v.profiles, len(s.specs) > 0 && (resumable || v.unconfirmed), err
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
	return errors.New(list.shorten("check these files, which a resume cannot repair:\n" + strings.Join(lines, "\n")))
}

// describeIncomplete adds the instructions for a resume to err. It does not wrap err: a cancellation would then be
// reported as a mere interruption, without those instructions.
func describeIncomplete(err error, resume string) error {
	return fmt.Errorf("%v\nStage-out is incomplete; %s", err, resume)
}
