package chunkio

import (
	"context"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// FileWrite is a write request, and the mutation that it belongs to.
type FileWrite struct {
	Mutation *Mutation
	Write    Write
}

// WriteMany makes one attempt to send the writes of several files to target in a single request. It returns the length
// of the prefix that is stored. The caller must pass each of the other writes to [Mutation.WriteChunk], which
// retries it under the same request ID, and so finds its error. Each write needs a mutation of its own.
func WriteMany(ctx context.Context, target placement.TargetID, writes []FileWrite) (stored int) {
	var req wire.WriteChunksRequest
	var body [][]byte
	var node string
	for _, w := range writes {
		f := w.Mutation.File
		place, err := f.locate(w.Write.Index)
		if err != nil || place.chain.Serving[0] != target || w.Mutation.Guard.IsFenced() {
			break
		}

		call := chunkCall{id: f.c.requestIDs.acquire(0)}
		node, call.at = place.replica(0)
		part := wire.ChunkWrite{WriteChunkRequest: w.Mutation.newWriteRequest(&w.Write, call)}
		for _, p := range w.Write.Body {
			part.Len += len(p)
		}
		req.Writes = append(req.Writes, part)
		body = append(body, w.Write.Body...)
	}
	if len(req.Writes) == 0 {
		return 0
	}

	c := writes[0].Mutation.File.c
	reply, _, err := rpc.CallBulk(ctx, c.cluster.RPC, node, wire.WriteChunks, &req, body, nil)
	if err != nil {
		c.cluster.Log.Debug("write of several files failed; retrying each file", zap.Error(err))
		reply = &wire.WriteChunksReply{}
	}

	for i, part := range req.Writes {
		m := writes[i].Mutation
		if i >= len(reply.Writes) {
			// The request may have been applied, or may still arrive. Under a new ID, it could be applied twice.
			m.suspended.Store(&suspendedRequest{id: part.RequestID, sent: mayHaveApplied(err)})
			continue
		}
		m.Sent.Store(true)
		m.addOverwrites(writes[i].Write.Ranges, part.RequestID.Client, reply.Writes[i].Overwrite)
		m.File.markDirty(writes[i].Write.Index)
		c.requestIDs.release(part.RequestID)
		stored++
	}
	return stored
}

// FindHeadroom returns the target of the file's first chunk, and the bytes that the target is sure to accept
// with UseReserve. The bytes are 0 unless the target has reported them after the given time, holds the only replica,
// and belongs to the only node of this host.
func (f *File) FindHeadroom(since time.Time) (target placement.TargetID, bytes int64) {
	if f.c.cfg.Restricted {
		return 0, 0
	}
	place, err := f.locate(0)
	if err != nil || f.layout.Replicas != 1 || len(place.chain.Serving)+len(place.chain.Syncing) != 1 {
		return 0, 0
	}
	target = place.chain.Serving[0]
	host := f.c.cfg.Host
	if host == 0 || place.view.Hosts[target] != host || place.view.NodesOnHost[host] != 1 {
		return 0, 0
	}
	return target, f.c.headroom.find(target, since)
}

// headroomTable holds the latest [wire.MutationReply].Headroom of each target. The zero value is empty.
type headroomTable struct{ reports sync.Map }

type headroomReport struct {
	bytes      int64
	receivedAt time.Time
}

func (t *headroomTable) record(target placement.TargetID, bytes int64) {
	t.reports.Store(target, headroomReport{bytes, time.Now()})
}

func (t *headroomTable) find(target placement.TargetID, since time.Time) int64 {
	found, _ := t.reports.Load(target)
	if report, ok := found.(headroomReport); ok && !report.receivedAt.Before(since) {
		return report.bytes
	}
	return 0
}
