package replication

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	anyVersion = ^uint64(0) // as ReplicateRequest.Prev: skip the version check
	// versionPartial marks a replica that is being copied. Real versions embed an epoch and are
	// larger.
	versionPartial = 1
	// versionCorrupt marks a corrupt replica that is awaiting repair.
	versionCorrupt = 2
)

// IsComplete reports whether a mutation may be applied on top of version. The marker versions do
// not qualify: two replicas can share one and still differ.
func IsComplete(version uint64) bool { return version != versionPartial && version != versionCorrupt }

// applyAndReplicate assigns the next version to a mutation and concurrently applies it locally and
// sends it down the chain. Stale members are then repaired. It runs on the head, with the chunk
// locked exclusively. The chain's epoch must have been checked under that lock, as [Target.isClean] does. Otherwise
// the next version might be one that a new head assigns too.
//
// If the head's replica is corrupt, it returns a retryable error: another member will soon become
// the head.
func (t *Target) applyAndReplicate(
	ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, prev uint64, mut mutation,
) (err error) {
	// The mark makes PrepareRepair give up our place in the chain. If no other member serves, none can take over
	// and the client would retry in vain, so here and below a sole member does not ask for that.
	defer func() {
		if errors.Is(err, chunkstore.ErrCorrupt) && len(chain.Serving) > 1 {
			t.corrupt.Store(at.Chunk, nil)
			err = wire.Busy("head replica: %v", err)
		}
	}()
	if prev == versionCorrupt && len(chain.Serving) > 1 {
		// The real version is lost, so a new one could collide with another replica's.
		return wire.Busy("head replica is corrupt; waiting for failover")
	}

	// The chunk is dirty before any replica changes. Every error below leaves it so, and the next access then
	// reconciles the members instead of exposing a mutation that only some of them have.
	version := t.assignVersion(at, chain.Epoch, prev, &mut)
	t.markDirty(at.Chunk, version)
	r := &wire.ReplicateRequest{
		ChunkAddr: *at, Version: version, History: mut.history, Change: mut.kind,
		Prev: prev, Token: mut.token, Off: mut.off, Len: mut.n, Extents: mut.extents, Sync: mut.sync,
	}

	// The client's epoch may be later than the chain's, and members require an exact match.
	r.Epoch = chain.Epoch
	r.Pipelined = mut.pipelined.isFollower()
	stale, err := t.applyEverywhere(ctx, chain, r, &mut)
	if err != nil {
		return err
	}

	// A repair copies the data but does not flush it, so the caller may report a synced write only without one.
	if len(stale) == 0 && mut.onApplied != nil {
		mut.onApplied()
	}

	// A repair copies the chunk under this version. With other writes in the pipeline, it would include their data.
	if len(stale) > 0 && !mut.pipelined.close() {
		return wire.Busy("stale replica, with other writes in progress") // the retry reconciles the chunk
	}
	var full error
	for _, id := range stale {
		// Verify before overwriting: if this replica is corrupt, the member's may be the only
		// intact one.
		if err := t.verifyChunk(ctx, t.cfg.Store, at.Chunk, nil); err != nil {
			return err
		}
		if err := t.repairReplica(ctx, id, r, slices.Contains(chain.Serving, id)); errors.Is(err, errMemberFull) {
			full = err // a truncation must still reach the other members
		} else if err != nil {
			return err
		}
	}
	if full == nil {
		t.commit(chain, r)
	}
	return full
}

// applyEverywhere applies mut locally and sends it down the chain as r, and returns the stale members. It does
// both at once only if no member can refuse mut for lack of space, because the head cannot undo a mutation.
func (t *Target) applyEverywhere(
	ctx context.Context, chain placement.Chain, r *wire.ReplicateRequest, mut *mutation,
) (stale []placement.TargetID, err error) {
	var reply wire.ReplicateReply
	apply := func() error {
		err := t.applyLimited(ctx, mut, &r.ChunkAddr, r.Stamp)
		if err == nil {
			// The next write of the pipeline takes its base version from the local replica. It can start now,
			// without waiting for the other members.
			mut.pipelined.admitNext()
		}
		return err
	}
	forward := func() (err error) {
		reply, err = t.forward(ctx, chain, r, mut.body)
		return err
	}
	room := t.headroom.reserve(t.cfg.Cluster.Map(), chain.Writers()[1:], len(mut.body))
	defer func() { t.headroom.release(room, reply.Headroom) }()
	r.UseReserve = room.bytes > 0

	// A truncation or removal needs no reservation. It is never rolled back for lack of space.
	if r.UseReserve || !mut.isRefusable() {
		err = overlap(mut.isQuick(), apply, forward)
		return reply.Stale, err
	}

	// A member may be full, so it goes first. After any error but a refusal, members may hold the mutation, and the
	// head applies it as well, just as it does above.
	if err = forward(); isRefusal(err) {
		return nil, err
	}
	if len(reply.Stale) > 0 && reply.Headroom == 0 {
		// A stale member without headroom might refuse its repair after we have applied the write, which we could
		// not undo. The chunk stays dirty, so the retry repairs the member first.
		return nil, wire.Busy("stale replica, which may have no room for its repair")
	}
	return reply.Stale, cmp.Or(apply(), err)
}

