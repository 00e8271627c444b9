package chunkserver

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// readChunk reads a range of a chunk. The response is short, or empty, if the chunk ends early or
// does not exist.
func (s *Server) readChunk(
	ctx context.Context, r *wire.ReadChunkRequest, _ *bufpool.Buffer,
) (*wire.ReadChunkReply, *bufpool.Buffer, error) {
	var buf *bufpool.Buffer
	reply, n, err := s.readRange(ctx, r, func() (_ []byte, err error) {
		buf, err = rpc.AllocReply(ctx, r.Len)
		if err != nil {
			return nil, err
		}
		return buf.B, nil
	})
	if err != nil {
		buf.Release()
		return nil, nil, err
	}
	buf.B = buf.B[:n]
	return &reply, buf, nil
}

// readChunks serves [wire.ReadChunks]. It fails only if the first read does.
func (s *Server) readChunks(
	ctx context.Context, r *wire.ReadChunksRequest, _ *bufpool.Buffer,
) (*wire.ReadChunksReply, *bufpool.Buffer, error) {
	// The lengths come from the client, so they are bounded before any memory is taken.
	total := 0
	for i, read := range r.Reads {
		if i == wire.MaxBatchReads || read.Target != r.Reads[0].Target || read.Len <= 0 ||
			read.Len > wire.MaxBatchReadBytes-total {
			return nil, nil, wire.Fail(syscall.EINVAL)
		}
		total += read.PaddedLen()
	}
	buf, err := rpc.AllocReply(ctx, total)
	if err != nil {
		return nil, nil, err
	}
	reply := &wire.ReadChunksReply{}
	end := 0
	for i := range r.Reads {
		read := &r.Reads[i]
		room := buf.B[end : end+read.PaddedLen()]
		result, n, err := s.readRange(ctx, read, func() ([]byte, error) { return room[:read.Len], nil })

		// The response is the prefix of complete reads, whose offsets the client can compute. It repeats the others
		// one by one, and gets their errors then.
		if err != nil && i == 0 {
			buf.Release()
			return nil, nil, err
		} else if err != nil || n < read.Len {
			break
		}
		clear(room[n:]) // the buffer has held other users' data
		reply.Reads = append(reply.Reads, result)
		end += len(room)
	}
	buf.B = buf.B[:end]
	return reply, buf, nil
}

// readRange reads the range of r and returns the number of bytes found. It calls alloc for the buffer only once the
// chunk is readable, so a read that waits holds no memory.
func (s *Server) readRange(
	ctx context.Context, r *wire.ReadChunkRequest, alloc func() ([]byte, error),
) (reply wire.ReadChunkReply, n int, err error) {
	t, err := s.admitRead(ctx, r, 0)
	if err != nil {
		return reply, 0, err
	}

	// A missing or short chunk is a hole, not an error, but only if the store says so. The same errors from before
	// the read, such as an EOF from a peer's connection, must not become zeros.
	allocated := false
	n, err = t.ReadAlloc(ctx, &r.ChunkAddr, func() ([]byte, error) {
		allocated = true
		return alloc()
	}, r.Off)
	if !allocated || err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, chunkstore.ErrNotFound) {
		return reply, 0, chunkError(err)
	}

	// The generation is taken after the data. If a truncation came in between, the client sees that its size is out
	// of date.
	reply.Generation, err = t.readGeneration(r.Chunk.Ino)
	if err == nil && n < r.Len {
		err = t.confirmAbsence(&r.ChunkAddr)
	}
	return reply, n, err
}

// admitRead makes the checks that precede a read, and returns its target. snapshot is 0 for the live contents.
func (s *Server) admitRead(ctx context.Context, r *wire.ReadChunkRequest, snapshot uint64) (*target, error) {
	if err := s.authorize(ctx, wire.AuthorizeDataRequest{Ino: r.Chunk.Ino, Snapshot: snapshot}); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if r.Len < 0 || r.Len > transport.MaxBody || r.Off < 0 {
		return nil, wire.Fail(syscall.EINVAL)
	}
	if err := s.checkReadable(ctx, t, &r.ChunkAddr, r.Off, int64(r.Len)); err != nil {
		return nil, err
	}
	return t, nil
}

// readGeneration returns [wire.ReadChunkReply].Generation. It must be called after the read.
func (t *target) readGeneration(ino posix.Ino) (uint64, error) {
	floor, err := t.fences.readFloor(ino)
	if err != nil {
		return 0, wire.Busy("read fencing token: %v", err)
	}
	return floor, nil
}

