package drain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/drain/space"
	"github.com/benchfs/benchfs/internal/job/drain/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// DefaultInterval is how long a drain without an [Options].Interval waits for a pause. Most saves are shorter, and
	// thus never get a snapshot, while a job that is never quiet loses little.
	DefaultInterval = time.Minute
	// MinInterval is the least sensible [Options].Interval, about the time that a small round takes.
	MinInterval = 100 * time.Millisecond
)

const (
	// A failed round is retried soon, since most failures are a failover or a slow flush, and then less often.
	minRetryDelay = 250 * time.Millisecond
	maxRetryDelay = 10 * time.Second
	// maxFailures is how many rounds in a row may fail before a waiter does. Their delays add up to 4 s.
	maxFailures = 5
	// tidyPeriod is how often stashed files are checked for whether they are still needed.
	tidyPeriod = 5 * time.Second
)

// Options are the settings of a [Drainer].
type Options struct {
	// Interval is the least time between rounds, except for those that a waiter or a full disk needs. It is also how
	// long the drain waits for a pause. With 0, each save is published promptly.
	Interval time.Duration

	IsMetered   bool          // a destination charges for requests
	BytesPerSec int64         // the limit that the engine was given, or 0
	Outage      time.Duration // for which a node, mount or destination that is away may keep writers waiting for space
	Warn        func(string)  // gets a line for the user; required
}

func (o Options) chooseSpacing() timing.Spacing {
	switch {
	case o.Interval > 0:
		return timing.Strict
	case o.IsMetered:
		return timing.Metered
	}
	return timing.Prompt
}

// engine is the part of [round.Engine] that the loop needs. Tests put hours of a simulated job behind it.
type engine interface {
	Observe(context.Context) (snapmeta.Activity, error)
	AcceptLosses(context.Context) error
	Yield(context.Context, time.Duration) error
	Tidy(context.Context)
	Copied() int64
	ListReleasable(context.Context) ([]round.Releasable, error)
	Release(context.Context, []round.Releasable) (round.Released, error)
	takeSnapshot(context.Context) (pendingRound, error)
}

// pendingRound is the part of [round.Round] that the loop needs.
type pendingRound interface {
	Pause() time.Duration
	Remaining() int64
	TakeInventory(m *placement.Map, open map[posix.Ino]bool) space.Inventory
	Stage(context.Context) error
	Announce(context.Context)
	Commit(context.Context) error
	Close(context.Context)
}

type roundEngine struct{ *round.Engine }

func (e roundEngine) takeSnapshot(ctx context.Context) (pendingRound, error) {
	return e.TakeSnapshot(ctx)
}

// Drainer makes rounds while a job's command runs.
type Drainer struct {
	engine  engine
	cluster cluster
	waiters *waiters
	warn    func(string)
	wake    chan struct{} // holds a value if there is a new observation or request

	roundEnded  chan struct{} // holds a value if one has since the last survey
	isSuccessor bool          // see RunSuccessor

	yields       sync.WaitGroup // the requests to suspend a copy, for which Run waits
	yieldWarning sync.Once

	// observing is held from the request for an observation until the policy has it, so that they arrive in order. It
	// precedes mu.
	observing  sync.Mutex
	unobserved snapmeta.Activity // polled since the last observation; guarded by observing

	mu      sync.Mutex // guards the fields below; never held during I/O
	policy  *timing.Policy
	monitor monitor
	space   spaceState
}

// New returns the drain of the job that e belongs to, and makes it known to [Wait]. It must follow the restore, and
// precede the command. The caller keeps the ownership of fsys and e.
func New(ctx context.Context, fsys *client.FS, e *round.Engine, o Options) (*Drainer, error) {
	d := newDrainer(rootAttrs{fsys}, roundEngine{e}, newCluster(fsys), o)
	if err := d.waiters.open(ctx); err != nil {
		return nil, fmt.Errorf("start the drain: %w", err)
	}

	// From here on, writers wait for space. A stage-in may have left none for the command's first write.
	d.cluster.survey(ctx, &wire.SurveySpaceRequest{Draining: true})
	return d, nil
}

// RunSuccessor is like [Drainer.Run] for a job that is ending because its drain has died. It takes snapshots only to
// free space, and does not serve [Wait].
func RunSuccessor(ctx context.Context, fsys *client.FS, e *round.Engine, o Options) error {
	d := newDrainer(rootAttrs{fsys}, roundEngine{e}, newCluster(fsys), o)
	d.isSuccessor = true
	return d.Run(ctx, context.WithoutCancel(ctx))
}

