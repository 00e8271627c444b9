package replication

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	listPageSize        = 4096 // chunks per listing page
	maxConcurrentCopies = 8    // concurrent chunk copies, across all members
	maxResyncMembers    = 4    // members resynced concurrently

	// A resync checks this often, and this many times, for the metadata of pending creates.
	pendingInterval, pendingChecks = 100 * time.Millisecond, 20
)

// Resync updates the syncing members of all chains that this target heads, chunk by chunk, while
// I/O continues. It returns the commands to propose for the members that are now in sync, even if
// others failed.
func (t *Target) Resync(ctx context.Context) ([]command.Synced, error) {
	m := t.cfg.Cluster.Map()
	chains := map[placement.TargetID]map[command.ChainRef]bool{}
	for p, pool := range m.Pools {
		for g, c := range pool {
			if len(c.Serving) == 0 || c.Serving[0] != t.cfg.ID {
				continue
			}
			for _, id := range c.Syncing {
				if chains[id] == nil {
					chains[id] = map[command.ChainRef]bool{}
				}
				chains[id][command.ChainRef{Pool: p, Group: g, Epoch: c.Epoch}] = true
			}
		}
	}
	if len(chains) == 0 {
		return nil, nil
	}
	// Wait for mutations that started under an older map: they do not reach the new members.
	t.barrier.wait()
	t.progress.reset(t.cfg.Store.Usage().Used * int64(len(chains)))
	defer t.progress.reset(0)
	var mu sync.Mutex
	var done []command.Synced
	var errs []error
	var members errgroup.Group
	members.SetLimit(maxResyncMembers)
	copySlots := semaphore.NewWeighted(maxConcurrentCopies)
	for id, d := range chains {
		members.Go(func() error {
			s := resyncer{Target: t, m: m, to: id, chains: d, copySlots: copySlots}
			err := s.run(ctx)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, fmt.Errorf("resync target %d: %w", id, err))
			} else if len(d) > 0 {
				done = append(done, command.Synced{Target: id, Chains: slices.Collect(maps.Keys(d))})
			}
			return nil // continue with the other members
		})
	}
	_ = members.Wait() // failures are collected in errs
	return done, errors.Join(errs...)
}

// resyncer resyncs one member.
type resyncer struct {
	*Target
	m         *placement.Map
	to        placement.TargetID
	chains    map[command.ChainRef]bool
	copySlots *semaphore.Weighted // limits concurrent copies; shared by all members
	copies    *errgroup.Group     // copies in flight to this member
	pending   []chunkstore.ID     // chunks that differ and whose file is not known yet
}

// run makes the member's chunks match the local ones and flushes them.
func (s *resyncer) run(ctx context.Context) error {
	var group context.Context
	s.copies, group = errgroup.WithContext(ctx)
	err := s.compareChunks(group)
	if err == nil {
		err = s.copyPending(group)
	}
	if e := s.copies.Wait(); e != nil {
		err = e // the root cause: it cancelled the comparison
	}
	if err != nil {
		return err
	}
	// Clients have already synced this data on the old replicas and will not do so again. After a
	// power loss, the new replica may be the only one serving.
	_, err = rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.SyncChunks, &wire.SyncChunksRequest{Target: s.to})
	return err
}

// compareChunks merges the sorted local and remote chunk listings and starts a copy or removal for
// each difference.
func (s *resyncer) compareChunks(ctx context.Context) error {
	var remote []chunkstore.Info
	after, end := chunkstore.ID{}, false
	fetchPage := func() error {
		r := &wire.ListChunksRequest{Target: s.to, After: after, Limit: listPageSize, Epoch: s.m.Epoch}
		reply, err := rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.ListChunks, r)
		if err != nil {
			return err
		}
		remote = reply.Chunks
		if end = len(remote) == 0; !end {
			after = remote[len(remote)-1].ID
		}
		return nil
	}
	err := s.walkLocal(ctx, func(local chunkstore.Info) error {
		defer s.progress.advance(local.Bytes)
		for {
			if len(remote) == 0 && !end {
				if err := fetchPage(); err != nil {
					return err
				}
			}
			if len(remote) == 0 || remote[0].ID.Compare(local.ID) > 0 {
				return s.startCopy(ctx, local.ID)
			}
			other := remote[0]
			remote = remote[1:]
			if other.ID == local.ID {
				if other.Version == local.Version && IsComplete(local.Version) && !s.isDirty(local.ID) {
					return nil
				}
				return s.startCopy(ctx, local.ID)
			}
			if err := s.startCopy(ctx, other.ID); err != nil {
				return err
			}
		}
	})
	for err == nil && (len(remote) > 0 || !end) {
		for _, other := range remote {
			if err := s.startCopy(ctx, other.ID); err != nil {
				return err
			}
		}
		err = fetchPage()
	}
	return err
}

// copyPending copies the chunks of pending creates once their files are known. Without its layout, a
// chunk may belong to any chain, so none can be reported as in sync while one remains.
func (s *resyncer) copyPending(ctx context.Context) error {
	for i := 0; i < pendingChecks && len(s.pending) > 0; i++ {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pendingInterval):
		}
		ids := s.pending
		s.pending = nil
		for _, id := range ids {
			if err := s.startCopy(ctx, id); err != nil {
				return err
			}
		}
	}
	if len(s.pending) > 0 {
		clear(s.chains)
	}
	return nil
}

// walkLocal calls fn for each local chunk. It lists in pages so that fn runs outside Store.Walk.
func (s *resyncer) walkLocal(ctx context.Context, fn func(chunkstore.Info) error) error {
	for after := (chunkstore.ID{}); ; {
		page, err := ListPage(ctx, s.cfg.Store, after, listPageSize)
		if err != nil || len(page) == 0 {
			return err
		}
		for _, i := range page {
			if err := fn(i); err != nil {
				return err
			}
		}
		after = page[len(page)-1].ID
	}
}

