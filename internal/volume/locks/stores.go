package locks

import (
	"context"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// StoreFlusher writes back the pages of a file that programs have modified through a mapping.
type StoreFlusher func(ctx context.Context, ino posix.Ino) error

// SetStoreFlusher must precede the first call of [Table.DeferStores].
func (t *Table) SetStoreFlusher(f StoreFlusher) { t.flushStores = f }

// DeferStores tries to postpone the writeback of mapped pages that must precede l, an unlock or a downgrade. After
// true, the table calls its [StoreFlusher] before any other client can lock the file. After false, the caller must
// write the pages back.
func (t *Table) DeferStores(l command.Lock) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.delegations[lockedFile{l.Ino, l.Flock}]
	if d == nil || d.kind != command.WriteLock || d.usableIn == nil || t.MayHaveLost(d.usableIn) {
		return false
	}
	if !d.hasStores {
		d.hasStores = true
		t.deferred.Add(1)
	}
	return true
}

// tryFlushStores writes back the stores that were deferred under d, and reports whether none is left. The caller holds
// the whole gate.
func (t *Table) tryFlushStores(d *delegation) bool {
	// A store that is made during the writeback could miss it, so no further unlock may rely on this one.
	t.mu.Lock()
	d.usableIn = nil
	hasStores := d.hasStores
	t.mu.Unlock()
	if !hasStores {
		return true
	}

	if err := t.flushStores(t.env.Tasks.Ctx, d.ino); err != nil {
		t.env.Cluster.Log.Warn("mapped pages not written back; keeping the file locked, and will retry",
			zap.Uint64("ino", uint64(d.ino)), zap.Error(err))
		return false
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	d.hasStores = false
	t.deferred.Add(-1)
	return true
}

type writebackKey struct{}

// WithWriteback marks the calls under the returned context as the writeback of mapped pages of ino. They get [ErrLost]
// if the pages may hold deferred stores, and another client has locked the file since.
func WithWriteback(ctx context.Context, ino posix.Ino) context.Context {
	return context.WithValue(ctx, writebackKey{}, ino)
}

// writesLostStores reports whether the call is a writeback that could overwrite the data of a later lock holder.
func (t *Table) writesLostStores(ctx context.Context) bool {
	if t.deferred.Load() == 0 {
		return false
	}
	ino, isWriteback := ctx.Value(writebackKey{}).(posix.Ino)
	return isWriteback && t.hasLostStores(ino)
}

// hasLostStores reports whether stores to ino were deferred under a delegation whose reclaim has failed.
func (t *Table) hasLostStores(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, flock := range []bool{false, true} {
		d := t.delegations[lockedFile{ino, flock}]
		if d != nil && d.hasStores && len(d.sessions) == 0 {
			return true
		}
	}
	return false
}
