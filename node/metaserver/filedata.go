package metaserver

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxParallelFiles = 64              // per listing or background job; overlaps the waits without flooding the targets
	countTimeout     = 2 * time.Second // st_blocks is not worth waiting for a failover
)

var beforeFences = failpoint.New("meta.fences.before-finish")

var errNoReplica = errors.New("its data has no online replica")

// fileData performs the operations on a file's chunks that the leader coordinates. Each contacts
// only the chains that may hold the file's data.
type fileData struct {
	meta    *metadata.Service
	rpc     *rpc.Client
	fencing rpc.KeyLocks[posix.Ino] // avoids duplicate work; safety comes from the fencing tokens
}

// finishFence applies a file's pending fence, if any, to its targets and commits the completion. It
// returns a transient error if a target is unavailable.
func (d *fileData) finishFence(ctx context.Context, ino posix.Ino) error {
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	unlock, err := d.fencing.Lock(ctx, ino, true)
	if err != nil {
		return err
	}
	defer unlock()

	// The status is read under the lock, since the previous holder has probably done the work, and again after the
	// commit, since a size recovery can leave a second fence that truncates the rest.
	for {
		f, err := metadata.ReadLocal(d.meta, func(s *state.State) state.FileStatus { return s.FileStatus(ino) })
		if err != nil || f.Fence == nil {
			return err
		}
		done, err := d.fenceTargets(ctx, &f)
		if err != nil {
			return wire.Busy("fence inode %d: %v", ino, err)
		}
		if err = d.meta.Submit(ctx, done); err != nil {
			return wire.Busy("fence inode %d: %v", ino, err)
		}
	}
}

// fenceTargets carries out the pending fence of f on the targets, and returns the command that records the result.
func (d *fileData) fenceTargets(ctx context.Context, f *state.FileStatus) (*command.FinishFence, error) {
	// All steps use one cluster map. If one of the file's chains changes, its new member may have missed the fence,
	// and the command will be refused, so there is no point in waiting for the old members.
	m := d.meta.Map()
	span := *f.Fence
	changed := func(now *placement.Map) bool { return !now.Available(span) || now.ChangedSince(span, m.Epoch) }
	ctx, cancel := d.untilMapChange(ctx, m, changed)
	defer cancel()

	// A truncation destroys data. The nodes must first have a record of its command: if the metadata is later
	// recovered from one of them, it could otherwise show the old size with no sign that the data is gone.
	// A size recovery destroys data only if it has taken over a deferred truncation. If a chain is offline, the fence
	// cannot finish anyway, so there is no point in waiting for its members.
	if destroys := !f.Recover || f.EmptiedIn != 0; destroys && m.Available(span) {
		if err := d.meta.AwaitReplication(ctx, m, m.Members(span)); err != nil {
			return nil, err
		}
	}

	// The heads are fenced before the search for undone writes, so that no late write changes what it finds.
	found, err := d.fenceHeads(ctx, m, f)
	if err != nil {
		return nil, err
	}
	undone, err := d.findUndone(ctx, m, f)
	if err != nil {
		return nil, err
	}

	// A power failure must neither undo a truncation nor take the data from under a recovered size, so the other
	// members flush too. The heads have done so as part of the fence.
	if err := d.syncTargets(ctx, m, listFollowers(m, span)); err != nil {
		return nil, err
	}

	// If a node has restarted in between, its flush proves nothing about what it had before. A restart changes its
	// entry in the map.
	if !slices.Equal(d.meta.Map().Nodes, m.Nodes) {
		return nil, errors.New("a node restarted")
	}

	return &command.FinishFence{
		Ino: span.Ino, Generation: f.Attr.Generation, Epoch: m.Epoch, End: found.Written.End, DataEnd: found.End,
		Mtime: found.Mtime, Holes: found.Holes, Undone: undone,
	}, nil
}

