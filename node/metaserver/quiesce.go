package metaserver

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// minGateLimit is how long the gate may be closed on healthy hosts. It leaves a writer 100 ms to get its delegation
	// back, within the 0.5 s that a snapshot may pause it.
	minGateLimit = 400 * time.Millisecond

	// maxGateLimit is how long it may be closed for slow holders. That is what the two flushes leave of the time after
	// which a client gives up on an RPC, and more than any other recall waits before it revokes.
	maxGateLimit = timing.AttemptTimeout - 2*wire.FlushWait

	// forceWait is how long a forced snapshot waits for a sign of life from a mount, or for a fence. A job that is
	// being terminated has seconds left, and a live mount responds without any I/O.
	forceWait = time.Second

	// forcedGates is how often a forced snapshot closes the gate before it does without mounts that are alive but slow.
	// It is limited like wire.FlushWait.
	forcedGates = 3
)

func (l *leader) listBlockers(roots []command.At) ([]state.Blocker, error) {
	return metadata.ReadLocal(l.cfg.Meta, func(s *state.State) []state.Blocker { return s.ListBlockers(roots) })
}

// sentSteps holds the message that was sent for each blocker. Several can share one.
type sentSteps map[state.Blocker]*caps.Revocation

// sendStep sends a step to the sessions of blockers, unless they are still working on the same.
func (l *leader) sendStep(step wire.SnapshotStep, blockers []state.Blocker) sentSteps {
	bySession := map[uint64][]state.Blocker{}
	for _, b := range blockers {
		if b.Kind != state.Fenced {
			bySession[b.Session] = append(bySession[b.Session], b)
		}
	}

	sent := sentSteps{}
	for session, own := range bySession {
		messages := make([]wire.Revocation, len(own))
		for i, b := range own {
			messages[i] = describeStep(step, b)
		}
		for i, r := range l.caps.SendSteps(session, messages, time.Now()) {
			sent[own[i]] = r
		}
	}
	return sent
}

func describeStep(step wire.SnapshotStep, b state.Blocker) wire.Revocation {
	switch {
	// A delegation that has ended is of no more use, so its return need not wait for the gate.
	case step == wire.StepReturn, step == wire.StepFlush && b.Kind != state.Delegated:
		return wire.Revocation{
			Step: wire.StepReturn, Ino: b.Ino, Grant: b.ID, Dir: b.Dir, Lost: b.Kind == state.PowerLost,
		}
	case step == wire.StepFlush && !b.Dir:
		return wire.Revocation{Step: step, Ino: b.Ino}
	}
	return wire.Revocation{Step: step}
}

// await returns the blockers whose sessions have not responded when ctx ends.
func (s sentSteps) await(ctx context.Context) (late []state.Blocker) {
	for b, r := range s {
		if !r.IsDone() && wait.Closed(ctx, r.Done()) != nil {
			late = append(late, b)
		}
	}
	return late
}

// commitSettled deletes the dirty markers whose sessions have responded to a flush or a return.
func (l *leader) commitSettled(ctx context.Context, sent sentSteps) error {
	var settled []command.DirtyMarker
	for b, r := range sent {
		if b.Kind == state.Revoked && r.IsDone() && len(settled) < wire.MaxSnapshotInodes {
			settled = append(settled, command.DirtyMarker{Ino: b.Ino, Session: b.Session, Version: b.ID})
		}
	}
	if len(settled) == 0 {
		return nil
	}
	return l.term.Submit(ctx, &command.UpdateDirtyMarkers{Settled: settled})
}

// settleDirtyMarkers is the background job that asks revoked holders to flush. If only snapshots did that, a mount that
// was once slow would count as a loss whenever it dies.
func (l *leader) settleDirtyMarkers(ctx context.Context) error {
	dirtyMarkers, err := metadata.ReadLocal(l.cfg.Meta, (*state.State).ListDirtyMarkers)
	if err != nil || len(dirtyMarkers) == 0 {
		return err
	}

	limited, cancel := context.WithTimeout(ctx, wire.FlushWait)
	defer cancel()
	sent := l.sendStep(wire.StepReturn, dirtyMarkers)
	sent.await(limited)
	return l.commitSettled(ctx, sent)
}

// quiescence is one attempt to reach an instant at which no client is ahead of the state in some trees, and to commit
// a snapshot then.
type quiescence struct {
	*leader
	request    *wire.TakeSnapshotRequest
	restricted bool
	watch      *watch

	excused  map[uint64]bool // sessions that a forced snapshot no longer waits for; 0 stands for the fences
	prepared []state.Blocker // their sessions have had StepPrepare
	late     []state.Blocker // why the last step has not completed
	pause    time.Duration   // for which the gate has been closed
}

