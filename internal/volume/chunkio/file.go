package chunkio

import (
	"context"
	"iter"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/spans"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config holds what a [Client] needs from the metadata side. All fields but Registerer are required.
type Config struct {
	Host          placement.HostID // of this client
	Restricted    bool             // the credential gives access to some files only
	Registerer    prometheus.Registerer
	RegisterCache func(name string, size func() (capacity, used int64)) *zones.CacheCounters

	Stat     func(context.Context, posix.Ino) (posix.Attr, error)           // returns the current size
	Flush    func(ctx context.Context, ino posix.Ino, off, end int64) error // stores buffered writes to a range
	RenewMap func(context.Context) error                                    // fetches the leader's cluster map
}

// Client transfers file data. It is safe for concurrent use.
type Client struct {
	Dirty                   *DirtySet // of all files
	ReadBytes, WrittenBytes *metrics.Counter

	cfg                Config
	cluster            *route.Cluster
	localBytes, hedged *metrics.Counter
	replicas           replicaSelector
	shortCircuit       *shortCircuit
	locationStats      *zones.CacheCounters
	requestIDs         *requestIDs
	headroom           headroomTable
}

// NewClient returns a client, which the caller must close.
func NewClient(cluster *route.Cluster, cfg Config) *Client {
	counter := func(name, help string) *metrics.Counter { return route.NewCounter(cfg.Registerer, name, help) }
	c := &Client{
		cfg: cfg, cluster: cluster, Dirty: newDirtySet(cluster), shortCircuit: newShortCircuit(),
		requestIDs:   newRequestIDs(),
		replicas:     replicaSelector{host: cfg.Host, targets: map[placement.TargetID]*readStats{}},
		ReadBytes:    counter("benchfs_client_read_bytes_total", "Bytes of file data read."),
		WrittenBytes: counter("benchfs_client_write_bytes_total", "Bytes of file data written."),
		localBytes: counter("benchfs_client_local_read_bytes_total",
			"Bytes of file data read by short-circuit reads from a local node."),
		hedged: counter("benchfs_client_hedged_reads_total",
			"Hedged reads sent to a second replica because the first was slow."),
	}
	c.locationStats = cfg.RegisterCache("client locations", func() (capacity, used int64) {
		return maxLocations, int64(c.shortCircuit.locations.Len())
	})
	return c
}

// File gives access to the chunks of one regular file. It needs no closing.
type File struct {
	Ino   posix.Ino
	Dirty *DirtySet // what the next fsync must flush
	// LastWriter is the wire.User of the latest write. The slow request log names it, because
	// write-back has no caller of its own.
	LastWriter atomic.Uint32

	c      *Client
	layout placement.Layout
}

// NewFile returns the file with the given layout.
func (c *Client) NewFile(ino posix.Ino, layout placement.Layout) *File {
	return &File{Ino: ino, Dirty: newDirtySet(c.cluster), c: c, layout: layout}
}

// Layout returns the file's layout, which never changes.
func (f *File) Layout() placement.Layout { return f.layout }

// placed is where one attempt finds a chunk.
type placed struct {
	view   *route.View
	chain  placement.Chain
	chunk  chunkmeta.ID
	layout placement.Layout
}

func (f *File) locate(index uint64) (p placed, err error) {
	p.chunk = chunkmeta.ID{Ino: f.Ino, Index: index}
	p.layout = f.Layout()
	p.view, p.chain, err = f.c.cluster.Locate(p.layout, f.Ino, index)
	return p, err
}

// replica returns the node and the address of the chunk's i-th replica. The head is 0.
func (p *placed) replica(i int) (node string, at wire.ChunkAddr) {
	t := p.chain.Serving[i]
	return p.view.Addrs[t], wire.ChunkAddr{Target: t, Epoch: p.view.Epoch, Chunk: p.chunk, Layout: p.layout}
}

// callHead calls fn with the head of a chunk's chain, retrying until it succeeds, fails permanently
// or times out.
func (f *File) callHead(
	ctx context.Context, index uint64, timeout time.Duration, fn func(context.Context, string, wire.ChunkAddr) error,
) error {
	for r := route.NewRetry(timeout); ; {
		// The chain is looked up for each attempt, which ends when the head falls silent or at the limits that
		// route.New sets. The next one goes to the successor of a hung head, if the cluster map names one by then.
		p, err := f.locate(index)
		node := ""
		at := wire.ChunkAddr{}
		if err == nil {
			node, at = p.replica(0)
			attemptCtx, cancel := route.WithAttemptTimeout(r.NextAttempt(ctx))
			err = fn(attemptCtx, node, at)
			cancel()
		}
		if err == nil {
			return nil
		}
		if err := f.c.cluster.HandleChunkError(ctx, &r, p.view.Epoch, node, err); err != nil {
			return err
		}
	}
}

// startOf returns the file offset of a chunk.
func (f *File) startOf(index uint64) int64 { return int64(index) * int64(f.layout.ChunkBytes) }

// CheckRange returns EINVAL or EFBIG unless the n bytes at off can be part of a file.
func (f *File) CheckRange(n int, off int64) error {
	switch {
	case f.layout.ChunkBytes == 0:
		return syscall.EIO // not a regular file
	case off < 0:
		return syscall.EINVAL
	case off > posix.FileSizeMax-int64(n):
		return syscall.EFBIG
	}
	return nil
}

// Sizes of requests.
const (
	// MaxPieces is the number of concurrent RPCs per read or write. The value is enough to keep several chains busy,
	// without letting one call fill the servers' queues.
	MaxPieces = 8
	// MaxPiece is the most bytes per RPC; larger chunks take several. The cost of a request no longer matters at this
	// size, and both ends must hold all of it in memory.
	MaxPiece = 4 << 20
	// SectorBytes is the size that a checksum covers, and so the granularity of corruption.
	SectorBytes = chunkmeta.SectorBytes

	// maxOrderedWrite is the largest write whose two halves are sent in order if it straddles chunks. It is the
	// size of the largest request of a mount.
	maxOrderedWrite = 1 << 20
)

// piece is the part of a read or write that one RPC transfers. It never crosses a chunk boundary.
type piece struct {
	index  uint64 // chunk index
	off    int64  // offset within the chunk
	lo, hi int    // range in the caller's buffer
}

// splitRange yields the pieces of the n bytes at file offset off.
func splitRange(chunkBytes uint32, off int64, n int) iter.Seq[piece] {
	chunk := int64(chunkBytes)
	return func(yield func(piece) bool) {
		for lo := 0; lo < n; {
			at := off + int64(lo)
			p := piece{index: uint64(at / chunk), off: at % chunk, lo: lo}
			p.hi = lo + int(min(chunk-p.off, MaxPiece-p.off%MaxPiece, int64(n-lo)))
			if !yield(p) {
				return
			}
			lo = p.hi
		}
	}
}

// forEachPiece runs fn concurrently on the pieces of the n bytes at off. On failure, fn returns the
// number of bytes it transferred. The result is the length of the prefix that succeeded and the
// error at the lowest offset. The common single-piece case starts no goroutine.
func (f *File) forEachPiece(off int64, n int, fn func(piece) (int, error)) (int, error) {
	// Pieces fail in any order, but read(2) and write(2) can report only a prefix. So the failure that counts is
	// the one at the lowest offset, and not the earliest, which errgroup would return.
	first := struct {
		sync.Mutex
		at    int
		err   error
		found atomic.Bool
	}{at: n}
	run := func(p piece) {
		if done, err := fn(p); err != nil {
			first.Lock()
			defer first.Unlock()
			first.found.Store(true)
			if p.lo+done < first.at {
				first.at = p.lo + done
				first.err = err
			}
		}
	}

	// A failure cancels nothing. Pieces before it belong to the prefix, and all must have finished with the
	// caller's buffer before we return. They start in ascending order, so those that are skipped lie past the
	// failure.
	var group errgroup.Group
	group.SetLimit(MaxPieces)
	for p := range splitRange(f.layout.ChunkBytes, off, n) {
		if p.hi-p.lo == n {
			run(p)
			break
		}
		if first.found.Load() {
			break
		}
		group.Go(func() error {
			run(p)
			return nil
		})
	}
	_ = group.Wait()
	return first.at, first.err
}

// inFile returns the file offsets of p.
func (p piece) inFile(chunkBytes uint32) command.Range {
	off := int64(p.index)*int64(chunkBytes) + p.off
	return command.Range{Off: off, End: off + int64(p.hi-p.lo)}
}

// SplitWrites returns the requests that write the bytes in s, in ascending order and without their bodies.
func SplitWrites(s spans.Set, chunkBytes uint32) (all []Write) {
	var size int
	for _, span := range s {
		for pc := range splitRange(chunkBytes, span[0], int(span[1]-span[0])) {
			last := len(all) - 1
			size += pc.hi - pc.lo
			joinsLast := last >= 0 && all[last].Index == pc.index && size <= MaxPiece &&
				len(all[last].Ranges) < wire.MaxWriteExtents
			if !joinsLast {
				all = append(all, Write{Index: pc.index})
				last++
				size = pc.hi - pc.lo
			}
			all[last].Ranges = append(all[last].Ranges, pc.inFile(chunkBytes))
		}
	}
	return all
}
