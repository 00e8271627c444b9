package cluster

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// MaxListChunks is the maximum number of chunks in one ListChunks response.
const MaxListChunks = 4096

// FindTarget returns the ID under which m lists a node's target with the given instance ID.
func FindTarget(m *placement.Map, node placement.NodeID, instance uint64) (placement.TargetID, bool) {
	for _, t := range m.Targets {
		if t.Node == node && t.Instance == instance {
			return t.ID, true
		}
	}
	return 0, false
}

// TargetFilter selects targets of a cluster map.
type TargetFilter func(*placement.Map, placement.Target) bool

// NotOut selects all targets that may hold chunks.
func NotOut(_ *placement.Map, t placement.Target) bool { return t.State != placement.Out }

// ForEachTarget calls fn for the selected targets in parallel and returns the first error. A
// failure does not cancel the other calls.
func ForEachTarget(m *placement.Map, selected TargetFilter, fn func(*placement.Map, placement.TargetID) error) error {
	var g errgroup.Group
	for _, t := range m.Targets {
		if selected(m, t) {
			g.Go(func() error { return fn(m, t.ID) })
		}
	}
	return g.Wait()
}

// RemoveChunks deletes all chunks of the given inodes from the selected targets. It is idempotent.
func RemoveChunks(ctx context.Context, client *rpc.Client, m *placement.Map, selected TargetFilter, inos ...posix.Ino,
) error {
	if len(inos) == 0 {
		return nil
	}
	return ForEachTarget(m, selected, func(m *placement.Map, t placement.TargetID) error {
		_, err := rpc.Call(ctx, client, m.Addr(t), wire.RemoveFiles, &wire.RemoveFilesRequest{Target: t, Inos: inos})
		return err
	})
}

// ListChunks iterates over a target's chunks in ID order, starting at inode first. An error ends
// the sequence.
func ListChunks(ctx context.Context, client *rpc.Client, m *placement.Map, t placement.TargetID, first posix.Ino,
) iter.Seq2[chunkmeta.Info, error] {
	return func(yield func(chunkmeta.Info, error) bool) {
		for after := (chunkmeta.ID{Ino: first - 1, Index: math.MaxUint64}); ; {
			r := &wire.ListChunksRequest{Target: t, After: after, Limit: MaxListChunks}
			page, err := listPage(ctx, client, m.Addr(t), r)
			if err != nil {
				yield(chunkmeta.Info{}, fmt.Errorf("list the chunks of target %d: %w", t, err))
				return
			}
			if len(page.Chunks) == 0 {
				return
			}
			for _, i := range page.Chunks {
				after = i.ID
				if !yield(i, nil) {
					return
				}
			}
		}
	}
}

// listPage fetches a page of chunks. A node that has just joined redirects until it has activated its
// targets, so redirects are retried for up to joinTimeout.
func listPage(ctx context.Context, client *rpc.Client, addr string, r *wire.ListChunksRequest,
) (*wire.ListChunksReply, error) {
	for start := time.Now(); ; time.Sleep(minBackoff) {
		page, err := rpc.Call(ctx, client, addr, wire.ListChunks, r)
		st, ok := errors.AsType[*wire.Status](err)
		if !ok || st.Class != wire.Redirect || time.Since(start) > joinTimeout {
			return page, err
		}
	}
}
