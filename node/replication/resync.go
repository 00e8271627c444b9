package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// listPageSize caps the memory that a listing reserves on its caller's word.
	listPageSize = 4096

	// maxConcurrentCopies applies across all members. It is enough to overlap disk and network, without crowding out
	// the clients' I/O.
	maxConcurrentCopies = 8

	// A resync waits two seconds in all for the metadata of pending creates, which a live client commits well
	// within that time. Giving up only postpones the chains to the next call.
	pendingInterval = 100 * time.Millisecond
	pendingChecks   = 20
)

// Resync updates the syncing members of all chains that this target heads, chunk by chunk, while
// I/O continues. It returns the reports for the members that are now in sync, even if
// others failed. It must be called from one goroutine.
func (t *Target) Resync(ctx context.Context) ([]command.SyncReport, error) {
	m := t.cfg.Cluster.Map()
	if m.Epoch == t.settled { // an idle target must not scan all chains
		return nil, nil
	}
	joining := listSyncing(m, t.cfg.ID, false)
	if len(joining) == 0 {
		t.settled = m.Epoch
		return nil, nil
	}

	// A mutation that started under an older map does not reach the new members. If it completed after we had
	// compared its chunk, they would be declared in sync without it. Later mutations do reach them.
	t.barrier.wait()

	// The comparison goes by groups, and a chunk is in its group only once its file's layout is known.
	if err := t.resolveUnknown(ctx); err != nil {
		return nil, err
	}
	t.progress.reset()
	defer t.progress.reset()

	copySlots := semaphore.NewWeighted(maxConcurrentCopies)
	return joining.forEach(func(id placement.TargetID) error {
		s := resyncer{Target: t, m: m, to: id, chains: joining[id], copySlots: copySlots}
		return s.run(ctx)
	})
}

// memberChains holds a set of chains for each of some members.
type memberChains map[placement.TargetID]map[command.ChainRef]bool

// listSyncing returns either the leaving or the other syncing members of the chains that have the given head.
func listSyncing(m *placement.Map, head placement.TargetID, leaving bool) memberChains {
	chains := memberChains{}
	for p, pool := range m.Pools {
		for g, c := range pool {
			if len(c.Serving) == 0 || c.Serving[0] != head {
				continue
			}
			for _, id := range c.Syncing {
				if c.IsLeaving(id) != leaving {
					continue
				}
				if chains[id] == nil {
					chains[id] = map[command.ChainRef]bool{}
				}

				// Each reference has the chain's epoch. If the chain changes while we copy, the member may miss
				// writes, and the metadata service then ignores our report.
				chains[id][command.ChainRef{Pool: p, Group: g, Epoch: c.Epoch}] = true
			}
		}
	}
	return chains
}

// forEach calls fn for all members concurrently, so that one which is slow or dead does not hold up the others. It
// returns a report for each member whose call has succeeded, unless that call has emptied the member's set.
func (chains memberChains) forEach(fn func(placement.TargetID) error) ([]command.SyncReport, error) {
	var mu sync.Mutex
	var done []command.SyncReport
	var errs []error
	var calls sync.WaitGroup
	for id, set := range chains {
		calls.Go(func() {
			err := fn(id)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, fmt.Errorf("target %d: %w", id, err))
			} else if len(set) > 0 {
				done = append(done, command.SyncReport{Target: id, Chains: slices.Collect(maps.Keys(set))})
			}
		})
	}
	calls.Wait()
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
	pending   []chunkmeta.ID      // chunks that differ and whose file is not known yet
}

// run makes the member's chunks match the local ones and flushes them.
func (s *resyncer) run(ctx context.Context) error {
	var group context.Context
	s.copies, group = errgroup.WithContext(ctx)
	err := s.copyDifferences(group)

	// The error of a copy takes precedence, since it has canceled the comparison, whose error then says only that.
	if err := cmp.Or(s.copies.Wait(), err); err != nil {
		return err
	}
	// Clients have already synced this data on the old replicas and will not do so again. After a
	// power loss, the new replica may be the only one serving.
	_, err = rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.SyncChunks, &wire.SyncChunksRequest{Target: s.to})
	return err
}

// copyDifferences starts a copy or removal for each chunk that differs or is dirty.
func (s *resyncer) copyDifferences(ctx context.Context) error {
	var groups []groupID
	for c := range s.chains {
		// Pools are indexed by the replication factor minus one.
		groups = append(groups, groupID{uint8(c.Pool + 1), c.Group})
	}
	ids, err := s.findDifferences(ctx, s.m, s.to, groups)
	if err != nil {
		return err
	}

	// A dirty chunk must be reconciled even if the member has our version, since the member may become the head.
	s.mu.Lock()
	ids = slices.AppendSeq(ids, maps.Keys(s.dirty))
	s.mu.Unlock()

	// A chunk can be both different and dirty. Sorting also puts a file's chunks into the same lookup. The dirty
	// chunks of other chains are dropped later, by startCopy.
	slices.SortFunc(ids, chunkmeta.ID.Compare)
	ids = slices.Compact(ids)

	// The sizes serve only the progress report, so errors are ignored. A chunk that only the member has adds
	// nothing.
	for _, id := range ids {
		if info, err := s.cfg.Store.Stat(ctx, id); err == nil {
			s.progress.extend(info.Bytes)
		}
	}
	if err := s.startCopies(ctx, ids); err != nil {
		return err
	}
	return s.copyPending(ctx)
}

