package volume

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
func (v *Volume) forEachChunk(
	ctx context.Context, f file, off, end int64, fn func(index uint64, lo, hi int64) error,
) error {
	chunk := int64(f.layout.ChunkBytes)
	last := uint64((end - 1) / chunk)
	for from := uint64(off / chunk); from <= last; {
		indexes, next, err := v.nextChunks(ctx, f, from, last)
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
func (v *Volume) nextChunks(ctx context.Context, f file, from, last uint64) (indexes []uint64, next uint64, err error) {
	if last-from < maxUnlistedChunks {
		for i := from; i <= last; i++ {
			indexes = append(indexes, i)
		}
		return indexes, last + 1, nil
	}
	for r := route.NewRetry(v.cfg.Timeout); ; {
		view := v.Cluster.View()
		f = f.current()
		pages, err := v.listChunks(ctx, view, f, from, last)
		// A listing carries no layout for the target to check. A later change of it fails confirmMap.
		changed, layoutErr := v.refreshLayout(ctx, f)
		if changed {
			continue
		}
		if err = cmp.Or(err, layoutErr); err == nil {
			err = v.confirmMap(ctx, view)
		}
		if err == nil {
			indexes, next = mergePages(pages, f.ino, last)
			return v.addLostChunk(ctx, f, indexes, from, next)
		}
		if err := v.Cluster.HandleChunkError(ctx, &r, view.Epoch, "", err); err != nil {
			return nil, 0, err
		}
	}
}

// addLostChunk ends a page of chunks in [from, next) with the first one that has lost data, if any.
// No target may list that chunk, but it is not a hole.
func (v *Volume) addLostChunk(ctx context.Context, f file, page []uint64, from, next uint64) ([]uint64, uint64, error) {
	chunk := uint64(f.layout.ChunkBytes)
	req := &wire.FindLossRequest{Ino: f.ino, Off: int64(from * chunk), End: int64(min(next*chunk, posix.FileSizeMax))}
	r, err := route.CallLeader(ctx, v.Cluster, wire.FindLoss, req)
	if err != nil || !r.Found {
		return page, next, err
	}
	lost := uint64(r.Off) / chunk
	before, _ := slices.BinarySearch(page, lost)
	return append(page[:before], lost), lost + 1, nil
}

// listChunks fetches a page of chunks, starting at index from, from the heads of the chains up to
// index last.
func (v *Volume) listChunks(ctx context.Context, view *route.View, f file, from, last uint64) ([][]chunkmeta.Info, error) {
	after := chunkmeta.ID{Ino: f.ino, Index: from - 1}
	if from == 0 {
		after = chunkmeta.ID{Ino: f.ino - 1, Index: ^uint64(0)}
	}
	span := placement.Span{Ino: f.ino, Layout: f.layout, Off: f.startOf(from), End: f.startOf(last) + 1}
	heads := slices.Collect(maps.Keys(view.Heads(span)))
	pages := make([][]chunkmeta.Info, len(heads))
	var only posix.Ino
	if v.identity.IsRestricted() { // for others, the next file's chunks save a request
		only = f.ino
	}
	group, ctx := errgroup.WithContext(ctx)
	for i, t := range heads {
		group.Go(func() error {
			r, err := rpc.Call(ctx, v.Cluster.RPC, view.Addrs[t], wire.ListChunks,
				&wire.ListChunksRequest{Target: t, After: after, Limit: chunkPageSize, Only: only})
			if err == nil {
				pages[i] = r.Chunks
			}
			return err
		})
	}
	return pages, group.Wait()
}

// RenewMap fetches the leader's cluster map, whose epoch comes with a session renewal.
func (v *Volume) RenewMap(ctx context.Context) error {
	return v.withSession(ctx, func(s *session) error {
		_, err := s.renewLease(ctx)
		return err
	})
}

// confirmMap returns a redirect if view is not the leader's cluster map. A listing by a target that
// has left a chain would make data look like a hole.
func (v *Volume) confirmMap(ctx context.Context, view *route.View) error {
	err := v.RenewMap(ctx)
	if now := v.Cluster.View().Epoch; err == nil && now > view.Epoch {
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
