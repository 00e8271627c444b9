package replication

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Append is like [Target.Write], but stores body at the end of the chunk if that is past r.Off, as in the record append
// of GFS (Ghemawat et al., 2003). It returns the offset, or [wire.ErrChunkFull].
func (t *Target) Append(ctx context.Context, r *wire.WriteChunkRequest, body []byte) (off int64, synced bool, _ error) {
	off = -1
	mut := mutation{
		request: r.RequestID, kind: wire.ChangeWrite, off: r.Off, body: body, sync: r.Sync, token: r.Token,
		onPlaced: func(at int64) { off = at }, onApplied: func() { synced = r.Sync },
	}
	if err := t.mutate(ctx, &r.ChunkAddr, mut); err != nil {
		return 0, false, err
	}
	if off >= 0 {
		return off, synced, nil
	}

	// No offset was chosen, so this request is the duplicate of one that has been applied.
	off, err := t.FindAppend(ctx, r.Chunk, r.RequestID)
	return off, false, err
}

// FindAppend returns the offset of an append that an earlier attempt has applied.
func (t *Target) FindAppend(ctx context.Context, id chunkmeta.ID, reqID chunkmeta.RequestID) (int64, error) {
	info, err := t.cfg.Store.Stat(ctx, id)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return 0, err
	}
	off, found := info.History.FindAppend(reqID)
	if !found {
		return 0, wire.Busy("the request history has changed") // the retry finds the request expired
	}
	return off, nil
}

func (m *mutation) isAppend() bool { return m.onPlaced != nil }

// placeAppend chooses the offset of mut if it is an append. The chunk must be locked and clean.
func (t *Target) placeAppend(ctx context.Context, at *wire.ChunkAddr, mut *mutation) error {
	if !mut.isAppend() {
		return nil
	}
	info, err := t.cfg.Store.Stat(ctx, at.Chunk)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return err
	}
	mut.off = max(mut.off, info.Length)
	if mut.off+int64(len(mut.body)) > int64(at.Layout.ChunkBytes) {
		return wire.ErrChunkFull
	}
	id := mut.request
	id.AppendedAt = mut.off
	mut.history = &chunkmeta.History{
		Requests: []chunkmeta.RequestID{id}, Written: mut.describeWrite(), Generation: mut.token,
	}
	mut.onPlaced(mut.off)
	return nil
}