// writeChunk handles a client's write at the head of a chain, which stores and replicates it.
func (s *Server) writeChunk(ctx context.Context, r *wire.WriteChunkRequest, body []byte) (*wire.MutationReply, error) {
	if err := s.authorizeWrite(ctx, &r.ChunkAddr, r.RequestID); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	extents := r.ListExtents(len(body))
	if len(body) == 0 || extents == nil {
		return nil, wire.Fail(syscall.EINVAL)
	}

	// A restricted client could otherwise use up the space that others rely on, or hide a write behind an old mtime.
	if (r.UseReserve || r.Mtime != 0) && rpc.PeerOf(ctx).Identity.IsRestricted() {
		return nil, wire.Fail(syscall.EACCES)
	}
	if r.UseReserve {
		ctx = chunkstore.WithReserve(ctx)
	}

	// Admission precedes the fence and the chunk's lock, so that no holder of those waits for forwarding memory.
	release, err := t.AdmitWrite(ctx, &r.ChunkAddr, len(body))
	if err != nil {
		return nil, err
	}
	defer release()
	if r.Append {
		return s.appendChunk(ctx, t, r, body)
	}

	// After a power failure, a lost write into a hole shows as that hole. A lost overwrite leaves plausible old
	// data, so the client must report its request number. Only before the write can we tell which this is.
	fills := false
	synced := false
	reply, err := s.mutateFenced(ctx, t, &r.ChunkAddr, r.RequestID, r.Token, r.UnderLock, func() (err error) {
		hasData := func(e chunkmeta.Extent) bool { return !isSectorHole(ctx, t.Store(), r.Chunk, e.Off, e.Len) }
		fills = !slices.ContainsFunc(extents, hasData)
		synced, err = t.Write(ctx, r, body)
		return err
	})

	// With SeqFloor, nothing was applied: the client has to retry with a higher request number.
	if err != nil || reply.SeqFloor != 0 {
		return reply, err
	}
	reply.Synced = synced
	if r.StartsFile() {
		reply.Headroom = t.disk.Headroom()
	}

	// A copy may also consist of true holes, so it is always verified by its request numbers.
	if !fills || r.Copied {
		reply.Overwrite = r.RequestID.Number
	}

	// A range that was recorded as lost is valid again, but only now that it has new data.
	for _, e := range extents {
		if err := s.clearLoss(ctx, t, &r.ChunkAddr, e.Off, e.Len); err != nil {
			return nil, err
		}
	}
	return reply, nil
}

// writeChunks serves [wire.WriteChunks]. It fails only if the first write does.
func (s *Server) writeChunks(
	ctx context.Context, r *wire.WriteChunksRequest, body *bufpool.Buffer,
) (*wire.WriteChunksReply, *bufpool.Buffer, error) {
	if body == nil || len(r.Writes) > wire.MaxBatchWrites {
		return nil, nil, wire.Fail(syscall.EINVAL)
	}
	left := len(body.B)
	for _, w := range r.Writes {
		if w.Target != r.Writes[0].Target || w.Len <= 0 || w.Len > left {
			return nil, nil, wire.Fail(syscall.EINVAL)
		}
		left -= w.Len
	}

	reply := &wire.WriteChunksReply{}
	data := body.B
	for i := range r.Writes {
		w := &r.Writes[i]
		result, err := s.writeChunk(ctx, &w.WriteChunkRequest, data[:w.Len:w.Len])

		// As for reads, the client retries the rest one by one, and gets their errors then.
		if err != nil && i == 0 {
			return nil, nil, err
		} else if err != nil || result.SeqFloor != 0 {
			break
		}
		reply.Writes = append(reply.Writes, *result)
		data = data[w.Len:]
	}
	return reply, nil, nil
}

// appendChunk is the part of writeChunk for a write whose offset the head chooses.
func (s *Server) appendChunk(
	ctx context.Context, t *target, r *wire.WriteChunkRequest, p []byte,
) (*wire.MutationReply, error) {
	off := int64(0)
	synced := false
	fenced := true
	reply, err := s.mutateFenced(ctx, t, &r.ChunkAddr, r.RequestID, r.Token, r.UnderLock, func() (err error) {
		fenced = false
		off, synced, err = t.Append(ctx, r, p)
		return err
	})
	if err != nil || reply.SeqFloor != 0 {
		return reply, err
	}

	// The token is obsolete, yet mutateFenced succeeded: an earlier attempt was applied in time. Only the chunk's
	// history knows at which offset.
	if fenced {
		off, err = t.FindAppend(ctx, r.Chunk, r.RequestID)
		if err != nil {
			return nil, chunkError(err)
		}
	}

	// Other appenders take the file's mtime from findChunkEnd. If this one reported a time of its own, the mtime would
	// change once more without a write. That is no reason to fail an append that has been applied.
	if info, err := t.Store().Stat(ctx, r.Chunk); err == nil {
		reply.Mtime = info.Mtime
	}
	reply.Off = off
	reply.Synced = synced
	if (off|int64(len(p)))%chunkmeta.SectorBytes != 0 {
		// The append covers part of a sector, so its loss might leave no hole. It is reported like an overwrite;
		// see writeChunk.
		reply.Overwrite = r.RequestID.Number
	}
	return reply, s.clearLoss(ctx, t, &r.ChunkAddr, off, int64(len(p)))
}