// listFollowers returns the members of span's chains other than their heads, which flush as part of the fence.
func listFollowers(m *placement.Map, span placement.Span) (ids []placement.TargetID) {
	for _, c := range m.Chains(span) {
		ids = append(ids, c.Writers()[1:]...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// syncTargets flushes targets in parallel.
func (d *fileData) syncTargets(ctx context.Context, m *placement.Map, targets []placement.TargetID) error {
	var g errgroup.Group
	for _, t := range targets {
		g.Go(func() error {
			_, err := rpc.Call(ctx, d.rpc, m.Addr(t), wire.SyncChunks, &wire.SyncChunksRequest{Target: t})
			return err
		})
	}
	return g.Wait()
}

// fenceHeads sends a file's pending fence to its chain heads. Their responses to a size recovery are
// limited in length, so it repeats the request until the data ends or has a gap.
func (d *fileData) fenceHeads(ctx context.Context, m *placement.Map, f *state.FileStatus,
) (wire.FileExtentReply, error) {
	size := f.Attr.Size
	if f.Attr.Released {
		size = 0
	}

	// The token is above that of all earlier writers, and below the generation that new ones will use. So once they
	// write, a late copy of the request is itself fenced, and cannot truncate their data.
	token := f.Attr.Generation - 1
	truncates := !f.Recover

	// A deferred fence runs beside its writer, and so needs that writer's token. It discards only the data of earlier
	// generations, which makes a late copy harmless too.
	if f.Deferred {
		token = f.Attr.Generation
		truncates = false
	}

	for {
		found, err := queryHeads(m, *f.Fence, func(r wire.FileChunks) (*wire.FileExtentReply, error) {
			req := &wire.FenceFileRequest{
				FileChunks: r, Token: token, Size: size, Truncate: truncates, Verify: f.Verify, Sync: true,
				EmptiedIn: f.EmptiedIn,
			}
			return rpc.Call(ctx, d.rpc, m.Addr(r.Target), wire.FenceFile, req)
		})

		// Stop if this round has found no more contiguous data, which means a gap, or has reached the end of all
		// data.
		if err != nil || !f.Recover || found.Written.End <= size || found.Written.End >= found.End {
			return found, err
		}
		size = found.Written.End
	}
}

// untilMapChange returns a context that ends when m or a later cluster map satisfies changed, so that
// calls to a hung node end with its failover instead of their timeout.
func (d *fileData) untilMapChange(ctx context.Context, m *placement.Map, changed func(*placement.Map) bool,
) (context.Context, func()) {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer cancel()
		for now, err := m, error(nil); err == nil && !changed(now); {
			now, err = d.meta.WaitMap(ctx, now.Epoch)
		}
	})
	return ctx, func() {
		cancel()
		watcher.Wait()
	}
}

// queryHeads calls the head of each chain of span in parallel and combines the responses.
func queryHeads(m *placement.Map, span placement.Span, call func(wire.FileChunks) (*wire.FileExtentReply, error),
) (sum wire.FileExtentReply, err error) {
	// A partial result would pass for a smaller file.
	if !m.Available(span) {
		return sum, errNoReplica
	}
	var mu sync.Mutex
	var g errgroup.Group
	for t, groups := range m.Heads(span) {
		g.Go(func() error {
			chunks := wire.FileChunks{Target: t, Epoch: m.Epoch, Ino: span.Ino, Layout: span.Layout, Groups: groups}
			r, err := call(chunks)
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			sum.Add(*r)
			return nil
		})
	}
	err = g.Wait()
	return sum, err
}

// countBlocks returns the space that one replica of span occupies, in units of 512 bytes.
func (d *fileData) countBlocks(ctx context.Context, span placement.Span) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	m := d.meta.Map()
	sum, err := queryHeads(m, span, func(r wire.FileChunks) (*wire.FileExtentReply, error) {
		return rpc.Call(ctx, d.rpc, m.Addr(r.Target), wire.FileExtent, &r)
	})
	if err == nil && d.meta.Map().ChangedSince(span, m.Epoch) {
		err = errors.New("chunks migrated during the count")
	}
	return sum.Bytes / 512, err
}

