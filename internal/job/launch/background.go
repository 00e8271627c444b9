package launch

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/job/oldstage"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/internal/volume"
)

// maxStatusInterval is the time between lines of progress once the job has run for a while. It is a judgment, and
// comes to about 300 lines a day.
const maxStatusInterval = 5 * time.Minute

// background is what the coordinator does while the command runs: it fills the caches, drains, and reports on both.
type background struct {
	g       *group
	sources []*attach.Attachment
	drainer *oldstage.Drainer // may be nil

	stop, abort context.CancelFunc
	tasks       sync.WaitGroup
}

func (j *Job) listDrains() []stage.Spec {
	return slices.DeleteFunc(slices.Clone(j.StageOut), func(s stage.Spec) bool { return !s.Drain })
}

// startBackground must be followed by finish, unless it fails.
func (j *Job) startBackground(ctx context.Context, g *group) (b *background, err error) {
	b = &background{g: g, sources: j.sources}

	// Without a command nothing changes, and stage-out alone copies what is missing.
	if drains := j.listDrains(); len(drains) > 0 && len(j.Command) > 0 {
		b.drainer, err = oldstage.NewDrainer(ctx, g.client, drains, oldstage.DrainOptions{
			BytesPerSec: j.DrainBytesPerSec, Workers: func() []oldstage.Worker { return nil }, Writers: g.listWriters,
			Warn: func(text string) { g.log.Print(text) },
		})
		if err != nil {
			return nil, err
		}
	}

	// The caller's context ends at SIGTERM, which is when the drain matters most, so the tasks do not inherit it.
	// They end in two steps: stop starts no new work, and abort also cancels the drain's current pass.
	var aborted context.Context
	aborted, b.abort = context.WithCancel(context.Background())
	ctx, b.stop = context.WithCancel(aborted)
	for _, a := range b.sources {
		b.tasks.Go(func() { a.Fill(ctx, g.client, j.AttachRequests) })
	}
	if b.drainer != nil {
		b.tasks.Go(func() { b.drainer.Run(ctx, aborted) })

		// The drain's status exists only in this process, which no node collects metrics from.
		b.tasks.Go(func() { b.pushMetrics(ctx) })
	}
	b.tasks.Go(func() { b.logProgress(ctx) })
	return b, nil
}

// hurry tells the drain that the job is ending.
func (b *background) hurry() {
	if b.drainer != nil {
		b.drainer.Hurry()
	}
}

// finish waits for the drain's current pass, unless ctx ends. It adds the state at the end of the command to record.
func (b *background) finish(ctx context.Context, record *jobreport.Job) {
	// Canceling a pass would discard what it has copied, and stage-out would copy that again. So the pass may
	// complete, without its rate limit, unless the user aborts.
	defer b.abort()
	unregister := context.AfterFunc(ctx, b.abort)
	defer unregister()
	b.stop()
	b.hurry()

	// The status is taken before the wait. The user should learn how far the drain was behind when the command
	// ended, which is what a kill at that moment would have cost.
	var status oldstage.DrainStatus
	if b.drainer != nil {
		status = b.drainer.Status()
	}
	for _, a := range b.sources {
		s := a.Inspect(ctx, b.g.client, false)
		b.g.log.Printf("attached %s: %s", a.Source.Dir(), s)
		record.Attached = append(record.Attached, jobreport.Attached{
			Dir: a.Source.Dir(), ReadBytes: s.Hit + s.Missed, HitRate: s.HitRate(), FetchedBytes: s.Fetched,
		})
	}

	// Stage-out follows, and must not write to a destination at the same time as the drain.
	b.tasks.Wait()
	if b.drainer == nil {
		return
	}
	b.g.log.Print(describeDrain(status))
	record.Drain = &jobreport.Drain{
		CopiedBytes: status.Copied, BacklogBytes: status.Backlog, PeakBacklogBytes: status.PeakBacklog,
	}

	// A zero time means that no new checkpoint is safe. The age then stays nil, since 0 would claim the opposite.
	if !status.Safe.IsZero() {
		// The file's time comes from another host's clock, and can be after the end.
		record.Drain.SafeAge = new(jobreport.Seconds(max(record.End.Sub(status.Safe), 0).Seconds()))
	}
}