// findChunkEnd serves [wire.ChunkEnd].
func (s *Server) findChunkEnd(ctx context.Context, r *wire.ChunkEndRequest) (*wire.ChunkEndReply, error) {
	if err := s.authorizeWrite(ctx, &r.ChunkAddr, chunkmeta.RequestID{}); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}

	// The length becomes the file's size, so it must not include an append that may yet be rolled back.
	var info chunkmeta.Info
	err = t.WithCommitted(ctx, &r.ChunkAddr, func() (err error) {
		info, err = t.Store().Stat(ctx, r.Chunk)
		if errors.Is(err, chunkstore.ErrNotFound) {
			return t.confirmAbsence(&r.ChunkAddr)
		}
		return err
	})
	if err != nil {
		return nil, chunkError(err)
	}

	// After a revocation, others may have truncated the file or written beyond this chunk. As for a read, the
	// generation is taken last, so that it reveals one that has come in between.
	generation, err := t.readGeneration(r.Chunk.Ino)
	if err != nil {
		return nil, err
	}
	if generation > r.Token {
		return nil, wire.ErrFenced
	}
	return &wire.ChunkEndReply{Length: info.Length, Mtime: info.Mtime}, nil
}

// replicate applies a mutation forwarded by a predecessor in the chain.
func (s *Server) replicate(
	ctx context.Context, r *wire.ReplicateRequest, body *bufpool.Buffer,
) (*wire.ReplicateReply, *bufpool.Buffer, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, nil, err
	}
	var p []byte
	if body != nil {
		p = body.B
	}
	t.fences.observe(r.Chunk.Ino, r.Token)
	reply, err := t.Replicate(ctx, r, p)

	// Garbage collection may have overtaken this request, which has then created the chunk again. A check before
	// the write would miss a removal in between.
	if t.fences.isDeleted(r.Chunk.Ino) {
		removeErr := t.Store().Remove(context.WithoutCancel(ctx), r.Chunk)
		err = cmp.Or(err, removeErr)
	}
	return reply, nil, t.changeError(err)
}

func (s *Server) punchChunk(ctx context.Context, r *wire.PunchChunkRequest) (*wire.MutationReply, error) {
	if err := s.authorizeWrite(ctx, &r.ChunkAddr, r.RequestID); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if r.Off < 0 || r.Len < 0 || r.Off+r.Len > int64(r.Layout.ChunkBytes) {
		return nil, wire.Fail(syscall.EINVAL)
	}

	// The store cannot punch a missing chunk. The request is remembered all the same, or a delayed duplicate would
	// erase what has been written since.
	exists, err := chunkExists(ctx, t, &r.ChunkAddr)
	if err != nil {
		return nil, err
	}
	reply, err := s.mutateFenced(ctx, t, &r.ChunkAddr, r.RequestID, r.Token, r.UnderLock, func() error {
		if !exists {
			return t.Skip(r.RequestID)
		}
		if r.Truncate {
			return t.Mutate(ctx, &r.ChunkAddr, r.RequestID, wire.ChangeTruncate, 0, r.Off, nil)
		}
		return t.Mutate(ctx, &r.ChunkAddr, r.RequestID, wire.ChangePunch, r.Off, r.Len, nil)
	})
	if err != nil || reply.SeqFloor != 0 {
		return reply, err
	}

	// Like a lost overwrite, a lost punch leaves plausible old data, so the client must report it.
	if exists {
		reply.Overwrite = r.RequestID.Number
	}
	return reply, s.clearLoss(ctx, t, &r.ChunkAddr, r.Off, r.Len)
}

// chunkExists reports whether the target stores the chunk. It returns an error if the target cannot
// serve the chunk.
func chunkExists(ctx context.Context, t *target, at *wire.ChunkAddr) (bool, error) {
	_, err := t.ReadAt(ctx, at, nil, 0)
	switch {
	case errors.Is(err, chunkstore.ErrNotFound):
		return false, t.confirmAbsence(at)
	case err == nil, errors.Is(err, io.EOF):
		return true, nil
	}
	return false, chunkError(err)
}

