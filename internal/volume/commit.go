package volume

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

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

const (
	// A burst of operations and closes shares one command. The delay doubles while the burst lasts.
	minCommitDelay = 10 * time.Millisecond
	maxCommitDelay = 80 * time.Millisecond

	// Operations become synchronous beyond these limits, which bound what a killed mount loses.
	maxQueuedOps = 4096
	maxCommitLag = 250 * time.Millisecond

	maxCommandBytes = 128 << 10 // estimated size of a batch of operations
)

var beforeCommit = failpoint.New("mount.queue.before-commit")

// commitQueue holds what a session has yet to send to the leader: the operations that it has
// acknowledged under directory delegations, and the writers whose state is to be reported. A single
// goroutine commits them in order.
type commitQueue struct {
	wake   chan struct{} // signaled when a batch is opened
	urgent chan struct{} // cuts the batching delay short

	aborts, abortsFlushed atomic.Int64 // failed mutations; those that flushAborts has waited for

	mu      sync.Mutex // taken before the locks of the writers and of the cache
	open    *batch     // accepts additions; may be nil
	sending *batch     // the one before it; may be nil
	// deferred are the writers with nothing to report but a close. Nobody is waiting for that.
	deferred map[*writer]struct{}
}

// batch is one round of commits. Its reports follow its operations, and describe the writers as they
// were after the last of them.
type batch struct {
	ops     []command.Op           // in the order of their acknowledgment
	touched map[posix.Ino]struct{} // by ops; guarded by commitQueue.mu
	suspect int                    // this many ops were queued before an earlier one failed
	writers []*writer              // to report
	takenAt time.Time              // when sending began

	applied chan struct{} // closed when all ops have been committed or have failed
	errs    map[int]error // by index in ops; valid once applied is closed
	done    chan struct{} // closed when the reports are committed too
}

func newCommitQueue() commitQueue {
	return commitQueue{wake: make(chan struct{}, 1), urgent: make(chan struct{}, 1)}
}

// setKey sets an element of a map, which it creates on first use.
func setKey[K comparable, V any](m *map[K]V, key K, value V) {
	if *m == nil {
		*m = map[K]V{}
	}
	(*m)[key] = value
}

func (q *commitQueue) openLocked() *batch {
	if q.open == nil {
		q.open = &batch{applied: make(chan struct{}), done: make(chan struct{})}
		wait.Signal(q.wake)
	}
	return q.open
}

// add returns a batch that will report the current or a later state of w.
func (q *commitQueue) add(w *writer) *batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.addLocked(w)
}

func (q *commitQueue) addLocked(w *writer) *batch {
	if b := q.openLocked(); w.queued != b {
		w.queued, b.writers = b, append(b.writers, w)
	}
	delete(q.deferred, w)
	return w.queued
}

// addDeferred is like add, but may wait for the next call of releaseDeferred.
func (q *commitQueue) addDeferred(w *writer) {
	q.mu.Lock()
	defer q.mu.Unlock()
	setKey(&q.deferred, w, struct{}{})
}

func (q *commitQueue) releaseDeferred() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for w := range q.deferred {
		q.addLocked(w)
	}
}

// pendingOp refers to a queued operation. The zero value stands for none.
type pendingOp struct {
	*batch
	index int
	s     *session // that has queued it; set only for wait
}

func (q *commitQueue) addOpLocked(op command.Op, touched ...posix.Ino) pendingOp {
	b := q.openLocked()
	for _, ino := range touched {
		setKey(&b.touched, ino, struct{}{})
	}
	if b.ops = append(b.ops, op); len(b.ops) == maxQueuedOps/2 {
		wait.Signal(q.urgent)
	}
	return pendingOp{batch: b, index: len(b.ops) - 1}
}

func (q *commitQueue) isFullLocked() bool {
	return q.open != nil && len(q.open.ops) >= maxQueuedOps ||
		q.sending != nil && time.Since(q.sending.takenAt) > maxCommitLag
}

// hasMutations reports whether any uncommitted operation does more than return a delegation.
func (q *commitQueue) hasMutations() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	mutates := func(op command.Op) bool { return op.Cmd.Kind() != command.KindReturnDelegation }
	return slices.ContainsFunc([]*batch{q.open, q.sending}, func(b *batch) bool {
		return b != nil && !wait.IsClosed(b.applied) && slices.ContainsFunc(b.ops, mutates)
	})
}

