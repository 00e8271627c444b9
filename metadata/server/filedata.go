package server

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/cluster"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// fileData performs the operations on a file's chunks that the leader coordinates.
type fileData struct {
	meta *metadata.Service
	rpc  *rpc.Client
	// truncating serializes truncations, striped by inode. It spans terms, because a request
	// from an earlier term may still be truncating.
	truncating [64]*semaphore.Weighted
}

func newFileData(meta *metadata.Service, client *rpc.Client) *fileData {
	d := &fileData{meta: meta, rpc: client}
	for i := range d.truncating {
		d.truncating[i] = semaphore.NewWeighted(1)
	}
	return d
}

// queryFileSize computes a file's size, block count and mtime from its chunks. Only serving
// replicas count: a stale one may still hold data that has been truncated.
func (d *fileData) queryFileSize(ctx context.Context, ino posix.Ino, l placement.Layout) (command.WriteReport, error) {
	if err := rpc.MayWait(ctx); err != nil {
		return command.WriteReport{}, err
	}
	m := d.meta.Map()
	replies := make([]*wire.FileExtentReply, len(m.Targets))
	g, ctx := errgroup.WithContext(ctx)
	for i, t := range m.Targets {
		if m.MustQuery(t.ID, l.Replicas) {
			g.Go(func() (err error) {
				replies[i], err = rpc.Call(ctx, d.rpc, m.Addr(t.ID), wire.FileExtent, &wire.FileExtentRequest{Target: t.ID, Ino: ino, Ignore: m.UnservedGroups(t.ID, l.Replicas)})
				return err
			})
		}
	}
	if err := g.Wait(); err != nil {
		return command.WriteReport{}, wire.Busy("size of inode %d: %v", ino, err)
	}
	if d.meta.Map().Epoch != m.Epoch { // chunks may have migrated during the query
		return command.WriteReport{}, wire.Busy("size of inode %d: the cluster map has changed", ino)
	}
	w := command.WriteReport{Ino: ino}
	for _, r := range replies {
		if r != nil && r.Chunks > 0 {
			w.End = max(w.End, int64(r.Last.ID.Index)*int64(l.ChunkBytes)+r.Last.Length)
			w.Blocks += r.Bytes / 512
			w.Mtime = max(w.Mtime, r.Mtime)
		}
	}
	w.Blocks /= int64(l.Replicas)
	return w, nil
}

// truncate removes a file's data past its new size from the targets, then commits the completion.
// It does nothing if the truncation is no longer pending, since data may have been written since.
func (d *fileData) truncate(ctx context.Context, ino posix.Ino) error {
	lock := d.truncating[ino%posix.Ino(len(d.truncating))]
	if err := lock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer lock.Release(1)
	before := d.meta.Map()
	p, err := metadata.ReadLocal(ctx, d.meta, func(s *state.State) (p *state.Truncation) {
		if t, ok := s.PendingTruncation(ino); ok {
			p = &t
		}
		return p
	})
	if err != nil || p == nil {
		return err
	}
	// Other targets head no chain, and resync when they return.
	needed := func(m *placement.Map, t placement.Target) bool { return m.MustQuery(t.ID, p.Layout.Replicas) }
	err = cluster.ForEachTarget(d.meta.Map(), needed, func(m *placement.Map, t placement.TargetID) error {
		_, err := rpc.Call(ctx, d.rpc, m.Addr(t), wire.TruncateFile, &wire.TruncateFileRequest{Target: t, Epoch: m.Epoch, Ino: ino, Size: p.Size, Layout: p.Layout})
		return err
	})
	if err == nil { // sync first: a power failure must not undo a completed truncation
		err = cluster.ForEachTarget(d.meta.Map(), needed, func(m *placement.Map, t placement.TargetID) error {
			_, err := rpc.Call(ctx, d.rpc, m.Addr(t), wire.SyncChunks, &wire.SyncChunksRequest{Target: t})
			return err
		})
	}
	if err == nil && !slices.Equal(d.meta.Map().Nodes, before.Nodes) {
		err = errors.New("a node restarted during the truncation")
	}
	if err != nil {
		return wire.Busy("truncate inode %d: %v", ino, err)
	}
	return d.meta.Submit(ctx, &command.FinishTruncate{Ino: ino, Size: p.Size})
}

// finishTruncations completes truncations left pending by a failed request or a former leader.
func (d *fileData) finishTruncations(ctx context.Context) error {
	pending, err := metadata.ReadLocal(ctx, d.meta, (*state.State).PendingTruncations)
	for _, t := range pending {
		err = errors.Join(err, d.truncate(ctx, t.Ino))
	}
	return err
}
