package attach

import (
	"context"
	"path"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// fillDelay leaves the source to a job's first reads, which nothing else can overlap.
	fillDelay = time.Second
	// maxRefusals is the number of chunks in a row, failed or without room, at which the fill gives up.
	maxRefusals = 256
)

// filler brings a source into the caches ahead of its readers. So that their requests need not queue, it uses half of
// those that the cluster may make. They still share the bandwidth, so it uses far fewer while readers wait.
type filler struct {
	tree     *attached.Tree
	window   int64
	slots    *semaphore.Weighted
	busy     atomic.Bool
	refusals atomic.Int64
}

// Fill lists the whole source and then fetches its files. It returns when that is done, the caches are full or ctx
// ends. Errors are left to the readers.
func (a *Attachment) Fill(ctx context.Context, fsys *client.FS, requests int) {
	f := &filler{tree: &attached.Tree{Cluster: volume.Unwrap(fsys).Cluster, ID: a.Secret.ID()}}
	f.window = int64(requests / 2)
	if f.window == 0 {
		return
	}
	f.slots = semaphore.NewWeighted(f.window)
	f.busy.Store(true)
	dirs := f.listDirs(ctx)
	backoff.Sleep(ctx, fillDelay)
	var fetches sync.WaitGroup
	defer fetches.Wait()
	for _, dir := range dirs {
		entries, _ := f.tree.List(ctx, dir)
		for _, e := range entries {
			for off := int64(0); e.Mode.IsRegular() && off < e.Size; off += wire.SourceChunkBytes {
				if !f.startFetch(ctx, &fetches, attached.FindChunk(path.Join(dir, e.Name), &e, off)) {
					return
				}
			}
		}
	}
}

// listDirs walks the tree breadth first, and returns the directories that it could list.
func (f *filler) listDirs(ctx context.Context) (dirs []string) {
	var mu sync.Mutex
	for next := []string{"."}; len(next) > 0 && ctx.Err() == nil; {
		var g errgroup.Group
		g.SetLimit(int(f.window))
		level := next
		next = nil
		for _, dir := range level {
			g.Go(func() error {
				entries, err := f.tree.List(ctx, dir)
				if err != nil {
					return err
				}
				mu.Lock()
				defer mu.Unlock()
				dirs = append(dirs, dir)
				for _, e := range entries {
					if e.Mode.IsDir() {
						next = append(next, path.Join(dir, e.Name))
					}
				}
				return nil
			})
		}
		_ = g.Wait()
	}
	return dirs
}

// startFetch reports whether the fill should continue.
func (f *filler) startFetch(ctx context.Context, fetches *sync.WaitGroup, chunk wire.Blob) bool {
	weight := int64(1)
	if f.busy.Load() {
		weight = min(2+chunk.Len>>21, f.window)
	}
	if f.refusals.Load() >= maxRefusals || f.slots.Acquire(ctx, weight) != nil {
		return false
	}
	fetches.Go(func() {
		defer f.slots.Release(weight)
		if reply, err := f.tree.Prefetch(ctx, chunk); err != nil || reply.Full {
			f.refusals.Add(1)
		} else {
			f.refusals.Store(0)
			f.busy.Store(reply.Busy)
		}
	})
	return true
}
