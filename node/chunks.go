package node

import (
	"context"
	"errors"
	"io"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// beforeAnswer is where a change that all copies have loses its answer.
var beforeAnswer = failpoint.New("chunk.change.before-answer")

// handleChunks answers the methods about this node's own targets.
func (n *Node) handleChunks(s *rpc.Server) {
	rpc.HandleBulk(s, wire.ReadChunk, n.readChunk)
	rpc.HandleBulk(s, wire.WriteChunk, n.writeChunk)
	rpc.HandleBulk(s, wire.Replicate, n.replicate)
	rpc.Handle(s, wire.PunchChunk, n.punchChunk)
	rpc.Handle(s, wire.CopyChunk, n.copyChunk)
	rpc.Handle(s, wire.SyncChunks, n.syncChunks)
	rpc.Handle(s, wire.ChunkMap, n.chunkMap)
	rpc.Handle(s, wire.LocateChunk, n.locateChunk)
	rpc.Handle(s, wire.FileExtent, n.fileExtent)
	rpc.Handle(s, wire.TrimFile, n.trimFile)
	rpc.Handle(s, wire.RemoveFiles, n.removeFiles)
	rpc.Handle(s, wire.Committed, n.committed)
	rpc.Handle(s, wire.AgreeChunk, n.agree)
	rpc.Handle(s, wire.ListChunks, n.listChunks)
	rpc.Handle(s, wire.Scrub, n.askScrub)
}

// target returns the target with the given id if it is this node's.
func (n *Node) target(id placement.TargetID) (*directory, error) {
	if all := n.targets.Load(); all != nil {
		for _, d := range *all {
			if d.ID() == id {
				return d, nil
			}
		}
	}
	return nil, &wire.Status{Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: n.meta.Map().Epoch, Text: "the target is not on this node"}
}

// chunkError tells the sender what a storage error means for him.
func chunkError(err error) error {
	switch {
	case errors.Is(err, chunkstore.ErrCorrupt):
		return wire.Damaged("%v", err)
	case errors.Is(err, chunkstore.ErrFailed):
		return wire.Busy("%v", err)
	}
	return err
}

// changed answers a client's change of a chunk.
func (d *directory) changed(err error) (*wire.ChangeReply, error) {
	if err == nil && beforeAnswer.Pass() != nil {
		return nil, wire.Busy("the answer is lost")
	}
	var old *replication.ForgottenError
	if errors.As(err, &old) {
		return &wire.ChangeReply{Newer: old.Newer}, nil
	}
	return &wire.ChangeReply{}, d.changeError(err)
}

func (n *Node) readChunk(ctx context.Context, r *wire.ReadChunkRequest, _ *bufpool.Buffer) (*wire.ReadChunkReply, *bufpool.Buffer, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, nil, err
	}
	if r.Len < 0 || r.Len > transport.MaxBody || r.Off < 0 {
		return nil, nil, wire.Fail(syscall.EINVAL)
	}
	buf, err := rpc.Buffer(ctx, r.Len)
	if err != nil {
		return nil, nil, err
	}
	got, err := t.ReadAt(ctx, &r.Place, buf.B, r.Off)
	if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, chunkstore.ErrNotFound) {
		buf.Release()
		return nil, nil, chunkError(err)
	}
	buf.B = buf.B[:got]
	return &wire.ReadChunkReply{}, buf, nil
}

func (n *Node) writeChunk(ctx context.Context, r *wire.WriteChunkRequest, body *bufpool.Buffer) (*wire.ChangeReply, *bufpool.Buffer, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, nil, err
	}
	if body == nil || r.Off < 0 || r.Off+int64(len(body.B)) > int64(r.Layout.ChunkBytes) {
		return nil, nil, wire.Fail(syscall.EINVAL)
	}
	reply, err := t.changed(t.Change(ctx, &r.Place, r.By, wire.ChangeWrite, r.Off, 0, body.B))
	return reply, nil, err
}

