package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/writeback"
)

const (
	// A burst of operations and closes shares one command, after a delay between these. A longer delay saves Raft
	// commits, but a killed mount loses what it has acknowledged during it.
	minCommitDelay = 10 * time.Millisecond
	maxCommitDelay = 80 * time.Millisecond

	// Operations become synchronous while this many are queued, or while a commit has taken this long. They bound what
	// a killed or partitioned mount loses, and the work that a recall has to wait for.
	maxQueuedOps = 4096
	maxCommitLag = 250 * time.Millisecond

	// maxCommandBytes limits the estimated size of a command. It is an eighth of transport.MaxHead, since the
	// estimate is rough.
	maxCommandBytes = 128 << 10
)

var beforeCommit = failpoint.New("mount.queue.before-commit")

// Queue holds what a session has yet to send to the leader: the operations that it has
// acknowledged under directory delegations, and the writers whose state is to be reported. A single
// goroutine commits them in order.
type Queue struct {
	*core
	commit func(command.Command) (command.Result, error) // retries until the session ends
	cache  *metacache.Cache

	informedSince func() (time.Time, bool) // see [Session.InformedSince]

	wake       chan struct{} // signaled when a batch is opened
	urgent     chan struct{} // cuts the batching delay short
	stopped    chan struct{} // closed when run has returned
	leakedInos atomic.Bool   // a create has failed, so a number without an inode may have chunks

	mu      sync.Mutex            // guards the fields below; taken before the locks of the writers and of the cache
	open    *batch                // accepts additions; may be nil
	sending *batch                // the one before it; may be nil
	queued  map[Reporter]struct{} // the writers of open
	// deferred are the writers with nothing to report but a close. Nobody is waiting for that.
	deferred map[Reporter]struct{}
}

// Reporter is a file that is open for writing. Each TakeReport is followed by FinishReport, with the metadata version
// of the commit, unless the session ends.
type Reporter interface {
	TakeReport() command.WriteReport
	FinishReport(r *command.WriteReport, version uint64)
}

func newQueue(s *Session) *Queue {
	return &Queue{
		core: s.core, commit: s.commit, cache: s.Cache, informedSince: s.InformedSince,
		queued: map[Reporter]struct{}{}, deferred: map[Reporter]struct{}{},
		wake: make(chan struct{}, 1), urgent: make(chan struct{}, 1), stopped: make(chan struct{}),
	}
}

// batch is one round of commits. Its reports follow its operations, and describe the writers as they
// were after the last of them.
type batch struct {
	ops     []command.Op           // in the order of their acknowledgment
	touched map[posix.Ino]struct{} // by ops; guarded by Queue.mu

	// names holds the time of the last operation on each reserved name, since such an operation usually leaves its
	// directory out of touched. The key with an empty name has the time of the last one in the whole directory.
	names   map[command.At]posix.Time
	cuts    []int      // indices in ops at which another command starts
	bytes   int        // estimated size of the last command
	suspect int        // the ops below this index were already queued when one failed, and may depend on it
	writers []Reporter // to report
	begunAt time.Time  // when its commit began, with the storing of data; guarded by Queue.mu

	data     *writeback.Group    // of small files that ops create
	unstored map[posix.Ino]error // files whose grouped writes were lost; their creates must not be sent

	unacknowledged map[int]bool // by index in ops; see [Pending.Confirm]; guarded by Queue.mu

	applied chan struct{} // closed when all ops have been committed or have failed
	errs    map[int]error // by index in ops; valid once applied is closed
	done    chan struct{} // closed when the reports are committed too
}

func (q *Queue) openLocked() *batch {
	if q.open == nil {
		q.open = &batch{applied: make(chan struct{}), done: make(chan struct{}), data: writeback.NewGroup()}
		q.open.touched = map[posix.Ino]struct{}{}
		q.open.unacknowledged = map[int]bool{}
		q.open.errs = map[int]error{}
		q.open.names = map[command.At]posix.Time{}
		periodic.Wake(q.wake)
	}
	return q.open
}

