package readahead

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
)

// ReadFunc fills p from byte offset off, or returns the length of a prefix and an error.
type ReadFunc func(ctx context.Context, p []byte, off int64) (int, error)

// Pool accounts for the prefetched data of a client. It is safe for concurrent use.
type Pool struct {
	Limits
	Tasks *wait.Group // runs the reads

	bytes   atomic.Int64 // in blocks that have not been released
	windows atomic.Int64 // those that hold blocks

	// histories are indexed by a hash of the file's ID. The size is a prime above the shard count of a large model.
	histories [509]atomic.Pointer[history]
}

// history holds the streams of a closed file, and no data. A loader that opens the file again for each tensor would
// otherwise never show where tensors end.
type history struct {
	file   uint64
	policy policy
}

func (p *Pool) findHistory(file uint64) *atomic.Pointer[history] {
	return &p.histories[file%uint64(len(p.histories))]
}

// Size returns the limit and the current use, in bytes.
func (p *Pool) Size() (capacity, used int64) { return p.PoolBytes, p.bytes.Load() }

// block is a background read.
type block struct {
	extent
	started time.Time
	queued  int64         // the bytes from the reader to its end that had yet to arrive when it was started
	held    *atomic.Int64 // Pool.bytes
	buf     *bufpool.Buffer
	cancel  context.CancelCauseFunc
	refs    atomic.Int32 // the owner's, and one for each reader of a window

	done chan struct{} // closed once the fields below are set
	took time.Duration
	n    int
	err  error
}

// fetch starts to read a block. The caller must release the result.
func (p *Pool) fetch(read ReadFunc, e extent) *block {
	p.bytes.Add(e.bufferBytes())
	b := &block{extent: e, started: time.Now(), held: &p.bytes, done: make(chan struct{})}
	b.refs.Store(1)

	// The buffer has a second reference for the read. Release only cancels that and does not wait for it, so the
	// memory could otherwise be reused while data is still arriving.
	ctx, cancel := context.WithCancelCause(p.Tasks.Ctx)
	b.buf = bufpool.Get(int(e.bufferBytes())).Retain()
	b.cancel = cancel
	finish := func(n int, err error) {
		b.took = time.Since(b.started)
		b.n = n
		b.err = err
		b.buf.Release()
		close(b.done)
	}
	if !p.Tasks.Go(func() { finish(read(ctx, b.buf.B[:e.length()], e.off)) }) {
		finish(0, route.ErrClosed)
	}
	return b
}

// Wait returns the data from file offset off on, which is valid until Release, and the error that has cut it short.
func (b *block) Wait(ctx context.Context, off int64) ([]byte, error) {
	if err := wait.Closed(ctx, b.done); err != nil {
		return nil, err
	}
	return b.buf.B[min(off-b.off, int64(b.n)):b.n], b.err
}

// Release drops a reference. The last one cancels the read and frees its buffer.
func (b *block) Release() {
	if b.refs.Add(-1) == 0 {
		b.cancel(rpc.ErrUnneeded)
		b.held.Add(-b.bufferBytes())
		b.buf.Release()
	}
}
