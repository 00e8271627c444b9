package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	drainInterval = 500 * time.Millisecond // between rounds, on average
	listingShare  = 20                     // at most one part in this of the time goes to listing
	maxBackoff    = 30 * time.Second
	maxFailures   = 3 // rounds in a row, before waiters are told
	// maxCourtesy is how long a drain keeps out of the way of a job that is writing a checkpoint.
	maxCourtesy = 5 * time.Second
	// pollInterval is how often an idle drain looks for failed mounts, so as not to blame the next checkpoint.
	pollInterval = 10 * time.Second
	// backlogInterval is how often the backlog is measured during a pass.
	backlogInterval = 5 * time.Second
)

// Restore copies the destination of a drain into its directory, after undoing what a killed drain has left unfinished.
// Its other arguments are those of [Run].
func Restore(
	ctx context.Context, fsys *client.FS, spec Spec, workers []Worker, report func(Progress),
) (Progress, error) {
	if err := repairDestination(ctx, spec); err != nil {
		return Progress{}, spec.WrapError(err)
	}
	spec.Out, spec.BaselineDir = false, "/"
	return Run(ctx, fsys, spec, workers, report)
}

func repairDestination(ctx context.Context, spec Spec) error {
	var x executor
	r, err := x.planExternal(ctx, spec)
	if err != nil {
		return err
	}
	dst, err := x.openExternal(r, true)
	if err != nil {
		return err
	}
	defer dst.close()
	if err := dst.removeFile(ctx, newTempPath("", entry{})); err != nil {
		return fmt.Errorf("a drain must be able to delete: %w", err)
	}
	return repair(ctx, dst)
}

// Writers is what the job's mounts know about the files that they write.
type Writers struct {
	Open, Failed map[posix.Ino]bool // the latter have lost writes
	Silent       int                // mounts that have died or not responded
}

// DrainOptions are the settings of a [Drainer]. The functions are required.
type DrainOptions struct {
	BytesPerSec int64 // 0 means no limit
	Workers     func() []Worker
	Writers     func(context.Context) Writers
	Warn        func(string)
}

// DrainStatus describes a drain.
type DrainStatus struct {
	Copied, Backlog, PeakBacklog int64 // bytes
	// Safe is when the job completed the newest file, logs aside, of the last whole pass. It may be zero.
	Safe time.Time
}

// Drainer repeats stage-out while the job runs. Decision 45 explains how. [RunOut] makes the last pass.
type Drainer struct {
	DrainOptions
	// Hurry says that the job is ending, which lifts the bandwidth limit. It may be called at any time.
	Hurry func()

	local   *executor
	specs   []Spec
	routes  []route
	base    *baseline
	pacer   *pacer
	waiters waiters
	ending  <-chan struct{} // closed by Hurry

	files     activities
	done      []map[rawString]uint64 // for each spec; see round
	removals  removals
	silent    int // see Writers
	polled    time.Time
	postponed time.Time     // since when a pass has been, or zero
	listing   time.Duration // of the last one
	copies    copies
	overtaken bool // the job has overwritten a file while it was being copied
	warned    map[string]bool

	mu     sync.Mutex
	status DrainStatus
}

// NewDrainer must follow [Restore] of each spec.
func NewDrainer(ctx context.Context, fsys *client.FS, specs []Spec, o DrainOptions) (_ *Drainer, err error) {
	ending := make(chan struct{})
	d := &Drainer{
		DrainOptions: o, Hurry: sync.OnceFunc(func() { close(ending) }), ending: ending, specs: specs,
		local:  &executor{fs: filetree.Remote{FS: fsys}, note: func(func(*Progress)) {}},
		done:   make([]map[rawString]uint64, len(specs)),
		warned: map[string]bool{},
	}
	if d.waiters.fsys = fsys; o.BytesPerSec > 0 {
		d.pacer = &pacer{bytesPerSec: o.BytesPerSec, lifted: ending}
	}
	for _, spec := range specs {
		r, err := d.local.planExternal(ctx, spec)
		if err != nil {
			return nil, spec.WrapError(err)
		}
		d.routes = append(d.routes, r)
	}
	if d.base, err = loadBaseline(d.local.fs.WithContext(ctx), "/", nil); err != nil {
		return nil, err
	}
	d.base.reused = true
	return d, writeXattr(fsys.WithContext(ctx), replyXattr, drainReply{})
}

// Status may be called at any time.
func (d *Drainer) Status() (now DrainStatus) {
	d.update(func(s *DrainStatus) { now = *s })
	return now
}

func (d *Drainer) update(f func(*DrainStatus)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f(&d.status)
	d.status.PeakBacklog = max(d.status.PeakBacklog, d.status.Backlog)
}