// Add queues a report of the current or a later state of w, and returns a channel that is closed by its commit.
func (q *Queue) Add(w Reporter) <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.addLocked(w).done
}

// Report is like Add, and waits for the commit.
func (q *Queue) Report(ctx context.Context, w Reporter) error {
	return q.await(ctx, q.Add(w), q.env.Cluster.Timeout)
}

func (q *Queue) addLocked(w Reporter) *batch {
	b := q.openLocked()
	if _, ok := q.queued[w]; !ok {
		q.queued[w] = struct{}{}
		b.writers = append(b.writers, w)
	}
	delete(q.deferred, w)
	return b
}

// AddDeferred is like Add, but may wait for the next call of ReleaseDeferred.
func (q *Queue) AddDeferred(w Reporter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.deferred[w] = struct{}{}
}

// ReleaseDeferred calls Add for the writers that AddDeferred has held back.
func (q *Queue) ReleaseDeferred() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for w := range q.deferred {
		q.addLocked(w)
	}
}

// Pending refers to a queued operation. The zero value stands for none.
type Pending struct {
	*batch
	index int
	q     *Queue
}

func (q *Queue) addOpLocked(op command.Op, touched ...posix.Ino) Pending {
	b := q.openLocked()
	for _, ino := range touched {
		b.touched[ino] = struct{}{}
	}
	b.ops = append(b.ops, op)

	// Start the commit at half of the limit, so that the queue is emptied before operations become synchronous.
	if len(b.ops) == maxQueuedOps/2 {
		periodic.Wake(q.urgent)
	}

	// A batch is cut into commands here and not when it is sent, because the cache must know the boundary. The
	// leader ends a reservation with the first command that uses it, so no operation after the cut may rely on one
	// that was used before.
	b.bytes += estimateSize(&op)
	if b.bytes >= maxCommandBytes {
		b.cuts = append(b.cuts, len(b.ops))
		b.bytes = 0
		q.cache.Seal()
	}
	return Pending{batch: b, index: len(b.ops) - 1, q: q}
}

func estimateSize(op *command.Op) int {
	size := 100 // a guess at all but the lists and strings: IDs, times and inode numbers
	size += 4 * len(op.Cred.Groups)
	for _, at := range command.Paths(op.Cmd) {
		size += len(at.Path)
	}
	switch m := op.Cmd.(type) {
	case *command.Symlink:
		size += len(m.Target)
	case *command.SetXattr:
		size += len(m.Name) + len(m.Value)
	case *command.RemoveXattr:
		size += len(m.Name)
	}
	return size
}

// addPredictedLocked queues an operation that the cache has applied.
func (q *Queue) addPredictedLocked(op *command.Op, o *metacache.Outcome) Pending {
	for _, at := range o.Reserved {
		names := q.openLocked().names
		names[at] = op.Time
		names[command.At{Dir: at.Dir}] = op.Time
	}
	return q.addOpLocked(*op, o.Touched...)
}

func (q *Queue) isFullLocked() bool {
	tooLong := q.open != nil && len(q.open.ops) >= maxQueuedOps
	oldest := cmp.Or(q.sending, q.open)
	tooSlow := oldest != nil && !oldest.begunAt.IsZero() && time.Since(oldest.begunAt) > maxCommitLag
	return tooLong || tooSlow
}

// HasMutations reports whether any uncommitted operation does more than return a delegation.
func (q *Queue) HasMutations() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	mutates := func(op command.Op) bool { return op.Cmd.Kind() != command.KindReturnDelegation }
	return slices.ContainsFunc([]*batch{q.open, q.sending}, func(b *batch) bool {
		return b != nil && !periodic.IsClosed(b.applied) && slices.ContainsFunc(b.ops, mutates)
	})
}