// wait waits for the operation to complete and returns its error. If the session has ended, the outcome
// is unknown and it returns nil.
func (p pendingOp) wait(ctx context.Context) error {
	if p.batch == nil {
		return nil
	}
	if err := p.s.await(ctx, p.applied, p.s.v.cfg.Timeout); err == route.ErrSessionEnded {
		return nil
	} else if err != nil {
		return err
	}
	return p.errs[p.index]
}

// backlog holds the batches whose operations were uncommitted at some time, newest first.
type backlog struct {
	q       *commitQueue
	batches [2]*batch
}

func (q *commitQueue) backlog() backlog {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := backlog{q: q}
	for i, b := range [...]*batch{q.open, q.sending} {
		if b != nil && len(b.ops) > 0 && !wait.IsClosed(b.applied) {
			l.batches[i] = b
		}
	}
	return l
}

// find returns the last batch that changes ino, or any inode if that is 0. It returns nil if there is none.
func (l backlog) find(ino posix.Ino) *batch {
	for _, b := range l.batches {
		if b == nil {
			continue
		}
		l.q.mu.Lock()
		_, found := b.touched[ino]
		l.q.mu.Unlock()
		if found || ino == 0 {
			return b
		}
	}
	return nil
}

// flushOps waits for the queued operations that change ino, or for all if that is 0.
func (s *session) flushOps(ctx context.Context, ino posix.Ino, timeout time.Duration) error {
	if b := s.reports.backlog().find(ino); b != nil {
		return s.await(ctx, b.applied, timeout)
	}
	return nil
}

// FlushOps waits until all mutations that have been acknowledged are committed. It returns EIO once if
// one that affects the file or directory ino has failed, or any if ino is 0.
func (v *Volume) FlushOps(ctx context.Context, ino posix.Ino) (err error) {
	if s := v.session.current.Load(); s != nil {
		if err := s.flushOps(ctx, 0, v.cfg.Timeout); err == route.ErrSessionEnded {
			<-s.commitsEnded // it records the errors
		} else if err != nil {
			return err
		}
	}
	for in, cause := range v.asyncErrors.Range {
		if ino == 0 || in == ino {
			v.asyncErrors.Delete(in)
			err = fmt.Errorf("%w: a change of inode %d was lost: %w", syscall.EIO, in, cause.(error))
		}
	}
	return err
}

// await sends the queue without delay and waits until committed is closed. After a timeout or
// cancellation, the queue is still sent in the background.
func (s *session) await(ctx context.Context, committed <-chan struct{}, timeout time.Duration) error {
	if wait.IsClosed(committed) {
		return nil
	}
	s.reports.mu.Lock()
	if b := s.reports.open; b != nil && (committed == b.applied || committed == b.done) {
		wait.Signal(s.reports.urgent)
	}
	s.reports.mu.Unlock()
	select {
	case <-committed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(timeout):
		return route.Unavailable(errors.New("commit of queued changes timed out"))
	case <-s.ctx.Done():
		if s.v.tasks.Ctx.Err() != nil {
			return ErrClosed
		}
		return route.ErrSessionEnded
	}
}

// report commits the current or a later state of w.
func (w *writer) report(ctx context.Context) error {
	return w.s.await(ctx, w.s.reports.add(w).done, w.s.v.cfg.Timeout)
}

// awaitReports waits until everything queued so far is committed.
func (s *session) awaitReports(ctx context.Context) error {
	s.reports.mu.Lock()
	last := cmp.Or(s.reports.open, s.reports.sending)
	s.reports.mu.Unlock()
	if last == nil {
		return nil
	}
	return s.await(ctx, last.done, s.v.cfg.Timeout)
}

// commitLoop sends the queue until the session ends.
func (s *session) commitLoop() {
	defer close(s.commitsEnded)
	for delay := minCommitDelay; s.ctx.Err() == nil; {
		idleSince := time.Now()
		select {
		case <-s.reports.wake:
		case <-s.ctx.Done():
		}
		delay = min(2*delay, maxCommitDelay)
		if time.Since(idleSince) > minCommitDelay || s.reports.backlog().find(0) == nil {
			delay = minCommitDelay
		}
		select {
		case <-time.After(delay):
		case <-s.reports.urgent:
		case <-s.ctx.Done():
		}
		_ = beforeCommit.Pass() // only delays
		if err := s.commitNext(); err != nil && s.ctx.Err() == nil {
			// The leader recovers the sizes when the session times out.
			s.v.Cluster.Log.Error("write report rejected; starting a new session", zap.Uint64("session", s.id), zap.Error(err))
			s.markExpired()
		}
	}
	_ = s.commitNext() // fails, and records what is lost
}

