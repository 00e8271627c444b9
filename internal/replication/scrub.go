package replication

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"

	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
)

const scrubBytes = 1 << 20 // read at a time

// damage is the set of chunks here that failed their checksums.
type damage struct {
	mu     sync.Mutex
	chunks map[chunkstore.ID]bool
}

func (d *damage) add(id chunkstore.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.chunks == nil {
		d.chunks = map[chunkstore.ID]bool{}
	}
	d.chunks[id] = true
}

func (d *damage) drop(id chunkstore.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.chunks, id)
}

func (d *damage) all() []chunkstore.ID {
	d.mu.Lock()
	defer d.mu.Unlock()
	ids := make([]chunkstore.ID, 0, len(d.chunks))
	for id := range d.chunks {
		ids = append(ids, id)
	}
	return ids
}

// Damaged counts the chunks here that failed their checksums and were not replaced yet: those of which others have copies, and
// those of which nobody has.
func (t *Target) Damaged(layouts Layouts) (healing, hopeless int) {
	m := t.cfg.Cluster.Map()
	for _, id := range t.damage.all() {
		l, _ := layouts(id.Ino)
		if chain, _ := m.Locate(l, id.Ino, id.Index); len(chain.Serving) == 1 && chain.Serving[0] == t.cfg.ID {
			hopeless++
		} else {
			healing++
		}
	}
	return healing, hopeless
}

// Heal prepares damaged chunks to be copied from another member: it gives them a version that nobody else has, and returns
// the chains in which this target has to sync again for that. What no other target serves stays as it is.
func (t *Target) Heal(ctx context.Context, layouts Layouts) (again []command.Duty, err error) {
	m := t.cfg.Cluster.Map()
	for _, id := range t.damage.all() {
		l, known := layouts(id.Ino)
		chain, _ := m.Locate(l, id.Ino, id.Index)
		switch {
		case !known:
			continue
		case !slices.Contains(slices.Concat(chain.Serving, chain.Syncing), t.cfg.ID):
			t.damage.drop(id) // it is collected or swept
			continue
		case len(chain.Serving) == 1 && chain.Serving[0] == t.cfg.ID:
			continue
		}
		bad, err := t.disown(ctx, id)
		if err != nil {
			return again, err
		}
		if bad && slices.Contains(chain.Serving, t.cfg.ID) {
			again = append(again, command.Duty{Pool: int(l.Replicas) - 1, Group: placement.Group(id.Ino, id.Index), Epoch: chain.Epoch})
		}
	}
	return again, nil
}

// disown marks a damaged chunk as one that is to be replaced. It returns false when the chunk was replaced meanwhile.
func (t *Target) disown(ctx context.Context, id chunkstore.ID) (bad bool, err error) {
	unlock, err := t.locks.exclusive(ctx, id)
	if err != nil {
		return false, err
	}
	defer unlock()
	info, err := t.cfg.Store.Stat(ctx, id)
	if err == nil && !stands(info.Version) {
		return true, nil
	}
	if err == nil {
		err = t.verify(ctx, t.cfg.Disk, id, nil)
	}
	switch {
	case errors.Is(err, chunkstore.ErrCorrupt):
		return true, t.cfg.Store.Truncate(ctx, id, chunkstore.At(disowned), info.Length)
	case err == nil, errors.Is(err, chunkstore.ErrNotFound):
		t.damage.drop(id)
		return false, nil
	}
	return false, err
}

// Scrub reads a chunk from the disk, not faster than limit allows, and remembers it for [Target.Heal] when it is
// damaged.
func (t *Target) Scrub(ctx context.Context, id chunkstore.ID, limit *rate.Limiter) (damaged bool, err error) {
	err = t.verify(ctx, t.cfg.Disk, id, limit)
	if errors.Is(err, chunkstore.ErrCorrupt) {
		t.damage.add(id)
		return true, nil
	}
	return false, err
}

// verify reads a whole chunk.
func (t *Target) verify(ctx context.Context, s chunkstore.Store, id chunkstore.ID, limit *rate.Limiter) error {
	buf := bufpool.Get(scrubBytes)
	defer buf.Release()
	for off := int64(0); ; off += scrubBytes {
		if limit != nil {
			if err := limit.WaitN(ctx, scrubBytes); err != nil {
				return err
			}
		}
		switch _, err := s.ReadAt(ctx, id, buf.B, off); {
		case errors.Is(err, io.EOF), errors.Is(err, chunkstore.ErrNotFound):
			return nil
		case err != nil:
			return err
		}
	}
}
