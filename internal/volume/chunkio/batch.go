package chunkio

import (
	"context"
	"slices"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Batch is one request for several whole small files. It is for prefetching, so it is not retried, and leaves holes and
// errors to the read that needs the data.
type Batch struct {
	Done chan struct{} // closed by [Client.ReadBatch]

	node  string
	req   wire.ReadChunksRequest
	reply wire.ReadChunksReply
	bytes int
	data  []byte
}

// AddToBatch adds a file to one of the unsent batches, or to a new one. It returns that, or nil if the file is not
// suitable.
func (c *Client) AddToBatch(batches *[]*Batch, a *posix.Attr, layout placement.Layout) *Batch {
	// The file must be one chunk without holes. A short read would need the leader to tell what it means.
	f := File{Ino: a.Ino, c: c, layout: layout}
	place, err := f.locate(0)
	if err != nil || a.Released || a.Size > min(wire.MaxBatchReadBytes, int64(layout.ChunkBytes)) || !f.isDense(a) {
		return nil
	}

	// A batch does not fail over, so its readers would only wait for a node that is known to be down.
	node, at := place.replica(c.replicas.pickReplica(place.chain.Serving, place.view.Hosts))
	if c.cluster.RPC.Unreachable(node) {
		return nil
	}

	read := wire.ReadChunkRequest{ChunkAddr: at, Len: int(a.Size)}

	// This mirrors the node's check of a batch: earlier reads count with their padding to whole sectors, and the
	// new one without. The node also refuses an empty read, but a scan never proposes an empty file.
	i := slices.IndexFunc(*batches, func(b *Batch) bool {
		return b.req.Reads[0].Target == at.Target && len(b.req.Reads) < wire.MaxBatchReads &&
			b.bytes+read.Len <= wire.MaxBatchReadBytes
	})
	if i < 0 {
		i = len(*batches)
		*batches = append(*batches, &Batch{Done: make(chan struct{}), node: node})
	}
	b := (*batches)[i]
	b.req.Reads = append(b.req.Reads, read)
	b.bytes += read.PaddedLen()
	return b
}

// ReadBatch sends b and waits for the reply.
func (c *Client) ReadBatch(ctx context.Context, b *Batch) {
	defer close(b.Done)
	end := c.replicas.beginRead(b.req.Reads[0].Target)
	defer end(false) // its latency must not delay the hedging of single reads
	data := make([]byte, b.bytes)
	if reply, n, err := rpc.CallBulk(ctx, c.cluster.RPC, b.node, wire.ReadChunks, &b.req, nil, data); err == nil {
		b.reply = *reply
		b.data = data[:n]
	}
}

// Find returns the contents of a file that was added with attributes a, or nil. The batch must be done.
func (b *Batch) Find(a *posix.Attr) []byte {
	off := 0
	for i := range min(len(b.req.Reads), len(b.reply.Reads)) {
		r := &b.req.Reads[i]

		// With a newer generation, the file may have been truncated, and the data may lie past its end.
		if r.Chunk.Ino == a.Ino && b.reply.Reads[i].Generation <= a.Generation && off+r.Len <= len(b.data) {
			return b.data[off : off+r.Len]
		}
		off += r.PaddedLen()
	}
	return nil
}
