package cacheserver

import (
	"bytes"
	"context"
	"crypto/sha256"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// attachment is what a node knows about one source.
type attachment struct {
	id      wire.AttachmentID
	cfg     Config
	metrics *metrics
	fetches *dispatcher

	used, lastMiss       atomic.Int64 // Unix times, in seconds
	hit, missed, fetched atomic.Int64 // see wire.SourceStats
	onDemand             atomic.Bool  // prefetching has stopped, because it filled the cache with unread data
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
	group := blobcache.Group{Name: string(a.id), Priority: b.Kind != wire.BlobData}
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
	return s.find(r.ID, false)
}

func (s *Server) read(
	ctx context.Context, r *wire.ReadSourceRequest, _ *bufpool.Buffer,
) (*wire.ReadSourceReply, *bufpool.Buffer, error) {
	a, err := s.admit(r)
	if err != nil {
		return nil, nil, err
	}
	at := a.locate(&r.Blob)
	isData := r.Blob.Kind == wire.BlobData
	size, hit := at.stat()
	var uncached []byte
	if !hit {
		// Responses to prefetch requests report a recent miss, to show that readers are waiting for the source.
		a.lastMiss.Store(time.Now().Unix())

		// Without space for the chunk, each read of a part would fetch all of it again, so only that part is
		// fetched. The exception is a cache full of prefetched data that nobody reads: that is evicted, and
		// prefetching stops.
		// If the whole chunk is being fetched already, waiting for that costs the source nothing more.
		partial := isData && !at.makeRoom(r.Blob.Len) && !a.fetches.isPending(r.Blob)
		if partial && at.cache != nil && at.cache.NoteRefusal(at.group, r.Len) {
			a.onDemand.Store(true)
		} else if partial {
			r.Blob.Off += int64(r.Off)
			r.Blob.Len = int64(r.Len)
			r.Off = 0
			at = a.locate(&r.Blob)
		}
		uncached, err = a.fetches.await(ctx, r.Blob, at.isCached)
		if err != nil {
			return nil, nil, err
		}
		size, _ = at.stat()
		if uncached != nil {
			size = len(uncached)
		}
	}

	// Memory is taken only now, so reads that wait for a slow source cannot use up the budget of cache hits.
	buf, err := rpc.AllocReply(ctx, max(min(r.Len, size-r.Off), 0))
	if err != nil {
		return nil, nil, err
	}
	if uncached != nil {
		copy(buf.B, uncached[min(r.Off, size):])
	} else if !a.readCached(at, size, buf.B, r.Off) {
		// Nothing pins a blob between the steps above. The client's retry fetches it again.
		buf.Release()
		return nil, nil, wire.Busy("evicted during the read")
	}
	if isData && hit {
		a.hit.Add(int64(r.Len))
		a.metrics.hit.Add(float64(r.Len))
	} else if isData {
		a.missed.Add(int64(r.Len))
		a.metrics.missed.Add(float64(r.Len))
	}
	return &wire.ReadSourceReply{Size: size}, buf, nil
}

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

func (s *Server) prefetch(ctx context.Context, r *wire.ReadSourceRequest) (*wire.PrefetchReply, error) {
	a, err := s.admit(r)
	if err != nil {
		return nil, err
	}
	at := a.locate(&r.Blob)
	full := a.onDemand.Load() || !at.isCached() && !at.makeRoom(r.Blob.Len)
	if !full {
		_, err = a.fetches.await(ctx, r.Blob, at.isCached)
	}
	return &wire.PrefetchReply{Full: full, Busy: time.Now().Unix()-a.lastMiss.Load() <= 1}, err
}

func (s *Server) deliver(
	_ context.Context, r *wire.DeliverBlobRequest, body *bufpool.Buffer,
) (*wire.Empty, *bufpool.Buffer, error) {
	a, err := s.find(r.Secret.ID(), false)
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

// store caches a fetched blob and returns nil. If there is no space, or the blob is only part of a chunk, it
// returns a copy of data for the waiting readers instead.
func (a *attachment) store(b *wire.Blob, data []byte) (uncached []byte) {
	isWhole := true
	if b.Kind == wire.BlobData {
		a.fetched.Add(b.Len)
		a.metrics.fetched.Add(float64(b.Len))
		isWhole = b.Off%wire.SourceChunkBytes == 0 && b.Len == min(wire.SourceChunkBytes, b.Size-b.Off)
	}
	if at := a.locate(b); isWhole && at.cache != nil && at.cache.Put(at.group, at.key, data) == nil {
		return nil
	}
	return bytes.Clone(data)
}