// copyChunk copies a range of a local chunk to another chunk's chain. A range that starts past the end
// of the source becomes a hole. The copy is a single mutation, so a duplicate is recognized even if
// the source has changed meanwhile.
func (s *Server) copyChunk(ctx context.Context, r *wire.CopyChunkRequest) (*wire.MutationReply, error) {
	// The write goes out with this node's credentials, so its receiver cannot check the client's rights.
	if err := s.authorizeWrite(ctx, &r.To, r.RequestID); err != nil {
		return nil, err
	}
	source, body, err := s.readChunk(ctx, &wire.ReadChunkRequest{ChunkAddr: r.ChunkAddr, Off: r.Off, Len: r.Len}, nil)
	if err != nil {
		return nil, err
	}
	defer body.Release()

	// The client has computed the range from an older size. Zeros beyond a truncation must not pass for data.
	if source.Generation > r.Generation {
		return nil, wire.ErrSourceChanged
	}
	to := s.cfg.Meta.Map().Addr(r.To.Target)
	got := len(body.B)
	release, err := rpc.AdmitForward(ctx, to, r.Len)
	if err != nil {
		return nil, err
	}
	defer release()
	if got == 0 {
		return rpc.Call(ctx, s.cfg.RPC, to, wire.PunchChunk, &wire.PunchChunkRequest{
			ChunkAddr: r.To, RequestID: r.RequestID, Token: r.Token, UnderLock: r.UnderLock, Off: r.ToOff,
			Len: int64(r.Len),
		})
	}

	// The rest of the range is a hole in the source, and must replace what the destination has there.
	body.B = body.B[:r.Len]
	clear(body.B[got:])

	// A copy makes no promise that the preceding bytes are stored, so OutOfOrder keeps a size recovery from
	// extending the file over a gap before it. Copied tells the head that another attempt with this request ID may
	// have been the punch above.
	w := &wire.WriteChunkRequest{
		ChunkAddr: r.To, RequestID: r.RequestID, Token: r.Token, UnderLock: r.UnderLock, Off: r.ToOff,
		OutOfOrder: true, Copied: true,
	}
	reply, _, err := rpc.CallBulk(ctx, s.cfg.RPC, to, wire.WriteChunk, w, [][]byte{body.B}, nil)
	return reply, err
}

func (s *Server) syncChunks(ctx context.Context, r *wire.SyncChunksRequest) (*wire.SyncChunksReply, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	err = t.changeError(t.Store().Sync(ctx))
	return &wire.SyncChunksReply{Epoch: s.cfg.Meta.Map().Epoch}, err
}

func (s *Server) chunkMap(ctx context.Context, r *wire.ChunkRange) (*wire.ChunkMapReply, error) {
	if err := s.authorizeRead(ctx, r.Chunk.Ino); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if err := s.checkReadable(ctx, t, &r.ChunkAddr, r.Off, r.Len); err != nil {
		return nil, err
	}

	// The store is read directly below. This empty read first makes sure that we may serve the chunk, and that it
	// has no uncommitted write.
	exists, err := chunkExists(ctx, t, &r.ChunkAddr)
	if err != nil {
		return nil, err
	}
	if !exists {
		return &wire.ChunkMapReply{}, nil
	}
	extents, err := t.Store().Extents(ctx, r.Chunk, r.Off, r.Len)
	if errors.Is(err, chunkstore.ErrNotFound) {
		err = t.confirmAbsence(&r.ChunkAddr)
	}
	return &wire.ChunkMapReply{Extents: extents}, chunkError(err)
}

func (s *Server) listChunks(ctx context.Context, r *wire.ListChunksRequest) (*wire.ListChunksReply, error) {
	if err := s.authorizeRead(ctx, r.Only); err != nil {
		return nil, err
	}
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	page, err := t.List(ctx, r.Epoch, r.After, min(max(r.Limit, 1), cluster.MaxListChunks))
	if r.Only != 0 {
		page = slices.DeleteFunc(page, func(c chunkmeta.Info) bool { return c.ID.Ino != r.Only })
	}
	return &wire.ListChunksReply{Chunks: page}, chunkError(err)
}

func (s *Server) reconcileChunk(ctx context.Context, r *wire.ReconcileChunkRequest) (*wire.Empty, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	return &wire.Empty{}, t.changeError(t.ReconcileUnlessSlow(ctx, &r.ChunkAddr))
}

func (s *Server) markCommitted(ctx context.Context, r *wire.CommittedRequest) (*wire.Empty, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	t.MarkClean(r)
	return &wire.Empty{}, nil
}

// confirmAbsence must follow a read that has found less data than it asked for. Since the request was admitted, the
// chain may have moved to other targets and the chunk been removed from this one, which must not pass for a hole.
func (t *target) confirmAbsence(at *wire.ChunkAddr) error { return t.CheckEpoch(at) }
