package session

import (
	"context"
	"maps"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// A mount requests delegations from the minStreak-th mutation on, if none was streakGap after the last.
	minStreak = 4
	streakGap = time.Second
	// The ranks of a job create the same few directories. If a host is cut off with such a mkdir queued, another's
	// succeeds, and all that the first has put there is lost. So across hosts, only a long run of them is queued.
	minMkdirStreak = 32

	// Likewise for a share, so that the lock files and markers with which ranks race are committed at once.
	minShareStreak = 16

	// After a streak of this many refusals and recalls, as when all ranks fill the same directories, a mount requests
	// only a directory that it has needed minStreak times in a row.
	maxConflicts = 8

	idleDelegationTime = 5 * time.Second // an unused delegation is returned, so that nobody has to recall it

	// A directory is not requested again for some time, which doubles while it stays contended.
	refusalBackoff       = 100 * time.Millisecond
	recallBackoff        = time.Second
	maxDelegationBackoff = time.Minute
)

// Delegations requests, uses and returns a session's directory delegations.
type Delegations struct {
	*core
	cache    *metacache.Cache
	queue    *Queue
	mutate   func(context.Context, *posix.Cred, command.Command) (command.Result, error)
	requests sync.Map // by directory, a channel that is closed when the request for its delegation ends

	// The inode numbers [nextIno, endIno) are reserved and unused. Guarded by queue.mu, because they must be committed
	// in ascending order.
	nextIno, endIno posix.Ino
	reserving       bool // a request for more is in flight

	mu                sync.Mutex
	mutations, mkdirs streak
	conflicts         streak                       // refusals and recalls
	needed            posix.Ino                    // by the last call of Acquire
	repeats           int                          // calls in a row for that directory
	backoffs          map[command.Delegate]backoff // by request; the zero value stands for all
}

type backoff struct {
	delay time.Duration
	until time.Time
}

// streak counts the events since the last pause of streakGap.
type streak struct {
	length int
	last   time.Time
}

func (s *streak) extend() {
	now := time.Now()
	if now.Sub(s.last) > streakGap {
		s.length = 0
	}
	s.length++
	s.last = now
}

// Admit counts a mutation, and reports whether it may be queued.
func (d *Delegations) Admit(kind command.Kind, severalHosts bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mutations.extend()
	if kind != command.KindMkdir || !severalHosts {
		return true
	}
	d.mkdirs.extend()
	return d.mkdirs.length >= minMkdirStreak
}

// Wants reports whether it is worth requesting the delegation of dir, or any if that is 0.
func (d *Delegations) Wants(dir posix.Ino) bool {
	return d.mayRequest(command.Delegate{Dir: dir}, minStreak)
}

func (d *Delegations) mayRequest(request command.Delegate, streak int) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	return d.mutations.length >= streak && now.After(d.backoffs[request].until) &&
		now.After(d.backoffs[command.Delegate{}].until)
}

// recordNeed counts a mutation that lacks the delegation of dir. It returns false if maxConflicts rules out a request.
func (d *Delegations) recordNeed(dir posix.Ino) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.repeats++
	if dir != d.needed {
		d.needed = dir
		d.repeats = 1
	}
	return d.repeats >= minStreak || d.conflicts.length < maxConflicts || time.Since(d.conflicts.last) > streakGap
}

// backOff suspends a request.
func (d *Delegations) backOff(request command.Delegate, atLeast time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.conflicts.extend()
	delay := min(max(2*d.backoffs[request].delay, atLeast), maxDelegationBackoff)
	d.backoffs[request] = backoff{delay, time.Now().Add(delay)}
}

// prune forgets the directories that have not been contended lately.
func (d *Delegations) prune() {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(d.backoffs, func(_ command.Delegate, b backoff) bool {
		return now.Sub(b.until) > b.delay+streakGap
	})
}

// AcquireAhead follows an rmdir in parent. It requests delegations in the background, so that a
// recursive removal does not wait for a commit in each subdirectory.
func (d *Delegations) AcquireAhead(parent posix.Ino) {
	for _, dir := range d.cache.RecordRmdir(parent) {
		d.env.Tasks.Go(func() { d.Acquire(d.Ctx, dir) })
	}
}

// Acquire requests the delegation of dir, unless that is unlikely to pay off. If a request is
// in progress, it waits for that one and returns true.
func (d *Delegations) Acquire(ctx context.Context, dir posix.Ino) bool {
	return d.recordNeed(dir) && d.Wants(dir) && d.cache.MayAddDelegation(dir) &&
		d.request(ctx, command.Delegate{Dir: dir}, d.cache.AddDelegation)
}

// AcquireShare is like Acquire for a shared delegation, which the session may have already.
func (d *Delegations) AcquireShare(ctx context.Context, dir posix.Ino) bool {
	request := command.Delegate{Dir: dir, Shared: true}
	return d.cache.HasShare(dir) ||
		d.cache.WantsShare(dir) && d.mayRequest(request, minShareStreak) && d.request(ctx, request, d.cache.AddShare)
}