func (s *session) commitNext() error {
	b, reports := s.reports.take()
	if b == nil {
		return nil
	}
	if err := s.sendOps(b); err != nil {
		return err
	}
	close(b.applied)
	if err := s.sendReports(b.writers, reports); err != nil {
		return err
	}
	s.reports.mu.Lock()
	s.reports.sending, b.ops, b.writers = nil, nil, nil // handles keep the batch alive
	s.reports.mu.Unlock()
	close(b.done)
	return nil
}

// take returns the open batch, or nil, and the reports of its writers.
func (q *commitQueue) take() (b *batch, reports []command.WriteReport) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if b, q.open = q.open, nil; b == nil {
		return nil, nil
	}
	select {
	case <-q.urgent: // it was for this batch
	default:
	}
	q.sending, b.takenAt = b, time.Now()
	for _, w := range b.writers {
		w.queued, reports = nil, append(reports, w.takeReport())
	}
	return b, reports
}

var errEarlierOpFailed = errors.New("an earlier change has failed")

// sendOps commits the operations of b. It fails only if the session has ended.
func (s *session) sendOps(b *batch) error {
	for first := 0; first < len(b.ops); {
		n, err := 0, errEarlierOpFailed
		if ops := b.nextOps(first); len(ops) > 0 {
			n, err = s.commitOps(ops)
		}
		if first += n; err == nil {
			continue
		}
		if s.ended.Load() || s.ctx.Err() != nil {
			s.recordLostOps(b.ops[first:], route.ErrSessionEnded)
			return err
		}
		if first >= b.suspect {
			s.dropPredictions(b)
		}
		s.recordLostOps(b.ops[first:first+1], err)
		setKey(&b.errs, first, fmt.Errorf("%w: async create failed: %w", syscall.EIO, err))
		first++
	}
	return nil
}

// commitOps returns how many of ops one command has applied.
func (s *session) commitOps(ops []command.Op) (int, error) {
	for i := range ops {
		if victim := ops[i].Victim; victim != 0 {
			if err := s.reportOpens(s.ctx, victim, route.Forever); err != nil {
				return 0, err
			}
		}
	}
	res, err := s.mutateWithTimeout(s.ctx, route.Forever, &posix.Cred{}, &command.Batch{Ops: ops})
	return int(res.Offset), err
}

// nextOps returns the operations for one command. It stops before one that must not be sent: after a
// failure, a queued unlink or rename might remove the only copy of a file.
func (b *batch) nextOps(first int) []command.Op {
	end := first
	for size := 0; end < len(b.ops) && size < maxCommandBytes; end++ {
		cmd := b.ops[end].Cmd
		if k := cmd.Kind(); end < b.suspect && (k == command.KindUnlink || k == command.KindRename) {
			break
		}
		size += 100
		for _, at := range command.Paths(cmd) {
			size += len(at.Path)
		}
		if link, ok := cmd.(*command.Symlink); ok {
			size += len(link.Target)
		}
	}
	return b.ops[first:end]
}

// dropPredictions distrusts whatever may have been derived from an operation of b that has failed.
func (s *session) dropPredictions(b *batch) {
	q := &s.reports
	q.mu.Lock()
	defer q.mu.Unlock()
	s.queueReturnsLocked(s.cache.Reset())
	if b.suspect = len(b.ops); q.open != nil {
		q.open.suspect = len(q.open.ops)
	}
}

// recordLostOps reports that acknowledged operations have failed.
func (s *session) recordLostOps(ops []command.Op, cause error) {
	lost := map[posix.Ino]int{}
	for i := range ops {
		for _, at := range command.Paths(ops[i].Cmd) {
			lost[at.Dir]++
		}
		if ops[i].Cmd.Kind() == command.KindCreate { // the file may have been opened again
			s.v.asyncErrors.Store(ops[i].Ino, cause)
			s.inos.leaked.Store(true)
		}
	}
	for ino, n := range lost {
		s.v.asyncErrors.Store(ino, cause)
		s.v.Cluster.Log.Error("acknowledged changes were lost; fsync of the directory or file will return EIO",
			zap.Uint64("ino", uint64(ino)), zap.Int("count", n), zap.Error(cause))
	}
}