// startCopies calls startCopy for each chunk whose file exists.
func (s *resyncer) startCopies(ctx context.Context, ids []chunkmeta.ID) error {
	for batch := range slices.Chunk(ids, MaxLookupFiles) {
		// Only the file's layout says whether a chunk belongs to one of our chains.
		files, err := s.refreshFiles(ctx, listOwners(batch))
		if err != nil {
			return err
		}
		var deleted []posix.Ino
		for _, id := range batch {
			switch f := files[id.Ino]; {
			case f.Pending:
				s.pending = append(s.pending, id)
			case f.Deleted: // garbage collection may have finished while the member was in no chain
				deleted = append(deleted, id.Ino)
			default:
				if err := s.startCopy(ctx, id, f.Layout); err != nil {
					return err
				}
			}
		}
		if len(deleted) == 0 {
			continue
		}

		// Compact only shortens the request. It suffices because a file's chunks are adjacent in ids.
		r := &wire.RemoveFilesRequest{Target: s.to, Inos: slices.Compact(deleted)}
		if _, err := rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.RemoveFiles, r); err != nil {
			return err
		}
	}
	return nil
}

// copyPending copies the chunks of pending creates once their files are known. Without its layout, a
// chunk may belong to any chain, so none can be reported as in sync while one remains.
func (s *resyncer) copyPending(ctx context.Context) error {
	for i := 0; i < pendingChecks && len(s.pending) > 0; i++ {
		if !backoff.Sleep(ctx, pendingInterval) {
			return ctx.Err()
		}
		ids := s.pending
		s.pending = nil
		if err := s.startCopies(ctx, ids); err != nil {
			return err
		}
	}
	if len(s.pending) > 0 {
		// The caller shares this map, and reports only the chains that remain in it.
		clear(s.chains)
	}
	return nil
}

// List is like [ListPage] but first waits for the cluster map of epoch e, so that this target will
// not remove a listed chunk as a stray under an older map.
func (t *Target) List(ctx context.Context, e placement.Epoch, after chunkmeta.ID, n int) ([]chunkmeta.Info, error) {
	if _, err := t.AwaitMap(ctx, e); err != nil {
		return nil, err
	}
	return ListPage(ctx, t.cfg.Store, after, n)
}

// ListPage returns up to n chunks with IDs greater than after, in order.
func ListPage(ctx context.Context, s chunkstore.Store, after chunkmeta.ID, n int) ([]chunkmeta.Info, error) {
	page := make([]chunkmeta.Info, 0, min(n, listPageSize))
	err := s.Walk(ctx, after, func(i chunkmeta.Info) error {
		page = append(page, i)
		if len(page) == n {
			return fs.SkipAll
		}
		return nil
	})
	if errors.Is(err, fs.SkipAll) {
		err = nil
	}
	return page, err
}

// startCopy starts copying a chunk to the member if it belongs to a chain being resynced.
func (s *resyncer) startCopy(ctx context.Context, id chunkmeta.ID, l placement.Layout) error {
	chain, ok := s.m.Locate(l, id.Ino, id.Index)
	if !ok {
		return nil
	}
	ref := command.ChainRef{Pool: int(l.Replicas) - 1, Group: s.m.Group(l, id.Ino, id.Index), Epoch: chain.Epoch}
	if !s.chains[ref] {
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
func (s *resyncer) copyChunk(ctx context.Context, id chunkmeta.ID, l placement.Layout, chain placement.Chain) error {
	// No write may change the chunk between the steps of the copy.
	unlock, err := s.locks.lockExclusive(ctx, id)
	if err != nil {
		return err
	}
	defer unlock()
	r := &wire.ReplicateRequest{Epoch: chain.Epoch, Chunk: id, Layout: l}
	info, err := s.cfg.Store.Stat(ctx, id)

	// A marker version must not be copied as a real one, so the chunk is reconciled, which assigns a new version.
	// With versionPartial, a previous head stopped while it was repairing our replica. That is still a valid source,
	// because a serving member is repaired in place and so keeps all acknowledged data. With versionCorrupt,
	// reconciling fails rather than spread corrupt data.
	if err == nil && !IsComplete(info.Version) {
		s.markDirty(id, s.latestVersion(id, info.Version))
	}

	// The serving members may differ from each other too. Copying only to the new member would declare a version
	// clean there that some of them lack.
	if s.isDirty(id) {
		return s.reconcileIfDirtyLocked(ctx, &r.ChunkAddr, chain)
	}
	if errors.Is(err, chunkstore.ErrNotFound) {
		r.Change = wire.ChangeRemove
	} else if err != nil {
		return err
	}
	r.Version = info.Version

	// Unlike applyAndReplicate, this does not verify our replica first. The member is not serving, so no failover
	// relies on its data, and a corrupt sector still fails the copy when it is read.
	if err := s.repairReplica(ctx, s.to, r, false); err != nil {
		return err
	}

	// The copy has made the chunk dirty on the member, which would otherwise redirect its readers. A removal has
	// done so too, at version 0, which this notice then matches.
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queueNotice(s.to, id, r.Version)
	return nil
}