// maxQuickBytes is the largest write that takes less time than waking another thread for it.
const maxQuickBytes = 32 << 10

// isQuick reports whether m is normally applied without waiting for the disk.
func (m *mutation) isQuick() bool { return len(m.body) <= maxQuickBytes && !m.sync }

// overlap applies a mutation and forwards it, concurrently unless the first is quick. It does both
// even if one fails, and prefers the local error.
func overlap(quick bool, apply, forward func() error) error {
	applied := make(chan error, 1)
	if quick {
		applied <- apply()
	} else {
		go func() { applied <- apply() }()
	}
	err := forward()
	return cmp.Or(<-applied, err)
}

// applyLimited applies mut locally once fewer than maxWrites others are in progress.
func (t *Target) applyLimited(ctx context.Context, mut *mutation, at *wire.ChunkAddr, stamp chunkmeta.Stamp) error {
	if err := t.writes.Acquire(ctx, 1); err != nil {
		return err
	}
	defer t.writes.Release(1)
	return t.applyLocally(ctx, mut, at, stamp)
}

// AdmitWrite calls [rpc.AdmitForward] for an n-byte write that this target will pass down the chunk's
// chain. It must precede any wait for a lock, whose holder may be waiting for the same members.
func (t *Target) AdmitWrite(ctx context.Context, at *wire.ChunkAddr, n int) (release func(), err error) {
	m := t.cfg.Cluster.Map()
	path := ""
	chain, _ := m.Locate(at.Layout, at.Chunk.Ino, at.Chunk.Index) // the write validates the chain
	members := chain.Writers()
	if i := slices.Index(members, t.cfg.ID); i == 0 || i == 1 { // see listDownstream
		for _, id := range members[i+1:] {
			path += m.Addr(id) + " "
		}
	}
	if path == "" {
		return func() {}, nil
	}
	return rpc.AdmitForward(ctx, path, n)
}

// listDownstream returns the members that this target forwards to. The head sends to the second
// member, which fans out to all others, because during rebalancing a chain can be longer than the RPC
// nesting limit.
func (t *Target) listDownstream(chain placement.Chain) []placement.TargetID {
	members := chain.Writers()
	switch slices.Index(members, t.cfg.ID) {
	case 0:
		return members[1:min(2, len(members))]
	case 1:
		return members[2:]
	}
	return nil
}

// forward sends a mutation to the downstream members and combines their responses. After an error, the
// result is zero.
func (t *Target) forward(
	ctx context.Context, chain placement.Chain, r *wire.ReplicateRequest, body []byte,
) (wire.ReplicateReply, error) {
	members := t.listDownstream(chain)
	replies := make([]*wire.ReplicateReply, len(members))
	send := func(i int) (err error) {
		to := *r
		to.Target = members[i]
		replies[i], err = t.sendReplicate(ctx, &to, body)
		return err
	}

	// One member is the usual case, and needs no goroutine. With several, a failure does not cancel the others:
	// every send uses body, so all must end before we return.
	var err error
	if len(members) == 1 {
		err = send(0)
	} else {
		var g errgroup.Group
		for i := range members {
			g.Go(func() error { return send(i) })
		}
		err = g.Wait()
	}
	if err != nil {
		return wire.ReplicateReply{}, err
	}

	// The head repairs every stale member, and can rely only on the space that all members have.
	sum := wire.ReplicateReply{Headroom: math.MaxInt64}
	for _, reply := range replies {
		sum.Stale = append(sum.Stale, reply.Stale...)
		sum.Headroom = min(sum.Headroom, reply.Headroom)
	}
	return sum, nil
}

func (t *Target) sendReplicate(ctx context.Context, r *wire.ReplicateRequest, p []byte) (*wire.ReplicateReply, error) {
	addr := t.cfg.Cluster.Map().Addr(r.Target)
	reply, _, err := rpc.CallBulk(ctx, t.cfg.Peers, addr, wire.Replicate, r, [][]byte{p}, nil)
	// Return a retryable error. Retrying is safe because the chunk stays dirty until it is
	// reconciled. Passing on a redirect would wrongly imply that nothing was applied.
	s, isStatus := errors.AsType[*wire.Status](err)
	if errors.Is(err, rpc.ErrUnavailable) || errors.Is(err, rpc.ErrUnknown) || isStatus && s.Class == wire.Redirect {
		return nil, wire.Busy("replicate to target %d: %v", r.Target, err)
	}
	return reply, err
}

