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
	// fillDelay leaves the source to a job's first reads, which nothing else can overlap. Its length is a judgment.
	fillDelay = time.Second

	// maxRefusals is the number of chunks in a row, failed or without space, at which the fill gives up. It is a
	// judgment: chunks are spread over the nodes, so one full cache or a few bad files do not make such a run.
	maxRefusals = 256
)

// filler brings a source into the caches ahead of its readers. It uses only half of the requests that the cluster
// may make to the source, so that those of readers need not queue. It still competes for bandwidth, and so makes
// far fewer while readers are waiting.
type filler struct {
	tree     *attached.Tree
	window   int64 // the number of slots
	slots    *semaphore.Weighted
	busy     atomic.Bool  // a node has reported that readers are waiting
	refusals atomic.Int64 // see maxRefusals
}

// Fill lists the whole source and then fetches its files. It returns when that is done, the caches are full or ctx
// ends. Errors are left to the readers.
func (a *Attachment) Fill(ctx context.Context, fsys *client.FS, requests int) {
	f := &filler{tree: &attached.Tree{Cluster: volume.Unwrap(fsys).Cluster, ID: a.Secret.ID()}}

	// Half of the requests are left to the readers. If only one is allowed, it is theirs, and there is no fill.
	f.window = int64(requests / 2)
	if f.window == 0 {
		return
	}
	f.slots = semaphore.NewWeighted(f.window)

	// Readers are assumed to be waiting until a node says otherwise.
	f.busy.Store(true)

	// Listings come before data, since they are small and a job usually scans its dataset before it reads.
	dirs := f.listDirs(ctx)

	// The result is not needed: if ctx has ended, startFetch stops the loop.
	backoff.Sleep(ctx, fillDelay)

	// No fetch may outlive this call, since the caller may drop the caches next.
	var fetches sync.WaitGroup
	defer fetches.Wait()
	for _, dir := range dirs {
		// The nodes have cached the listing. Requesting it again saves holding the whole tree in this process. If
		// that fails, the directory's files are just fetched when they are read.
		for e, err := range f.tree.Entries(ctx, dir) {
			if err != nil {
				break
			}
			for off := int64(0); e.Mode.IsRegular() && off < e.Size; off += wire.SourceChunkBytes {
				if !f.startFetch(ctx, &fetches, attached.FindChunk(path.Join(dir, e.Name), e, off)) {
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
		// Each level is listed concurrently, to hide the source's latency, and finished before the next. If tasks
		// started their subdirectories themselves, all slots could be held by tasks that wait for a slot.
		var g errgroup.Group
		g.SetLimit(int(f.window))
		level := next
		next = nil
		for _, dir := range level {
			g.Go(func() error {
				var subdirs []string
				for e, err := range f.tree.Entries(ctx, dir) {
					if err != nil {
						return err
					}
					if e.Mode.IsDir() {
						subdirs = append(subdirs, path.Join(dir, e.Name))
					}
				}
				mu.Lock()
				defer mu.Unlock()
				dirs = append(dirs, dir)
				next = append(next, subdirs...)
				return nil
			})
		}

		// The fill is only an optimization. An unreadable directory is skipped, and a reader that needs it gets the
		// error.
		_ = g.Wait()
	}
	return dirs
}

// startFetch reports whether the fill should continue.
func (f *filler) startFetch(ctx context.Context, fetches *sync.WaitGroup, chunk wire.Blob) bool {
	// While readers wait, a fetch takes two slots and one more per 2 MiB, since large ones compete most for
	// bandwidth. A weight above the window could never be acquired.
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