// finishFences completes the fences that were deferred, or left pending by ended sessions, failed requests or a former
// leader.
func (d *fileData) finishFences(ctx context.Context) error {
	if err := beforeFences.Pass(); err != nil {
		return err
	}
	return d.forListed(ctx, (*state.State).PendingFences, d.finishFence)
}

// deliverToken shuts out the obsolete writers of a file whose fence is pending, and commits that.
// Unlike finishFence, it skips offline chains: their node leases have expired, so they reject writes
// under a lock, and they return only through a later log entry. It returns a transient error if an
// online head is unavailable.
func (d *fileData) deliverToken(ctx context.Context, ino posix.Ino) error {
	// The map is read after the fence. A head that is missing from it then takes over through a later log entry,
	// and so learns the token from the log.
	var m *placement.Map
	f, err := metadata.ReadLocal(d.meta, func(s *state.State) state.FileStatus {
		f := s.FileStatus(ino)
		m = s.Map() // no older than the fence
		return f
	})
	if err != nil || f.Fence == nil {
		return err
	}

	// If a head hangs, the map that marks it offline ends the wait, and the retry skips it.
	callCtx, cancel := d.untilMapChange(ctx, m, func(now *placement.Map) bool { return now.Epoch > m.Epoch })
	defer cancel()

	// All writes enter through a head, and a target keeps one token per file, so one request per head suffices. It
	// names no chunks: a lock needs only that old writes are shut out, not that the size is recovered.
	var g errgroup.Group
	sent := map[placement.TargetID]bool{}
	for _, c := range m.Chains(*f.Fence) {
		if m.OnlineReplicas(c) == 0 || sent[c.Serving[0]] {
			continue
		}
		t := c.Serving[0]
		sent[t] = true
		g.Go(func() error {
			noChunks := wire.FileChunks{Target: t, Epoch: m.Epoch, Ino: ino, Layout: f.Fence.Layout}

			// The token is that of fenceHeads: above all earlier writers', and below the generation that new ones
			// will use.
			r := &wire.FenceFileRequest{FileChunks: noChunks, Token: f.Attr.Generation - 1}
			_, err := rpc.Call(callCtx, d.rpc, m.Addr(t), wire.FenceFile, r)
			return err
		})
	}
	if err = g.Wait(); err != nil {
		return wire.Busy("fence inode %d: %v", ino, err)
	}

	// The state machine holds the lock back until this is committed. The fence stays pending for finishFence.
	delivered := &command.FinishFence{Ino: ino, Generation: f.Attr.Generation, TokenOnly: true}
	if err = d.meta.Submit(ctx, delivered); err != nil {
		return wire.Busy("fence inode %d: %v", ino, err)
	}
	return nil
}

// forListed calls fn concurrently for the files that list returns.
func (d *fileData) forListed(
	ctx context.Context, list func(*state.State) []posix.Ino, fn func(context.Context, posix.Ino) error,
) error {
	inos, err := metadata.ReadLocal(d.meta, list)
	if err != nil || len(inos) == 0 {
		return err
	}
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	var g errgroup.Group
	g.SetLimit(maxParallelFiles)
	for _, ino := range inos {
		g.Go(func() error { return fn(ctx, ino) })
	}
	return g.Wait()
}

// commitBlocks counts and commits the blocks of idle files whose writers could not count them.
func (d *fileData) commitBlocks(ctx context.Context) error {
	files, err := metadata.ReadLocal(d.meta, (*state.State).UncountedFiles)
	var cmd command.SetBlocks
	for _, f := range files {
		r := command.BlockCount{Ino: f.Attr.Ino, Version: f.Attr.Version}
		r.Blocks, err = d.countBlocks(ctx, f.Data)
		if err != nil {
			break
		}
		cmd.Files = append(cmd.Files, r)
	}
	if len(cmd.Files) == 0 {
		return err
	}
	return errors.Join(err, d.meta.Submit(ctx, &cmd))
}