// Replicate handles a mutation from an upstream member, applying it and forwarding it concurrently.
// The reply lists the members that could not apply it and need a full copy. body is not retained.
func (t *Target) Replicate(ctx context.Context, r *wire.ReplicateRequest, body []byte) (*wire.ReplicateReply, error) {
	// These two requests need no chain. The first asks for the ticket of a full copy, and the second is a step of a
	// restore.
	if r.Prev == anyVersion && r.Ticket == 0 {
		return &wire.ReplicateReply{Ticket: t.issueTicket(r.Chunk)}, nil
	}
	if r.Push {
		return t.applyPushed(ctx, r, body)
	}

	// Both sides must agree on the chain exactly. With different ones, we would forward to other members than the
	// head counts on, or accept a write from a head that we have replaced.
	chain, err := t.lookupChain(ctx, &r.ChunkAddr)
	if err != nil {
		return nil, err
	}
	if slices.Index(chain.Serving, t.cfg.ID) == 0 || r.Epoch != chain.Epoch {
		return nil, newRedirect(t.cfg.Cluster.Map().Epoch, "the chunk's chain has changed")
	}

	// The headroom starts at the neutral value of the minimum below, for a member that forwards to no other.
	reply := &wire.ReplicateReply{Headroom: math.MaxInt64}
	applied := false
	apply := func() (err error) {
		applied, err = t.applyReplicated(ctx, r, body)
		return err
	}

	// A repair's steps are meant for this member alone.
	if r.NoForward || len(t.listDownstream(chain)) == 0 {
		err = apply()
	} else {
		var release func()
		release, err = t.AdmitWrite(ctx, &r.ChunkAddr, len(body))
		if err != nil {
			return nil, err
		}
		defer release()
		mut := newMutation(r, body)
		err = overlap(mut.isQuick(), apply, func() (err error) {
			*reply, err = t.forward(ctx, chain, r, body)
			return err
		})
	}
	if err != nil {
		return nil, err
	}

	// A stale replica is no error: the other members have made progress, and the head repairs just this one.
	if !applied {
		reply.Stale = append(reply.Stale, t.cfg.ID)
	}

	// The least headroom down the chain tells the head whether it may overlap its next writes.
	reply.Headroom = min(reply.Headroom, t.cfg.Headroom())
	return reply, nil
}

func newMutation(r *wire.ReplicateRequest, body []byte) mutation {
	return mutation{
		kind: r.Change, off: r.Off, n: r.Len, extents: r.Extents, body: body, sync: r.Sync,
		copied: r.Prev == anyVersion,
	}
}

// applyReplicated applies a mutation from upstream. It returns false if the local replica is
// corrupt or is not at the mutation's base version.
func (t *Target) applyReplicated(ctx context.Context, r *wire.ReplicateRequest, body []byte) (applied bool, err error) {
	// Pipelined writes can overtake each other on the way. Waiting, before the lock that the predecessor needs,
	// avoids taking that for a stale replica and copying the whole chunk.
	if r.Pipelined {
		if err := t.awaitPredecessor(ctx, r); err != nil {
			return false, err
		}

		// This target may have become the head during the wait. A write here could then hold the chunk's lock while
		// it waits for the sender's, and locking below would deadlock.
		if err := t.recheckEpoch(&r.ChunkAddr, r.Epoch); err != nil {
			return false, err
		}
	}

	// Successors are woken after the unlock, whatever the outcome.
	defer t.changes.notify(r.Chunk)
	unlock, err := t.locks.lockExclusive(ctx, r.Chunk)
	if err != nil {
		return false, err
	}
	defer unlock()

	// While we waited for the lock, a new head may have written here. The old one's write must not follow that.
	if err := t.recheckEpoch(&r.ChunkAddr, r.Epoch); err != nil {
		return false, err
	}
	local, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return false, err
	}

	// Equal versions must mean equal contents, so a mutation applies only to the version that the head applied it
	// to. The steps of a full copy have no such base; their ticket orders them.
	if (local.Version != r.Prev || !IsComplete(local.Version)) && r.Prev != anyVersion {
		return false, nil
	}

	// A missing chunk has no version that could reject a delayed first write which the head has rolled back. If the
	// write is valid after all, reporting the replica as stale merely costs a copy. A removal is exempt, because it
	// cannot bring back any data.
	if r.Prev == 0 && r.Change != wire.ChangeRemove && r.Version <= t.lastRemoval(&r.ChunkAddr) {
		return false, nil
	}
	if err := t.checkTicket(r); err != nil {
		return false, err
	}
	if r.Change == wire.ChangeRemove {
		t.recordRemoval(&r.ChunkAddr, r.Version)
	}

	// Readers go to the head until its commit notice says that all members have this version.
	t.markDirty(r.Chunk, r.Version)
	mut := newMutation(r, body)
	stamp := r.Stamp

	// During a copy the data is a mixture of both replicas. If the head dies now, only the requests that both had
	// applied are certain to be in it.
	if r.Version == versionPartial {
		stamp.History = local.History.Intersect(r.History)
	}
	if r.UseReserve {
		ctx = chunkstore.WithReserve(ctx)
	}
	err = t.applyLimited(ctx, &mut, &r.ChunkAddr, stamp)

	// A write that covers part of a corrupt sector cannot be applied, but the head's full copy can replace it.
	if errors.Is(err, chunkstore.ErrCorrupt) {
		t.corrupt.Store(r.Chunk, nil)
		return false, nil
	}
	return true, err
}