func (n *Node) replicate(ctx context.Context, r *wire.ReplicateRequest, body *bufpool.Buffer) (*wire.ReplicateReply, *bufpool.Buffer, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, nil, err
	}
	var p []byte
	if body != nil {
		p = body.B
	}
	reply, err := t.Replicate(ctx, r, p)
	return reply, nil, t.changeError(err)
}

func (n *Node) punchChunk(ctx context.Context, r *wire.PunchChunkRequest) (*wire.ChangeReply, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	if r.Off < 0 || r.Len < 0 || r.Off+r.Len > int64(r.Layout.ChunkBytes) {
		return nil, wire.Fail(syscall.EINVAL)
	}
	if there, err := chunkExists(ctx, t, &r.Place); !there {
		return &wire.ChangeReply{}, err
	}
	return t.changed(t.Change(ctx, &r.Place, r.By, wire.ChangePunch, r.Off, r.Len, nil))
}

// chunkExists reports whether a chunk that the target serves has any data. An error says that the target cannot tell.
func chunkExists(ctx context.Context, t *directory, at *wire.Place) (bool, error) {
	_, err := t.ReadAt(ctx, at, nil, 0)
	switch {
	case errors.Is(err, chunkstore.ErrNotFound):
		return false, nil
	case err == nil, errors.Is(err, io.EOF):
		return true, nil
	}
	return false, chunkError(err)
}

// copyChunk sends a part of a chunk to the chain of another. What the chunk lacks becomes a hole there.
func (n *Node) copyChunk(ctx context.Context, r *wire.CopyChunkRequest) (*wire.ChangeReply, error) {
	_, body, err := n.readChunk(ctx, &wire.ReadChunkRequest{Place: r.Place, Off: r.Off, Len: r.Len}, nil)
	if err != nil {
		return nil, err
	}
	defer body.Release()
	to, reply := n.meta.Map().Addr(r.To.Target), &wire.ChangeReply{}
	if len(body.B) < r.Len {
		reply, err = rpc.Call(ctx, n.rpc, to, wire.PunchChunk, &wire.PunchChunkRequest{Place: r.To, By: r.By, Off: r.ToOff, Len: int64(r.Len)})
	}
	r.By.Number++
	if err == nil && reply.Newer == 0 && len(body.B) > 0 {
		w := &wire.WriteChunkRequest{Place: r.To, By: r.By, Off: r.ToOff}
		reply, _, err = rpc.CallBulk(ctx, n.rpc, to, wire.WriteChunk, w, [][]byte{body.B}, nil)
	}
	return reply, err
}

func (n *Node) syncChunks(ctx context.Context, r *wire.SyncChunksRequest) (*wire.SyncChunksReply, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	err = t.changeError(t.Store().Sync(ctx))
	return &wire.SyncChunksReply{Epoch: n.meta.Map().Epoch}, err
}

func (n *Node) chunkMap(ctx context.Context, r *wire.ChunkRange) (*wire.ChunkMapReply, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	if there, err := chunkExists(ctx, t, &r.Place); !there {
		return &wire.ChunkMapReply{}, err
	}
	extents, err := t.Store().Extents(ctx, r.Chunk, r.Off, r.Len)
	if errors.Is(err, chunkstore.ErrNotFound) {
		err = nil
	}
	return &wire.ChunkMapReply{Extents: extents}, chunkError(err)
}

func (n *Node) fileExtent(ctx context.Context, r *wire.FileExtentRequest) (*wire.FileExtentReply, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	reply := &wire.FileExtentReply{}
	err = walkFile(ctx, t.Store(), r.Ino, 0, func(i chunkstore.Info) error {
		if i.Length == 0 {
			return nil // cut to nothing, and there to remember the changes before that
		}
		if r.Ignore.Has(placement.Group(r.Ino, i.ID.Index)) {
			return nil
		}
		reply.Last = i
		reply.Bytes += i.Bytes
		reply.Mtime = max(reply.Mtime, i.Mtime)
		reply.Chunks++
		return nil
	})
	return reply, chunkError(err)
}

