package session

import (
	"context"
	"maps"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/demand"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// When to request a directory delegation. A request costs a commit, and a recall makes another client wait for one
// more, so smaller thresholds slow down shared directories and larger ones private ones.
const (
	// A mount requests delegations from the minStreak-th mutation on, if none came more than streakGap after the last.
	// A single touch or mv in a shell then never causes a recall, while tar or rm -r qualifies at once.
	minStreak = 4
	streakGap = time.Second

	// The ranks of a job create the same few directories. If a host is cut off with such a mkdir queued, another's
	// succeeds, and all that the first has put there is lost. So across hosts, they wait for their commits
	// unless they come in a long run.
	minMkdirStreak = 32

	// Ranks also race to create lock files and markers. Those must not be acknowledged on one host and then lost to
	// another, so a share needs a longer run than such a race has.
	minShareStreak = 16

	// After a burst of this many refusals and recalls, as when all ranks fill the same directories, a mount requests
	// only a directory that it has needed minStreak times in a row. The pause per directory would not help there, since
	// each new directory would cost one more recall.
	maxConflicts = 8

	// An unused delegation is returned after this time, so that a later reader need not wait for a recall.
	idleDelegationTime = 5 * time.Second

	// A directory is not requested again for some time, which doubles while it stays contended. A refusal may only mean
	// that other mounts were still dropping their caches, whereas a recall has made another client wait.
	refusalBackoff       = 100 * time.Millisecond
	recallBackoff        = time.Second
	maxDelegationBackoff = time.Minute
)

// Delegations requests, uses and returns a session's directory delegations.
type Delegations struct {
	*core
	cache    *metacache.Cache
	queue    *Queue
	mutate   func(context.Context, time.Duration, *posix.Cred, command.Command) (wire.MutateReply, error)
	requests sync.Map // by directory, a channel that is closed when the request for its delegation ends

	// The inode numbers [nextIno, endIno) are reserved and unused. Guarded by queue.mu, because they must be committed
	// in ascending order.
	nextIno, endIno posix.Ino
	reserving       bool // a request for more is in flight

	mu     sync.Mutex // guards demand
	demand dirDemand
}

// The rules that the constants above describe.
var (
	exclusivePolicy  = demand.Policy{Streak: minStreak, Gap: streakGap}
	sharePolicy      = demand.Policy{Streak: minShareStreak, Gap: streakGap}
	mkdirPolicy      = demand.Policy{Streak: minMkdirStreak, Gap: streakGap}
	contentionPolicy = demand.Policy{Pause: streakGap, Tolerated: maxConflicts - 1}
	repeatPolicy     = demand.Policy{Streak: minStreak}
	requestPolicy    = demand.Policy{Pause: refusalBackoff, MaxPause: maxDelegationBackoff, Gap: streakGap}
)

// dirDemand holds the evidence for and against requesting directory delegations. Uses count for the whole session,
// since a program such as tar makes few changes in each of many directories. Conflicts also count per directory.
type dirDemand struct {
	exclusive, shares demand.Tracker // each mutation is a use of both
	mkdirs            demand.Tracker

	contention demand.Tracker // each refusal and recall is a conflict
	needed     posix.Ino      // the directory of the last call of Acquire
	repeats    demand.Tracker // calls in a row for that directory

	requests map[command.Delegate]*demand.Tracker // those that have had a conflict lately
	support  demand.Tracker                       // a conflict means that the leader delegates no directory at all
}

func newDirDemand() dirDemand {
	return dirDemand{
		exclusive:  demand.New(&exclusivePolicy),
		shares:     demand.New(&sharePolicy),
		mkdirs:     demand.New(&mkdirPolicy),
		contention: demand.New(&contentionPolicy),
		repeats:    demand.New(&repeatPolicy),
		requests:   map[command.Delegate]*demand.Tracker{},
		support:    demand.New(&requestPolicy),
	}
}

// Admit counts a mutation, and reports whether it may be acknowledged before its commit.
func (d *Delegations) Admit(kind command.Kind, severalHosts bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	d.demand.exclusive.RecordUse(now)
	d.demand.shares.RecordUse(now)
	if kind != command.KindMkdir || !severalHosts {
		return true
	}
	d.demand.mkdirs.RecordUse(now)
	return d.demand.mkdirs.IsWorthwhile(now)
}

// Wants reports whether it is worth requesting the delegation of dir, or any if that is 0.
func (d *Delegations) Wants(dir posix.Ino) bool { return d.mayRequest(command.Delegate{Dir: dir}) }

func (d *Delegations) mayRequest(request command.Delegate) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	if contended := d.demand.requests[request]; contended != nil && !contended.IsWorthwhile(now) {
		return false
	}
	uses := &d.demand.exclusive
	if request.Shared {
		uses = &d.demand.shares
	}
	return uses.IsWorthwhile(now) && d.demand.support.IsWorthwhile(now) && !d.IsPreparedForSnapshot()
}