// List is like [ListPage] but first waits for the cluster map of epoch e, so that this target will
// not remove a listed chunk as a stray under an older map.
func (t *Target) List(ctx context.Context, e placement.Epoch, after chunkstore.ID, n int) ([]chunkstore.Info, error) {
	if _, err := t.AwaitMap(ctx, e); err != nil {
		return nil, err
	}
	return ListPage(ctx, t.cfg.Store, after, n)
}

var errPageFull = errors.New("page is full")

// ListPage returns up to n chunks with IDs greater than after, in order.
func ListPage(ctx context.Context, s chunkstore.Store, after chunkstore.ID, n int) ([]chunkstore.Info, error) {
	page := make([]chunkstore.Info, 0, min(n, listPageSize))
	err := s.Walk(ctx, after, func(i chunkstore.Info) error {
		if page = append(page, i); len(page) == n {
			return errPageFull
		}
		return nil
	})
	if errors.Is(err, errPageFull) {
		err = nil
	}
	return page, err
}

// startCopy starts copying a chunk to the member if it belongs to a chain being resynced.
func (s *resyncer) startCopy(ctx context.Context, id chunkstore.ID) error {
	files, err := s.lookupOwners(ctx, []chunkstore.ID{id})
	if err != nil {
		return err
	}
	l, known := files[id.Ino].Layout, !files[id.Ino].Pending
	if !known {
		s.pending = append(s.pending, id)
		return nil
	}
	chain, ok := s.m.Locate(l, id.Ino, id.Index)
	if !ok {
		return nil // deleted file; garbage collection removes all replicas
	}
	if !s.chains[command.ChainRef{Pool: int(l.Replicas) - 1, Group: s.m.Group(l, id.Ino, id.Index), Epoch: chain.Epoch}] {
		return nil
	}
	if err := s.throttle(ctx, id); err != nil {
		return err
	}
	if err := s.copySlots.Acquire(ctx, 1); err != nil {
		return err
	}
	s.copies.Go(func() error {
		defer s.copySlots.Release(1)
		return s.copyChunk(ctx, id, l, chain)
	})
	return nil
}

// copyChunk copies a chunk to the member, or removes it there if it does not exist locally.
func (s *resyncer) copyChunk(ctx context.Context, id chunkstore.ID, l placement.Layout, chain placement.Chain) error {
	unlock, err := s.locks.lockExclusive(ctx, id)
	if err != nil {
		return err
	}
	defer unlock()
	r := &wire.ReplicateRequest{ChunkAddr: wire.ChunkAddr{Epoch: chain.Epoch, Chunk: id, Layout: l}}
	info, err := s.cfg.Store.Stat(ctx, id)
	if err == nil && !IsComplete(info.Version) {
		s.markDirty(id, s.latestVersion(id, info.Version)) // a previous head crashed while copying it here
	}
	if s.isDirty(id) { // the serving members may differ, so reconcile them all
		return s.reconcileIfDirtyLocked(ctx, &r.ChunkAddr, chain)
	}
	if errors.Is(err, chunkstore.ErrNotFound) {
		r.Change = wire.ChangeRemove
	} else if err != nil {
		return err
	}
	r.Version = info.Version
	if err := s.repairReplica(ctx, s.to, r, false); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queueNotice(s.to, id, r.Version)
	return nil
}

// RemoveStrays deletes chunks whose chain has moved to other targets, and chunks of deleted files
// that were garbage collected while this target was marked out.
func (t *Target) RemoveStrays(ctx context.Context) (removed int, err error) {
	for after := (chunkstore.ID{}); ; {
		page, err := ListPage(ctx, t.cfg.Store, after, listPageSize)
		if err != nil || len(page) == 0 {
			return removed, err
		}
		var ids []chunkstore.ID
		for _, i := range page {
			ids = append(ids, i.ID)
		}
		epoch := t.cfg.Cluster.Map().Epoch
		files, err := t.lookupOwners(ctx, ids)
		if err != nil {
			return removed, err
		}
		for _, id := range ids {
			stray, err := t.removeIfStray(ctx, id, files[id.Ino], epoch)
			if err != nil {
				return removed, err
			}
			if stray {
				removed++
			}
		}
		after = page[len(page)-1].ID
	}
}

// removeIfStray removes a chunk of file f, as looked up under the cluster map of epoch e, if this
// target does not need it.
func (t *Target) removeIfStray(ctx context.Context, id chunkstore.ID, f File, e placement.Epoch) (stray bool, err error) {
	if f.Deleted {
		return true, t.cfg.Store.Remove(ctx, id)
	}
	if f.Converting || t.mustKeep(f.Layout, id) {
		return false, nil
	}
	unlock, err := t.locks.lockExclusive(ctx, id)
	if err != nil {
		return false, err
	}
	defer unlock()
	// Check under the lock: this node receives a newer map before it accepts a copy of the chunk,
	// whether for a chain or for a conversion.
	if t.cfg.Cluster.Map().Epoch != e || !t.cfg.HasLease() {
		return false, errors.New("the cluster map has changed")
	}
	return true, t.cfg.Store.Remove(ctx, id)
}

func (t *Target) mustKeep(l placement.Layout, id chunkstore.ID) bool {
	m := t.cfg.Cluster.Map()
	c, ok := m.Locate(l, id.Ino, id.Index)
	return !ok || m.OnlineReplicas(&c) == 0 || slices.Contains(slices.Concat(c.Serving, c.Syncing, c.Offline), t.cfg.ID)
}
