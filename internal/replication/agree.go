package replication

import (
	"context"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Agree makes all members of the chunk's chain hold the copy of this target, its head.
func (t *Target) Agree(ctx context.Context, at *wire.Place) error {
	defer t.changes.begin()()
	chain, err := t.chain(ctx, at)
	if err != nil {
		return err
	}
	if len(chain.Serving) == 0 || chain.Serving[0] != t.cfg.ID {
		return moved(t.cfg.Cluster.Map().Epoch, "this target is not the head of the chunk's chain")
	}
	unlock, err := t.locks.exclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	version, err := t.version(ctx, at.Chunk)
	if err != nil {
		return err
	}
	t.setUnsure(at.Chunk, t.newest(at.Chunk, version))
	return t.resolveLocked(ctx, at, chain)
}

// Doubt has the heads of chains make their members agree on those chunks here that have been unsure since the last call. Their changes
// did not reach everybody, and who is the head now may not know; or the notice that they did was lost.
func (t *Target) Doubt(ctx context.Context, layouts Layouts) error {
	t.mu.Lock()
	before := t.doubts
	t.doubts = maps.Clone(t.unsure)
	t.mu.Unlock()
	m := t.cfg.Cluster.Map()
	for id, version := range t.doubts {
		if before[id] != version {
			continue
		}
		l, known := layouts(id.Ino)
		if !known {
			continue
		}
		chain, _ := m.Locate(l, id.Ino, id.Index)
		if !slices.Contains(slices.Concat(chain.Serving, chain.Syncing), t.cfg.ID) {
			t.mu.Lock()
			delete(t.unsure, id) // the file is deleted, or others have the chunk
			t.mu.Unlock()
			continue
		}
		head := chain.Serving[0]
		r := &wire.AgreeRequest{Place: wire.Place{Target: head, Epoch: chain.Epoch, Chunk: id, Layout: l}}
		if _, err := rpc.Call(ctx, t.cfg.Peers, m.Addr(head), wire.AgreeChunk, r); err != nil {
			return err
		}
	}
	return nil
}