// recordNeed counts a mutation that lacks the delegation of dir. It returns false if maxConflicts rules out a request.
func (d *Delegations) recordNeed(dir posix.Ino) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if dir != d.demand.needed {
		d.demand.needed = dir
		d.demand.repeats.RestartStreak()
	}
	now := time.Now()
	d.demand.repeats.RecordUse(now)
	return d.demand.repeats.IsWorthwhile(now) || d.demand.contention.IsWorthwhile(now)
}

// backOff records a refusal or a recall, and keeps the request from being sent again for at least the given time.
func (d *Delegations) backOff(request command.Delegate, atLeast time.Duration) {
	d.postpone(request, atLeast)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.demand.contention.RecordConflict(time.Now())
}

// postpone is like backOff, but has no effect on the requests for other directories.
func (d *Delegations) postpone(request command.Delegate, atLeast time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.demand.requests[request] == nil {
		d.demand.requests[request] = new(demand.New(&requestPolicy))
	}
	d.demand.requests[request].RecordCostlyConflict(time.Now(), atLeast)
}

// backOffAll suspends all requests.
func (d *Delegations) backOffAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.demand.support.RecordConflict(time.Now())
}

// prune drops the history of the requests that have had no conflict lately, so that their next pause is short again.
func (d *Delegations) prune() {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(d.demand.requests, func(_ command.Delegate, t *demand.Tracker) bool { return t.HasCalmedDown(now) })
	if d.demand.support.HasCalmedDown(now) {
		d.demand.support = demand.New(&requestPolicy)
	}
}

// AcquireMany requests the exclusive delegations of up to [command.MaxDelegateMany] directories that no call needs yet,
// and returns those that it has got.
func (d *Delegations) AcquireMany(ctx context.Context, dirs []posix.Ino) (granted []posix.Ino) {
	// As in request, a thread that needs one of the directories waits for this reply.
	done := make(chan struct{})
	defer close(done)
	var wanted []posix.Ino
	for _, dir := range dirs {
		if !d.Wants(dir) || !d.cache.MayAddDelegation(dir) || d.cache.IsHeld(dir) || d.cache.HasShare(dir) {
			continue
		}
		if _, found := d.requests.LoadOrStore(dir, done); !found {
			defer d.requests.Delete(dir)
			wanted = append(wanted, dir)
		}
	}
	if wanted == nil {
		return nil
	}

	ticket := d.cache.Begin()
	reply, err := d.mutate(ctx, ProbeTimeout, &posix.Cred{}, &command.DelegateMany{Dirs: wanted})
	if err != nil {
		// The leader may have granted them, and nothing else would return them.
		for _, dir := range wanted {
			d.returnDelegation(dir)
		}
		return nil
	}
	for _, r := range reply.Lookups {
		if d.cache.AddDelegation(ticket, &command.Result{Attr: r.Attr, Layout: r.Layout}) {
			granted = append(granted, r.Attr.Ino)
		} else {
			d.returnDelegation(r.Attr.Ino)
		}
	}
	return granted
}

// Acquire requests the delegation of dir, unless that is unlikely to pay off. If a request is
// in progress, it waits for that one and returns true.
func (d *Delegations) Acquire(ctx context.Context, dir posix.Ino) bool {
	if !d.recordNeed(dir) || !d.Wants(dir) || !d.cache.MayAddDelegation(dir) {
		return false
	}
	return d.request(ctx, command.Delegate{Dir: dir}, d.cache.AddDelegation)
}

// AcquireShare is like Acquire for a shared delegation, which the session may have already.
func (d *Delegations) AcquireShare(ctx context.Context, dir posix.Ino) bool {
	if d.cache.HasShare(dir) {
		return true
	}
	request := command.Delegate{Dir: dir, Shared: true}
	if !d.cache.MayAddShare(dir) || !d.mayRequest(request) {
		return false
	}
	return d.request(ctx, request, d.cache.AddShare)
}

// Reserve tries to reserve a name that cmd is about to change. It reports whether the cache is worth another attempt.
func (d *Delegations) Reserve(ctx context.Context, at command.At, cmd command.Command) bool {
	ticket := d.cache.Begin()
	req := d.cache.PlanReservation(at, cmd)
	return req != nil && d.reserve(ctx, ticket, req)
}