// Wait waits for the operation to complete and returns its error. If the session has ended, the outcome
// is unknown and it returns nil.
func (p Pending) Wait(ctx context.Context) error {
	if p.batch == nil {
		return nil
	}
	if err := p.q.await(ctx, p.applied, p.q.env.Cluster.Timeout); err == route.ErrSessionEnded {
		return nil
	} else if err != nil {
		return err
	}
	return p.errs[p.index]
}

// Confirm commits an operation that no program has seen yet, so that its failure loses nothing. It reports whether the
// leader has applied the operation. After an error the outcome is unknown, as for any command that has timed out.
func (p Pending) Confirm(ctx context.Context) (applied bool, _ error) {
	// If the operation fails before it is marked, it counts as lost like any other, which errs on the safe side.
	p.q.mu.Lock()
	p.unacknowledged[p.index] = true
	p.q.mu.Unlock()

	err := p.q.await(ctx, p.applied, p.q.env.Cluster.Timeout)
	if err == nil && p.errs[p.index] == nil {
		return true, nil
	}
	if err == route.ErrSessionEnded {
		return false, route.Unavailable(err)
	}

	// The operation has failed, or may still fail. It must leave the cache before the call returns, or other calls
	// would build on it, and be lost with it.
	p.q.returnDelegations(p.q.cache.Reset)
	return false, err
}

// isUnacknowledged reports whether an operation of b has been passed to [Pending.Confirm].
func (q *Queue) isUnacknowledged(b *batch, index int) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return b.unacknowledged[index]
}

// StoreFirst makes the queue store the writes in b before it commits p, the create of file f. If those writes are lost,
// the create fails. It returns false if the caller must flush b itself, for example because the commit has begun.
func (p Pending) StoreFirst(b *writeback.Buffer, f *chunkio.File) bool {
	if p.batch == nil || p.q.Ctx.Err() != nil {
		return false
	}
	added, isFull := p.data.Add(b, f)
	if isFull {
		periodic.Wake(p.q.urgent)
	}
	return added
}

// IsQueued reports whether p is an operation whose outcome is not known. That never changes once its session has ended.
func (p Pending) IsQueued() bool { return p.batch != nil && !periodic.IsClosed(p.applied) }

// Err returns the error of the operation, if it is known to have failed.
func (p Pending) Err() error {
	if p.batch == nil || p.IsQueued() {
		return nil
	}
	return p.errs[p.index]
}

// Backlog holds the batches whose operations were uncommitted at some time, newest first.
type Backlog struct {
	q       *Queue
	batches [2]*batch
}

func (q *Queue) backlog() Backlog {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := Backlog{q: q}
	for i, b := range [...]*batch{q.open, q.sending} {
		if b != nil && len(b.ops) > 0 && !periodic.IsClosed(b.applied) {
			l.batches[i] = b
		}
	}
	return l
}

// find returns the last batch that changes ino, or any inode if that is 0. It returns nil if there is none.
func (l Backlog) find(ino posix.Ino) *batch {
	return l.findFunc(func(b *batch) bool { return b.touches(ino) || b.names[command.At{Dir: ino}] != 0 })
}

// findName returns the last batch that changes a name under its reservation, or nil.
func (l Backlog) findName(at command.At) *batch {
	return l.findFunc(func(b *batch) bool { return b.names[at] != 0 })
}

func (b *batch) touches(ino posix.Ino) bool {
	_, found := b.touched[ino]
	return found || ino == 0
}

func (l Backlog) findFunc(match func(*batch) bool) *batch {
	if l.batches == [2]*batch{} {
		return nil
	}
	l.q.mu.Lock()
	defer l.q.mu.Unlock()
	for _, b := range l.batches {
		if b != nil && match(b) {
			return b
		}
	}
	return nil
}

// OverlayTimes adds the operations under reservations to a directory's times. It returns false if other operations
// change the directory too, since their effect cannot be added.
func (l Backlog) OverlayTimes(dir *posix.Attr) bool {
	return l.findFunc(func(b *batch) bool {
		if t := b.names[command.At{Dir: dir.Ino}]; t > dir.Ctime {
			dir.Mtime = t
			dir.Ctime = t
		}
		return b.touches(dir.Ino)
	}) == nil
}

