package publish

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"sync"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/store"
)

var (
	beforeRecord = failpoint.New("publish.record.before")
	beforeStep   = failpoint.New("publish.step.before")
	beforeFinish = failpoint.New("publish.finish.before")
)

// cleanupTimeout bounds the abort of a transaction whose context has ended. It is a small part of the 30 s that Slurm
// grants by default, and recovery removes what is left.
const cleanupTimeout = timing.CleanupTimeout

// txn is a transaction that this process holds.
type txn struct {
	backend
	record
	dest *Dest
	item item
	tree *tree // the back end, unless that is S3

	recovering bool // another process has prepared it
	resumed    bool // an attempt to apply it has failed
	committed  bool // it must not be aborted
	applied    bool
	releasing  bool // an attempt to release it has had an unknown outcome

	dirs  map[string]*dirState
	steps map[string]int // by path

	reopening sync.Mutex // guards reopenedFile

	conflicts conflictList
	requests  requestLog
}

func newTxn(d *Dest, it item) *txn {
	t := &txn{backend: d.backend, dest: d, item: it}
	if tr, ok := d.backend.(*tree); ok {
		t.tree = new(*tr)
		t.tree.fence = formatFence(it, d.location)
		t.backend = t.tree
	}
	return t
}

func (t *txn) index() {
	t.dirs = make(map[string]*dirState, len(t.Dirs))
	for i := range t.Dirs {
		t.dirs[t.Dirs[i].Path] = &dirState{dirStep: &t.Dirs[i]}
	}

	t.steps = make(map[string]int, len(t.Steps))
	for i, s := range t.Steps {
		t.steps[s.Path] = i
	}
}

func (t *txn) findParent(name string) *dirState { return t.dirs[path.Dir(name)] }

// join returns the path of a file in the transaction's directory.
func (t *txn) join(name string) string { return t.dest.locate(t.item) + "/" + name }

// joinIndexed is join for a file that belongs to a step or patch.
func (t *txn) joinIndexed(kind string, i int) string { return t.join(formatIndexed(kind, i)) }

func formatIndexed(kind string, i int) string { return kind + "-" + strconv.Itoa(i) }

// Kinds of files that belong to a step.
const (
	newKind = "new" // the slot
	oldKind = "old" // what the step removes
)

// checkHeld returns ErrSuperseded if another process has taken the transaction.
func (t *txn) checkHeld(ctx context.Context) error {
	// The check vouches only for the requests that have ended before it begins.
	ended := t.requests.count()
	err := checkItem(ctx, t.backend, t.item)
	if err == nil {
		t.requests.confirm(ended)
	}
	return err
}

func checkItem(ctx context.Context, b backend, it item) error {
	exists, err := b.has(ctx, it)
	if err == nil && !exists {
		return ErrSuperseded
	}
	return err
}

func ignoreSuperseded(err error) error {
	if errors.Is(err, ErrSuperseded) {
		return nil
	}
	return err
}

// explain adds the destination to an error, and recognizes the errors that come from having been fenced.
func (t *txn) explain(ctx context.Context, err error) error {
	if errors.Is(t.checkHeld(ctx), ErrSuperseded) {
		err = ErrSuperseded
	}
	return t.dest.wrap(err)
}

// Commit publishes transactions for different destinations, either all or none, and returns a result for each.
//
// After a [*PendingError] they are committed, or may be. After any other error, such as a [*StaleError] or
// [ErrSuperseded], the destinations are unchanged and the staged files remain.
func Commit(ctx context.Context, transactions ...Transaction) ([]Result, error) {
	var plans []*plan
	for _, tx := range transactions {
		p, err := planTransaction(tx)
		if err != nil {
			return nil, tx.Dest.wrap(err)
		}
		plans = append(plans, p)
	}

	return commitPlans(ctx, plans...)
}

func commitPlans(ctx context.Context, plans ...*plan) ([]Result, error) {
	if len(plans) == 0 {
		return nil, nil
	}

	var g group
	for _, p := range plans {
		if slices.ContainsFunc(g, func(t *txn) bool { return t.dest == p.dest }) {
			return nil, p.dest.wrap(errors.New("one commit has two transactions for it"))
		}

		t, err := p.dest.begin(ctx, p)
		if err != nil {
			return nil, p.dest.wrap(err)
		}
		g = append(g, t)
	}

	if err := g.prepare(ctx, plans); err != nil {
		_ = g.abort(ctx) // without the first record nothing is published; the next commit or recovery cleans up
		return nil, err
	}

	if err := g[0].writeRecord(ctx); err != nil {
		// The write may have taken effect. Only an abort that has succeeded rules out that a recovery applies it.
		if g[:1].abort(ctx) == nil {
			_ = g[1:].abort(ctx) // as above
			return nil, err
		}

		g.markCommitted()
		return nil, &PendingError{err: err, group: g, inDoubt: true}
	}

	return g.publish(ctx)
}

