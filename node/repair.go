package node

import (
	"context"
	"errors"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// repairEvery is how often a node looks for chains that need it.
const repairEvery = 500 * time.Millisecond

// repair brings those up to date that are catching up in this target's chains, and removes chunks whose chains have moved
// away.
func (n *Node) repair(ctx context.Context, t *directory) error {
	var swept, known placement.Epoch
	for next := time.Now(); ; {
		wait, cancel := context.WithDeadline(ctx, next)
		m, err := n.meta.WaitMap(wait, known)
		cancel()
		if err == nil && time.Since(next) < repairEvery { // a new map may have others take their turn
			known = m.Epoch
			n.sync(ctx, t)
			continue
		}
		if ctx.Err() != nil || err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return nil // the node stops
		}
		next = time.Now().Add(repairEvery)
		t.check(n.host.FS)
		n.heal(ctx, t)
		if err := t.Doubt(ctx, n.layoutOf); err != nil && ctx.Err() == nil {
			n.log.Debug("copies may differ yet", zap.Error(err))
		}
		synced := n.sync(ctx, t)
		if m := n.meta.Map(); synced && m.Epoch != swept {
			removed, err := t.Sweep(ctx, n.layoutOf, n.deleted)
			if err == nil {
				swept = m.Epoch
			}
			if removed > 0 {
				n.log.Info("chunks removed whose chains have moved or whose files are gone", zap.Int("chunks", removed), zap.Error(err))
			}
		}
	}
}

// sync brings those up to date that are catching up now, and reports whether there were none.
func (n *Node) sync(ctx context.Context, t *directory) bool {
	done, err := t.Sync(ctx, n.layoutOf)
	if err != nil && ctx.Err() == nil {
		n.log.Info("chains not synced yet", zap.Error(err))
	}
	for i := range done {
		n.log.Info("target has caught up", zap.Uint32("target", uint32(done[i].Target)), zap.Int("chains", len(done[i].Chains)))
		n.tell(ctx, &done[i])
	}
	return len(done) == 0 && err == nil
}

// heal has damaged chunks replaced by what other members hold.
func (n *Node) heal(ctx context.Context, t *directory) {
	again, err := t.Heal(ctx, n.layoutOf)
	if err != nil && ctx.Err() == nil {
		n.log.Warn("damaged chunks not replaced yet", zap.Error(err))
	}
	if len(again) > 0 {
		n.log.Warn("damaged chunks are copied anew", zap.Int("chains", len(again)))
		n.tell(ctx, &command.Synced{Target: t.ID(), Chains: again, Again: true})
	}
}

// tell reports to the leader who is in sync. What is lost on the way is found again.
func (n *Node) tell(ctx context.Context, s *command.Synced) {
	_, leader := n.meta.Leader()
	if _, err := rpc.Call(ctx, n.rpc, leader, wire.Synced, s); err != nil {
		n.log.Debug("state of chains not reported", zap.Error(err))
	}
}

// layoutOf is a [replica.Layouts] that says what this node knows.
func (n *Node) layoutOf(ino posix.Ino) (l placement.Layout, known bool) {
	known, err := look(context.Background(), n, func(s *state.State) bool {
		f, errno := s.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)
		l = f.Layout
		return errno == 0 || !s.Unborn(ino)
	})
	return l, known && err == nil
}

func (n *Node) deleted(ino posix.Ino) bool {
	gone, err := look(context.Background(), n, func(s *state.State) bool { return s.Deleted(ino) })
	return gone && err == nil
}