func newDrainer(box mailbox, e engine, c cluster, o Options) *Drainer {
	return &Drainer{
		engine:  e,
		cluster: c,
		waiters: newWaiters(box),
		warn:    o.Warn,
		wake:    make(chan struct{}, 1),
		policy:  timing.New(time.Now(), cmp.Or(o.Interval, DefaultInterval), o.chooseSpacing()),
		monitor: newMonitor(time.Now(), o.BytesPerSec),
		space:   spaceState{maxOutage: o.Outage, listAt: map[placement.TargetID]time.Time{}},

		roundEnded: make(chan struct{}, 1),
	}
}

// Hurry lets rounds follow promptly whatever the options say, since the job may be killed before its last round. It may
// be called at any time.
func (d *Drainer) Hurry() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.policy.Hurry()
}

// Status may be called at any time.
func (d *Drainer) Status() Status {
	copied := d.engine.Copied()
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.monitor.status
	s.Copied = copied
	s.Problem = d.monitor.diagnose(time.Now())
	return s
}

// Run drains until ctx ends, and then returns nil. A round from between two saves is completed first, unless abort
// ends too. Failures are reported and retried, except that Run returns [publish.ErrSuperseded] if another job has taken
// a destination, or if that is the cause of abort.
func (d *Drainer) Run(ctx, abort context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(abort, cancel)

	// These last as long as the rounds do, which can be longer than ctx.
	background, endBackground := context.WithCancel(abort)
	var tasks sync.WaitGroup
	tasks.Go(func() { d.observeLoop(background) })
	tasks.Go(func() { d.warnLoop(background) })
	tasks.Go(func() { (&releaser{Drainer: d}).run(background) })
	if !d.isSuccessor {
		tasks.Go(func() { d.waiters.serve(background, d.wake) })
	}
	tasks.Go(func() {
		for backoff.Sleep(background, tidyPeriod) {
			d.engine.Tidy(background)
		}
	})

	err := d.roundLoop(ctx, abort)
	endBackground()
	tasks.Wait()
	d.yields.Wait()

	if cause := context.Cause(abort); errors.Is(cause, publish.ErrSuperseded) {
		err = cause
	}
	d.waiters.close(err)
	return err
}

// warnLoop looks for problems once a second, which is the precision of the times in its warnings.
func (d *Drainer) warnLoop(ctx context.Context) {
	for backoff.Sleep(ctx, periodic.Until(time.Second)) {
		d.mu.Lock()
		line := d.monitor.nextWarning(time.Now())
		problem := d.monitor.diagnose(time.Now())
		d.mu.Unlock()

		d.waiters.setProblem(problem)
		if line != "" {
			d.warn(line)
		}
	}
}

// roundLoop makes a round whenever a policy or a waiter asks for one.
func (d *Drainer) roundLoop(ctx, abort context.Context) error {
	delays := backoff.Exponential{Min: minRetryDelay, Max: maxRetryDelay}
	var retryAt time.Time
	var last request // of the previous round
	failures := 0    // in a row, for that request
	wasFull := false // writers were waiting for space at the previous round
	for {
		select {
		case <-d.wake:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return nil
		}

		// The request is read before the snapshot, which therefore has all that its waiters did before they asked. A
		// new one is served at once: the user may just have repaired what made the rounds fail.
		req := d.waiters.findOpen()
		if req.isOpen() && req != last {
			delays.Reset()
			retryAt = time.Time{}
			failures = 0
		}
		d.mu.Lock()
		isDue := req.isOpen() || d.adviseLocked().Snapshot ||
			!d.isSuccessor && d.policy.Choose(time.Now()) != timing.None
		isFull := d.space.policy.HasWaiters()
		d.mu.Unlock()

		// Writers, too, should learn soon whether the rounds still fail.
		if isFull && !wasFull {
			delays.Reset()
			retryAt = time.Time{}
		}
		if !isDue || time.Now().Before(retryAt) {
			continue
		}

		last = req
		wasFull = isFull
		committed, err := d.runRound(ctx, abort, req)
		hasNodeDown := slices.ContainsFunc(d.cluster.getMap().Targets, isDown)
		d.mu.Lock()
		d.monitor.endRound(time.Now(), committed, err)
		if err != nil && !errors.Is(err, round.ErrRetry) {
			d.monitor.status.Failures++
		}
		if isFull && err != nil {
			isAway := isOutage(err) || hasNodeDown || isDestinationAway(err)
			d.space.noteFailure(time.Now(), isAway, d.engine.Copied(), d.monitor.status.Backlog)
		}
		d.mu.Unlock()
		periodic.Wake(d.roundEnded)

		switch {
		case committed:
			d.waiters.succeed(req)
			delays.Reset()
			failures = 0
		case errors.Is(err, publish.ErrSuperseded):
			return err
		case err == nil:
			// The round has made way for a better one.
			periodic.Wake(d.wake)
		case ctx.Err() == nil:
			retryAt = time.Now().Add(delays.Next())
			if !isOutage(err) {
				failures++
			}
			if failures >= maxFailures {
				d.waiters.fail(req, err)
			}
		}
	}
}

