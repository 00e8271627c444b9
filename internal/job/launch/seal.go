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
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/mount/activity"
)

const (
	// minWriterWait covers files that are closed, but that the kernel has yet to release.
	minWriterWait = time.Second
	// flushTimeout bounds the mounts' final commit.
	flushTimeout = time.Minute
	// degradedTimeout bounds the waits for writers and for that commit together while a node is lost, since both may
	// depend on it. It outlasts the election of a leader.
	degradedTimeout = 12 * time.Second
)

// ending is what a coordinator learns about a node at the end of the command.
type ending struct {
	usage  usage // the last one before the seal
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

func (s *sealer) isOutOfTime() bool { return !s.g.isWhole() && time.Since(s.start) > degradedTimeout }

// awaitWriters waits until no node has a task or an open result, for at most timeout or until ctx is canceled.
func (s *sealer) awaitWriters(ctx context.Context, timeout time.Duration) {
	var waited time.Duration
	for announced := false; ; time.Sleep(min(10*time.Millisecond+waited, 500*time.Millisecond)) {
		waited = time.Since(s.start)
		_ = visitAll(s.g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
			u, err := methodInspect.insist(ctx, n, none{})
			s.endings[n].usage = u
			return err // seal reports a lost node
		})
		s.command.refresh()
		busy := s.listBusy()
		if len(busy) == 0 || waited > minWriterWait && (waited > timeout || ctx.Err() != nil || s.isOutOfTime()) {
			return
		}
		if waited > minWriterWait && !announced {
			announced = true
			s.g.log.Printf("waiting up to %v for %s", timeout.Round(time.Second), abbreviate(busy))
		}
	}
}

func (s *sealer) listBusy() (busy []string) {
	for _, n := range s.g.nodes {
		u := s.endings[n].usage
		for _, t := range u.Tasks {
			busy = append(busy, fmt.Sprintf("%s (process %d on %s)", t.Name, t.PID, n.Node))
		}
		if slices.ContainsFunc(u.Open, func(f activity.File) bool { return s.isResult(f.Path) }) {
			busy = append(busy, "open files on "+n.Node)
		}
	}
	if len(busy) == 0 { // the agents usually know these too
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
		for e := s.endings[n]; n.HasMount && !e.sealed.Flushed; {
			e.sealed, e.err = methodSeal.insist(ctx, n, none{})
			if e.err != nil {
				e.sealed.Uncommitted = n.listUncommitted()
				break
			}
			if !e.sealed.Flushed && (time.Since(start) > flushTimeout || s.isOutOfTime() || abort.Err() != nil) {
				e.err = errors.New("timed out")
				break
			}
		}
		return nil
	})
}

// verdict is what the mounts' endings mean for the results.
type verdict struct {
	problems    []error           // each fails the job
	files       map[string]string // why each of these paths fails the job
	incomplete  stage.Incomplete  // wherever they are, since a result may link to any
	unconfirmed bool              // a mount has failed, so the nodes may have more than stage-out has seen
	warnings    []string
	profiles    map[string][]byte // by node
}

func (s *sealer) judge() *verdict {
	v := &verdict{files: map[string]string{}, profiles: map[string][]byte{}}
	for _, n := range s.g.nodes {
		e := s.endings[n]
		if len(e.sealed.Profile) > 0 {
			v.profiles[n.Node] = e.sealed.Profile
		}
		s.judgeCommit(v, n.Node, e)
		s.judgeWriters(v, n.Node, e)
		// Once a dead mount's session has expired, its open files cannot be told from those that it had just closed.
		if n.isIdleFor(s.outage * 3 / 4) {
			v.incomplete.Paths = append(v.incomplete.Paths, e.sealed.Uncommitted...)
		}
	}
	if left := s.command.describe(); left != nil && v.warnings == nil {
		v.warnings = append(v.warnings, "no longer waiting for "+abbreviate(left))
	}
	v.incomplete.Open = v.unconfirmed || s.resumed
	return v
}

func (s *sealer) judgeCommit(v *verdict, node string, e *ending) {
	v.unconfirmed = v.unconfirmed || e.err != nil || e.sealed.Loss != ""
	switch {
	case e.err != nil:
		v.problems = append(v.problems, fmt.Errorf("%s: its mount has not confirmed its last changes (%v), and not "+
			"all of their names can be known. Check the files that were written last on that node", node, e.err))
	case e.sealed.Loss != "":
		v.problems = append(v.problems, fmt.Errorf("%s: %s. Check the files that were written on that node at the time",
			node, e.sealed.Loss))
	}
	for _, name := range e.sealed.Uncommitted {
		if s.isResult(name) {
			v.files[name] = "may be missing or incomplete: " + node + " was changing it"
		}
	}
	for _, f := range e.sealed.Failed {
		v.incomplete.Inos = append(v.incomplete.Inos, f.Ino)
		if s.isResult(f.Path) {
			v.files[f.Path] = "incomplete: close or fsync failed on " + node
		}
	}
}

// judgeWriters fails the job for any writer that is left. Nothing tells one that has finished from one that sleeps or
// waits for a GPU, and a file anywhere may be about to become a result.
func (s *sealer) judgeWriters(v *verdict, node string, e *ending) {
	files := map[string]string{}
	var left []string
	for _, t := range e.usage.Tasks {
		left = append(left, fmt.Sprintf("%s (process %d)", t.Name, t.PID))
		if t.Wrote != "" && !t.Bystander && len(s.specs) > 0 {
			files[t.Wrote] = "the last file of a writer that was still running on " + node
		}
	}
	for _, f := range e.sealed.Open {
		v.incomplete.Inos = append(v.incomplete.Inos, f.Ino)
		if s.isResult(f.Path) {
			files[f.Path] = "incomplete: still open for writing on " + node
		}
	}
	maps.Copy(v.files, files)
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
	_ = s.g.retryAfterFaults(ctx, "stage-out", 0, func() error {
		s.seal(ctx)
		v = s.judge()
		for _, warning := range v.warnings {
			s.g.log.Print(warning)
		}
		if v.incomplete.Open && len(s.specs) > 0 {
			backoff.Sleep(ctx, minWriterWait) // a live mount keeps a file open on the leader for a moment
		}
		resumable, stageErr = s.g.stageOut(ctx, s.specs, stage.OutOptions{
			Incomplete: v.incomplete, Resumed: s.resumed, Interrupted: !s.succeeded || len(v.problems) > 0,
		})
		err := stageErr
		for _, e := range s.endings {
			err = cmp.Or(err, e.err)
		}
		return err
	})
	err := errors.Join(stageErr, errors.Join(v.problems...), listFiles(v.files, newMissingList()))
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

// describeIncomplete does not wrap err, because cancellation must not hide the text.
func describeIncomplete(err error, resume string) error {
	return fmt.Errorf("%v\nStage-out is incomplete; %s", err, resume)
}
