package chunkio

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxUnlistedChunks = 8    // ranges of up to this many chunks are visited without listing
	chunkPageSize     = 1024 // chunks per ListChunks request
)

// errStopIteration makes forEachChunk return early.
var errStopIteration = errors.New("stop iteration")

// forEachChunk calls fn in order for each chunk that overlaps the byte range [off, end), passing
// the range within the chunk, and stops at the first error. It may skip chunks that do not exist,
// so large holes are cheap.
func (f *File) forEachChunk(ctx context.Context, off, end int64, fn func(index uint64, lo, hi int64) error) error {
	chunk := int64(f.layout.ChunkBytes)
	last := uint64((end - 1) / chunk)
	for from := uint64(off / chunk); from <= last; {
		indexes, next, err := f.nextChunks(ctx, from, last)
		if err != nil {
			return err
		}
		for _, i := range indexes {
			start := int64(i) * chunk
			if err := fn(i, max(off-start, 0), min(end-start, chunk)); err != nil {
				return err
			}
		}
		from = next
	}
	return nil
}

// nextChunks returns a page of chunk indexes in [from, last] and the start of the next page.
func (f *File) nextChunks(ctx context.Context, from, last uint64) (indexes []uint64, next uint64, err error) {
	if last-from < maxUnlistedChunks {
		for i := from; i <= last; i++ {
			indexes = append(indexes, i)
		}
		return indexes, last + 1, nil
	}
	for r := route.NewRetry(f.c.cluster.Timeout); ; {
		view := f.c.cluster.View()
		layout := f.Layout()
		pages, err := f.listChunks(ctx, view, layout, from, last)
		// A listing carries no layout for the target to check. A later change of it fails confirmMap.
		replicas, layoutErr := f.refreshLayout(ctx)
		if replicas != 0 && replicas != layout.Replicas {
			continue
		}
		if err = cmp.Or(err, layoutErr); err == nil {
			err = f.confirmMap(ctx, view)
		}
		if err == nil {
			indexes, next = mergePages(pages, f.Ino, last)
			return f.addLostChunk(ctx, indexes, from, next)
		}
		if err := f.c.cluster.HandleChunkError(ctx, &r, view.Epoch, "", err); err != nil {
			return nil, 0, err
		}
	}
}

// addLostChunk ends a page of chunks in [from, next) with the first one that has lost data, if any.
// No target may list that chunk, but it is not a hole.
func (f *File) addLostChunk(ctx context.Context, page []uint64, from, next uint64) ([]uint64, uint64, error) {
	chunk := uint64(f.layout.ChunkBytes)
	req := &wire.FindLossRequest{Ino: f.Ino, Off: int64(from * chunk), End: int64(min(next*chunk, posix.FileSizeMax))}
	r, err := route.CallLeader(ctx, f.c.cluster, wire.FindLoss, req)
	if err != nil || !r.Found {
		return page, next, err
	}
	lost := uint64(r.Off) / chunk
	before, _ := slices.BinarySearch(page, lost)
	return append(page[:before], lost), lost + 1, nil
}

// listChunks fetches a page of chunks, starting at index from, from the heads of the chains up to
// index last.
func (f *File) listChunks(
	ctx context.Context, view *route.View, layout placement.Layout, from, last uint64,
) ([][]chunkmeta.Info, error) {
	after := chunkmeta.ID{Ino: f.Ino, Index: from - 1}
	if from == 0 {
		after = chunkmeta.ID{Ino: f.Ino - 1, Index: ^uint64(0)}
	}
	span := placement.Span{Ino: f.Ino, Layout: layout, Off: f.startOf(from), End: f.startOf(last) + 1}
	heads := slices.Collect(maps.Keys(view.Heads(span)))
	pages := make([][]chunkmeta.Info, len(heads))
	var only posix.Ino
	if f.c.cfg.Restricted { // for others, the next file's chunks save a request
		only = f.Ino
	}
	group, ctx := errgroup.WithContext(ctx)
	for i, t := range heads {
		group.Go(func() error {
			r, err := rpc.Call(ctx, f.c.cluster.RPC, view.Addrs[t], wire.ListChunks,
				&wire.ListChunksRequest{Target: t, After: after, Limit: chunkPageSize, Only: only})
			if err == nil {
				pages[i] = r.Chunks
			}
			return err
		})
	}
	return pages, group.Wait()
}

// confirmMap returns a redirect if view is not the leader's cluster map. A listing by a target that
// has left a chain would make data look like a hole.
func (f *File) confirmMap(ctx context.Context, view *route.View) error {
	err := f.c.cfg.RenewMap(ctx)
	if now := f.c.cluster.View().Epoch; err == nil && now > view.Epoch {
		return &wire.Status{Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: now, Text: "cluster map has changed"}
	}
	return err
}

// mergePages returns the sorted chunk indexes of ino up to last, limited to the range covered by
// all pages, and the index at which to resume.
func mergePages(pages [][]chunkmeta.Info, ino posix.Ino, last uint64) (indexes []uint64, next uint64) {
	for _, page := range pages {
		if n := len(page); n > 0 && page[n-1].ID.Ino == ino {
			last = min(last, page[n-1].ID.Index) // this target may have more chunks
		}
	}
	for _, page := range pages {
		for _, c := range page {
			if c.ID.Ino == ino && c.ID.Index <= last {
				indexes = append(indexes, c.ID.Index)
			}
		}
	}
	slices.Sort(indexes)
	return slices.Compact(indexes), last + 1
}

// SeekData returns the first allocated offset in [off, size), or ENXIO.
func (f *File) SeekData(ctx context.Context, off, size int64) (int64, error) {
	found := int64(-1)
	err := f.forEachChunk(ctx, off, size, func(index uint64, lo, hi int64) error {
		extents, err := f.listExtents(ctx, index, lo, hi)
		if err == nil && len(extents) > 0 {
			found = f.startOf(index) + max(lo, extents[0].Off)
			return errStopIteration
		}
		return err
	})
	switch {
	case found >= 0 && found < size:
		return found, nil
	case err == nil || err == errStopIteration:
		return 0, syscall.ENXIO
	}
	return 0, err
}

// SeekHole returns the first unallocated offset in [off, size), or size.
func (f *File) SeekHole(ctx context.Context, off, size int64) (int64, error) {
	for chunk := int64(f.layout.ChunkBytes); off < size; {
		lo := off % chunk
		extents, err := f.listExtents(ctx, uint64(off/chunk), lo, min(chunk, lo+size-off))
		if err != nil {
			return 0, err
		}
		if len(extents) == 0 || extents[0].Off > lo {
			return off, nil
		}
		// The chunk's last extent may end within a sector, so round up.
		end := (extents[0].Off + extents[0].Len + SectorBytes - 1) / SectorBytes * SectorBytes
		if off += end - lo; end < chunk {
			break
		}
	}
	return min(off, size), nil
}

// listExtents returns the allocated extents in the range [lo, hi) of a chunk.
func (f *File) listExtents(ctx context.Context, index uint64, lo, hi int64) ([]chunkmeta.Extent, error) {
	var found []chunkmeta.Extent
	err := f.callHead(ctx, index, f.c.cluster.Timeout, func(ctx context.Context, node string, at wire.ChunkAddr) error {
		r, err := rpc.Call(ctx, f.c.cluster.RPC, node, wire.ChunkMap, &wire.ChunkRange{ChunkAddr: at, Off: lo, Len: hi - lo})
		if err == nil {
			found = r.Extents
		}
		return err
	})
	return found, err
}