// ReserveForLookup is like Reserve for a name that is being looked up, if a change is likely to follow.
func (d *Delegations) ReserveForLookup(ctx context.Context, at command.At, cred *posix.Cred) bool {
	ticket := d.cache.Begin()
	req := d.cache.PlanLookup(at, cred)
	return req != nil && d.reserve(ctx, ticket, req)
}

// reserve sends req and caches the reply. The ticket must precede the planning of req, so that the share which was
// found then is still the same unless the ticket shows its return.
func (d *Delegations) reserve(ctx context.Context, ticket metacache.Ticket, req *wire.ReserveRequest) bool {
	// If an earlier change of this name is uncommitted, the leader still has the old reservation, which that commit
	// will end. It would refuse a second one, so wait for the commit.
	at := req.At
	if b := d.queue.backlog().findName(at); b != nil && d.queue.await(ctx, b.applied, ProbeTimeout) != nil {
		return false
	}

	// The backlog is noted before the call: a batch that commits while the reply is under way may be missing from
	// it. The timeout is short because the caller can fall back to a synchronous command.
	req.Session = d.ID
	pending := d.queue.backlog()
	r, err := route.CallLeaderWith(ctx, d.env.Cluster, new(route.NewRetry(ProbeTimeout)), wire.Reserve, req)
	if route.IsErrno(err, syscall.EBUSY) {
		// Other mounts have yet to drop the directory's listing. That passes, so keep the share and only pause.
		d.cache.PauseReservations(at.Dir)
		return false
	}

	// Cached files are read without the leader, so the cluster map must be as new as their attributes.
	if err != nil || d.env.Cluster.CatchUp(ctx, r.Entry.Epoch) != nil {
		// The share may be gone, or the leader may have reserved the name without our knowledge. It would refuse it to
		// us and hold it against others. Returning the share clears both.
		d.returnDelegation(at.Dir)
		d.backOff(command.Delegate{Dir: at.Dir, Shared: true}, recallBackoff)
		return false
	}

	// The directory's attributes save the next path walk a lookup, but they lack our queued changes. Only the times can
	// be patched, so they are stored only as attributes that may lag, never as exact ones under CapRead.
	if req.StatDir && !r.Dir.Caps.Has(wire.CapRead) && pending.OverlayTimes(&r.Dir.Attr) {
		d.cache.PutLookup(ticket, command.At{Dir: at.Dir}, &r.Dir)
	}
	d.cache.PutReservation(ticket, at, &r.Entry)
	return true
}

// beginRecall gives up the delegation of at.Dir or, if at has a name, only its reservation. finish waits for the commit
// of what was queued under it, so that the client which needs it sees all that. It is nil if there is nothing.
func (d *Delegations) beginRecall(at command.At) (finish func(context.Context) error) {
	// A share costs a commit, which ranks that wait for each other in ever new directories would never earn back.
	shared := d.cache.HasShare(at.Dir)
	if shared {
		d.mu.Lock()
		d.demand.shares.RestartStreak()
		d.mu.Unlock()
	}

	// Another client wants the directory, so do not request it again at once.
	if at.Path == "" {
		d.backOff(command.Delegate{Dir: at.Dir}, recallBackoff)
		if shared {
			d.backOff(command.Delegate{Dir: at.Dir, Shared: true}, refusalBackoff)
		}

		// The parts of the tree in which we have stopped working go back with the same commit.
		d.queue.returnDelegations(func() []posix.Ino { return d.cache.EndIdleBelow(at.Dir, maxCommitDelay) })
		return d.BeginReturn(at.Dir)
	}

	// Predict holds the queue's lock from its use of a reservation until the operation is queued, and backlog takes
	// that lock. So each change of the name either is found here or finds the reservation gone.
	d.cache.RecallName(at)
	b := d.queue.backlog().findName(at)
	if b == nil {
		return nil
	}

	// The batch's reports are awaited too, or the other client would have to recall the new file's size next.
	return func(ctx context.Context) error { return d.queue.await(ctx, b.done, route.Forever) }
}