// Changes reports whether any of the operations changes ino.
func (l Backlog) Changes(ino posix.Ino) bool { return l.find(ino) != nil }

// FlushOps waits for the queued operations that change ino, or for all if that is 0.
func (q *Queue) FlushOps(ctx context.Context, ino posix.Ino, timeout time.Duration) error {
	if b := q.backlog().find(ino); b != nil {
		return q.await(ctx, b.applied, timeout)
	}
	return nil
}

// flushForRemoval is like FlushOps for all operations, before a synchronous unlink or rename. It returns EIO if one of
// them fails. After 'cp a b', the removal of a would otherwise take the only copy; see also nextOps.
func (q *Queue) flushForRemoval(ctx context.Context, timeout time.Duration) error {
	before := q.env.LostOps.Load()
	if err := q.FlushOps(ctx, 0, timeout); err != nil {
		return err
	}
	if q.env.LostOps.Load() != before {
		return fmt.Errorf("%w: %w", syscall.EIO, errEarlierOpFailed)
	}
	return nil
}

// IgnoreEnd returns err, the result of a flush, unless it is route.ErrSessionEnded. In that case it waits until the
// lost operations are recorded, and returns nil.
func (q *Queue) IgnoreEnd(err error) error {
	if err != route.ErrSessionEnded {
		return err
	}
	<-q.stopped
	return nil
}

// await sends the queue without delay and waits until committed is closed. After a timeout or
// cancellation, the queue is still sent in the background.
func (q *Queue) await(ctx context.Context, committed <-chan struct{}, timeout time.Duration) error {
	if periodic.IsClosed(committed) {
		return nil
	}

	// Only the open batch can be hurried. A signal on behalf of one that is already being sent would cut short the
	// delay of the next, for which no caller is waiting.
	q.mu.Lock()
	if b := q.open; b != nil && (committed == b.applied || committed == b.done) {
		periodic.Wake(q.urgent)
	}
	q.mu.Unlock()
	select {
	case <-committed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(timeout):
		return route.Unavailable(errors.New("commit of queued changes timed out"))
	case <-q.Ctx.Done():
		// Ctx also ends when the client is closed. That must give ErrClosed, or the caller would try a new session.
		return cmp.Or(q.env.Cluster.CheckCanceled(context.Background()), route.ErrSessionEnded)
	}
}

// Flush waits until everything queued so far is committed.
func (q *Queue) Flush(ctx context.Context) error {
	q.mu.Lock()
	last := cmp.Or(q.open, q.sending)
	q.mu.Unlock()
	if last == nil {
		return nil
	}
	return q.await(ctx, last.done, q.env.Cluster.Timeout)
}

// run sends the queue until the session ends.
func (q *Queue) run() {
	defer close(q.stopped)
	delays := backoff.Exponential{Min: minCommitDelay, Max: maxCommitDelay}
	for q.Ctx.Err() == nil {
		idleSince := time.Now()
		select {
		case <-q.wake:
		case <-q.Ctx.Done():
		}

		// If new work has come soon, a burst is under way, and a growing delay puts more of it into each
		// commit. After a pause the delay is short again, so that an isolated change becomes durable soon. A caller
		// that waits for the commit skips the delay.
		if time.Since(idleSince) > maxCommitDelay {
			delays.Reset()
		}
		select {
		case <-time.After(delays.Next()):
		case <-q.urgent:
		case <-q.Ctx.Done():
		}

		_ = beforeCommit.Pass() // only delays
		if err := q.commitNext(); err != nil && q.Ctx.Err() == nil {
			// Commits are retried through any outage, so this is a refusal by the leader. The writers have handed
			// over their reports and cannot take them back; to continue would leave sizes and closes uncommitted
			// for good. Abandon the session instead. When it times out, the leader recovers the sizes from the
			// chunks.
			q.log.Error("write report or lock rejected; starting a new session",
				zap.Uint64("session", q.ID), zap.Error(err))
			q.markExpired()
		}
	}

	// Operations may have been acknowledged since the last batch was taken. This commit fails at once, and records
	// them as lost so that fsync reports it.
	_ = q.commitNext()
}

