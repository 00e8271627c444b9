package chunkserver

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"math"
	"slices"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// readHeld reads a range of a chunk as of a snapshot.
func (s *Server) readHeld(
	ctx context.Context, r *wire.ReadHeldRequest, _ *bufpool.Buffer,
) (*wire.ReadChunkReply, *bufpool.Buffer, error) {
	t, err := s.admitRead(ctx, &r.ReadChunkRequest, r.AsOf.Snapshot)
	if err != nil {
		return nil, nil, err
	}

	buf, readErr := t.readAsOf(ctx, r)

	// This check comes first even after an error, since it may show that we have read the wrong contents.
	start := int64(r.Chunk.Index) * int64(r.Layout.ChunkBytes)
	span := placement.Span{Ino: r.Chunk.Ino, Layout: r.Layout, Off: start, End: start + 1}
	generation, err := s.confirmHeld(t, span, placement.AllGroups(), r.Epoch, r.AsOf)
	if err == nil {
		err = readErr
	}
	if err != nil {
		buf.Release()
		return nil, nil, err
	}
	return &wire.ReadChunkReply{Generation: generation}, buf, nil
}

// readAsOf reads from the snapshot's shadow if there is one, and otherwise from the live chunk. The caller must release
// the buffer, even after an error.
func (t *target) readAsOf(ctx context.Context, r *wire.ReadHeldRequest) (buf *bufpool.Buffer, err error) {
	alloc := func() (_ []byte, err error) {
		if buf == nil {
			buf, err = rpc.AllocReply(ctx, r.Len)
		}
		if err != nil {
			return nil, err
		}
		return buf.B, nil
	}

	// A mutation can slip in between the search and the read. It leaves its shadow before it changes anything, so a
	// second search tells.
	n := 0
	contents, found := t.shadows.find(r.Chunk, r.AsOf.Snapshot)
	if !found {
		n, err = t.ReadAlloc(ctx, &r.ChunkAddr, alloc, r.Off)
		contents, found = t.shadows.find(r.Chunk, r.AsOf.Snapshot)
	}

	if found {
		n = 0
		if _, err = alloc(); err == nil && contents != nil {
			n, err = contents.ReadAt(ctx, buf.B, r.Off)
		}
	}

	// As in readRange, only the store's own errors stand for a hole, and it is not reached without a buffer.
	if buf == nil || err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, chunkstore.ErrNotFound) {
		return buf, shadowError(err)
	}
	buf.B = buf.B[:n]
	return buf, nil
}

// shadowError is chunkError for a call that may have used a shadow.
func shadowError(err error) error {
	if errors.Is(err, extent.ErrShadowGone) {
		return wire.Failf(wire.ErrNotPreserved, "a node has needed the space of data that was overwritten")
	}
	return chunkError(err)
}

// maxHeldEntries is the number of chunks and extents after which a listing's page ends. It keeps a response near
// 50 KiB.
const maxHeldEntries = 4096

// listHeld lists a file's chunks as of a snapshot.
func (s *Server) listHeld(ctx context.Context, r *wire.ListHeldRequest) (*wire.ListHeldReply, error) {
	if err := s.authorize(ctx, wire.AuthorizeDataRequest{Ino: r.Ino, Snapshot: r.AsOf.Snapshot}); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if !r.Layout.Valid() || r.Size <= 0 || r.Ino == 0 {
		return nil, wire.Fail(syscall.EINVAL)
	}
	if err := s.awaitDataState(ctx, t, r.Epoch, r.Ino); err != nil {
		return nil, err
	}

	// A truncation empties chunks but keeps them, so the live ones include all that the snapshot had.
	reply := &wire.ListHeldReply{Next: math.MaxUint64}
	entries := 0
	last := uint64((r.Size - 1) / int64(r.Layout.ChunkBytes))
	walkErr := chunkstore.WalkFile(ctx, t.Store(), r.Ino, r.From, func(i chunkmeta.Info) error {
		switch {
		case i.ID.Index > last:
			return fs.SkipAll
		case !r.Groups.Has(r.Layout.Slot(r.Ino, i.ID.Index)):
			return nil
		case entries >= maxHeldEntries:
			reply.Next = i.ID.Index
			return fs.SkipAll
		}

		chunk, err := t.describeAsOf(ctx, &i, r.AsOf.Snapshot)
		entries += 1 + len(chunk.Extents)
		if len(chunk.Extents) > 0 {
			reply.Chunks = append(reply.Chunks, chunk)
		}
		return err
	})

	span := placement.Span{Ino: r.Ino, Layout: r.Layout, End: r.Size}
	if _, err := s.confirmHeld(t, span, r.Groups, r.Epoch, r.AsOf); err != nil {
		return nil, err
	}
	return reply, shadowError(walkErr)
}

