package volume

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	fewChunks = 8    // are taken one by one, without asking which of them exist
	listed    = 1024 // chunks found at once
)

// errEnough ends eachChunk early.
var errEnough = errors.New("enough chunks seen")

// eachChunk calls fn for each chunk that has bytes between off and end, in order, with the range within it, until fn returns an
// error. Chunks that do not exist may be left out, so that a huge hole costs nothing.
func (v *Volume) eachChunk(ctx context.Context, f file, off, end int64, fn func(index uint64, lo, hi int64) error) error {
	chunk := int64(f.layout.ChunkBytes)
	last := uint64((end - 1) / chunk)
	for from := uint64(off / chunk); from <= last; {
		indexes, next, err := v.chunksFrom(ctx, f, from, last)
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

// chunksFrom returns some of the file's chunks between from and last, and where to go on.
func (v *Volume) chunksFrom(ctx context.Context, f file, from, last uint64) (indexes []uint64, next uint64, err error) {
	if last-from < fewChunks {
		for i := from; i <= last; i++ {
			indexes = append(indexes, i)
		}
		return indexes, last + 1, nil
	}
	for r := newRetry(v.cfg.Timeout); ; {
		view := v.cluster.view.Load()
		pages, err := v.listChunks(ctx, view, f, from)
		if err == nil {
			indexes, next = merge(pages, f.ino, last)
			return indexes, next, nil
		}
		if err := v.afterChunk(ctx, &r, view.Epoch, "", err); err != nil {
			return nil, 0, err
		}
	}
}

// listChunks asks every target that can have the file's chunks for those from one on.
func (v *Volume) listChunks(ctx context.Context, view *view, f file, from uint64) ([][]chunkstore.Info, error) {
	after := chunkstore.ID{Ino: f.ino, Index: from - 1}
	if from == 0 {
		after = chunkstore.ID{Ino: f.ino - 1, Index: ^uint64(0)}
	}
	pages := make([][]chunkstore.Info, len(view.Targets))
	group, ctx := errgroup.WithContext(ctx)
	for i, t := range view.Targets {
		if !view.Needs(t.ID, f.layout.Replicas) {
			continue
		}
		group.Go(func() error {
			r, err := rpc.Call(ctx, v.rpc, view.addrs[t.ID], wire.ListChunks, &wire.ListChunksRequest{Target: t.ID, After: after, Limit: listed})
			if err == nil {
				pages[i] = r.Chunks
			}
			return err
		})
	}
	return pages, group.Wait()
}

// merge returns the chunks of ino up to last that the targets' pages have, as far as all pages reach, and where to go on.
func merge(pages [][]chunkstore.Info, ino posix.Ino, last uint64) (indexes []uint64, next uint64) {
	for _, page := range pages {
		if n := len(page); n > 0 && page[n-1].ID.Ino == ino {
			last = min(last, page[n-1].ID.Index) // there may be more behind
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