// PendingError means that a commit has been interrupted after its record may have been written. The destinations may
// show a mix of two states, and accept no other commit, until it has been resumed or recovered.
type PendingError struct {
	err     error
	group   group
	inDoubt bool // whether the first record exists
}

func (e *PendingError) Error() string {
	return e.err.Error() + " (publishing is unfinished)"
}

// Unwrap returns the cause.
func (e *PendingError) Unwrap() error { return e.err }

// Resume continues the commit. Its results and errors are those of [Commit].
func (e *PendingError) Resume(ctx context.Context) ([]Result, error) {
	if !e.inDoubt {
		return e.group.publish(ctx)
	}

	// The abort may have taken effect in part, so the only safe way is to complete it.
	if err := e.group[:1].abort(ctx); err != nil {
		return nil, &PendingError{err: err, group: e.group, inDoubt: true}
	}

	for _, t := range e.group {
		t.committed = false
	}
	_ = e.group[1:].abort(ctx) // the next commit or recovery cleans up
	return nil, e.err
}

// begin returns a transaction that does not exist at the destination yet.
func (d *Dest) begin(ctx context.Context, p *plan) (*txn, error) {
	if err := d.abortLeftover(ctx); err != nil {
		return nil, err
	}

	t := newTxn(d, item{role: roleTransaction, job: p.job, id: d.newID(), holder: d.lockFile.id})
	t.record = p.record
	t.index()
	return t, nil
}

var errPending = errors.New("an earlier commit is unfinished")

// abortLeftover repeats an abort that has failed.
func (d *Dest) abortLeftover(ctx context.Context) error {
	if d.current == nil {
		return nil
	}
	if d.current.committed {
		return errPending
	}

	// If the transaction is missing, it was never created or a recovery has aborted it.
	if err := ignoreSuperseded(d.current.abort(ctx)); err != nil {
		return err
	}

	d.current = nil
	return nil
}

// group holds the transactions of one commit. The record of the first decides for all.
type group []*txn

// prepare does all that precedes the first record.
func (g group) prepare(ctx context.Context, plans []*plan) error {
	var peers []peer
	for i, t := range g {
		t.dest.current = t
		if err := t.create(ctx, t.item); err != nil {
			return t.dest.explain(ctx, err)
		}

		if err := t.fill(ctx, plans[i]); err != nil {
			return t.explain(ctx, err)
		}
		peers = append(peers, peer{Location: t.dest.location.Address(), ID: t.item.id})
	}

	for _, t := range g[1:] {
		g[0].Peers = peers
		t.Peers = peers
		if err := t.writeRecord(ctx); err != nil {
			return err
		}
	}

	if err := beforeRecord.Pass(); err != nil {
		return err
	}
	return ctx.Err()
}

func (t *txn) fill(ctx context.Context, p *plan) error {
	// The transaction exists by now. A newcomer that removes the lock file after this check will find it and take it.
	if err := t.dest.checkLockFile(ctx); err != nil {
		return err
	}

	t.learnLimits(ctx)
	if err := t.inspectDirs(ctx); err != nil {
		return err
	}
	if err := t.inspectSteps(ctx, p); err != nil {
		return err
	}
	if err := t.inspectSources(ctx, p); err != nil {
		return err
	}
	if err := p.checkStale(); err != nil {
		return err
	}

	// S3 changes nothing in place, so there a difference matters only for what has to be kept.
	if t.tree != nil || t.Keep != "" {
		err := forEach(ctx, len(p.sources), func(i int) error { return t.findDelta(ctx, p, p.sources[i]) })
		if err != nil {
			return err
		}
	}

	if err := t.prepare(ctx, t, p); err != nil {
		return err
	}
	return p.checkStale()
}

func (t *txn) writeRecord(ctx context.Context) error {
	if err := save(ctx, t.backend, t.join(recordFile), &t.record); err != nil {
		return t.explain(ctx, err)
	}

	// In S3 the write succeeds even after a newcomer has taken the transaction and found no record.
	return t.dest.wrap(t.checkHeld(ctx))
}

func (g group) markCommitted() {
	for _, t := range g {
		t.committed = true
	}
}

