package replication

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	anyVersion = ^uint64(0) // ReplicateRequest.Prev: apply whatever is there
	// partial is the version of a copy that is not complete. Real versions hold an epoch and are larger.
	partial = 1
	// disowned is that of a damaged copy which is to be replaced by another one.
	disowned = 2
)

// stands reports whether changes can stand on a version. Copies that are not complete differ although their versions are the same.
func stands(version uint64) bool { return version != partial && version != disowned }

// spread applies a change here and at all members behind, side by side. The caller holds the chunk's lock; this target is
// the head. When its own copy is damaged, the sender is to come again: another member will be the head soon.
func (t *Target) spread(ctx context.Context, at *wire.Place, chain placement.Chain, prev uint64, c change) (err error) {
	defer func() {
		if errors.Is(err, chunkstore.ErrCorrupt) && len(chain.Serving) > 1 {
			t.damage.add(at.Chunk)
			err = wire.Busy("the copy of the chain's head: %v", err)
		}
	}()
	if prev == disowned && len(chain.Serving) > 1 {
		// What it would be given now, another copy may have already.
		return wire.Busy("the copy of the chain's head is damaged: another one will be the head")
	}
	version := next(t.newest(at.Chunk, prev), chain.Epoch)
	t.setUnsure(at.Chunk, version)
	r := &wire.ReplicateRequest{Place: *at, Stamp: chunkstore.Stamp{Version: version, Past: c.past}, Change: c.kind, Prev: prev, Off: c.off, Len: c.n}
	r.Epoch = chain.Epoch
	var behind []placement.TargetID
	var g errgroup.Group
	g.Go(func() error { return c.apply(ctx, t.cfg.Store, at.Chunk, r.Stamp) })
	g.Go(func() (err error) {
		behind, err = t.pass(ctx, chain, r, c.body)
		return err
	})
	if err := g.Wait(); err != nil {
		return err
	}
	for _, id := range behind {
		// If the copy here is damaged, the member's may be all that is left.
		if err := t.verify(ctx, t.cfg.Store, at.Chunk, nil); err != nil {
			return err
		}
		if err := t.repair(ctx, id, r, slices.Contains(chain.Serving, id)); err != nil {
			return err
		}
	}
	t.committed(chain, r)
	return nil
}

// pass sends a change on, and returns the members that could not apply it. The head sends it to the second member, and that to all others:
// while copies move, a chain may be longer than calls may be deep.
func (t *Target) pass(ctx context.Context, chain placement.Chain, r *wire.ReplicateRequest, body []byte) ([]placement.TargetID, error) {
	members := slices.Concat(chain.Serving, chain.Syncing)
	switch slices.Index(members, t.cfg.ID) {
	case 0:
		members = members[1:min(2, len(members))]
	case 1:
		members = members[2:]
	default:
		return nil, nil
	}
	behind := make([][]placement.TargetID, len(members))
	var g errgroup.Group
	for i, id := range members {
		g.Go(func() error {
			to := *r
			to.Target = id
			reply, err := t.send(ctx, &to, body)
			if err == nil {
				behind[i] = reply.Behind
			}
			return err
		})
	}
	err := g.Wait()
	return slices.Concat(behind...), err
}

func (t *Target) send(ctx context.Context, r *wire.ReplicateRequest, body []byte) (*wire.ReplicateReply, error) {
	addr := t.cfg.Cluster.Map().Addr(r.Target)
	reply, _, err := rpc.CallBulk(ctx, t.cfg.Peers, addr, wire.Replicate, r, [][]byte{body}, nil)
	// The client may repeat: whatever this change reached, the chunk stays unsure until all members agree. A redirection would tell
	// him that nothing was done.
	var s *wire.Status
	if errors.Is(err, rpc.ErrUnavailable) || errors.Is(err, rpc.ErrUnknown) || errors.As(err, &s) && s.Class == wire.Redirect {
		return nil, wire.Busy("target %d of the chunk's chain: %v", r.Target, err)
	}
	return reply, err
}

// Replicate applies what the member before this one sends, and passes it on.
func (t *Target) Replicate(ctx context.Context, r *wire.ReplicateRequest, body []byte) (*wire.ReplicateReply, error) {
	chain, err := t.chain(ctx, &r.Place)
	if err != nil {
		return nil, err
	}
	if slices.Index(chain.Serving, t.cfg.ID) == 0 || r.Epoch != chain.Epoch {
		return nil, moved(t.cfg.Cluster.Map().Epoch, "the chunk's chain has changed")
	}
	reply := &wire.ReplicateReply{}
	var g errgroup.Group
	if !r.Alone {
		g.Go(func() (err error) {
			reply.Behind, err = t.pass(ctx, chain, r, body)
			return err
		})
	}
	applied, err := t.follow(ctx, r, body)
	if err = errors.Join(err, g.Wait()); err != nil {
		return nil, err
	}
	if !applied {
		reply.Behind = append(reply.Behind, t.cfg.ID)
	}
	return reply, nil
}

// follow applies a change here unless this member holds another version than the change stands on, or a damaged copy.
func (t *Target) follow(ctx context.Context, r *wire.ReplicateRequest, body []byte) (applied bool, err error) {
	unlock, err := t.locks.exclusive(ctx, r.Chunk)
	if err != nil {
		return false, err
	}
	defer unlock()
	have, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return false, err
	}
	if (have.Version != r.Prev || !stands(have.Version)) && r.Prev != anyVersion {
		return false, nil
	}
	t.setUnsure(r.Chunk, r.Version)
	c, stamp := change{kind: r.Change, off: r.Off, n: r.Len, body: body}, r.Stamp
	if r.Version == partial {
		stamp.Past = have.Past.Becoming(r.Past)
	}
	err = c.apply(ctx, t.cfg.Store, r.Chunk, stamp)
	if errors.Is(err, chunkstore.ErrCorrupt) {
		t.damage.add(r.Chunk)
		return false, nil
	}
	return true, err
}