// reach returns the ID of the snapshot, or 0 if some clients have not flushed in time.
func (q *quiescence) reach(ctx context.Context) (id uint64, err error) {
	if q.request.Force {
		q.excused, err = q.findSilent(ctx, q.request.Roots, !q.restricted)
		if err != nil {
			return 0, err
		}
	}

	// The first flush slows no writer. If a mount is paused or a node is dead, the attempts end here, so that the
	// drain's retries cost the other mounts next to nothing.
	if flushed, err := q.flush(ctx); !flushed {
		return 0, err
	}

	// A fast writer has refilled its buffer by now, and busy disks can take longer to store that than the gate may be
	// closed. So the mounts stop buffering and flush again. Their programs continue at the speed of the disks.
	removeGate := q.gates.add(&gate{roots: q.request.Roots})
	defer removeGate()
	defer func() { q.sendStep(wire.StepResume, q.prepared) }()
	blockers, _, err := q.listAwaited()
	if err != nil {
		return 0, err
	}
	q.prepare(blockers)
	if flushed, err := q.flush(ctx); !flushed {
		return 0, err
	}

	if !q.request.Force {
		return q.snapshotAndAdapt(ctx)
	}
	for range forcedGates {
		id, _, err = q.snapshotBehindGate(ctx, minGateLimit)
		if id != 0 || err != nil {
			return id, err
		}

		// Without a break, the writers that have waited would be caught again before their first write.
		if !backoff.Sleep(ctx, minGateLimit/4) {
			return 0, ctx.Err()
		}
	}
	return q.commit(ctx, true)
}

// listAwaited returns the blockers that are not excused, and whether there are others.
func (q *quiescence) listAwaited() (_ []state.Blocker, others bool, _ error) {
	all, err := q.listBlockers(q.request.Roots)
	awaited := slices.DeleteFunc(all, func(b state.Blocker) bool { return q.excused[b.Session] })
	return awaited, len(awaited) < len(all), err
}

func (q *quiescence) prepare(blockers []state.Blocker) {
	q.sendStep(wire.StepPrepare, blockers)
	q.prepared = append(q.prepared, blockers...)
}

// findSilent returns the sessions that block a snapshot and seem to be dead. With fence, it revokes their write
// delegations, so that the files get all that they have stored. That loses nothing: a session that comes back resumes
// its buffers.
func (l *leader) findSilent(ctx context.Context, roots []command.At, fence bool) (map[uint64]bool, error) {
	blockers, err := l.listBlockers(roots)
	if err != nil {
		return nil, err
	}

	limited, cancel := context.WithTimeout(ctx, forceWait)
	defer cancel()
	late := l.sendStep(wire.StepPoll, blockers).await(limited)
	if ctx.Err() != nil { // the sessions have not had their time
		return nil, ctx.Err()
	}

	silent := map[uint64]bool{}
	var g errgroup.Group
	g.SetLimit(maxParallelFiles)
	for _, b := range late {
		silent[b.Session] = true
		if fence && b.Kind == state.Delegated && !b.Dir {
			// A holder that is only paused must find a recall, or it would keep buffering under the revoked grant.
			l.sendStep(wire.StepReturn, []state.Blocker{b})
			g.Go(func() error { return l.revokeWrites(ctx, b.Ino, b.Session) })
		}
	}
	return silent, g.Wait()
}

// flush has the holders store what they have acknowledged so far, and reports whether the snapshot can proceed.
func (q *quiescence) flush(ctx context.Context) (bool, error) {
	blockers, _, err := q.listAwaited()
	if err != nil {
		return false, err
	}

	limit := wire.FlushWait
	if q.request.Force && !slices.ContainsFunc(blockers, func(b state.Blocker) bool { return b.Session != 0 }) {
		limit = forceWait
	}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if err := q.commitSettled(ctx, q.runStep(limited, wire.StepFlush, blockers)); err != nil {
		return false, err
	}
	if !q.request.Force || ctx.Err() != nil {
		return len(q.late) == 0 && ctx.Err() == nil, ctx.Err()
	}

	for _, b := range q.late {
		q.excused[b.Session] = true
	}
	return true, nil
}