func (q *Queue) commitNext() error {
	q.mu.Lock()
	b := q.open
	if b != nil {
		b.begunAt = time.Now() // tells isFullLocked whether the cluster is keeping up
	}
	q.mu.Unlock()
	if b == nil {
		return nil
	}

	// The data goes first, as in ext4's ordered mode. If this mount died in between, a file that was closed and renamed
	// over another would otherwise be empty. The batch is still open, so that it takes the reports of those files.
	b.unstored = b.data.Store(q.Ctx, func() bool { return q.hasWaitedInVain(b.begunAt) })
	reports := q.take(b)

	// Operations go first, because a report may concern a file that one of them creates. After a failure the
	// channels stay open, since closing them means success; waiters notice the end of the session instead.
	var attached []command.WriteReport
	if fitOneCommand(reports) {
		attached = reports
	}
	reportedAt, err := q.sendOps(b, attached)
	if err != nil {
		return err
	}
	close(b.applied)
	if reportedAt != 0 {
		for i, w := range b.writers {
			w.FinishReport(&reports[i], reportedAt)
		}
	} else if err := q.sendReports(b.writers, reports); err != nil {
		return err
	}

	q.mu.Lock()
	q.sending = nil

	// Open handles keep the batch alive through their Pending, and must not pin all that it has carried.
	b.ops = nil
	b.writers = nil
	q.mu.Unlock()
	close(b.done)
	return nil
}

// hasWaitedInVain reports whether the cluster's timeout has passed since start, with the leader reachable throughout.
// Only then does the queue give up data that it cannot store, in order to commit the rest. During an outage of the
// leader, that would lose files and gain nothing.
func (q *Queue) hasWaitedInVain(start time.Time) bool {
	since, isInformed := q.informedSince()
	return isInformed && min(time.Since(start), time.Since(since)) >= q.env.Cluster.Timeout
}

// take ends the additions to b, the open batch, and returns the reports of its writers.
func (q *Queue) take(b *batch) (reports []command.WriteReport) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.open = nil
	select {
	case <-q.urgent: // it was for this batch
	default:
	}

	// The batch stays part of the backlog until it has committed.
	q.sending = b

	// This batch's commit will end the reservations that it has used, so later operations must not rely on them.
	q.cache.Seal()

	// The reports are taken under the lock that also admits operations. So each describes its file as it was after
	// this batch's operations and before those of the next, such as a queued change of its mtime.
	// Clearing the set lets a writer that changes after its report join the next batch.
	clear(q.queued)
	for _, w := range b.writers {
		reports = append(reports, w.TakeReport())
	}
	return reports
}

var errEarlierOpFailed = errors.New("an earlier change has failed")

