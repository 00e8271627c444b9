package round

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/internal/volume/stub"
)

// Size is what a drain has at its destination.
type Size struct {
	Files, Bytes  int64 // of the drained state; each hard link counts
	ReleasedBytes int64 // of the files whose data is only there
}

// Measure returns a size for each drain. It may be called at any time before [Engine.Finish]. Its cost is proportional
// to all drained files, and took is that cost without the wait for a snapshot or commit in progress.
func (e *Engine) Measure(ctx context.Context) (sizes []Size, took time.Duration, _ error) {
	if err := e.turn.Acquire(ctx, 1); err != nil {
		return nil, 0, err
	}
	start := time.Now()
	sizes = make([]Size, len(e.drains))
	for i, o := range e.drains {
		for _, c := range o.planner.All() {
			if !c.IsDir {
				sizes[i].Files++
				sizes[i].Bytes += c.Size
			}
		}
	}
	e.turn.Release(1)

	released, err := e.MeasureReleased(ctx)
	if err != nil {
		return nil, time.Since(start), err
	}
	for i, bytes := range released {
		sizes[i].ReleasedBytes = bytes
	}
	return sizes, time.Since(start), nil
}

// MeasureReleased returns the bytes of released files for each drain. It may be called after [Engine.Close].
func (e *Engine) MeasureReleased(ctx context.Context) ([]int64, error) {
	// Only the leader knows what has been fetched since the last snapshot, and an idle job causes no further one.
	released := make([]int64, len(e.drains))
	for i, o := range e.drains {
		files, err := stub.List(ctx, e.volume, o.source)
		if err != nil {
			return nil, err
		}

		// A file that the owner has removed from the destination keeps its stub, but its data is nowhere.
		removed := o.removed.Load()
		for _, f := range files {
			if !f.Gone && (removed == nil || !(*removed)[f.Stub]) {
				released[i] += f.Attr.Size
			}
		}
	}
	return released, nil
}

// InspectDrain reports whether this engine has published a file for the drain with this index among the specs, and
// whether the drained state has no entries. It may be called after [Engine.Close].
func (e *Engine) InspectDrain(spec int) (hasPublished, isEmpty bool) {
	o := e.outputs[spec]
	for name := range o.planner.All() {
		if name != "." {
			return o.hasPublished, false
		}
	}
	return o.hasPublished, true
}