// describeAsOf describes what a chunk held at a snapshot.
func (t *target) describeAsOf(
	ctx context.Context, live *chunkmeta.Info, snapshot uint64,
) (c wire.HeldChunk, err error) {
	c.Index = live.ID.Index
	c.Version = live.Version
	c.Extents, err = t.Store().Extents(ctx, live.ID, 0, live.Length)

	// As in readAsOf, the search follows the look at the live chunk. A shadow keeps the version too, so a chunk that
	// is modified after every snapshot counts as changed only once for each modification.
	contents, found := t.shadows.find(live.ID, snapshot)
	if found && contents == nil {
		return wire.HeldChunk{}, nil
	}
	if found {
		c.Version, c.Extents, err = contents.Describe()
	}

	if !replication.IsComplete(c.Version) {
		c.Version = 0
	}
	return c, err
}

// confirmHeld must follow a read of the given groups of span, which the client has routed by the map of epoch e. It
// returns the file's current generation, or an error if the result may be wrong although the snapshot holds the file.
func (s *Server) confirmHeld(t *target, span placement.Span, groups placement.GroupSet, e placement.Epoch, of wire.AsOf,
) (generation uint64, err error) {
	// Under an older map, we could be a former head that lacks writes from before the snapshot. A request without a
	// snapshot has been authorized only for the live contents, but would get the oldest shadow.
	if e < of.Epoch || of.Snapshot == 0 {
		return 0, wire.Fail(syscall.EINVAL)
	}

	// Only a head sees every token, and only it makes shadows. If we have been deposed without knowing it, that is
	// harmless: nothing of our successor's can reach our chunks before its map does.
	m := s.cfg.Meta.Map()
	headSince := t.activated
	for g, chain := range m.Chains(span) {
		if !groups.Has(placement.Slot(g)) {
			continue
		}
		if chain.Epoch > e || slices.Index(chain.Serving, t.ID()) != 0 {
			const text = "this target is not the head of the file's chain, or that has changed"
			return 0, &wire.Status{Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: m.Epoch, Text: text}
		}
		headSince = max(headSince, chain.Epoch)
	}

	// A file without a later generation is unmodified, whatever has happened to its chains. Otherwise, the lack of a
	// shadow proves something only if this process has seen all mutations since the snapshot.
	generation, err = t.readGeneration(span.Ino)
	switch {
	case err != nil || generation <= of.Generation:
		return generation, err
	case generation == deletedToken:
		return 0, wire.Failf(wire.ErrNotPreserved, "the file has been deleted")
	case headSince > of.Epoch:
		return 0, wire.Failf(wire.ErrNotPreserved, "the file was modified, and a node has restarted, failed or joined")
	}
	return generation, t.shadows.checkComplete(span.Ino, of.Snapshot)
}

// reclaimTimeout bounds the wait for the leader to free space. It is half of a client's attempt, so that the client
// still gets the result of the second try.
const reclaimTimeout = timing.ServerWait

// writeReclaiming is writeChunk, but tries again after ENOSPC once the leader has collected the deleted files that
// snapshots hold. The store takes the space of shadows back by itself.
func (s *Server) writeReclaiming(
	ctx context.Context, r *wire.WriteChunkRequest, body *bufpool.Buffer,
) (*wire.MutationReply, *bufpool.Buffer, error) {
	var data []byte
	if body != nil {
		data = body.B
	}
	reply, err := s.writeChunk(ctx, r, data)
	if !errors.Is(err, syscall.ENOSPC) {
		return reply, nil, err
	}

	// We have left the file's fence, for which the collector might wait. The leader may be this node, whose workers
	// must not all be waiting for it.
	if err := rpc.Park(ctx); err != nil {
		return nil, nil, err
	}
	wait, cancel := context.WithTimeout(ctx, reclaimTimeout)
	defer cancel()
	_, leader := s.cfg.Meta.Leader()

	// A failure is not passed on as transient. The same full disk may have stopped the leader, and the program would
	// then hang instead of getting its error.
	if _, err := rpc.Call(wait, s.cfg.RPC, leader, wire.ReclaimSpace, &wire.Empty{}); err != nil {
		s.cfg.Log.Debug("cannot have the leader free space; the write may fail", zap.Error(err))
	}
	reply, err = s.writeChunk(ctx, r, data)
	return reply, nil, err
}