// isOutage reports whether err comes from a mount or node that is slow or away. The job's own I/O waits for those, and
// so does a waiter.
func isOutage(err error) bool {
	_, isBusy := errors.AsType[*snapshot.BusyError](err)
	return isBusy || errors.Is(err, client.ErrUnavailable)
}

// runRound takes a snapshot, copies and commits. It returns false and no error if the round was given up.
func (d *Drainer) runRound(ctx, abort context.Context, req request) (committed bool, _ error) {
	d.enter(cutting)
	if req.force {
		if err := d.engine.AcceptLosses(ctx); err != nil {
			return false, err
		}
	}
	start := time.Now()
	r, err := d.takeSnapshot(ctx)
	if err != nil {
		return false, err
	}

	// The policy has chosen by an observation from before the snapshot. Only another shows whether a save began in
	// between.
	d.observe(ctx)
	d.takeInventory(start, r)
	d.mu.Lock()
	reason := d.policy.Begin(start, time.Now(), req.isOpen() || d.adviseLocked().Publish)
	wasWriting := !req.isOpen() && !d.policy.IsQuiet()
	d.mu.Unlock()
	if reason == timing.None {
		r.Close(abort)
		return false, nil
	}

	verdict, err := d.stage(ctx, abort, r)
	if verdict == timing.Continue && err == nil {
		d.enter(publishing)
		err = r.Commit(abort)
		committed = err == nil
	}
	r.Close(abort)

	warning := ""
	d.mu.Lock()
	if committed {
		d.monitor.noteCommit()
		d.space.noteCommit()
		warning = d.monitor.noteTiming(time.Now(), wasWriting, reason)
	}
	d.policy.End(time.Now(), verdict, committed)
	d.mu.Unlock()

	if warning != "" {
		d.warn(warning)
	}
	return committed, err
}

func (d *Drainer) enter(p phase) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.monitor.enter(time.Now(), p)
}

// takeSnapshot takes a snapshot, and accounts for the time for which the writers were stopped, also if it fails.
func (d *Drainer) takeSnapshot(ctx context.Context) (pendingRound, error) {
	r, err := d.engine.takeSnapshot(ctx)
	var stall time.Duration
	if busy, ok := errors.AsType[*snapshot.BusyError](err); ok {
		stall = busy.Pause
	} else if err == nil {
		stall = r.Pause()
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.policy.NoteStall(time.Now(), stall)
	d.monitor.noteStall(stall)
	return r, err
}

// stage copies the data of r, unless the round is given up first. What it has copied by then is not wasted, since later
// rounds use the files that have not changed.
func (d *Drainer) stage(ctx, abort context.Context, r pendingRound) (timing.Verdict, error) {
	d.enter(copying)
	d.noteProgress(r)

	copyCtx, cancel := context.WithCancel(abort)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- r.Stage(copyCtx) }()

	announce := sync.OnceFunc(func() { r.Announce(abort) })
	ending := ctx.Done()
	for {
		select {
		case <-ending:
			ending = nil
		case err := <-done:
			d.noteProgress(r)
			// A request that arrived meanwhile may have used up its wake-up here.
			periodic.Wake(d.wake)
			return timing.Continue, err
		case <-d.wake:
		}

		d.noteProgress(r)
		d.mu.Lock()
		advice := d.adviseLocked()
		if advice.Publish {
			d.policy.Insist()
		}
		verdict := d.policy.Review()
		isForced := d.policy.IsForced()
		d.mu.Unlock()

		// A waiter, a full disk or the end of the job is worth giving up a forced snapshot. Any other round is
		// completed first: it has a whole checkpoint, and there may not be time to copy a later one.
		isEnding := ending == nil
		if isEnding || advice.Abandon || d.waiters.findOpen().isOpen() {
			verdict = timing.Continue
			if isForced {
				verdict = timing.Abandon
			}
		}
		if verdict != timing.Continue {
			cancel()
			<-done
			return verdict, nil
		}

		// This copy is now part of the stage-out, and a kill must not lose what has arrived.
		if isEnding {
			announce()
		}
	}
}

// noteProgress records the bytes that r has left to copy.
func (d *Drainer) noteProgress(r pendingRound) {
	remaining := r.Remaining()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.monitor.noteProgress(time.Now(), remaining)
}
