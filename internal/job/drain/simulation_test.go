package drain

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// state is one state of a simulated job's directory.
type state struct {
	version int   // counts the changes
	written int64 // bytes, since the start
	saves   int   // that were completed
	torn    bool  // a save is under way, so the job could not resume from here
}

// world simulates a job, its cluster and its destination, in the virtual time of a synctest bubble. The real loop and
// policy run against it. Real rounds are tested in package round, and all of it together by the drain's oracle.
type world struct {
	speed     int64         // of the destination, in bytes per second
	maxRound  int64         // the size of the directory, which no round exceeds
	stall     time.Duration // of each snapshot
	latency   time.Duration // of writing an attribute, at most
	ctx       context.Context
	drainer   *Drainer
	endJob    func()
	abort     context.CancelCauseFunc
	runResult chan error

	mu                 sync.Mutex
	job, lastSnapshot  state
	shown              state // at the destination
	inodes             map[posix.Ino]snapmeta.InodeActivity
	lastIno            posix.Ino
	attrs              map[string][]byte
	warnings           []string
	yieldUntil         time.Time
	copied             int64 // bytes, by all rounds
	commits            []time.Time
	snapshotErr, fault error // fault fails commits until losses are accepted
	hung               bool  // the destination takes no data
	announcements      int
	disk               disk
}

// start runs a drain until the test ends.
func (w *world) start(t *testing.T, o Options) {
	w.ctx = t.Context()
	w.inodes = map[posix.Ino]snapmeta.InodeActivity{}
	w.attrs = map[string][]byte{}
	o.Warn = func(line string) {
		w.locked(func() { w.warnings = append(w.warnings, line) })
	}
	w.disk.resident = map[posix.Ino]int64{}
	w.drainer = newDrainer(w, w, w, o)
	if err := w.drainer.waiters.open(w.ctx); err != nil {
		t.Fatal(err)
	}

	w.runResult = make(chan error, 1)
	running, endJob := context.WithCancel(w.ctx)
	w.endJob = endJob
	aborted, abort := context.WithCancelCause(w.ctx)
	w.abort = abort
	var run sync.WaitGroup
	run.Go(func() { w.runResult <- w.drainer.Run(running, aborted) })
	t.Cleanup(run.Wait)
}

func (w *world) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *world) sleep(d time.Duration) bool { return backoff.Sleep(w.ctx, d) }

func (w *world) states() (job, shown state) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.job, w.shown
}

func (w *world) output() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return strings.Join(w.warnings, "\n")
}

func (w *world) newIno() posix.Ino {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.lastIno++
	return w.lastIno
}

// change records that the job has written bytes to a file, with the given effect.
func (w *world) change(n snapmeta.InodeActivity, bytes int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	n.Events |= w.inodes[n.Ino].Events
	n.Grown += w.inodes[n.Ino].Grown
	n.Shrunk += w.inodes[n.Ino].Shrunk
	w.inodes[n.Ino] = n
	w.job.version++
	w.job.written += bytes
}

func (w *world) read(ctx context.Context, name string, value any) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if w.attrs[name] == nil {
		return syscall.ENODATA
	}
	return json.Unmarshal(w.attrs[name], value)
}

func (w *world) write(_ context.Context, name string, value any) (err error) {
	time.Sleep(backoff.Jitter(w.latency))
	w.mu.Lock()
	defer w.mu.Unlock()
	w.attrs[name], err = json.Marshal(value)
	return err
}

func (w *world) Observe(context.Context) (snapmeta.Activity, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	a := snapmeta.Activity{Changed: w.job != w.lastSnapshot, Inodes: slices.Collect(maps.Values(w.inodes))}
	clear(w.inodes)
	for _, n := range a.Inodes {
		if n.Open {
			w.inodes[n.Ino] = snapmeta.InodeActivity{Ino: n.Ino, Size: n.Size, Open: true}
		}
	}
	return a, nil
}

func (w *world) Tidy(context.Context) {}

func (w *world) AcceptLosses(context.Context) error {
	w.locked(func() { w.fault = nil })
	return nil
}

func (w *world) Yield(_ context.Context, d time.Duration) error {
	w.locked(func() { w.yieldUntil = time.Now().Add(d) })
	return nil
}