// Reserve tries to reserve a name under a share, and reports whether it has. See [metacache.Cache.PlanReservation].
func (d *Delegations) Reserve(ctx context.Context, at command.At, cmd command.Command) bool {
	ticket := d.cache.Begin()
	req, reserved := d.cache.PlanReservation(at, cmd)
	if req == nil {
		return reserved
	}
	if b := d.queue.backlog().findFunc(func(b *batch) bool { return b.names[at] != 0 }); b != nil {
		if d.queue.await(ctx, b.applied, ProbeTimeout) != nil { // the leader refuses the name until then
			return false
		}
		ticket = d.cache.Begin()
	}
	req.Session = d.ID
	pending := d.queue.backlog()
	r, err := route.CallLeaderWith(ctx, d.env.Cluster, new(route.NewRetry(ProbeTimeout)), wire.Reserve, req)
	if route.IsErrno(err, syscall.EBUSY) || err == nil && len(r.Lookups) == len(req.Names) &&
		d.env.Cluster.CatchUp(ctx, r.Lookups[len(r.Lookups)-1].Epoch) == nil {
		if err == nil && req.StatDir && !r.Dir.Caps.Has(wire.CapRead) && pending.OverlayTimes(&r.Dir.Attr) {
			d.cache.PutLookup(ticket, command.At{Dir: at.Dir}, &r.Dir)
		}
		return d.cache.PutReservations(ticket, req, r)
	}
	d.returnDelegation(at.Dir)
	d.backOff(command.Delegate{Dir: at.Dir, Shared: true}, recallBackoff)
	return false
}

// request sends a request for a delegation, and passes the result to add.
func (d *Delegations) request(
	ctx context.Context, request command.Delegate, add func(metacache.Ticket, *command.Result) bool,
) bool {
	dir := request.Dir
	done := make(chan struct{})
	if other, found := d.requests.LoadOrStore(dir, done); found {
		return wait.Closed(ctx, other.(chan struct{})) == nil
	}
	defer close(done)
	defer d.requests.Delete(dir)
	ticket := d.cache.Begin()
	res, err := d.mutate(ctx, &posix.Cred{}, new(request))
	if err == nil && add(ticket, &res) {
		return true
	}
	d.log.Debug("directory delegation not granted; mutations remain synchronous", zap.Uint64("ino", uint64(dir)),
		zap.Error(err))
	if err == nil {
		d.returnDelegation(dir)
	}
	if route.IsErrno(err, syscall.EOPNOTSUPP) {
		request = command.Delegate{}
	}
	d.backOff(request, refusalBackoff)
	return false
}

// returnDelegation stops using the delegation of dir, and gives it back after the queued operations.
func (d *Delegations) returnDelegation(dir posix.Ino) Pending {
	return d.queue.returnDelegations(func() []posix.Ino {
		d.cache.EndDelegation(dir)
		return []posix.Ino{dir}
	})
}

// ReturnAll empties the cache and gives back all delegations.
func (d *Delegations) ReturnAll() { d.queue.returnDelegations(d.cache.Reset) }

func (d *Delegations) returnIdle(idle time.Duration) {
	d.queue.returnDelegations(func() []posix.Ino { return d.cache.EndIdleDelegations(idle) })
}

// Predict numbers the inode that op creates, if any, and calls apply with the queue locked, unless that is full.
// apply passes op to the cache and returns the outcome. If it was applied, op is queued.
func (d *Delegations) Predict(ctx context.Context, op *command.Op, apply func() *metacache.Outcome) Pending {
	kind := op.Cmd.Kind()
	q := d.queue
	if kind == command.KindMkdir && d.cache.Delegations() >= metacache.MaxDelegations {
		d.returnIdle(maxCommitLag)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	creates := kind == command.KindCreate || kind == command.KindMkdir || kind == command.KindSymlink
	if creates && d.nextIno == d.endIno && !d.reserving && d.cache.Delegations() > 0 {
		d.reserving = true
		q.mu.Unlock()
		res, err := d.mutate(ctx, &posix.Cred{}, &command.ReserveInos{})
		q.mu.Lock()
		d.reserving = false
		if err == nil {
			d.nextIno = posix.Ino(res.Offset)
			d.endIno = posix.Ino(res.Offset) + command.InosPerRange
		}
	}
	if q.isFullLocked() || d.Ctx.Err() != nil || d.env.Closing.Load() {
		return Pending{}
	}
	creates = creates && d.nextIno != d.endIno
	if creates {
		op.Ino = d.nextIno
	}
	outcome := apply()
	if outcome.Touched == nil {
		return Pending{}
	}
	if creates {
		d.nextIno++
	}
	return q.addPredictedLocked(op, outcome)
}

// mayReleaseInos reports whether there are reserved numbers, and they need no garbage collection once the
// queue is committed.
func (d *Delegations) mayReleaseInos() bool {
	d.queue.mu.Lock()
	defer d.queue.mu.Unlock()
	return d.endIno != 0 && !d.queue.leakedInos.Load()
}
