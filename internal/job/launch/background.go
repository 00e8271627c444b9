package launch

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/job/stage"
)

// maxStatusInterval is the time between lines of progress once the job has run for a while.
const maxStatusInterval = timing.MaxProgressLogInterval

// background is what the coordinator does while the command runs: it fills the caches, drains, and reports on both.
type background struct {
	g       *group
	sources []*attach.Attachment
	fills   map[*attach.Attachment]*attach.Fill // of the sources that have one
	drainer *drain.Drainer                      // may be nil
	engine  *round.Engine                       // of drainer
	sizes   atomic.Pointer[[]round.Size]        // of its destinations; nil unless the last measurement has succeeded

	stop, abort context.CancelFunc
	tasks       sync.WaitGroup
}

// hasDrain reports whether results are drained while the job runs. Without a command nothing changes, and the last
// round alone copies what is missing.
func (j *Job) hasDrain() bool {
	return len(j.Command) > 0 && slices.ContainsFunc(j.StageOut, func(s stage.Spec) bool { return s.Drain })
}

// startBackground must be followed by finish, unless it fails. If the job has to stop, it sends SIGTERM on signals.
func (j *Job) startBackground(ctx context.Context, o *outputs, signals chan<- os.Signal) (b *background, err error) {
	g := o.g
	b = &background{g: g, engine: o.engine, sources: j.sources, fills: map[*attach.Attachment]*attach.Fill{}}
	if j.hasDrain() {
		isMetered := slices.ContainsFunc(j.StageOut, func(s stage.Spec) bool { return s.Drain && s.IsS3() })
		b.drainer, err = drain.New(ctx, g.client, o.engine, drain.Options{
			Interval: j.DrainInterval, BytesPerSec: j.DrainBytesPerSec, Warn: func(text string) { g.log.Print(text) },
			Outage: j.Outage, IsMetered: isMetered,
		})
		if err != nil {
			return nil, err
		}
	}

	// The caller's context ends at SIGTERM, which is when the drain matters most, so the tasks do not inherit it.
	// They end in two steps: stop starts no new work, and abort also cancels the drain's current round.
	var aborted context.Context
	aborted, b.abort = context.WithCancel(context.Background())
	ctx, b.stop = context.WithCancel(aborted)
	for _, a := range b.sources {
		b.startFill(ctx, j, a)
	}
	if b.drainer != nil {
		b.tasks.Go(func() { b.runDrain(ctx, aborted, o, signals) })
		for _, a := range o.destinations {
			b.startRestoreFill(ctx, j.AttachFill, a)
		}
	}
	b.tasks.Go(func() { b.watchMounts(ctx, signals) })
	b.tasks.Go(func() { b.pushMetrics(ctx, o) })
	b.tasks.Go(func() { b.logProgress(ctx) })
	return b, nil
}

func (b *background) startFill(ctx context.Context, j *Job, a *attach.Attachment) {
	dir := a.Source.Dir()
	paths := j.AttachFill.ListPaths(dir)
	if len(paths) == 0 {
		return
	}

	// Such a cache counts against the job's memory limit, so data that no program has asked for could get it killed.
	if j.AttachFill.IsDefault && b.g.choices.inRAM {
		b.g.log.Printf("attached %s: the cache is in RAM, so it gets only what is read; see --attach-fill", dir)
		return
	}
	fill := a.NewFill(b.g.client, paths, j.AttachRequests)
	b.fills[a] = fill
	b.tasks.Go(func() {
		if err := fill.Run(ctx); err == nil {
			b.g.log.Printf("attached %s: %s", dir, fill.Progress())
		} else if ctx.Err() == nil {
			b.g.log.Printf("attached %s: %s; %v", dir, fill.Progress(), err)
		}
	})
}

func (b *background) describeSource(a *attach.Attachment, s attach.Stats) string {
	line := fmt.Sprintf("attached %s: %s", a.Source.Dir(), s)
	if fill := b.fills[a]; fill != nil {
		// The fill starts after a delay. Until then its count is zero, even if reads have cached everything.
		if p := fill.Progress(); !p.Listed || p.CachedBytes > 0 {
			line += "; " + p.String()
		}
	}
	return line
}

func (b *background) runDrain(ctx, aborted context.Context, o *outputs, signals chan<- os.Signal) {
	owned, cancel := context.WithCancel(o.owned)
	defer cancel()
	context.AfterFunc(aborted, cancel)

	err := b.drainer.Run(ctx, owned)
	if errors.Is(err, publish.ErrSuperseded) {
		o.disown(err) // a round may have noticed it first
		b.stopCommand(ctx, err, signals)
	}
}

