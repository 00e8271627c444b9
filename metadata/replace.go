package metadata

import (
	"context"
	"errors"
	"fmt"
	"io"
	"syscall"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Replace installs next, a state loaded from a dump, as the cluster's metadata and returns once a
// quorum has it. It takes ownership of next and passes holders to [state.State.AdoptCluster]. It
// must be called on the leader. Unless force is set, it returns ENOTEMPTY if the cluster has files.
func (p *proposer) Replace(ctx context.Context, next *state.State, holders *state.Holders, force bool) error {
	if _, err := p.consensus.requireLeader(ctx); err != nil {
		return err
	}

	// Wait for the commands in flight and block new ones. Otherwise a file could be created after the check below,
	// or the cluster map change after next has adopted it, and the restore would undo that.
	p.replaceMu.Lock()
	defer p.replaceMu.Unlock()
	current := p.replica.fsm.current.Load()

	// An empty cluster has one inode, its root.
	if current.State.Inodes() > 1 && !force {
		return &wire.Status{Class: wire.Errno, Errno: syscall.ENOTEMPTY, Text: "the cluster already contains files"}
	}

	// The dump may hold state that nodes of an older release do not understand.
	if err := wire.RequireFeature(current.State.Map(), next.Map().FeatureVersion); err != nil {
		return err
	}

	// Restore fails while a configuration change is uncommitted, so wait for all entries so far.
	if err := p.consensus.awaitFuture(ctx, p.consensus.raft.Barrier(0)); err != nil {
		return fmt.Errorf("replace metadata: %w", p.consensus.translateRaftError(err))
	}

	// The files come from the dump, but the nodes and the cluster's identity remain.
	next.AdoptCluster(current.State, holders)
	loaded := &fsmState{State: next, clusterSettings: current.clusterSettings, now: current.now, forks: current.forks}

	// Raft installs the state as a snapshot, and needs its size in advance. It is encoded twice, first only to
	// count, so that no second copy of the namespace has to fit in memory.
	image := loaded.snapshot()
	size, err := image.WriteTo(io.Discard)
	if err != nil {
		return err
	}
	r, w := io.Pipe()
	wrote := make(chan struct{})
	go func() {
		defer close(wrote)
		_, err := image.WriteTo(w)
		_ = w.CloseWithError(err)
	}()
	err = p.consensus.raft.Restore(&raft.SnapshotMeta{Version: raft.SnapshotVersionMax, Size: size}, r, 0)
	_ = r.Close() // unblocks the writer if Restore has failed before it read everything
	<-wrote

	// Unlike above, the error is not passed to translateRaftError, which would hide its cause behind
	// ErrUnknownOutcome. If leadership was lost meanwhile, the dump may have been installed nonetheless.
	if errors.Is(err, raft.ErrNotLeader) {
		return p.consensus.notLeader()
	} else if err != nil {
		return fmt.Errorf("replace metadata: %w", err)
	}
	return nil
}
