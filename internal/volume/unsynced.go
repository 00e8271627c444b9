package volume

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

// unsyncedWrites holds the writes that the leader must verify if their chains lose power. They are
// sent with the next write report. It is guarded by writer.mu.
type unsyncedWrites struct {
	ranges chunkio.Spans   // to be checked for holes
	since  placement.Epoch // cluster map epoch before the oldest uncommitted write; 0 if there is none
	end    int64           // highest offset changed since then
	count  uint64          // of all writes

	overwrites []command.Overwrite // oldest first
	overwrote  bool                // there has been one since that epoch, even if it is being reported
	dropped    int                 // number of overwrites that preceded them
}

func (u *unsyncedWrites) add(off, end int64, overwrites []command.Overwrite, epoch placement.Epoch) {
	if u.count++; u.since == 0 || epoch < u.since {
		u.since = epoch
	}
	if u.ranges.Add(off, end); len(u.ranges) > maxSpans {
		u.ranges = append(u.ranges[:0], [2]int64{u.ranges[0][0], u.ranges[len(u.ranges)-1][1]})
	}
	u.end, u.overwrites = max(u.end, end), append(u.overwrites, overwrites...)
	for _, o := range overwrites {
		u.end, u.overwrote = max(u.end, o.End), true
	}
}

func (u *unsyncedWrites) take() (ranges []command.Range, overwrites []command.Overwrite) {
	for _, r := range u.ranges {
		ranges = append(ranges, command.Range{Off: r[0], End: r[1]})
	}
	u.ranges, overwrites = u.ranges[:0], u.overwrites
	u.dropOverwrites(len(overwrites))
	return ranges, overwrites
}

// dropOverwrites forgets the n oldest overwrites, if n is positive.
func (u *unsyncedWrites) dropOverwrites(n int) {
	if n > 0 {
		u.overwrites, u.dropped = append([]command.Overwrite(nil), u.overwrites[n:]...), u.dropped+n
	}
}

func (u *unsyncedWrites) reset() {
	u.dropOverwrites(len(u.overwrites))
	u.ranges, u.since, u.end, u.overwrote = u.ranges[:0], 0, 0, false
}

// mayHaveLostLocked reports whether a power failure may have undone unreported writes past off.
func (w *writer) mayHaveLostLocked(off int64) bool {
	span := placement.Span{Ino: w.ino, Layout: w.layout, Off: off, End: w.unsynced.end}
	span.Layout.Replicas = cmp.Or(w.replicas, w.layout.Replicas)
	return w.unsynced.since != 0 && !w.s.v.Cluster.View().LostSince(span, w.unsynced.since).IsEmpty()
}

// beginSync must be called before the file's chains are flushed, and its result after they have been.
// That spares the leader the tracking of writes that are already durable. w may be nil.
func (w *writer) beginSync() (finish func()) {
	if w == nil {
		return func() {}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	u := &w.unsynced
	count, overwrites := u.count, u.dropped+len(u.overwrites)
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		switch {
		case w.mayHaveLostLocked(0):
		case u.count == count:
			u.reset()
		default:
			u.dropOverwrites(overwrites - u.dropped)
		}
	}
}

// limitOverwrites bounds the memory for a file's unsynced overwrites. A background flush makes them
// obsolete without involving Raft. If that falls behind, as it does on a dead node, they are reported.
func (m *mutation) limitOverwrites() {
	w, dirty := m.w, m.File.Dirty
	w.mu.Lock()
	n := len(w.unsynced.overwrites)
	w.mu.Unlock()
	if n >= 2*command.MaxOverwrites {
		w.s.Queue.Add(w)
	}
	if n < command.MaxOverwrites || w.flushing.Swap(true) {
		return
	}
	w.s.v.tasks.Go(func() {
		defer w.flushing.Store(false)
		var seenLosses atomic.Uint64 // not the handle's, whose next fsync must still report a loss
		seenLosses.Store(dirty.Losses())
		if finish := w.beginSync(); dirty.Flush(w.s.Ctx, &seenLosses) == nil {
			finish()
		}
	})
}

// abandon reports the writes under the grants up to id, which a power failure has ended. Mutations in progress cannot
// be waited for, since they may be waiting for the caller. With force they are repeated. Otherwise they are left
// alone, because an append cannot be repeated, and the leader asks again.
func (w *writer) abandon(ctx context.Context, id uint64, force bool) error {
	w.mu.Lock()
	if force || w.active == 0 {
		w.returned, w.abandoned = max(w.returned, id), max(w.abandoned, id)
	}
	w.mu.Unlock()
	return w.s.Queue.Report(ctx, w)
}

// IsFenced reports whether m uses the initial grant of an async create although the file's
// first chunk has lost power since. Targets cannot fence a file whose create is not committed.
func (m *mutation) IsFenced() bool {
	w := m.w
	if w.createEpoch == 0 || m.grant.ID != command.InitialGrant(w.layout).ID {
		return false
	}
	first := placement.Span{Ino: w.ino, Layout: w.layout, End: 1}
	return !w.s.v.Cluster.View().LostSince(first, w.createEpoch).IsEmpty()
}

var errUnreportedLost = fmt.Errorf("session expired and its unsynced writes were lost in a power failure: %w",
	syscall.ESTALE)

// checkUnreported returns an error if w, the writer of an expired session, may have lost data that the
// cluster does not know of. Zeros or old data would silently take its place. w may be nil.
func (w *writer) checkUnreported(ctx context.Context) error {
	if w == nil || w.isClean() {
		return nil
	}
	a, err := w.s.v.getSize(ctx, w.ino)
	if err != nil {
		return err
	}
	if err := w.s.v.RenewMap(ctx); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	from := a.Size                                   // the fence has verified all before it but overwrites
	if w.unsynced.overwrote || w.buffered > w.size { // buffered writes count toward a.Size
		from = 0
	}
	if w.mayHaveLostLocked(from) {
		return errUnreportedLost
	}
	return nil
}