// request sends a request for a delegation, and passes the result to add.
func (d *Delegations) request(
	ctx context.Context, request command.Delegate, add func(metacache.Ticket, *command.Result) bool,
) bool {
	// Threads that need the same directory share one request. A waiter returns true whatever the outcome: its
	// caller tries the cache again, and falls back to a synchronous command if the delegation is still missing.
	dir := request.Dir
	done := make(chan struct{})
	if other, found := d.requests.LoadOrStore(dir, done); found {
		return wait.Closed(ctx, other.(chan struct{})) == nil
	}

	// The entry is deleted before the waiters wake, so that one which asks again does not join a finished request.
	defer close(done)
	defer d.requests.Delete(dir)

	// A recall travels on the stream and can overtake this reply. The ticket lets add notice that, so that we never
	// use a delegation that we have already given back.
	ticket := d.cache.Begin()
	res, err := d.mutate(ctx, d.env.Cluster.Timeout, &posix.Cred{}, new(request))
	if err == nil && add(ticket, &res.Result) {
		return true
	}
	d.log.Debug("directory delegation not granted; mutations remain synchronous", zap.Uint64("ino", uint64(dir)),
		zap.Error(err))

	// The leader has granted a delegation that the cache has rejected. Nothing would ever return it for being idle,
	// and the next other client would have to recall it.
	if err == nil {
		d.returnDelegation(dir)
	}

	switch {
	case route.IsErrno(err, syscall.EOPNOTSUPP):
		// The cluster has caching turned off, so other directories would be refused as well.
		d.backOffAll()
	case route.IsErrno(err, command.ErrStillCached):
		// No other mount is changing the directory, so this says nothing against requesting others. A tree that
		// another host has just left gives many of these refusals in a row. If they count, real.rm_rf takes a fifth
		// longer.
		d.postpone(request, refusalBackoff)
	default:
		d.backOff(request, refusalBackoff)
	}
	return false
}

// returnDelegation stops using the delegation of dir, and gives it back after the queued operations.
func (d *Delegations) returnDelegation(dir posix.Ino) Pending {
	return d.queue.returnDelegations(func() []posix.Ino {
		d.cache.EndDelegation(dir)
		return []posix.Ino{dir}
	})
}

// returnAll empties the cache and gives back all delegations.
func (d *Delegations) returnAll() { d.queue.returnDelegations(d.cache.Reset) }

func (d *Delegations) returnIdle(idle time.Duration) {
	d.queue.returnDelegations(func() []posix.Ino { return d.cache.EndIdleDelegations(idle) })
}

// Predict assigns the number of the inode that op creates, if any, and calls apply with the queue locked. apply
// passes op to the cache and returns the outcome. If it was applied, op is queued. apply is not called if the queue
// is full or the session is ending. The writers in reported are reported in the same batch as op.
func (d *Delegations) Predict(
	ctx context.Context, op *command.Op, apply func() *metacache.Outcome, reported ...Reporter,
) Pending {
	kind := op.Cmd.Kind()
	q := d.queue
	if kind == command.KindMkdir && d.cache.Delegations() >= metacache.MaxDelegations {
		// A predicted mkdir needs a delegation of the new directory. Return those that are no longer being filled,
		// so that unpacking a large tree does not become synchronous at the limit.
		d.returnIdle(maxCommitLag)
	}

	// One lock covers the choice of the number, the change of the cache and the append to the queue. The leader
	// then applies operations in the order in which the cache did, and gets inode numbers in ascending order, as it
	// requires. A recall takes the lock too, so the return of a delegation cannot be queued ahead of an operation
	// that has used it.
	q.mu.Lock()
	defer q.mu.Unlock()
	creates := op.Creates()

	// Reserving inode numbers costs a commit, which is of no use to a session without any delegation.
	if creates && d.nextIno == d.endIno && !d.reserving && d.cache.Delegations() > 0 {
		// The queue must keep committing and serving recalls during this RPC, so the lock is released. The flag
		// keeps other threads from reserving a second range meanwhile; their creates are synchronous.
		d.reserving = true
		q.mu.Unlock()
		res, err := d.mutate(ctx, d.env.Cluster.Timeout, &posix.Cred{}, &command.ReserveInos{})
		q.mu.Lock()
		d.reserving = false

		// An error needs no handling: this create becomes synchronous, and the next one tries again.
		if err == nil {
			d.nextIno = res.FirstIno
			d.endIno = res.FirstIno + command.InosPerRange
		}
	}

	// These are checked after the RPC, during which they may have changed. An operation must not be acknowledged if
	// the leader is not keeping up, or if the session's last flush may already have begun.
	if q.isFullLocked() || d.Ctx.Err() != nil || d.env.Closing.Load() {
		return Pending{}
	}

	// Without a number, apply is still called. The cache then declines the create, but says which delegation or
	// lookup it lacks. The number is used up only if the operation is applied.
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
	for _, w := range reported {
		q.addLocked(w)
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
