package chunkio

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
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

// A Part is a buffer for the bytes at offset Off of a file.
type Part struct {
	Off  int64
	Data []byte
}

// ReadStoredParts is like [Source.ReadStored] for several parts, which must not be empty. Unless there is only one, all
// must lie in the same chunk.
//
// Small parts share requests, which makes msync of remote pages that are 128 KiB apart 1.6 times as fast.
func (f Source) ReadStoredParts(ctx context.Context, parts []Part) error {
	// A shared request neither fails over nor continues past a hole. After either, the next would fare no better.
	for isComplete := true; isComplete && len(parts) > 1; {
		var n int
		n, isComplete = f.readLeadingParts(ctx, parts)
		parts = parts[n:]
	}

	var reads errgroup.Group
	reads.SetLimit(MaxPieces)
	for _, p := range parts {
		reads.Go(func() error { return f.ReadStored(ctx, p.Data, p.Off) })
	}
	return reads.Wait()
}

// readLeadingParts makes one attempt to read as many parts as fit in a request. It returns how many it has filled, and
// whether that is all that it has requested.
func (f Source) readLeadingParts(ctx context.Context, parts []Part) (filled int, isComplete bool) {
	index := uint64(parts[0].Off / int64(f.layout.ChunkBytes))
	place, err := f.locate(index)
	if err != nil {
		return 0, false
	}
	node, at := place.replica(f.c.replicas.pickReplica(place.chain.Serving, place.view.Hosts))

	var req wire.ReadChunksRequest
	total := 0
	for _, p := range parts {
		if len(req.Reads) == wire.MaxBatchReads || total+len(p.Data) > wire.MaxBatchReadBytes {
			break
		}
		read := wire.ReadChunkRequest{ChunkAddr: at, Off: p.Off - f.startOf(index), Len: len(p.Data), User: f.User}
		req.Reads = append(req.Reads, read)
		total += read.PaddedLen()
	}
	if len(req.Reads) < 2 {
		return 0, false
	}

	// The node performs the reads one after the other, and nothing hedges them. Without a limit, a hung disk would
	// block the caller although another replica has the data.
	ctx, cancel := context.WithTimeout(ctx, time.Duration(len(req.Reads))*f.c.replicas.hedgeDelay())
	defer cancel()
	buf := bufpool.Get(total)
	defer buf.Release()
	reply, n, err := rpc.CallBulk(ctx, f.c.cluster.RPC, node, wire.ReadChunks, &req, nil, buf.B)
	if err != nil {
		return 0, false
	}

	// The rest of the buffer may hold data of other files.
	body := buf.B[:n]
	for i, read := range req.Reads {
		if i == len(reply.Reads) || len(body) < read.PaddedLen() {
			return i, false
		}
		copy(parts[i].Data, body)
		body = body[read.PaddedLen():]
	}
	return len(req.Reads), true
}