// Run drains until ctx ends. A pass that has begun by then continues until abort ends, since its work would be lost.
func (d *Drainer) Run(ctx, abort context.Context) {
	fsys := d.waiters.fsys
	d.waiters.fsys = fsys.WithContext(ctx)
	var next, warned time.Time
	for failures, settled := 0, time.Now(); sleep(ctx, waitInterval); {
		urgent := d.waiters.poll()
		if !urgent && time.Now().Before(next) {
			continue
		}
		err := d.runRound(ctx, abort, urgent)
		// Without jitter, the rounds could always fall into the same phase of the job.
		next = time.Now().Add(max(drainInterval/2+rand.N(drainInterval), min(listingShare*d.listing, maxBackoff)))
		if err != errUnsettled {
			settled = time.Now()
		}
		switch {
		case err == errUnsettled && time.Since(settled) < time.Minute || ctx.Err() != nil:
		case err == nil && failures >= maxFailures:
			d.Warn("drain: working again")
			fallthrough
		case err == nil:
			failures = 0
		default:
			if failures++; failures == maxFailures || failures > maxFailures && time.Since(warned) > 5*time.Minute {
				warned = time.Now()
				d.Warn("drain is failing, and keeps trying: " + err.Error())
			}
			if failures >= maxFailures && urgent {
				d.waiters.fail(d.waiters.reply.Started, err)
			}
			next = next.Add(min(time.Duration(failures-1)*time.Second, maxBackoff))
			sleep(ctx, time.Second)
		}
	}
	last, cancel := context.WithTimeout(abort, time.Second)
	defer cancel()
	d.waiters.fail(math.MaxInt64, errors.New("the job is ending"))
	_ = writeXattr(fsys.WithContext(last), replyXattr, d.waiters.reply) // the waiters end with the job anyway
}

// list takes a snapshot of each directory.
func (d *Drainer) list(ctx context.Context) (all snapshots, _ error) {
	start := time.Now()
	for i, r := range d.routes {
		s, err := takeSnapshot(ctx, d.local.openCluster(ctx, r), newLocator(r), d.base)
		if err != nil {
			return nil, d.specs[i].WrapError(err)
		}
		all = append(all, s)
	}
	d.copies = d.copies.update(all, func(n *node) bool { return !n.dirty })
	d.listing, d.files = time.Since(start), d.files.observe(ctx, all)
	return all, nil
}

// countBytes returns the size of the dirty files that match.
func (all snapshots) countBytes(match func(*node) bool) (bytes int64) {
	for _, n := range all.listDirty() {
		if match(n) {
			bytes += n.Size
		}
	}
	return bytes
}

func isBacklog(n *node) bool { return !n.isLog() }

// isDone reports whether a pass would change nothing.
func (d *Drainer) isDone(all snapshots) bool {
	done := true
	for i, s := range all {
		done = s.top.updateDigest() == d.done[i]["."] && done
	}
	return done
}

// errUnsettled ends a round that has caught the job at a bad moment.
var errUnsettled = errors.New("the job keeps removing files, so no state of its results is known to be whole")

func (d *Drainer) runRound(ctx, abort context.Context, urgent bool) error {
	w := Writers{Silent: d.silent}
	if time.Since(d.polled) > pollInterval {
		w, d.polled = d.Writers(ctx), time.Now()
	}
	all, err := d.list(ctx)
	if err != nil {
		return err
	} else if w.Silent > d.silent {
		d.markIncomplete(all, w)
	}
	d.update(func(s *DrainStatus) { s.Backlog = all.countBytes(isBacklog) })
	for _, n := range all.listDirty() {
		n.waiting = n.isLog() && !urgent && !n.activity.isDue()
	}
	if !d.isDone(all) {
		if !urgent && d.postpone(all) {
			return errUnsettled
		}
		all, err = d.cutAndCopy(ctx, abort, all, urgent)
	}
	if err == nil && urgent {
		d.waiters.settle(all)
	}
	return err
}

func (d *Drainer) postpone(all snapshots) bool {
	d.postponed = cmp.Or(d.postponed, time.Now())
	return time.Since(d.postponed) < maxCourtesy && all.hasDirty(func(n *node) bool {
		return n.writing && n.Size > maxCapturedBytes && n.activity != nil && !n.isLog() &&
			time.Since(n.activity.first) < maxCourtesy
	})
}

func (d *Drainer) cutAndCopy(ctx, abort context.Context, first snapshots, urgent bool) (snapshots, error) {
	open := d.Writers(ctx).Open
	all, err := d.list(ctx)
	if err != nil {
		return nil, err
	}
	c := newCut(first, all, open)
	if c.urgent = urgent; !urgent {
		c.stopAtUnfinished()
	}
	d.warnOfBusyFiles(all)
	if c.apply(func(*node) bool { return urgent }); d.isDone(all) {
		return all, nil
	}
	// What looks like a log may be a shard once it is closed, or a list of checkpoints.
	isWanted := func(log *node) bool {
		return urgent || log.visible < c.horizon && (!log.open || log.Size <= logBytesPerSec)
	}
	c.apply(isWanted)
	defer c.pinFiles(ctx)()
	c.apply(isWanted)
	var clones clones
	defer clones.close()
	if d.overtaken {
		clones.start(ctx, all)
	}
	var proceed bool
	if d.removals, proceed = d.removals.watch(ctx, all); !proceed || !c.awaitWrites(ctx) {
		return nil, errUnsettled
	}
	w := d.Writers(ctx)
	wasBeingCreated := func(n *node) bool { return n.Size == 0 && !n.waiting && !n.open && w.Open[n.id.ino] }
	if d.markIncomplete(all, w); all.hasDirty(wasBeingCreated) {
		return nil, errUnsettled
	} else if d.isDone(all) || ctx.Err() != nil {
		return all, ctx.Err()
	}
	d.postponed = time.Time{}
	d.copies.markNeeded(all)
	if err := clones.adopt(); err != nil && !isGone(err) && ctx.Err() == nil {
		d.warnOnce("drain: files are overwritten faster than they drain, and cannot be copied within the cluster (" +
			describeError(err) + "); give each checkpoint a new name")
	}
	return all, d.runPass(abort, all, !urgent && periodic.IsClosed(d.ending))
}

