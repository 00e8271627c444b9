package metaserver

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxParallelCopies bounds the chunks that a conversion copies or verifies at once, per node.
const maxParallelCopies = 4

// copier brings the chunks of files to the chains of another replication factor, under one cluster map
// whose chains are all settled. The data moves directly between targets.
type copier struct {
	rpc      *rpc.Client
	m        *placement.Map
	replicas uint8
	slots    *semaphore.Weighted
	bytes    *atomic.Int64 // progress
}

func newCopier(c *rpc.Client, m *placement.Map, replicas uint8, bytes *atomic.Int64) *copier {
	return &copier{c, m, replicas, semaphore.NewWeighted(int64(maxParallelCopies * len(m.Nodes))), bytes}
}

// replicaSet holds the replicas of one chunk, by target.
type replicaSet map[placement.TargetID]chunkmeta.Info

// copyFile gives every member of the new chains an intact copy of the old heads' chunks, and no others.
func (c *copier) copyFile(ctx context.Context, old placement.Span) error {
	next := old
	next.Layout.Replicas = c.replicas
	targets := slices.Concat(c.m.Members(old), c.m.Members(next))
	slices.Sort(targets)
	chunks := map[uint64]replicaSet{}
	for _, t := range slices.Compact(targets) {
		if err := c.listChunks(ctx, t, old, chunks); err != nil {
			return err
		}
	}
	g, groupCtx := errgroup.WithContext(ctx)
	for index, found := range chunks {
		if c.slots.Acquire(groupCtx, 1) != nil {
			break
		}
		g.Go(func() error {
			defer c.slots.Release(1)
			from, _ := c.m.Locate(old.Layout, old.Ino, index)
			to, _ := c.m.Locate(next.Layout, old.Ino, index)
			return c.copyChunk(groupCtx, chunkmeta.ID{Ino: old.Ino, Index: index}, found, from.Serving, to.Serving)
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return ctx.Err() // the loop may have ended early
}

// listChunks adds target t's replicas of a file to chunks.
func (c *copier) listChunks(
	ctx context.Context, t placement.TargetID, file placement.Span, chunks map[uint64]replicaSet,
) error {
	r := &wire.ListChunksRequest{
		Target: t, Epoch: c.m.Epoch, After: chunkmeta.ID{Ino: file.Ino - 1, Index: math.MaxUint64},
		Limit: int(min(file.End/int64(file.Layout.ChunkBytes), cluster.MaxListChunks-1)) + 1,
	}
	for {
		page, err := rpc.Call(ctx, c.rpc, c.m.Addr(t), wire.ListChunks, r)
		if err != nil {
			return err
		}
		for _, i := range page.Chunks {
			r.After = i.ID
			if i.ID.Ino != file.Ino {
				return nil
			}
			if chunks[i.ID.Index] == nil {
				chunks[i.ID.Index] = replicaSet{}
			}
			chunks[i.ID.Index][t] = i
		}
		if len(page.Chunks) < r.Limit {
			return nil
		}
	}
}

func (c *copier) copyChunk(ctx context.Context, id chunkmeta.ID, found replicaSet, from, to []placement.TargetID,
) error {
	if len(from) == 0 || len(to) == 0 {
		return wire.Busy("chunk %v has no chain", id)
	}
	source, exists := found[from[0]]
	for _, t := range from {
		if found[t].Version != source.Version { // the head's replica may not be the only one worth keeping
			return wire.Busy("the replicas of chunk %v differ; run 'benchfs fsck --repair'", id)
		}
	}
	for _, t := range to {
		r := &wire.PushChunkRequest{Target: from[0], To: t, Epoch: c.m.Epoch, Chunk: id, Mode: wire.PushMirror}
		if have, ok := found[t]; !ok && !exists {
			continue
		} else if ok && exists && have.Version == source.Version { // it may be about to become the only replica
			r.Target = t
			r.Mode = wire.PushVerify
		}
		if _, err := rpc.Call(ctx, c.rpc, c.m.Addr(r.Target), wire.PushChunk, r); errors.Is(err, syscall.EBADMSG) {
			return wire.Failf(syscall.EIO, "chunk %d is corrupt on target %d; run 'benchfs scrub --wait' and retry",
				id.Index, r.Target)
		} else if err != nil {
			return err
		}
	}
	c.bytes.Add(source.Length)
	return nil
}
