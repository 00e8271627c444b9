package volume

import (
	"context"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
)

// unsyncedWrites holds the byte ranges that the leader must check for holes if their chains lose
// power. They are sent with the next write report. It is guarded by writer.mu.
type unsyncedWrites struct {
	ranges spans
	since  placement.Epoch // cluster map epoch before the oldest uncommitted write; 0 if there is none
	count  uint64          // of all writes
}

func (u *unsyncedWrites) add(off, end int64, epoch placement.Epoch) {
	if u.count++; u.since == 0 || epoch < u.since {
		u.since = epoch
	}
	if u.ranges.add(off, end); len(u.ranges) > maxSpans {
		u.ranges = append(u.ranges[:0], [2]int64{u.ranges[0][0], u.ranges[len(u.ranges)-1][1]})
	}
}

func (u *unsyncedWrites) take() (all []command.Range) {
	for _, r := range u.ranges {
		all = append(all, command.Range{Off: r[0], End: r[1]})
	}
	u.ranges = u.ranges[:0]
	return all
}

func (u *unsyncedWrites) reset() { u.ranges, u.since = u.ranges[:0], 0 }

// mayHaveLostLocked reports whether a power failure may have undone unreported writes past off.
func (w *writer) mayHaveLostLocked(off int64) bool {
	span := placement.Span{Ino: w.ino, Layout: w.layout, Off: off, End: w.end}
	return w.unsynced.since != 0 && !w.s.v.cluster.view.Load().LostSince(span, w.unsynced.since).IsEmpty()
}

// beginSync must be called before the file's chains are flushed, and its result after they have been.
// That spares the leader the tracking of writes that are already durable. w may be nil.
func (w *writer) beginSync() (finish func()) {
	if w == nil {
		return func() {}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	count := w.unsynced.count
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.unsynced.count == count && !w.mayHaveLostLocked(0) {
			w.unsynced.reset()
		}
	}
}

// abandon reports the writes under the grants up to id, which a power failure has ended. Mutations in
// progress cannot be waited for, since they may be waiting for the caller; they are repeated instead.
func (w *writer) abandon(ctx context.Context, id uint64) error {
	w.mu.Lock()
	w.returned, w.abandoned = max(w.returned, id), max(w.abandoned, id)
	w.mu.Unlock()
	return w.s.awaitBatch(ctx, w.s.reports.add(w))
}

// reportLost is like abandon, but leaves mutations in progress alone, because an append cannot be
// repeated. The leader then asks again.
func (w *writer) reportLost(ctx context.Context, id uint64) error {
	w.mu.Lock()
	if w.active == 0 {
		w.returned, w.abandoned = max(w.returned, id), max(w.abandoned, id)
	}
	w.mu.Unlock()
	return w.s.awaitBatch(ctx, w.s.reports.add(w))
}

// lostBeforeCreate reports whether m uses the initial grant of an async create although the file's
// first chunk has lost power since. Targets cannot fence a file whose create is not committed.
func (m *mutation) lostBeforeCreate() bool {
	w := m.w
	if w.createEpoch == 0 || m.grant.ID != command.InitialGrant(w.layout).ID {
		return false
	}
	return !w.s.v.cluster.view.Load().LostSince(placement.Span{Ino: w.ino, Layout: w.layout, End: 1}, w.createEpoch).IsEmpty()
}

var errUnreportedLost = fmt.Errorf("session expired and its unsynced writes were lost in a power failure: %w", syscall.ESTALE)

// checkUnreported returns an error if w, the writer of an expired session, has lost data that the
// cluster does not know of. Further writes would leave zeros in its place. w may be nil.
func (w *writer) checkUnreported(ctx context.Context) error {
	if w == nil || w.isClean() {
		return nil
	}
	v := w.s.v
	a, err := v.getSize(ctx, w.ino)
	if err == nil {
		err = v.withSession(ctx, func(s *session) error {
			_, err := s.renewLease(ctx) // fetches the current cluster map
			return err
		})
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if err == nil && w.mayHaveLostLocked(a.Size) {
		return errUnreportedLost
	}
	return err
}
