package replication

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	listChunks  = 4096 // compared at a time
	copyChunks  = 8    // copied at a time, to all members together
	syncMembers = 4    // members brought up to date at a time
)

// Layouts tells how a file is laid out; a deleted one has no layout. known is false when the file may yet be made: data can be here
// sooner than the metadata that speaks of it.
type Layouts func(ino posix.Ino) (l placement.Layout, known bool)

// Sync brings those up to date that are catching up in the chains this target heads, chunk by chunk, while all go on
// serving. It returns what the metadata is to be told: who holds everything now.
func (t *Target) Sync(ctx context.Context, layouts Layouts) ([]command.Synced, error) {
	m := t.cfg.Cluster.Map()
	duties := map[placement.TargetID]map[command.Duty]bool{}
	for p, pool := range m.Pools {
		for g, c := range pool {
			if len(c.Serving) == 0 || c.Serving[0] != t.cfg.ID {
				continue
			}
			for _, id := range c.Syncing {
				if duties[id] == nil {
					duties[id] = map[command.Duty]bool{}
				}
				duties[id][command.Duty{Pool: p, Group: g, Epoch: c.Epoch}] = true
			}
		}
	}
	if len(duties) == 0 {
		return nil, nil
	}
	// Changes that were begun under an older map do not reach the new members; they are over after this.
	t.changes.await()
	t.progress.begin(t.cfg.Store.Usage().Used * int64(len(duties)))
	defer t.progress.begin(0)
	var mu sync.Mutex
	var done []command.Synced
	var errs []error
	var members errgroup.Group
	members.SetLimit(syncMembers)
	room := semaphore.NewWeighted(copyChunks)
	for id, d := range duties {
		members.Go(func() error {
			s := syncer{Target: t, m: m, to: id, duties: d, layouts: layouts, room: room}
			err := s.run(ctx)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, fmt.Errorf("sync target %d: %w", id, err))
			} else if len(d) > 0 {
				done = append(done, command.Synced{Target: id, Chains: slices.Collect(maps.Keys(d))})
			}
			return nil // the others go on
		})
	}
	_ = members.Wait() // errs has what failed
	return done, errors.Join(errs...)
}

// syncer brings one member up to date.
type syncer struct {
	*Target
	m       *placement.Map
	to      placement.TargetID
	duties  map[command.Duty]bool
	layouts Layouts
	room    *semaphore.Weighted // for copies, shared by all members
	copies  *errgroup.Group     // under way to this one
}

// run makes the member's chunks as they are here.
func (s *syncer) run(ctx context.Context) error {
	var group context.Context
	s.copies, group = errgroup.WithContext(ctx)
	err := s.compare(group)
	if e := s.copies.Wait(); e != nil {
		err = e // it ended the rest
	}
	if err != nil {
		return err
	}
	// Clients have had this data flushed where it was, and will not ask again. The next loss of power may leave this copy alone.
	_, err = rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.SyncChunks, &wire.SyncChunksRequest{Target: s.to})
	return err
}

// compare goes through this target's chunks and the member's, both in order, and starts to copy or remove what differs.
func (s *syncer) compare(ctx context.Context) error {
	var theirs []chunkstore.Info
	after, end := chunkstore.ID{}, false
	more := func() error {
		r := &wire.ListChunksRequest{Target: s.to, After: after, Limit: listChunks, Epoch: s.m.Epoch}
		reply, err := rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.ListChunks, r)
		if err != nil {
			return err
		}
		theirs = reply.Chunks
		if end = len(theirs) == 0; !end {
			after = theirs[len(theirs)-1].ID
		}
		return nil
	}
	err := s.ours(ctx, func(mine chunkstore.Info) error {
		defer s.progress.pass(mine.Bytes)
		for {
			if len(theirs) == 0 && !end {
				if err := more(); err != nil {
					return err
				}
			}
			if len(theirs) == 0 || theirs[0].ID.Compare(mine.ID) > 0 {
				return s.copy(ctx, mine.ID)
			}
			other := theirs[0]
			theirs = theirs[1:]
			if other.ID == mine.ID {
				if other.Version == mine.Version && stands(mine.Version) && !s.isUnsure(mine.ID) {
					return nil
				}
				return s.copy(ctx, mine.ID)
			}
			if err := s.copy(ctx, other.ID); err != nil {
				return err
			}
		}
	})
	for err == nil && (len(theirs) > 0 || !end) {
		for _, other := range theirs {
			if err := s.copy(ctx, other.ID); err != nil {
				return err
			}
		}
		err = more()
	}
	return err
}

