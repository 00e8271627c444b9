package writeback

import (
	"context"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/rpc/wire"
)

// headroomShare is the part of a target's headroom that one group may use. The target does not track its promises, so
// the rest is left to the other mounts of the host, and to replicated writes. A mount fills one group at a time.
const headroomShare = 16

// Group holds the buffered data of small files whose creates are waiting for the same commit. It stores them with one
// request per target, where each close would otherwise wait for a request of its own. That saves tar and cp a fifth of
// their time (decision 74).
//
// The owner must call [Group.Store] before it commits any of those creates, and must not commit those whose data is
// lost. Other clients then never see a file without the data that it had at its close.
//
// A group is safe for concurrent use.
type Group struct {
	opened time.Time

	mu      sync.Mutex // guards the rest, and precedes Buffer.mu
	sealed  bool       // Store has begun
	members map[placement.TargetID][]member
	bytes   map[placement.TargetID]int64 // memory of the members, which is no less than their disk space
}

// member is a file's part of a group.
type member struct {
	buffer *Buffer
	batch  *writeBatch
}

// NewGroup returns an empty group.
func NewGroup() *Group {
	return &Group{opened: time.Now(), members: map[placement.TargetID][]member{}, bytes: map[placement.TargetID]int64{}}
}

// Add takes over the flush of the writes that b, the buffer of f, holds now. If it returns false, the caller must flush
// them itself. isFull then says whether a new group would help.
func (g *Group) Add(b *Buffer, f *chunkio.File) (added, isFull bool) {
	// The program will not learn of a failure from its close, so there must be no sign of one. The headroom rules out
	// ENOSPC. It comes with the reply to an ordinary flush since the group was opened, which also proves that the
	// target is working.
	target, headroom := f.FindHeadroom(g.opened)
	limit := min(headroom/headroomShare, chunkio.MaxPiece)

	g.mu.Lock()
	defer g.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	if g.sealed || !b.hasSmallBatchLocked() {
		return false, false
	}

	// A file can come twice: tar sets its mtime and then closes it.
	batch := b.batches[0]
	if batch.isGrouped() {
		return true, false
	}
	if g.bytes[target]+batch.bytes() > limit || len(g.members[target]) == wire.MaxBatchWrites {
		return false, g.bytes[target] > 0
	}
	batch.groupedAt = posix.TimeOf(time.Now())
	g.bytes[target] += batch.bytes()
	g.members[target] = append(g.members[target], member{b, batch})
	return true, false
}

// Store ends the additions, and waits until all data is stored or discarded. It returns the errors of the files whose
// data may be missing. It discards the remaining data if ctx ends, or if mustGiveUp, which it polls, returns true. It
// must be called only once.
func (g *Group) Store(ctx context.Context, mustGiveUp func() bool) (lost map[posix.Ino]error) {
	g.mu.Lock()
	g.sealed = true
	byTarget := g.members
	g.members = nil // open files keep the group alive, and must not pin its buffers
	g.mu.Unlock()

	var all []member
	var requests sync.WaitGroup
	for target, members := range byTarget {
		requests.Go(func() { sendTogether(ctx, target, members) })
		all = append(all, members...)
	}
	requests.Wait()

	// No other caller discards a grouped batch, so one that outlived this call could be retried forever.
	defer discardUnstored(all)

	lost = map[posix.Ino]error{}
	for _, m := range all {
		err := wait.ErrTimeout
		for err == wait.ErrTimeout {
			err = wait.Within(ctx, m.batch.done, timing.SessionTick)
			if err == wait.ErrTimeout && mustGiveUp() {
				discardUnstored(all)
			}
		}
		if err == nil {
			err = m.batch.err
		}
		if err != nil {
			lost[m.buffer.ino] = err
		}
	}
	return lost
}

// discardUnstored gives up the batches that are still in their buffers.
func discardUnstored(members []member) {
	for _, m := range members {
		if m.buffer.findOldest() == m.batch {
			m.buffer.cancel(errFlushTimeout)
		}
	}
}

// sendTogether tries to store the members with one request. It leaves all retries to the goroutines of their buffers.
func sendTogether(ctx context.Context, target placement.TargetID, members []member) {
	var claimed []member
	var attempts []Attempt
	var writes []chunkio.FileWrite
	for _, m := range members {
		// A read, an fsync or another write may have started the flush already.
		b := m.buffer
		if b.claimSmallBatch(false) == nil {
			continue
		}
		attempt := b.Sink.Begin()
		if attempt == nil {
			b.shared.tasks.Go(func() { b.run(nil, wire.ErrFenced) })
			continue
		}
		requests, _ := m.batch.split(b.chunkBytes)
		claimed = append(claimed, m)
		attempts = append(attempts, attempt)
		writes = append(writes, chunkio.FileWrite{Mutation: attempt.Unwrap(), Write: requests[0]})
	}

	stored := chunkio.WriteMany(ctx, target, writes)
	for i, m := range claimed {
		var err error
		if i >= stored {
			err = chunkio.ErrSuspended
		}
		m.buffer.finishClaimed(m.batch, attempts[i], err)
	}
}