func describeDrain(s oldstage.DrainStatus) string {
	safe := "no new checkpoint is safe yet"
	if !s.Safe.IsZero() {
		safe = fmt.Sprintf("last safe checkpoint %v old", max(time.Since(s.Safe), 0).Round(time.Second))
	}
	return fmt.Sprintf("drain: %s copied, backlog %s, %s", bytesize.Format(s.Copied), bytesize.Format(s.Backlog), safe)
}

// logProgress prints what has changed, ever less often, since it shares the log with the command.
func (b *background) logProgress(ctx context.Context) {
	sources := make([]attach.Stats, len(b.sources))
	drain := oldstage.DrainStatus{}
	intervals := backoff.Exponential{Min: progressInterval, Max: maxStatusInterval}
	for intervals.Wait(ctx) {
		for i, a := range b.sources {
			if s := a.Inspect(ctx, b.g.client, false); s != sources[i] && ctx.Err() == nil {
				sources[i] = s
				b.g.log.Printf("attached %s: %s", a.Source.Dir(), s)
			}
		}

		// A backlog is printed even if nothing has changed, so that a drain that is stuck does not fall silent.
		if b.drainer != nil && (b.drainer.Status() != drain || drain.Backlog > 0) {
			drain = b.drainer.Status()
			b.g.log.Print(describeDrain(drain))
		}
	}
}

// pushMetrics sends the drain's status to the metrics store, through any node. A lost sample is not repeated.
func (b *background) pushMetrics(ctx context.Context) {
	sender := push.Sender{Client: &http.Client{Transport: push.NewTransport(b.g.credentials.TLSConfig())}}
	sender.Client.Timeout = progressInterval
	defer sender.Client.CloseIdleConnections()
	for via := 0; backoff.Sleep(ctx, progressInterval); {
		s := b.drainer.Status()
		nodes := volume.Unwrap(b.g.client).Cluster.View().Nodes
		text := fmt.Appendf(nil, "benchfs_job_drain_copied_bytes_total %d\nbenchfs_job_drain_backlog_bytes %d\n",
			s.Copied, s.Backlog)
		if !s.Safe.IsZero() {
			text = fmt.Appendf(text, "benchfs_job_drain_safe_age_seconds %g\n", max(time.Since(s.Safe), 0).Seconds())
		}
		url := b.g.credentials.URL(nodes[via%len(nodes)].HTTPAddr) + "/api/v1/import/prometheus"
		if _, err := sender.Send(ctx, push.Message{URL: url, ContentType: "text/plain", Body: text}); err != nil {
			via++
		}
	}
}

// listWriters asks all mounts which files are being written, so that the drain does not take those for complete.
func (g *group) listWriters(ctx context.Context) oldstage.Writers {
	var mu sync.Mutex
	w := oldstage.Writers{Open: map[posix.Ino]bool{}, Failed: map[posix.Ino]bool{}}

	// One hung node must not stop the drain, so no call returns an error, which would cancel the others. But its
	// silence must not read as "no open files" either, and is counted for the drain to consider.
	ctx, cancel := context.WithTimeout(ctx, lostAfter)
	defer cancel()
	_ = startAll(ctx, g.nodes, func(ctx context.Context, n *node) error {
		// A node that never had a mount has no writers. The request would fail there, and count it as silent.
		if !n.HasMount {
			return nil
		}
		r, err := methodWriters.retry(ctx, n, none{})
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			w.Silent++
		}
		for _, f := range r.Open {
			w.Open[posix.Ino(f.Ino)] = true
		}

		// These files are closed, but have lost writes, and would otherwise look finished.
		for _, f := range r.Failed {
			w.Failed[posix.Ino(f.Ino)] = true
		}
		return nil
	})
	return w
}