// ours calls fn for all chunks here, without keeping the store busy meanwhile.
func (s *syncer) ours(ctx context.Context, fn func(chunkstore.Info) error) error {
	for after := (chunkstore.ID{}); ; {
		page, err := Page(ctx, s.cfg.Store, after, listChunks)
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

// List is [Page] for a target that knows the cluster map of epoch e: what it lists it does not take for a chunk that has moved away.
func (t *Target) List(ctx context.Context, e placement.Epoch, after chunkstore.ID, n int) ([]chunkstore.Info, error) {
	if _, err := t.KnownMap(ctx, e); err != nil {
		return nil, err
	}
	return Page(ctx, t.cfg.Store, after, n)
}

var errFull = errors.New("page is full")

// Page returns up to n chunks behind after, in order.
func Page(ctx context.Context, s chunkstore.Store, after chunkstore.ID, n int) ([]chunkstore.Info, error) {
	page := make([]chunkstore.Info, 0, min(n, listChunks))
	err := s.Walk(ctx, after, func(i chunkstore.Info) error {
		if page = append(page, i); len(page) == n {
			return errFull
		}
		return nil
	})
	if errors.Is(err, errFull) {
		err = nil
	}
	return page, err
}

// copy begins to give the member a chunk, if it belongs to a chain in question.
func (s *syncer) copy(ctx context.Context, id chunkstore.ID) error {
	l, known := s.layouts(id.Ino)
	if !known {
		// Whichever of the group's chains it belongs to is not complete yet.
		maps.DeleteFunc(s.duties, func(d command.Duty, _ bool) bool { return d.Group == placement.Group(id.Ino, id.Index) })
	}
	chain, ok := s.m.Locate(l, id.Ino, id.Index)
	if !ok {
		return nil // a deleted file's is collected everywhere
	}
	if !s.duties[command.Duty{Pool: int(l.Replicas) - 1, Group: placement.Group(id.Ino, id.Index), Epoch: chain.Epoch}] {
		return nil
	}
	if err := s.slow(ctx, id); err != nil {
		return err
	}
	if err := s.room.Acquire(ctx, 1); err != nil {
		return err
	}
	s.copies.Go(func() error {
		defer s.room.Release(1)
		return s.give(ctx, id, l, chain)
	})
	return nil
}

// give gives the member a chunk as it is here, or removes it there when there is none.
func (s *syncer) give(ctx context.Context, id chunkstore.ID, l placement.Layout, chain placement.Chain) error {
	unlock, err := s.locks.exclusive(ctx, id)
	if err != nil {
		return err
	}
	defer unlock()
	r := &wire.ReplicateRequest{Place: wire.Place{Epoch: chain.Epoch, Chunk: id, Layout: l}}
	info, err := s.cfg.Store.Stat(ctx, id)
	if err == nil && !stands(info.Version) {
		s.setUnsure(id, s.newest(id, info.Version)) // from a member that died while it copied the chunk to this one
	}
	if s.isUnsure(id) { // those that serve may have another copy, so that one copy more would say nothing
		return s.resolveLocked(ctx, &r.Place, chain)
	}
	if errors.Is(err, chunkstore.ErrNotFound) {
		r.Change = wire.ChangeRemove
	} else if err != nil {
		return err
	}
	r.Version = info.Version
	if err := s.repair(ctx, s.to, r, false); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.notify(s.to, id, r.Version)
	return nil
}

// Sweep removes chunks that the cluster map has placed elsewhere: what is left after a chain has moved away. So it does with those of
// deleted files, which were collected without this target while it was out.
func (t *Target) Sweep(ctx context.Context, layouts Layouts, deleted func(posix.Ino) bool) (removed int, err error) {
	for after := (chunkstore.ID{}); ; {
		page, err := Page(ctx, t.cfg.Store, after, listChunks)
		if err != nil || len(page) == 0 {
			return removed, err
		}
		for _, i := range page {
			gone, err := t.sweep(ctx, i.ID, layouts, deleted)
			if err != nil {
				return removed, err
			}
			if gone {
				removed++
			}
		}
		after = page[len(page)-1].ID
	}
}

func (t *Target) sweep(ctx context.Context, id chunkstore.ID, layouts Layouts, deleted func(posix.Ino) bool) (gone bool, err error) {
	l, _ := layouts(id.Ino)
	if !l.Valid() && deleted(id.Ino) {
		return true, t.cfg.Store.Remove(ctx, id)
	}
	if t.belongs(l, id) {
		return false, nil
	}
	unlock, err := t.locks.exclusive(ctx, id)
	if err != nil {
		return false, err
	}
	defer unlock()
	// Under the lock: whoever sends the chunk here now has shown this node the newer map first.
	if t.belongs(l, id) || !t.cfg.Lease() {
		return false, nil
	}
	return true, t.cfg.Store.Remove(ctx, id)
}

func (t *Target) belongs(l placement.Layout, id chunkstore.ID) bool {
	m := t.cfg.Cluster.Map()
	c, ok := m.Locate(l, id.Ino, id.Index)
	return !ok || m.Answering(&c) == 0 || slices.Contains(slices.Concat(c.Serving, c.Syncing, c.Away), t.cfg.ID)
}