var errEndOfFile = errors.New("another file's chunk")

// walkFile calls fn for the chunks of file ino from the given index on, in order.
func walkFile(ctx context.Context, s chunkstore.Store, ino posix.Ino, from uint64, fn func(chunkstore.Info) error) error {
	after := chunkstore.ID{Ino: ino, Index: from - 1}
	if from == 0 {
		after = chunkstore.ID{Ino: ino - 1, Index: ^uint64(0)}
	}
	err := s.Walk(ctx, after, func(i chunkstore.Info) error {
		if i.ID.Ino != ino {
			return errEndOfFile
		}
		return fn(i)
	})
	if errors.Is(err, errEndOfFile) {
		return nil
	}
	return err
}

// trimFile cuts those of the file's chunks whose chains this node's target heads, by the map that the leader has: so each chunk has one
// target that does.
func (n *Node) trimFile(ctx context.Context, r *wire.TrimFileRequest) (*wire.Empty, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	if r.Layout.ChunkBytes == 0 || r.Size < 0 {
		return nil, wire.Fail(syscall.EINVAL)
	}
	m, err := t.KnownMap(ctx, r.Epoch)
	if err != nil {
		return nil, err
	}
	size := int64(r.Layout.ChunkBytes)
	var beyond []chunkstore.Info
	err = walkFile(ctx, t.Store(), r.Ino, uint64(r.Size/size), func(i chunkstore.Info) error {
		if i.Length > 0 && int64(i.ID.Index)*size+i.Length > r.Size {
			beyond = append(beyond, i)
		}
		return nil
	})
	if err != nil {
		return nil, chunkError(err)
	}
	for _, i := range beyond {
		at := wire.Place{Target: t.ID(), Epoch: r.Epoch, Chunk: i.ID, Layout: r.Layout}
		chain, ok := m.Locate(r.Layout, r.Ino, i.ID.Index)
		if chain.Epoch > r.Epoch {
			return nil, wire.Busy("the chain of chunk %v has changed", i.ID)
		}
		if !ok || len(chain.Serving) == 0 || chain.Serving[0] != t.ID() {
			continue
		}
		keep := r.Size - int64(i.ID.Index)*size
		if err := t.Change(ctx, &at, chunkstore.Ticket{}, wire.ChangeTruncate, 0, max(keep, 0), nil); err != nil {
			return nil, chunkError(err)
		}
	}
	return &wire.Empty{}, nil
}

func (n *Node) removeFiles(ctx context.Context, r *wire.RemoveFilesRequest) (*wire.Empty, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	for _, ino := range r.Inos {
		var ids []chunkstore.ID
		err := walkFile(ctx, t.Store(), ino, 0, func(i chunkstore.Info) error {
			ids = append(ids, i.ID)
			return nil
		})
		for _, id := range ids {
			err = errors.Join(err, t.Store().Remove(ctx, id))
		}
		if err != nil {
			return nil, chunkError(err)
		}
	}
	return &wire.Empty{}, nil
}

func (n *Node) listChunks(ctx context.Context, r *wire.ListChunksRequest) (*wire.ListChunksReply, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	page, err := t.List(ctx, r.Epoch, r.After, min(max(r.Limit, 1), pageEntries))
	return &wire.ListChunksReply{Chunks: page}, chunkError(err)
}

func (n *Node) agree(ctx context.Context, r *wire.AgreeRequest) (*wire.Empty, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	return &wire.Empty{}, t.changeError(t.Agree(ctx, &r.Place))
}

func (n *Node) committed(_ context.Context, r *wire.CommittedRequest) (*wire.Empty, error) {
	t, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	t.Committed(r)
	return &wire.Empty{}, nil
}
