// Package attached reads an attached source through the nodes' caches. See docs/decisions/0044-attach.md.
package attached

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"syscall"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

const (
	// attemptTimeout exceeds the time for which a node waits for a fetch, so that a slow source does not look like a
	// dead node.
	attemptTimeout = timing.DownloadWait + timing.AttemptTimeout

	// minStallTimeout is how long a call waits at least for a source that is silent but has not failed, since a slow
	// download looks the same. A fetcher gives one that much time.
	minStallTimeout = timing.DownloadTimeout
	// avoidFor is how long a node that has not responded is skipped. Meanwhile other nodes fetch its blobs again.
	avoidFor = 5 * time.Second
)

// ErrUnavailable is wrapped, together with EIO, by the error of a call that has waited for its tree's timeout.
var ErrUnavailable = errors.New("source unavailable")

// Tree is an attached source. Paths are relative to it, and "." is its top. Errors name the file, and wrap a context
// error or an errno: ESTALE if the file has changed since it was listed. It is safe for concurrent use.
type Tree struct {
	Cluster *route.Cluster
	ID      wire.AttachmentID
	Timeout time.Duration   // how long a call waits for a failing source; 0 selects the cluster's timeout
	Local   *chunkio.Client // for short-circuit reads; may be nil

	failed sync.Map // by address: when the node last failed to respond
}

// owner is the node that caches a blob.
type owner struct {
	addr     string
	instance uint64
}

// findOwner returns the zero value if there is no node. It uses rendezvous hashing over the online targets, so the
// loss of one moves no other blobs.
func (t *Tree) findOwner(b *wire.Blob) (node owner) {
	view := t.Cluster.View()
	seed := mix(xxhash.Sum64String(b.Path) + 3*xxhash.Sum64String(b.From) + uint64(b.Off))
	best := uint64(0)
	for i := range view.Targets {
		target := &view.Targets[i]
		if score := mix(seed + uint64(target.ID)); score >= best && target.State.Online() {
			if at, ok := t.failed.Load(view.Addrs[target.ID]); !ok || time.Since(at.(time.Time)) > avoidFor {
				node = owner{view.Addrs[target.ID], view.Instances[target.ID]}
				best = score
			}
		}
	}
	return node
}

// mix is the finalizer of SplitMix64 (Steele et al., OOPSLA 2014).
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// callOwner retries call until it has a definitive result, or has stalled for as long as a lost node may stall a call.
func (t *Tree) callOwner(ctx context.Context, b *wire.Blob, call func(context.Context, owner) error) error {
	delays := backoff.Exponential{Min: timing.MinBackoff, Max: timing.MaxBackoff}
	stalledSince := time.Now()
	for {
		start := time.Now()

		// The owner is chosen again for each attempt. Any node can fetch any blob from the source, so a failover
		// costs only a cache miss.
		node := t.findOwner(b)
		err := error(rpc.ErrUnavailable)
		if node.addr != "" {
			attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
			err = call(attempt, node)
			cancel()
		}

		// Our own cancellation is checked before the error is classified, so that it is not blamed on the node.
		if err == nil {
			return nil
		} else if err := t.Cluster.CheckCanceled(ctx); err != nil {
			return err
		}

		timeout := cmp.Or(t.Timeout, t.Cluster.Timeout)
		cause := rpc.DelaySource
		switch class := route.Classify(err); {
		case class == route.Final:
			return err
		case class == route.Unreachable:
			// The cluster map will take a while to show the failure. Until then, findOwner skips the node. One hung
			// node must not use up all of the time, since the next may well respond.
			t.failed.Store(node.addr, time.Now())
			timeout = max(timeout, 2*attemptTimeout)
			cause = rpc.DelayUnavailable
		case errors.Is(err, wire.SourceSlow):
			// A long queue or the scan of a huge directory may take any time. The clock only pauses: if it restarted,
			// failures that each follow such a wait would be retried forever.
			stalledSince = stalledSince.Add(time.Since(start))
			continue
		case errors.Is(err, wire.SourceStalled):
			timeout = max(timeout, minStallTimeout)
		}

		// The cause is included as text only, so that the application sees EIO whatever its errno is.
		if time.Since(stalledSince) > timeout {
			return fmt.Errorf("%q: %w for %v (%v): %w", b.Path, ErrUnavailable, timeout, err, syscall.EIO)
		}
		endWait := t.Cluster.TimeWait(route.Anything, cause, node.addr)
		slept := backoff.Sleep(ctx, backoff.Jitter(delays.Next()))
		endWait()
		if !slept {
			return ctx.Err()
		}
	}
}

// read fills p from offset off of a blob, and returns the size of the whole blob.
func (t *Tree) read(ctx context.Context, b wire.Blob, p []byte, off int) (size int, _ error) {
	method := wire.ListSource
	req := &wire.ReadSourceRequest{ID: t.ID, Blob: b, Off: off, Len: len(p)}
	if b.Kind == wire.BlobData {
		method = wire.ReadSource
	}
	err := t.callOwner(ctx, &b, func(ctx context.Context, node owner) error {
		if b.Kind == wire.BlobData && t.Local != nil && t.Local.ReadCached(ctx, node.addr, node.instance, req, p) {
			size = int(b.Len)
			return nil
		}
		reply, n, err := rpc.CallBulk(ctx, t.Cluster.RPC, node.addr, method, req, nil, p)
		if err != nil {
			return err
		}
		size = reply.Size

		// A short reply must not pass for file data. Only a listing may be shorter than the buffer, and its size
		// decides an allocation, so that is checked too.
		if n < len(p) && (b.Kind == wire.BlobData || n != size) || size > transport.MaxBody {
			return wire.IOError("%q: malformed reply from %s", b.Path, node.addr)
		}
		return nil
	})
	return size, err
}

// FindChunk returns the chunk of a file that holds byte offset off.
func FindChunk(name string, e *wire.SourceEntry, off int64) wire.Blob {
	off -= off % wire.SourceChunkBytes
	n := min(wire.SourceChunkBytes, e.Size-off)
	return wire.Blob{Path: name, Version: blocksum.NarrowVersion(e.Version, off), Size: e.Size, Off: off, Len: n}
}

// ReadAt is like [io.ReaderAt] for the version e of a file.
func (t *Tree) ReadAt(ctx context.Context, name string, e *wire.SourceEntry, p []byte, off int64) (n int, _ error) {
	for n < len(p) {
		if off >= e.Size {
			return n, io.EOF
		}
		chunk := FindChunk(name, e, off)
		step := min(int64(len(p)-n), chunk.Off+chunk.Len-off)
		if _, err := t.read(ctx, chunk, p[n:][:step], int(off-chunk.Off)); err != nil {
			return n, err
		}
		n += int(step)
		off += step
	}
	return n, nil
}

// Prefetch waits until a chunk is cached, unless there is no room for it. See [wire.PrefetchRequest].
func (t *Tree) Prefetch(ctx context.Context, b wire.Blob, background bool) (reply *wire.PrefetchReply, err error) {
	req := &wire.PrefetchRequest{ID: t.ID, Blob: b, Background: background}
	err = t.callOwner(ctx, &b, func(ctx context.Context, node owner) (err error) {
		reply, err = rpc.Call(ctx, t.Cluster.RPC, node.addr, wire.Prefetch, req)
		return err
	})
	return reply, err
}