var errSuspect = errors.New("may be incomplete, since a mount has failed; remove it, or wait for the job to end")

// markIncomplete distrusts all that was not yet safe when a mount failed, since its last changes may be lost without
// a trace.
func (d *Drainer) markIncomplete(all snapshots, w Writers) {
	for _, n := range all.listDirty() {
		if a := n.activity; a != nil && !a.isLog {
			if w.Silent > d.silent {
				a.suspect = time.Now()
			} else if w.Silent == 0 {
				a.suspect = time.Time{}
			}
			if !a.suspect.IsZero() {
				n.err = errSuspect
				n.markSuperseded()
			} else if w.Failed[n.id.ino] {
				n.err = errIncomplete
			}
		}
	}
	all.markDangling()
	d.silent = w.Silent
}

func (d *Drainer) runPass(ctx context.Context, all snapshots, interrupted bool) error {
	before, copied := d.Status().Copied, make([]int64, len(all))
	o := OutOptions{Interrupted: interrupted, Report: func(i int, p Progress) {
		step := p.Bytes - p.SkippedBytes - copied[i]
		copied[i] += step
		d.update(func(s *DrainStatus) { s.Copied, s.Backlog = s.Copied+step, max(s.Backlog-step, 0) })
	}}
	for i, s := range all {
		o.live = append(o.live, round{snapshot: s, route: d.routes[i], pacer: d.pacer, done: d.done[i]})
	}
	if all.countBytes(func(n *node) bool { return !n.waiting }) > rangeBytes { // otherwise probing them takes longer
		o.Workers = d.Workers()
	}
	watching, stop := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() { d.watchBacklog(watching, before) })
	results := runPass(ctx, d.local.fs, d.specs, o)
	stop()
	watcher.Wait()
	d.base.refresh()
	return d.conclude(all, results)
}

// watchBacklog follows what the job adds during a pass, which began with that many bytes copied.
func (d *Drainer) watchBacklog(ctx context.Context, copied int64) {
	for sleep(ctx, max(backlogInterval, listingShare*d.listing)) {
		var all snapshots
		for _, r := range d.routes {
			s, err := takeSnapshot(ctx, d.local.openCluster(ctx, r), newLocator(r), d.base)
			if err != nil {
				return
			}
			all = append(all, s)
		}
		d.update(func(s *DrainStatus) { s.Backlog = max(s.Backlog, all.countBytes(isBacklog)-(s.Copied-copied)) })
	}
}

func (d *Drainer) warnOfBusyFiles(all snapshots) {
	for i, n := range all.listDirty() {
		if n.open && !n.isLog() && !n.isIdle() && time.Since(n.activity.first) > maxOverwrite {
			_, name := all[i].locate(n.entry)
			d.warnOnce("drain: " + filetree.Quote(name) + " keeps changing, and is not safe until it is closed or idle")
			return
		}
	}
}

func (d *Drainer) warnOnce(line string) {
	if !d.warned[line] {
		d.warned[line] = true
		d.Warn(line)
	}
}

func (d *Drainer) conclude(all snapshots, results []OutResult) (err error) {
	for _, r := range results {
		for _, line := range r.Notices {
			d.warnOnce(line)
		}
		if r.BaselineError != "" {
			d.warnOnce("drain: cannot record what was copied (" + r.BaselineError + "); stage-out may report conflicts")
		}
		for _, m := range r.Missing { // a worker's error is only text
			d.overtaken = d.overtaken || m.Err.Error() == errChanged.Error()
		}
		if len(r.Missing) > 0 && r.Failure == nil {
			r.Failure = r.Missing.summarize()
		}
		err = errors.Join(err, r.Failure)
	}
	for _, n := range all.listDirty() {
		if n.isLog() && !n.waiting {
			n.activity.copied = time.Now()
		} else if at := n.visible.Time(); err == nil && !n.waiting && !n.Mode.IsDir() && at.After(d.Status().Safe) {
			d.update(func(s *DrainStatus) { s.Safe = at })
		}
	}
	if clear(d.done); err != nil {
		return err
	}
	d.copies = d.copies.update(all, func(n *node) bool { return !n.waiting })
	for i, s := range all {
		d.done[i] = map[rawString]uint64{}
		for name, n := range s.nodes {
			if n.Mode.IsDir() {
				d.done[i][name] = n.digest
			}
		}
	}
	return nil
}