// runStep sends a step and finishes the files' fences, until ctx ends. It leaves what is incomplete in q.late.
func (q *quiescence) runStep(ctx context.Context, step wire.SnapshotStep, blockers []state.Blocker) sentSteps {
	sent := q.sendStep(step, blockers)
	q.late = nil

	// A delegated file has a fence if it was opened with O_TRUNC. Unless that is deferred, its holder learns of the
	// delegation only afterwards, and would meanwhile acknowledge each step without doing anything.
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(maxParallelFiles)
	for _, b := range blockers {
		fenced, _ := metadata.ReadLocal(q.cfg.Meta, func(s *state.State) bool { return s.HasFence(b.Ino) })
		if !fenced {
			continue
		}
		g.Go(func() error {
			if q.data.finishFence(ctx, b.Ino) != nil {
				mu.Lock()
				defer mu.Unlock()
				q.late = append(q.late, b)
			}
			return nil
		})
	}
	_ = g.Wait()

	q.late = append(q.late, sent.await(ctx)...)
	return sent
}

// snapshotAndAdapt closes the gate once, and sets the limit of the watch's next attempt by how long the holders have
// taken.
func (q *quiescence) snapshotAndAdapt(ctx context.Context) (id uint64, _ error) {
	start := time.Now()
	patient, cancel := context.WithTimeout(ctx, maxGateLimit)
	defer cancel()
	limit := max(q.watch.gateLimit, minGateLimit)
	id, recalls, err := q.snapshotBehindGate(ctx, limit)
	if err != nil {
		return 0, err
	}

	// The gate is open again, so this wait stops no writer. Only a holder that finishes is slow. A longer pause would
	// be in vain for one that is dead, or that responds to everything else while its write is stuck on a dead node.
	if len(recalls.await(patient)) > 0 {
		q.watch.gateLimit = minGateLimit
		return id, nil
	}

	// A recall finds a write half done on average, hence the factor. The limit falls gradually, since one quick
	// snapshot may have been luck.
	q.watch.gateLimit = min(max(2*time.Since(start), limit/2), maxGateLimit)
	return id, nil
}

// snapshotBehindGate closes the gate, recalls all delegations and commits the snapshot. If time runs out, it returns 0
// and the last recalls.
func (q *quiescence) snapshotBehindGate(
	ctx context.Context, limit time.Duration,
) (id uint64, recalls sentSteps, _ error) {
	// The timer itself opens the gate, so that writers continue even if we are stuck in a commit.
	start := time.Now()
	closed, open := context.WithTimeout(ctx, limit)
	removeGate := q.gates.add(&gate{roots: q.request.Roots, opened: closed.Done()})
	defer func() {
		removeGate()
		open()
		pause := min(time.Since(start), limit)
		q.pause += pause
		q.snapshotMetrics.pauses.Observe(int64(pause))
	}()

	// One round is not always enough. A grant may have passed the gate just before it closed, a recall may overtake its
	// grant, and a mount's queue creates files and directories that are delegated in turn. The delay starts at about
	// a round trip.
	delays := backoff.Exponential{Min: time.Millisecond, Max: minGateLimit / 16}
	for round := 0; closed.Err() == nil; round++ {
		blockers, force, err := q.listAwaited()
		if err != nil {
			return 0, nil, err
		}
		if len(blockers) == 0 {
			if id, err := q.commit(ctx, force); id != 0 || err != nil {
				return id, nil, err
			}
			continue
		}

		// A mount that has appeared since the preparation could create subdirectories as fast as we recall them.
		q.prepare(slices.DeleteFunc(slices.Clone(blockers), func(b state.Blocker) bool { return !b.Dir }))
		if round > 0 {
			backoff.Sleep(closed, delays.Next())
		}
		recalls = q.runStep(closed, wire.StepReturn, blockers)
		if err := q.commitSettled(ctx, recalls); err != nil {
			return 0, nil, err
		}
	}
	return 0, recalls, ctx.Err()
}

// commit proposes the snapshot. It returns 0 if the state machine has found a blocker.
func (q *quiescence) commit(ctx context.Context, force bool) (id uint64, _ error) {
	if err := q.term.Check(); err != nil {
		return 0, err
	}

	// We must learn the outcome even if the client has given up, or the frozen state would never be released.
	r := q.request
	cmd := &command.TakeSnapshot{Session: r.Watch.Session, Watch: r.Watch.Number, Roots: r.Roots, Force: force}
	res, err := q.cfg.Meta.Apply(context.WithoutCancel(ctx), &command.Entry{Cmd: cmd})
	if err == nil && res.Errno != 0 && res.Errno != state.ErrDelegated {
		return 0, res.Errno
	}
	return res.Version, err
}
