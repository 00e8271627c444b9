package replication

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Appends cannot be pipelined, since an offset must not depend on a write that may yet be rolled back. Instead, those
// that wait for a chunk's lock together become one write, as in group commit.

const (
	maxGroupedAppends = 64 // well within a chunk's request history

	// maxCommitDelay caps the wait of awaitWriters. It is enough for a client's round trip, but one slow write must not
	// delay the next by as much again.
	maxCommitDelay = 2 * time.Millisecond
)

// appendKey is what the appends of a group have in common.
type appendKey struct {
	at    wire.ChunkAddr
	token uint64
	sync  bool
}

// appendGroup is a set of appends that the handler of the first one writes together. The other handlers wait until
// it is done, so they stay inside the file's fence and their request IDs stay in flight.
type appendGroup struct {
	appends  []*mutation
	expected int // size at which complete is closed
	complete chan struct{}
	done     chan struct{}
	merged   int   // appends[:merged] are part of the write
	err      error // result of the write, for the waiting handlers
}

// appendGroups holds the groups that can still be joined. The zero value is ready.
type appendGroups struct {
	mu   sync.Mutex
	open map[appendKey]*appendGroup
	last appendBurst
}

// appendBurst says how many writers were active at the end of a write, and until when to wait for them.
type appendBurst struct {
	key     appendKey
	writers int
	until   time.Time
}

var errGroupFailed = wire.Busy("the append was part of a write that has failed")

// join adds mut to a group, and returns its index there.
func (s *appendGroups) join(key appendKey, mut *mutation) (*appendGroup, int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open == nil {
		s.open = map[appendKey]*appendGroup{}
	}
	g := s.open[key]
	if g == nil || len(g.appends) == maxGroupedAppends {
		g = &appendGroup{done: make(chan struct{}), err: errGroupFailed}
		s.open[key] = g
	}
	g.appends = append(g.appends, mut)
	if len(g.appends) == g.expected {
		close(g.complete)
	}
	return g, len(g.appends) - 1
}

// awaitWriters delays g until the writers of the previous group have sent their next appends. Like the commit delay
// of ext4's journal, it waits at most as long as the previous write took. Otherwise the writers would form two
// groups that take turns, and each append would wait for two writes.
func (s *appendGroups) awaitWriters(key appendKey, g *appendGroup) {
	s.mu.Lock()
	delay := time.Until(s.last.until)
	if s.last.key != key || len(g.appends) >= s.last.writers || delay <= 0 {
		s.mu.Unlock()
		return
	}
	g.expected = s.last.writers
	g.complete = make(chan struct{})
	s.mu.Unlock()
	select {
	case <-g.complete:
	case <-time.After(delay):
	}
}

// recordWrite tells the next awaitWriters how many writers to expect, and for how long. It is called after the
// write of g, with the chunk still locked.
func (s *appendGroups) recordWrite(key appendKey, g *appendGroup, start time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	writers := g.merged
	now := time.Now()
	if next := s.open[key]; next != nil {
		writers += len(next.appends)
	}
	s.last = appendBurst{key, min(writers, maxGroupedAppends), now.Add(min(now.Sub(start), maxCommitDelay))}
}

func (s *appendGroups) close(key appendKey, g *appendGroup) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[key] == g {
		delete(s.open, key)
	}
}

// appendInGroup replicates a small append. If it returns false, it has done nothing.
func (t *Target) appendInGroup(
	ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, mut mutation,
) (handled bool, _ error) {
	// Merging copies the data, which pays only for small appends. It also needs a request ID for each, by which a
	// retry finds its offset. The wait below must not occupy an RPC worker.
	if len(mut.body) > maxQuickBytes || mut.request.Client == 0 || rpc.Park(ctx) != nil {
		return false, nil
	}
	key := appendKey{*at, mut.token, mut.sync}
	g, index := t.appends.join(key, &mut)
	if index > 0 {
		// Wait even if ctx is done. Returning would leave the file's fence, a truncation could then pass, and the
		// group's leader would apply this append after it.
		<-g.done

		// An append that merge has left out is handled by the caller alone.
		return index < g.merged, g.err
	}
	defer close(g.done)

	// The group grows while we wait for the previous write to release the lock, and then for its writers. Those may ask
	// for the chunk's length before they append again, so that wait must not exclude readers.
	unlock, err := t.locks.lockShared(ctx, at.Chunk)
	if err == nil {
		t.appends.awaitWriters(key, g)
		unlock()
		unlock, err = t.locks.lockExclusive(ctx, at.Chunk)
	}

	// The group is closed even if locking has failed, or later appends would join a group without a leader.
	t.appends.close(key, g)
	if err != nil {
		return true, err
	}
	defer unlock()

	// This is deferred after unlock, and so runs before it. The next group's leader then finds the record.
	defer t.appends.recordWrite(key, g, time.Now())
	info, err := t.cfg.Store.Stat(ctx, at.Chunk)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return true, err
	}
	err = t.replicateLocked(ctx, at, chain, g.merge(&info, int64(at.Layout.ChunkBytes)))

	// The others share only success or ENOSPC. Any other error may concern just this request, such as its
	// cancellation, so they keep errGroupFailed and retry.
	if err == nil || isRefusal(err) {
		g.err = err
	}
	return true, err
}

// merge places the appends up to the first that is a duplicate, leaves a hole or does not fit, and returns them as one
// write. If there are none, it returns the first append.
func (g *appendGroup) merge(chunk *chunkmeta.Info, chunkBytes int64) mutation {
	write := *g.appends[0]
	write.off = chunk.Length
	write.body = nil
	write.history = &chunkmeta.History{Generation: write.token}

	// The write gets its offset here. With onPlaced it would count as an append, and be placed again.
	write.onPlaced = nil

	// An append that needs a decision of its own ends the write. Stopping there, and not skipping it, lets one
	// number tell each waiter whether it was included.
	for _, mut := range g.appends {
		id := mut.request
		off := write.off + int64(len(write.body))
		if chunk.History.Lookup(id) != chunkmeta.NotApplied || write.history.Lookup(id) != chunkmeta.NotApplied ||
			mut.off > off || off+int64(len(mut.body)) > chunkBytes {
			break
		}

		// Each ID is stored with its offset, so that a retry gets the same response, even from a new head.
		id.AppendedAt = off
		write.body = append(write.body, mut.body...)
		write.history.Requests = append(write.history.Requests, id)
		mut.onPlaced(off)
		g.merged++
	}
	if g.merged == 0 {
		// The ordinary path for a single append makes that decision. merged is 0, so all waiters proceed alone.
		return *g.appends[0]
	}
	write.history.Written = write.describeWrite()
	write.onApplied = func() {
		for _, mut := range g.appends[:g.merged] {
			mut.onApplied()
		}
	}
	return write
}
