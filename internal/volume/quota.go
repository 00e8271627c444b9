package volume

import (
	"context"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// activeWriterTime is how long after its last write a file is still named in session renewals.
const activeWriterTime = 3 * session.Tick

// Data bypasses the leader, so a session enforces quotas on bytes itself. Opening a file tells it whether
// the file may grow, and each renewal updates that.

// AskQuotas implements [session.Writers]. It asks again if the session has only now learned that there are quotas.
func (s *sessionState) AskQuotas(subjects *wire.QuotaSubjects) func(*wire.QuotaState) (again bool) {
	var writers []*writer
	if s.HasQuotas.Load() {
		subjects.Users = s.v.Usage.ListUsers()
		for _, w := range s.writers.all() {
			w.mu.Lock()
			active := time.Since(w.lastUsed) < activeWriterTime
			w.mu.Unlock()
			if active || w.overQuota.Load() || !w.isClean() {
				subjects.Files, writers = append(subjects.Files, w.ino), append(writers, w)
			}
		}
	}
	return func(q *wire.QuotaState) bool {
		slices.Sort(q.Full.Files)
		for _, w := range writers {
			_, full := slices.BinarySearch(q.Full.Files, w.ino)
			w.overQuota.Store(full)
		}
		if s.v.Usage.SetFullUsers(q.Full.Users); q.Limited {
			s.queueUnreported()
		}
		return !s.HasQuotas.Swap(q.Enabled) && q.Enabled
	}
}

// setOverQuota records whether the leader has said that w's file must not grow.
func (w *writer) setOverQuota(full bool) {
	if w.overQuota.Store(full); full {
		w.s.HasQuotas.Store(true)
	}
}

// isOverQuota reports whether a quota forbids a write that ends at the given offset.
func (h *Handle) isOverQuota(end int64) bool {
	w := h.binding.Load().w
	return w != nil && w.overQuota.Load() && end > h.f.size.bytes() || h.account.IsOverQuota()
}

// maxUncheckedHole is how far past the end of its file a write may begin without asking the leader. Two
// writes near the largest offset would overflow a quota's counter, and could cancel its real usage.
const maxUncheckedHole = 1 << 40

// checkHole returns EDQUOT if a write at off would leave a huge hole for which a quota has no room.
func (h *Handle) checkHole(ctx context.Context, off int64) error {
	if off <= maxUncheckedHole || off-maxUncheckedHole <= h.f.size.bytes() {
		return nil
	}
	_, err := h.setAttr(ctx, &command.SetAttr{Mask: command.CheckQuota, Size: off})
	return err
}