// sendOps commits the operations of b, and tries to commit reports with the last of them. It returns the version of the
// reports, or 0 if they have yet to be sent. After an error the session cannot continue.
func (q *Queue) sendOps(b *batch, reports []command.WriteReport) (reportedAt uint64, _ error) {
	reported := map[posix.Ino]bool{}
	for first := 0; first < len(b.ops); {
		// The leader applies a command's operations up to the first that fails, and returns an error only if that
		// is the very first. So the rest is sent again, which reveals the error. If nextOps withholds the first
		// operation, it fails here without being sent.
		n := 0
		err := cmp.Or(b.unstored[b.ops[first].Ino], errEarlierOpFailed)
		if ops := b.nextOps(first); len(ops) > 0 {
			cmd := &command.Batch{Ops: ops}
			if first+len(ops) == len(b.ops) {
				cmd.Reports = reports
			}
			var res command.Result
			res, err = q.commit(cmd)

			// The result of a batch has a version only if its reports were applied, which needs all its operations to
			// succeed.
			reportedAt = res.Version
			n = res.Applied
		}
		first += n
		if err == nil {
			continue
		}

		// Without the session nothing more can be committed. Its delegations have ended, so the next session cannot
		// replay these either.
		//
		// A refused lock ends the session too. Another client may have held the lock, so nothing that the program has
		// done under it may take effect, which is just what the end of a session ensures.
		if q.ended.Load() || q.Ctx.Err() != nil || b.ops[first].Cmd.Kind() == command.KindLock {
			q.recordLostOps(b, first, len(b.ops), route.ErrSessionEnded)
			return 0, err
		}

		// No program has been told that this operation succeeded, so nothing depends on it, and nothing is lost.
		if q.isUnacknowledged(b, first) {
			b.errs[first] = err
			first++
			continue
		}

		// The application has been told that this operation succeeded, and the cache and later operations may build
		// on it. Such a failure happens mainly after the leader has taken a delegation by force. Dropping the
		// predictions once covers all that was queued by then. Doing it again for each of those would make newer
		// operations suspect, which do not depend on them.
		if first >= b.suspect {
			q.dropPredictions(b)
		}

		// The loss is recorded for fsync, and in errs for Pending.Wait. Only the handle of a new file calls that,
		// hence the text. EIO is wrapped first because the first errno counts, and the cause, such as EEXIST, would
		// make no sense as the result of a read or write.
		q.recordLostOps(b, first, first+1, err)
		b.errs[first] = fmt.Errorf("%w: async create failed: %w", syscall.EIO, err)

		// The leader must know before a later operation returns the delegation, or a snapshot could pass for whole.
		if err := q.reportLostOp(b.ops[first].Cmd, reported); err != nil {
			q.recordLostOps(b, first+1, len(b.ops), route.ErrSessionEnded)
			return 0, err
		}

		// The remaining operations are still sent, except those that nextOps withholds. A create or a chmod
		// destroys nothing, and dropping it would lose more files.
		first++
	}
	return reportedAt, nil
}

// reportLostOp makes suspects of the inodes that cmd would have changed, and adds them to reported. It skips those
// that are there already, since one failure can take thousands of removals with it.
func (q *Queue) reportLostOp(cmd command.Command, reported map[posix.Ino]bool) error {
	var files []command.WriteReport
	for _, at := range command.Paths(cmd) {
		if !reported[at.Dir] {
			reported[at.Dir] = true
			files = append(files, command.WriteReport{Ino: at.Dir, LostOps: true})
		}
	}
	if len(files) == 0 {
		return nil
	}

	_, err := q.commit(&command.ReportWrites{Files: files})
	return err
}

// nextOps returns the operations for one command. It stops before one that must not be sent: after a
// failure, a queued unlink or rename might remove the only copy of a file. And a file whose data is lost
// must not appear.
func (b *batch) nextOps(first int) []command.Op {
	end := first
	for ; end < len(b.ops) && (end == first || !slices.Contains(b.cuts, end)); end++ {
		if k := b.ops[end].Cmd.Kind(); end < b.suspect && (k == command.KindUnlink || k == command.KindRename) {
			break
		}
		if b.unstored[b.ops[end].Ino] != nil {
			break
		}
	}
	return b.ops[first:end]
}

// dropPredictions distrusts whatever may have been derived from an operation of b that has failed.
func (q *Queue) dropPredictions(b *batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.addReturnsLocked(q.cache.Reset())
	b.suspect = len(b.ops)
	if q.open != nil {
		q.open.suspect = len(q.open.ops)
	}
}