func (w *world) Copied() (bytes int64) {
	w.locked(func() { bytes = w.copied })
	return bytes
}

func (w *world) takeSnapshot(context.Context) (pendingRound, error) {
	w.sleep(w.stall)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.snapshotErr != nil {
		return nil, w.snapshotErr
	}
	w.lastSnapshot = w.job
	remaining := min(w.job.written-w.shown.written, w.maxRound)
	return &simulatedRound{w: w, state: w.job, resident: maps.Clone(w.disk.resident), remaining: remaining}, nil
}

type simulatedRound struct {
	w         *world
	state     state
	resident  map[posix.Ino]int64
	remaining int64 // guarded by w.mu
}

func (r *simulatedRound) Pause() time.Duration  { return r.w.stall }
func (r *simulatedRound) Close(context.Context) {}

func (r *simulatedRound) Announce(context.Context) {
	r.w.locked(func() { r.w.announcements++ })
}

func (r *simulatedRound) Remaining() int64 {
	r.w.mu.Lock()
	defer r.w.mu.Unlock()
	return r.remaining
}

func (r *simulatedRound) Stage(ctx context.Context) error {
	const stepsPerSec = 4
	for r.Remaining() > 0 && backoff.Sleep(ctx, time.Second/stepsPerSec) {
		r.w.locked(func() {
			if !r.w.hung && !time.Now().Before(r.w.yieldUntil) {
				bytes := min(r.remaining, r.w.speed/stepsPerSec)
				r.remaining -= bytes
				r.w.copied += bytes
			}
		})
	}
	return ctx.Err()
}

func (r *simulatedRound) Commit(context.Context) error {
	r.w.mu.Lock()
	defer r.w.mu.Unlock()
	if r.w.fault != nil {
		return r.w.fault
	}
	r.w.shown = r.state
	r.w.commits = append(r.w.commits, time.Now())
	r.w.disk.published = r.resident
	return nil
}

// style is a way of saving.
type style string

const (
	rewrite   style = "truncates one file and fills it"
	lateDump  style = "truncates one file, and writes nearly all at the end"
	overwrite style = "overwrites one file"
	manyFiles style = "fills a new directory"
)

// save writes a checkpoint of size bytes, in bursts that are gap apart.
func (w *world) save(s style, size int64, duration, gap time.Duration) {
	w.locked(func() { w.job.torn = true })
	file := snapmeta.InodeActivity{Ino: w.newIno(), Open: true}
	bursts := int64(duration/gap) + 2
	for i := range bursts {
		if i > 0 && !w.sleep(duration/time.Duration(bursts-1)) {
			return
		}
		bytes := size / bursts
		file.Open = i < bursts-1
		if s == lateDump {
			bytes /= 10
			if !file.Open {
				bytes = size - file.Size
			}
		}

		file.Events = 0
		file.Shrunk = 0
		file.Grown = bytes
		file.Size += bytes
		switch {
		case s == manyFiles:
			file = snapmeta.InodeActivity{Ino: w.newIno(), Events: snapmeta.Created, Size: bytes, Grown: bytes}
		case s == overwrite:
			file = snapmeta.InodeActivity{Ino: file.Ino, Events: snapmeta.Overwritten, Size: size, Open: file.Open}
		case i == 0:
			file.Events = snapmeta.Truncated
			file.Shrunk = size
		}
		w.change(file, bytes)
	}
	w.locked(func() {
		w.job.torn = false
		w.job.saves++
	})
}

// appendLog grows an open file slowly until the test ends.
func (w *world) appendLog() {
	log := snapmeta.InodeActivity{Ino: w.newIno(), Events: snapmeta.Created, Grown: 100, Open: true}
	for w.sleep(300 * time.Millisecond) {
		log.Size += log.Grown
		w.change(log, log.Grown)
		log.Events = 0
	}
}

// replaceOften creates a file of the given size once per period until the test ends.
func (w *world) replaceOften(size int64, period time.Duration) {
	for w.sleep(period) {
		w.change(snapmeta.InodeActivity{Ino: w.newIno(), Events: snapmeta.Created, Size: size, Grown: size}, size)
	}
}
