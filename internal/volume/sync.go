package volume

import (
	"context"

	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

// Sync makes all of this client's writes durable, and commits queued operations and file sizes. It
// returns EIO once for lost writes or operations.
func (v *Volume) Sync(ctx context.Context) error {
	if err := v.buffers.FlushAll(ctx); err != nil {
		return err
	}
	s := v.session.current.Load()
	var flushed []func()
	if s != nil {
		for _, w := range s.writers.all() {
			flushed = append(flushed, w.beginSync())
		}
	}
	if err := v.Data.Dirty.Flush(ctx, &v.seenLosses); err != nil {
		return err
	}
	for _, finish := range flushed {
		finish()
	}
	if err := v.FlushOps(ctx, 0); err != nil || s == nil || s.Ended() {
		return err
	}
	s.queueUnreported()
	return s.Queue.Flush(ctx)
}

// Sync makes this client's writes to the file durable and reports its size to the metadata leader.
// It returns an error once per handle if buffered or unsynced data may have been lost.
func (h *Handle) Sync(ctx context.Context) (err error) {
	b, err := h.account.Begin(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { b.End(0, 0, err) }()
	return h.sync(chunkio.WithSyncCaller(ctx, h.account.ID, h.attr.Ino))
}

func (h *Handle) sync(ctx context.Context) error {
	if err := h.Check(ctx); err != nil {
		return err
	}
	if err := h.v.FlushOps(ctx, h.attr.Ino); err != nil || h.f == nil {
		return err
	}
	_, dirty := h.f.Dirty.Since()
	if err := h.v.buffers.Find(h.attr.Ino).FlushForSync(ctx, dirty); err != nil {
		return err
	}
	w, _ := h.binding.Load().s.writers.find(h.attr.Ino, 0)
	finish := w.beginSync()
	if err := h.f.Dirty.Flush(ctx, &h.seenLosses); err != nil {
		return err
	}
	finish()
	err := h.withBinding(ctx, func(b *binding) error {
		if w, _ := b.s.writers.find(h.attr.Ino, 0); w != nil {
			return w.commitGrowth(ctx)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return h.flushErrs.TakeForSync()
}