// publish does all that follows the first record.
func (g group) publish(ctx context.Context) ([]Result, error) {
	g.markCommitted()

	// The first record goes when its destination is finished, or deleted by the owner. No other may change before it
	// can tell by itself that it is committed.
	for _, t := range g {
		if t.isFirst() || t.applied {
			continue
		}
		if err := save(ctx, t.backend, t.join(decidedFile), true); err != nil {
			return nil, &PendingError{err: t.explain(ctx, err), group: g}
		}
	}

	var errs []error
	for _, t := range g {
		err := t.applyMakingRoom(ctx)
		if errors.Is(err, errUndoCanceled) {
			return nil, t.dest.wrap(err) // an undo has only one destination
		}
		if err != nil {
			t.resumed = true
			errs = append(errs, t.explain(ctx, err))
		}
	}
	if len(errs) > 0 {
		return nil, &PendingError{err: errors.Join(errs...), group: g}
	}

	// None is finished before all are applied, so a recovery of any destination finds the others.
	var results []Result
	for _, t := range g {
		if err := t.finish(ctx); err != nil {
			return nil, &PendingError{err: t.dest.wrap(err), group: g}
		}
		if t.Keep != "" {
			t.dest.lastKeep = t.Keep
		}
		results = append(results, t.makeResult())
	}
	return results, nil
}

// applyMakingRoom repeats apply for as long as it lacks space and some can be freed.
func (t *txn) applyMakingRoom(ctx context.Context) error {
	err := t.apply(ctx)
	if store.IsFull(err) && t.deleteRemoved(ctx) {
		t.resumed = true
		err = t.apply(ctx)
	}
	for t.mayMakeRoom(err) && t.dest.MakeRoom(ctx, 1) {
		t.resumed = true
		err = t.apply(ctx)
	}
	return err
}

// deleteRemoved deletes the files that removals have moved into the transaction's directory, and reports whether there
// were any. No step reads them, but they would hold their space until the transaction ends.
func (t *txn) deleteRemoved(ctx context.Context) bool {
	var names []string
	for i, s := range t.Steps {
		if t.tree != nil && s.Remove && s.done {
			names = append(names, t.joinIndexed(oldKind, i))
		}
	}
	return len(names) > 0 && t.discard(ctx, names...) == nil
}

func (t *txn) isFirst() bool { return len(t.Peers) == 0 || t.Peers[0].ID == t.item.id }

// finish cleans up after apply.
func (t *txn) finish(ctx context.Context) error {
	if !t.item.isOpen() {
		return nil
	}

	if err := beforeFinish.Pass(); err != nil {
		return err
	}

	// Once the transaction is not ours, the staged names may be a successor's. release tells why it is not.
	err := t.checkHeld(ctx)
	if err == nil {
		err = t.updateArea(ctx)
	}
	if ignoreSuperseded(err) != nil {
		return err
	}

	return t.release(ctx)
}

func (t *txn) updateArea(ctx context.Context) error {
	job := t.item.job
	if t.Survivors != "" {
		note := survivorsNote{ID: t.item.id, Bytes: t.SurvivingBytes}
		if err := save(ctx, t.backend, item{role: roleSurvivors, job: job, id: t.Survivors}.path(), note); err != nil {
			return err
		}
	}

	if t.Announced {
		if err := t.discard(ctx, job.announcement()); err != nil {
			return err
		}
		if job == t.dest.lockFile.job {
			t.dest.announced = false
		}
	}

	return discardStaged(ctx, t.backend, job, t.Consumed)
}

// release ends the transaction. It is renamed before it is emptied, so that no recovery finds a part of it.
func (t *txn) release(ctx context.Context) error {
	err := t.handOver(ctx, t.item, holderNone)
	if errors.Is(err, ErrSuperseded) && t.releasing {
		// The earlier attempt may have taken effect although it reported an error.
		err = checkItem(ctx, t.backend, t.item.heldBy(holderNone))
	}
	if err != nil {
		t.releasing = t.releasing || !errors.Is(err, ErrSuperseded)
		return err
	}

	t.item.holder = holderNone
	t.dest.current = nil

	_ = t.destroy(ctx, t.item) // NFS cannot delete a file that a reader has open; Close tries again
	return nil
}

// abort stops at the first error, since the first transaction may be committed for as long as it exists.
func (g group) abort(ctx context.Context) error {
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
	}

	for _, t := range g {
		if err := t.abort(ctx); err != nil {
			return t.dest.wrap(fmt.Errorf("abort a commit: %w", err))
		}
	}
	return nil
}

func (t *txn) abort(ctx context.Context) error {
	if err := t.rollBack(ctx, t); err != nil {
		return err
	}

	return t.release(ctx)
}

func (t *txn) makeResult() Result {
	r := Result{Versions: map[string]string{}, Conflicts: t.conflicts.list()}
	for _, s := range t.Steps {
		if s.Installed {
			r.Versions[s.Path] = s.New
		}
	}
	return r
}
