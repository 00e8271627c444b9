package cacheserver

import (
	"context"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// locateRead tells a client on this host where the data of a read is cached. If any of it is not, the location is
// empty. The client then sends the read itself, which fetches what is missing and evicts what is corrupt.
func (s *Server) locateRead(_ context.Context, r *wire.ReadSourceRequest) (*wire.LocateChunkReply, error) {
	a, err := s.admit(r)
	if err != nil {
		return nil, err
	} else if r.Blob.Kind != wire.BlobData {
		return nil, wire.Fail(syscall.EINVAL)
	}

	// The stamp precedes the lookup, so that an eviction in between makes the location stale.
	stamp := s.cfg.Stamp()
	read := span{r.Off, r.Off + r.Len}
	_, pieces := a.findPieces(&r.Blob, read)
	if slices.ContainsFunc(pieces, isMissing) {
		return &wire.LocateChunkReply{}, nil
	}

	reply := &wire.LocateChunkReply{Key: stamp.Key, MapEpoch: stamp.Epoch, Count: stamp.Count}
	reply.Location.Length = r.Blob.Len

	// A client takes whatever precedes a run for a hole, so they must be in order.
	slices.SortFunc(pieces, func(a, b piece) int { return compareSpans(a.span, b.span) })
	for _, p := range pieces {
		common := p.span.intersect(read)
		base := uint32(p.span.off / chunkmeta.SectorBytes) // exact, because of partAlignment
		reply.Hot, err = p.cache.Locate(p.group, p.key, common.off-p.span.off, common.length(), base, &reply.Location)
		if err != nil {
			return &wire.LocateChunkReply{}, nil
		}
	}
	a.countHit(r.Len)
	return reply, nil
}