// recordLostOps reports that the operations of b from index first up to end have failed, if they were acknowledged.
func (q *Queue) recordLostOps(b *batch, first, end int, cause error) {
	ops := b.ops
	for i := first; i < end; i++ {
		if q.isUnacknowledged(b, i) {
			continue
		}
		lost := command.Paths(ops[i].Cmd)

		// Another client may have held the lock too. If the program has unlocked the file, nothing else would show
		// that.
		if l, ok := ops[i].Cmd.(*command.Lock); ok && l.Type != command.Unlock {
			lost = []command.At{{Dir: l.Ino}}
		}
		if len(lost) > 0 {
			q.env.LostOps.Add(1)
		}
		for _, at := range lost {
			q.env.Losses.Record(at, losses.Metadata, cause)
			q.env.SyncErrors.causes.Store(at.Dir, cause)
		}
		if ops[i].Cmd.Kind() == command.KindCreate {
			// The handle that has created the file learns of this from its batch, but the file may have been opened
			// again. Its chunks may have been written too, and only the collection of the session's unused inode
			// numbers will find them.
			q.env.SyncErrors.causes.Store(ops[i].Ino, cause)
			q.leakedInos.Store(true)
		}
	}
}

// maxReportFiles limits the files of one command. The command must fit a message, and delays all others while it is
// applied.
const maxReportFiles = 1024

// fitOneCommand reports whether sendReports would need only one command.
func fitOneCommand(reports []command.WriteReport) bool {
	ranges := 0
	for i := range reports {
		ranges += len(reports[i].Unsynced) + len(reports[i].Overwrites)
	}
	return len(reports) <= maxReportFiles && ranges < command.MaxOverwrites
}

// sendReports commits the reports of writers, in as many commands as their size requires.
func (q *Queue) sendReports(writers []Reporter, reports []command.WriteReport) error {
	first := 0  // of the reports that have not been sent
	ranges := 0 // in those, up to the current one
	for i := range reports {
		// One file can have more overwrites than fit a message. The surplus goes ahead in reports that carry
		// nothing else. The real report must be the last, because it may return the delegation or close the file,
		// after which the leader would ignore further ones.
		r := &reports[i]
		for ; len(r.Overwrites) > command.MaxOverwrites; r.Overwrites = r.Overwrites[command.MaxOverwrites:] {
			part := command.WriteReport{Ino: r.Ino, Generation: r.Generation}
			part.Overwrites = r.Overwrites[:command.MaxOverwrites]
			if _, err := q.commit(&command.ReportWrites{Files: []command.WriteReport{part}}); err != nil {
				return err
			}
		}

		// Many files share a command, which is sent when it is full or has the last report.
		ranges += len(r.Unsynced) + len(r.Overwrites)
		if ranges < command.MaxOverwrites && i+1-first < maxReportFiles && i+1 < len(reports) {
			continue
		}
		res, err := q.commit(&command.ReportWrites{Files: reports[first : i+1]})
		if err != nil {
			return err
		}

		// Each writer learns the version of its own command. Attributes of at least that version include its
		// writes, so it can stop adding them.
		for ranges = 0; first <= i; first++ {
			writers[first].FinishReport(&reports[first], res.Version)
		}
	}
	return nil
}

// returnDelegations calls end, which ends delegations in the cache, and gives those back after the queued operations.
// It returns the last of these returns.
func (q *Queue) returnDelegations(end func() []posix.Ino) Pending {
	// Predict holds this lock while it uses a delegation and queues the operation. With end under the same lock,
	// every operation is either queued before the return or finds the delegation gone.
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.addReturnsLocked(end())
}

func (q *Queue) addReturnsLocked(dirs []posix.Ino) (last Pending) {
	for _, dir := range dirs {
		last = q.addOpLocked(command.Op{Cmd: &command.ReturnDelegation{Dir: dir}}, dir)
	}
	return last
}

// SyncErrors holds the inodes with an acknowledged operation that has failed, until fsync has reported it.
type SyncErrors struct{ causes sync.Map }

// Take returns EIO once if an operation on the file or directory ino was lost, or any if ino is 0.
func (l *SyncErrors) Take(ino posix.Ino) (err error) {
	for in, cause := range l.causes.Range {
		if ino == 0 || in == ino {
			l.causes.Delete(in)
			err = fmt.Errorf("%w: a change of inode %d was lost: %w", syscall.EIO, in, cause.(error))
		}
	}
	return err
}