// watchMounts stops the command if a mount ends before ctx does.
func (b *background) watchMounts(ctx context.Context, signals chan<- os.Signal) {
	if wait.Closed(ctx, b.g.mounts.Done()) != nil {
		return
	}
	cause := context.Cause(b.g.mounts)
	b.stopCommand(ctx, cause, signals)

	// If the job is killed before its last round, a salvage run must not publish what the other nodes have written
	// since.
	if b.engine != nil {
		_ = b.engine.RecordLoss(ctx, cause.Error()) // the last round tries again, and warns
	}
}

// stopCommand ends the command as a scheduler would, because nothing that it does from now on would be published.
func (b *background) stopCommand(ctx context.Context, cause error, signals chan<- os.Signal) {
	b.g.log.Printf("%v; stopping the command", cause)
	select {
	case signals <- syscall.SIGTERM:
	case <-ctx.Done():
	}
}

// finish waits for the drain's current round, unless ctx ends. It adds the state at the end of the command to record.
func (b *background) finish(ctx context.Context, record *jobreport.Job) {
	defer b.abort()
	unregister := context.AfterFunc(ctx, b.abort)
	defer unregister()
	b.stop()

	// The status is taken before the wait. The user should learn how far the drain was behind when the command
	// ended, which is what a kill at that moment would have cost.
	var status drain.Status
	if b.drainer != nil {
		status = b.drainer.Status()
	}
	for _, a := range b.sources {
		s := a.Inspect(ctx, b.g.client, false)
		b.g.log.Print(b.describeSource(a, s))
		use := jobreport.Attached{
			Dir: a.Source.Dir(), ServedBytes: s.Hit + s.Missed, HitRate: s.HitRate(), FetchedBytes: s.Fetched,
		}
		if fill := b.fills[a]; fill != nil {
			use.FilledBytes = fill.Progress().CachedBytes
		}
		record.Attached = append(record.Attached, use)
	}

	// Stage-out follows, and must not write to a destination at the same time as the drain.
	b.tasks.Wait()
	if b.drainer == nil {
		return
	}

	// A short command ends before the drain has had anything to do. The last round then reports on all its results.
	if !status.Safe.IsZero() || status.Copied > 0 || status.Backlog > 0 || status.SpaceWait > 0 {
		b.g.log.Print(describeDrain(status))
	}
	record.Drain = &jobreport.Drain{
		CopiedBytes: status.Copied, PeakBacklogBytes: status.PeakBacklog, Rounds: status.Rounds,
		Paused: jobreport.Seconds(status.Paused.Seconds()), MaxPause: jobreport.Seconds(status.MaxPause.Seconds()),
		SpaceWait: jobreport.Seconds(status.SpaceWait.Seconds()),
	}

	// A zero time means that no round has completed. The age then stays nil, since 0 would claim the opposite.
	if !status.Safe.IsZero() {
		// A round may have begun after the end, during the wait for leftover processes.
		record.Drain.SafeAge = new(jobreport.Seconds(max(record.End.Sub(status.Safe), 0).Seconds()))
	}
}

func describeDrain(s drain.Status) string {
	safe := "which is the first"
	if !s.Safe.IsZero() {
		safe = fmt.Sprintf("the saved snapshot is %v old", max(time.Since(s.Safe), 0).Round(time.Second))
	}
	line := fmt.Sprintf("drain: %s copied, %s left in this round, %s",
		bytesize.Format(s.Copied), bytesize.Format(s.Backlog), safe)
	if s.Releases > 0 {
		line += fmt.Sprintf("; %s released to make room", english.Plural(int(s.Releases), "file", ""))
	}
	if waited := s.SpaceWait.Round(100 * time.Millisecond); waited > 0 {
		line += fmt.Sprintf("; writers have waited %v for space", waited)
	}
	return line
}

// logProgress prints what has changed, ever less often, since it shares the log with the command.
func (b *background) logProgress(ctx context.Context) {
	var lines []string
	for _, a := range b.sources {
		lines = append(lines, b.describeSource(a, attach.Stats{}))
	}
	var copied int64
	intervals := backoff.Exponential{Min: progressInterval, Max: maxStatusInterval}
	for intervals.Wait(ctx) {
		for i, a := range b.sources {
			if line := b.describeSource(a, a.Inspect(ctx, b.g.client, false)); line != lines[i] && ctx.Err() == nil {
				lines[i] = line
				b.g.log.Print(line)
			}
		}

		if b.drainer == nil {
			continue
		}

		// A backlog is printed even if nothing has changed, so that a drain that is stuck does not fall silent.
		if s := b.drainer.Status(); s.Copied != copied || s.Backlog > 0 {
			copied = s.Copied
			b.g.log.Print(describeDrain(s))
		}
	}
}
