package oldstage

import (
	"context"
	"errors"
	"sync"
	"time"
)

// mapInterval is how often a transfer looks for nodes that have gone down.
const mapInterval = 500 * time.Millisecond

var errOffline = errors.New("its data is on a node that is down")

// distributed is a file system whose nodes can be down; see [filetree.Remote].
type distributed interface {
	RenewMap() error
	IsDegraded() bool
	IsOffline(name string) (bool, error)
}

// mapWatch limits the requests of a process for the cluster map.
type mapWatch struct {
	mu      sync.Mutex
	renewed time.Time
}

// isDegraded reports whether a target was offline at most mapInterval ago.
func (x *executor) isDegraded(ctx context.Context) bool {
	x.watch.mu.Lock()
	defer x.watch.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, 2*mapInterval)
	defer cancel()
	cluster, ok := x.fs.WithContext(ctx).(distributed)
	if ok && time.Since(x.watch.renewed) >= mapInterval {
		_ = cluster.RenewMap() // during an election, the previous map has to do
		x.watch.renewed = time.Now()
	}
	return ok && cluster.IsDegraded()
}

// isOffline reports whether e, a source of stage-out, needs a node that is down. It leaves errors to the copy.
func (x *executor) isOffline(ctx context.Context, r route, e entry) bool {
	if !e.Mode.IsRegular() || !x.isDegraded(ctx) {
		return false
	}
	src := x.openCluster(ctx, r)
	v := src.fs.(*view)
	offline, _ := follow(v, src.join(e.path()), v.FS.(distributed).IsOffline)
	return offline
}

// readOnline calls read, unless and until e is offline. The client library would wait for the node to return, and
// meanwhile take up a slot that surviving files need.
func (x *executor) readOnline(
	ctx context.Context, r route, e entry, read func(context.Context, *tree) outcome,
) outcome {
	offline := outcome{Error: errOffline.Error(), Offline: true}
	if x.isOffline(ctx, r, e) {
		return offline
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer cancel(nil)
	watcher.Go(func() {
		for sleep(ctx, mapInterval) {
			if x.isOffline(ctx, r, e) {
				cancel(errOffline)
			}
		}
	})
	o := read(ctx, x.openCluster(ctx, r))
	if o.Error != "" && context.Cause(ctx) == errOffline {
		return offline
	}
	return o
}

// awaitNodes reports whether all targets are online by the deadline, and the workers can know it.
func (x *executor) awaitNodes(ctx context.Context, deadline time.Time) bool {
	for x.isDegraded(ctx) {
		if time.Now().After(deadline) || !sleep(ctx, mapInterval) {
			return false
		}
	}
	return sleep(ctx, mapInterval)
}

// sleep reports whether d has passed before ctx has ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
