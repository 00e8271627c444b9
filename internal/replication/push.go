package replication

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Push copies a local replica, with its version, to a target that need not share a chain with this
// one. It returns EBADMSG if the replica is corrupt.
func (t *Target) Push(ctx context.Context, r *wire.PushChunkRequest) error {
	if _, err := t.AwaitMap(ctx, r.Epoch); err != nil {
		return err
	}
	unlock, err := t.locks.lockExclusive(ctx, r.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	info, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if err == nil {
		err = t.verifyChunk(ctx, t.cfg.Disk, r.Chunk, nil)
	}
	if errors.Is(err, chunkstore.ErrCorrupt) {
		return wire.Fail(syscall.EBADMSG)
	} else if err != nil {
		return err
	}
	at := wire.ChunkAddr{Epoch: r.Epoch, Chunk: r.Chunk}
	return t.repairReplica(ctx, r.To, &wire.ReplicateRequest{ChunkAddr: at, Stamp: chunkstore.AtVersion(info.Version), Push: true}, false)
}

// applyPushed applies one step of another target's [Target.Push]. Any change of the cluster map
// fences it, so a delayed step has no effect after the restore.
func (t *Target) applyPushed(ctx context.Context, r *wire.ReplicateRequest, body []byte) (*wire.ReplicateReply, error) {
	m, err := t.AwaitMap(ctx, r.Epoch)
	if err != nil {
		return nil, err
	}
	if m.Epoch != r.Epoch {
		return nil, newRedirect(m.Epoch, "the cluster map has changed")
	}
	reply := &wire.ReplicateReply{}
	applied, err := t.applyReplicated(ctx, r, body)
	if !applied {
		reply.Stale = append(reply.Stale, t.cfg.ID)
	}
	t.MarkClean(&wire.CommittedRequest{Chunks: []chunkstore.ID{r.Chunk}, Versions: []uint64{r.Version}})
	return reply, err
}
