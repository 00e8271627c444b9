package chunkserver

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

const shortCircuitUnavailable = "short-circuit reads unavailable; local clients will read over RPC"

// openSharedState creates the shared memory that local clients use to validate cached chunk locations.
func (s *Storage) openSharedState() {
	if s.cfg.FS != vfs.OS || !s.cfg.ShortCircuit {
		return
	}
	shared, err := shortcircuit.NewSharedState()
	if err != nil {
		s.cfg.Log.Warn(shortCircuitUnavailable, zap.Error(err))
		return
	}
	s.shared = shared
}

// invalidateLocations invalidates all chunk locations that local clients have cached. It must follow the fault of a
// target. The leader fails that target over at once, and the node keeps its lease, so nothing else would stop those
// clients from reading chunks that the new chains have overwritten.
func (s *Storage) invalidateLocations() {
	if s.shared != nil {
		s.shared.InvalidateAll()
	}
}

// invalidateChunk invalidates the locations of a chunk that local clients have cached.
func (s *Storage) invalidateChunk(id chunkmeta.ID) {
	if s.shared != nil {
		s.shared.Invalidate(id)
	}
}

// SetEpoch invalidates chunk locations handed out under older cluster maps. It must be called
// before a new map takes effect, and does not block.
func (s *Storage) SetEpoch(e placement.Epoch) {
	if s.shared != nil {
		s.shared.SetEpoch(uint64(e))
	}
}

// ExtendLease implements [cluster.Storage]. It permits short-circuit reads until the given time.
func (s *Storage) ExtendLease(until time.Time) {
	if s.shared != nil {
		s.shared.ExtendLease(until)
	}
}

// serveShortCircuit passes data file descriptors to local clients until ctx is canceled.
func (s *Server) serveShortCircuit(ctx context.Context) error {
	if s.storage.shared == nil {
		return nil
	}
	open := func(id placement.TargetID, file uint32) (*os.File, error) {
		if file >= blobcache.FirstFile {
			return s.storage.openCacheFile(file)
		}
		t, err := s.findTarget(id)
		if err != nil {
			return nil, err
		}
		return t.disk.OpenFile(file)
	}
	if err := shortcircuit.Serve(ctx, s.cfg.Self.Instance, s.storage.shared, s.cfg.Zones, open); err != nil {
		s.cfg.Log.Warn(shortCircuitUnavailable, zap.Error(err))
	}
	return nil
}

// openCacheFile opens a file of any target's cache of attached data.
func (s *Storage) openCacheFile(number uint32) (*os.File, error) {
	for _, cache := range s.ListBlobCaches() {
		if cache == nil {
			continue
		}
		if f, err := cache.OpenFile(number); !errors.Is(err, blobcache.ErrMiss) {
			return f, err
		}
	}
	return nil, blobcache.ErrMiss
}

// StampCaches returns the current stamp of [shortcircuit.CachedBlobs], or zero without short-circuit reads.
func (s *Storage) StampCaches() shortcircuit.Stamp {
	if s.shared == nil {
		return shortcircuit.Stamp{}
	}
	return s.shared.Stamp(shortcircuit.CachedBlobs)
}

// locateChunk returns the on-disk location of a chunk range to a local client.
func (s *Server) locateChunk(ctx context.Context, r *wire.ChunkRange) (*wire.LocateChunkReply, error) {
	// Unlike a read, this needs no authorizeRead: the method requires the Host role, which may read every file.
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if s.storage.shared == nil {
		return nil, wire.Fail(syscall.EOPNOTSUPP)
	}
	if r.Off < 0 || r.Len < 0 || r.Len > transport.MaxBody {
		return nil, wire.Fail(syscall.EINVAL)
	}
	// Read the epoch first. A newer map may arrive during the lookup, and the location must not
	// be stamped with an epoch that it was not validated under.
	reply := &wire.LocateChunkReply{MapEpoch: uint64(s.cfg.Meta.Map().Epoch)}
	if err := s.checkReadable(ctx, t, &r.ChunkAddr, r.Off, r.Len); err != nil {
		return nil, err
	}
	err = t.WithCommitted(ctx, &r.ChunkAddr, func() error {
		// The stamp precedes the lookup. A write in between then makes the location stale; in the other order, old
		// sectors would get a valid stamp.
		stamp := s.storage.shared.Stamp(r.Chunk)

		// A later fault of the target invalidates this stamp. An earlier fault does not, so it is checked for now.
		if fault := t.findFault(); fault != "" {
			return wire.Busy("%s", t.describeFault(fault))
		}

		reply.Key = stamp.Key
		reply.Count = stamp.Count
		l, err := t.disk.Locate(r.Chunk, r.Off, r.Len)
		if err == nil {
			reply.Location = *l
			reply.Hot = s.storage.shared.RecordRead(r.Chunk, r.Off)
		}
		return err
	})
	if errors.Is(err, chunkstore.ErrNotFound) {
		return nil, wire.Fail(syscall.ENOENT) // the client falls back to ReadChunk
	}
	if err != nil {
		return nil, chunkError(fmt.Errorf("locate chunk: %w", err))
	}

	// As in readRange, the generation comes last, so that the client notices a truncation during the lookup.
	reply.Generation, err = t.readGeneration(r.Chunk.Ino)
	return reply, err
}

var (
	localReadsDesc = prometheus.NewDesc("benchfs_chunkstore_local_reads_total",
		"Short-circuit reads, which clients on the node's host make directly from the target.", nil, nil)
	localBytesDesc = prometheus.NewDesc("benchfs_chunkstore_local_read_bytes_total",
		"Payload bytes of short-circuit reads.", nil, nil)
	localSecondsDesc = prometheus.NewDesc("benchfs_chunkstore_local_read_seconds_total",
		"Time spent in short-circuit reads.", nil, nil)
)

// localReadCollector exports the short-circuit reads from a target, once there has been one.
type localReadCollector struct {
	storage *Storage
	target  *target
}

// Describe implements [prometheus.Collector].
func (localReadCollector) Describe(ch chan<- *prometheus.Desc) {
	ch <- localReadsDesc
	ch <- localBytesDesc
	ch <- localSecondsDesc
}

// Collect implements [prometheus.Collector].
func (c localReadCollector) Collect(ch chan<- prometheus.Metric) {
	// A target that is not in the cluster map has the ID 0, under which the reads of attached data are counted.
	id := placement.TargetID(c.target.lastID.Load())
	if c.storage.shared == nil || id == 0 {
		return
	}
	reads, bytes, elapsed := c.storage.shared.CountReads(id)
	if reads == 0 {
		return
	}
	ch <- prometheus.MustNewConstMetric(localReadsDesc, prometheus.CounterValue, float64(reads))
	ch <- prometheus.MustNewConstMetric(localBytesDesc, prometheus.CounterValue, float64(bytes))
	ch <- prometheus.MustNewConstMetric(localSecondsDesc, prometheus.CounterValue, elapsed.Seconds())
}
