package cacheserver

import (
	"bytes"
	"context"
	"crypto/sha256"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// attachment is what a node knows about one source.
type attachment struct {
	id       wire.AttachmentID
	priority blobcache.Priority // of file data
	cfg      Config
	metrics  *metrics
	fetches  *dispatcher
	divided  *divisions

	used, lastMiss       atomic.Int64 // Unix times, in seconds
	hit, missed, fetched atomic.Int64 // see wire.SourceStats
	onDemand             atomic.Bool  // the background fill has stopped, because it filled the cache with unread data
}

// slot is where a blob is cached.
type slot struct {
	cache *blobcache.Cache // nil if its disk has failed
	group blobcache.Group
	key   blobcache.Key
}

// locate hashes a blob to its slot. The first 16 bytes of the hash are the key, and the last two choose the disk.
// Metadata has priority over file data.
func (a *attachment) locate(b *wire.Blob) slot {
	sum := sha256.Sum256(codec.Append(make([]byte, 0, 256), b))
	caches := a.cfg.Caches()
	group := blobcache.Group{Name: string(a.id), Priority: a.priority}
	if b.Kind != wire.BlobData {
		group.Priority = blobcache.High
	}
	return slot{caches[(int(sum[30])<<8|int(sum[31]))%len(caches)], group, blobcache.Key(sum[:])}
}

func (s slot) stat() (size int, ok bool) {
	if s.cache == nil {
		return 0, false
	}
	return s.cache.Stat(s.group, s.key)
}

func (s slot) isCached() bool {
	_, ok := s.stat()
	return ok
}

func (s slot) makeRoom(n int64) bool { return s.cache != nil && s.cache.MakeRoom(s.group, int(n)) }

func (s *Server) admit(r *wire.ReadSourceRequest) (*attachment, error) {
	switch b := &r.Blob; {
	case len(b.Path)+len(b.Version) > posix.PathMax, max(len(b.From), len(b.To)) > posix.NameMax:
		return nil, wire.Fail(syscall.ENAMETOOLONG)
	case b.Kind > wire.BlobPage, min(r.Off, r.Len) < 0, max(r.Off, r.Len) > transport.MaxBody,
		b.Kind == wire.BlobData && (b.Off < 0 || b.Len <= 0 || b.Len > wire.SourceChunkBytes ||
			int64(r.Off+r.Len) > b.Len):
		return nil, wire.Fail(syscall.EINVAL)
	}
	return s.find(r.ID, nil)
}

// piece is a blob that holds some of what a request needs.
type piece struct {
	slot
	blob     wire.Blob
	span     span   // within the requested blob
	present  bool   // it was cached when it was located
	uncached []byte // its contents, if they were fetched but not stored
}

// locatePart returns a range of a chunk. All share the chunk's disk, so that one check for space holds for them.
func (a *attachment) locatePart(chunk piece, s span) piece {
	p := piece{slot: chunk.slot, blob: chunk.blob, span: s}
	p.blob.Off += int64(s.off)
	p.blob.Len = int64(s.length())
	p.key = a.locate(&p.blob).key
	p.present = p.isCached()
	return p
}

func (a *attachment) locateParts(chunk piece, d division, read span) (pieces []piece) {
	for _, s := range d.cover(read) {
		pieces = append(pieces, a.locatePart(chunk, s))
	}
	return pieces
}

// findPieces returns a whole blob, and the pieces that cover a read of it without any new parts.
func (a *attachment) findPieces(b *wire.Blob, read span) (whole piece, _ []piece) {
	whole = piece{slot: a.locate(b), blob: *b}
	whole.span.end, whole.present = whole.stat()
	if whole.present || b.Kind != wire.BlobData {
		return whole, []piece{whole}
	}
	return whole, a.locateParts(whole, a.divided.find(whole.slot, int(b.Len)), read)
}

// addParts returns pieces that cover a read of a chunk, and that will all be cached.
func (a *attachment) addParts(chunk piece, read span) []piece {
	// A fetcher reads all of a chunk that has a checksum, and would do so again for each part.
	wanted := read
	if _, sums := blocksum.SplitVersion(chunk.blob.Version); sums != "" {
		wanted = span{0, int(chunk.blob.Len)}
	}
	return a.locateParts(chunk, a.divided.extend(chunk.slot, int(chunk.blob.Len), wanted), read)
}

func isMissing(p piece) bool { return !p.present }

// planMiss returns what to fetch for a read of a chunk, given the results of findPieces.
func (a *attachment) planMiss(chunk piece, pieces []piece, read span) []piece {
	if chunk.makeRoom(chunk.blob.Len) {
		return a.addParts(chunk, read)
	}

	// Without space for a part, each read would fetch all of it again, so only what is read is fetched. If the part is
	// being fetched already, waiting for that costs the source nothing more.
	refused := 0
	for i, p := range pieces {
		if !p.present && !a.fetches.isPending(p.blob) {
			pieces[i] = a.locatePart(chunk, p.span.intersect(read))
			refused += pieces[i].span.length()
		}
	}

	// The exception is a cache full of prefetched data that nobody reads: that is evicted, and prefetching stops.
	if refused > 0 && chunk.cache != nil && chunk.cache.NoteRefusal(chunk.group, refused) {
		a.onDemand.Store(true)
		return a.addParts(chunk, read)
	}
	return pieces
}

// fetchMissing waits for the pieces that are not present, all at once.
func (a *attachment) fetchMissing(ctx context.Context, pieces []piece) error {
	defer rpc.AddDelay(ctx, rpc.DelaySource, time.Now())
	var fetches errgroup.Group
	for i := range pieces {
		if p := &pieces[i]; !p.present {
			fetches.Go(func() (err error) {
				p.uncached, err = a.fetches.await(ctx, p.blob, p.isCached)
				return err
			})
		}
	}
	return fetches.Wait()
}

func (s *Server) read(
	ctx context.Context, r *wire.ReadSourceRequest, _ *bufpool.Buffer,
) (*wire.ReadSourceReply, *bufpool.Buffer, error) {
	a, err := s.admit(r)
	if err != nil {
		return nil, nil, err
	}
	isData := r.Blob.Kind == wire.BlobData
	read := span{r.Off, r.Off + r.Len}
	whole, pieces := a.findPieces(&r.Blob, read)
	hit := !slices.ContainsFunc(pieces, isMissing)
	if !hit {
		// Responses to prefetch requests report a recent miss, to show that readers are waiting for the source.
		a.lastMiss.Store(time.Now().Unix())
		if isData {
			pieces = a.planMiss(whole, pieces, read)
		}
		if err := a.fetchMissing(ctx, pieces); err != nil {
			return nil, nil, err
		}
	}

	// A listing is one piece, whose size the request does not give.
	size := int(r.Blob.Len)
	if !isData {
		size, _ = whole.stat()
		if pieces[0].uncached != nil {
			size = len(pieces[0].uncached)
		}
		pieces[0].span.end = size
		read = span{min(read.off, size), min(read.end, size)}
	}

	// Memory is taken only now, so reads that wait for a slow source cannot use up the budget of cache hits.
	buf, err := rpc.AllocReply(ctx, read.length())
	if err != nil {
		return nil, nil, err
	}
	defer rpc.AddDelay(ctx, rpc.DelayDisk, time.Now())
	for _, p := range pieces {
		common := p.span.intersect(read)
		dst := buf.B[common.off-read.off : common.end-read.off]
		off := common.off - p.span.off
		if p.uncached != nil {
			copy(dst, p.uncached[off:])
		} else if !a.readCached(p.slot, p.span.length(), dst, off) {
			// Nothing pins a blob between the steps above. The client's retry fetches it again.
			buf.Release()
			return nil, nil, errEvicted
		}
	}
	if isData && hit {
		a.countHit(r.Len)
	} else if isData {
		a.missed.Add(int64(r.Len))
		a.metrics.missed.Add(float64(r.Len))
	}
	return &wire.ReadSourceReply{Size: size}, buf, nil
}

func (a *attachment) countHit(bytes int) {
	a.hit.Add(int64(bytes))
	a.metrics.hit.Add(float64(bytes))
}

var errEvicted = wire.Busy("evicted during the read")

// readCached reports whether it has filled p from a blob that still has that size.
func (a *attachment) readCached(at slot, size int, p []byte, off int) bool {
	if at.cache == nil {
		return false
	}
	now, err := at.cache.Read(at.group, at.key, p, off)
	if err != nil && err != blobcache.ErrMiss {
		a.cfg.Log.Warn("cached chunk is unreadable; fetching it again", zap.Error(err))
	}
	return err == nil && now == size
}

func (s *Server) prefetch(ctx context.Context, r *wire.PrefetchRequest) (*wire.PrefetchReply, error) {
	a, err := s.admit(&wire.ReadSourceRequest{ID: r.ID, Blob: r.Blob})
	if err != nil {
		return nil, err
	} else if r.Blob.Kind != wire.BlobData {
		return nil, wire.Fail(syscall.EINVAL)
	}
	all := span{0, int(r.Blob.Len)}
	chunk, pieces := a.findPieces(&r.Blob, all)
	missing := slices.ContainsFunc(pieces, isMissing)
	stopped := r.Background && a.onDemand.Load()
	if missing && !stopped && chunk.makeRoom(r.Blob.Len) {
		pieces = a.addParts(chunk, all)
		err = a.fetchMissing(ctx, pieces)

		// The space was not reserved, so other fetches may have taken it.
		missing = slices.ContainsFunc(pieces, func(p piece) bool { return !p.isCached() })
	}
	busy := time.Now().Unix()-a.lastMiss.Load() <= 1
	return &wire.PrefetchReply{Full: missing, Busy: busy, Requests: a.fetches.sumShares()}, err
}

func (s *Server) deliver(
	_ context.Context, r *wire.DeliverBlobRequest, body *bufpool.Buffer,
) (*wire.Empty, *bufpool.Buffer, error) {
	a, err := s.find(r.Secret.ID(), nil)
	switch {
	// The blob is no longer wanted: the attachment is gone, or another fetcher was faster.
	case err != nil || !a.fetches.isPending(r.Blob):
	case r.Errno != 0:
		a.metrics.errors.Inc()
		status := &wire.Status{Class: wire.Errno, Errno: r.Errno, Text: r.Error}
		if r.Temporary {
			status.Class = wire.Transient
		}
		a.fetches.fail(r.Blob, r.Fetcher, status)
	case body == nil || r.Blob.Kind == wire.BlobData && int64(len(body.B)) != r.Blob.Len:
		a.fetches.complete(r.Blob, nil, wire.Fail(syscall.EINVAL))
	default:
		a.fetches.complete(r.Blob, a.store(&r.Blob, body.B), nil)
	}
	return nil, nil, nil
}

// store caches a fetched blob and returns nil. If it does not, it returns a copy of data for the waiting readers.
func (a *attachment) store(b *wire.Blob, data []byte) (uncached []byte) {
	whole := *b
	if b.Kind == wire.BlobData {
		a.fetched.Add(b.Len)
		a.metrics.fetched.Add(float64(b.Len))
		whole.Off -= b.Off % wire.SourceChunkBytes
		whole.Len = min(wire.SourceChunkBytes, b.Size-whole.Off)
	}
	at := a.locate(&whole)
	if whole != *b {
		// A range that was fetched for lack of space is not one of the parts, so no later read would look for it.
		off := int(b.Off - whole.Off)
		if !slices.Contains(a.divided.find(at, int(whole.Len)), span{off, off + len(data)}) {
			return bytes.Clone(data)
		}
		at.key = a.locate(b).key
	}
	if at.cache == nil || at.cache.Put(at.group, at.key, data) != nil {
		return bytes.Clone(data)
	}
	if whole == *b {
		a.divided.remove(at)
	}
	return nil
}
