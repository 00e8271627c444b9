package metadata

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// replica is a node's copy of the state, and the fatal error after which that can no longer be trusted.
type replica struct {
	log             *zap.Logger
	fsm             *fsm
	joinedClusterID atomic.Value // string; cluster ID to use until the state has one

	fault   atomic.Pointer[error] // the first fatal error
	failed  chan struct{}         // closed when fault is set
	stopped chan struct{}         // closed after Raft has shut down
}

func newReplica(cfg Config) *replica {
	r := &replica{log: cfg.Log, fsm: newFSM(&diskTables{}), failed: make(chan struct{}), stopped: make(chan struct{})}
	r.SetClusterID(cfg.ClusterID)
	r.fsm.onFail = r.fail
	if cfg.OnEpoch != nil {
		r.fsm.onEpoch = cfg.OnEpoch
	}
	if cfg.OnApply != nil {
		r.fsm.onCommand = cfg.OnApply
	}
	return r
}

// ClusterID returns the ID of this node's cluster, or "" if it is not yet known.
func (r *replica) ClusterID() string {
	if id := r.fsm.current.Load().Cluster; id != "" {
		return id
	}
	id, _ := r.joinedClusterID.Load().(string)
	return id
}

// SetClusterID records the cluster that a node without metadata has joined.
func (r *replica) SetClusterID(id string) { r.joinedClusterID.Store(id) }

// Position returns how far the local replica has come.
func (r *replica) Position() (p wire.Position) {
	p.Version, p.Epoch = r.fsm.current.Load().State.Position()
	return p
}

// Forks returns the forced quorums in the history of the local replica. The result must not be modified.
func (r *replica) Forks() []wire.Fork { return r.fsm.current.Load().forks }

// readState calls fn with the state. If the replica or its namespace on disk fails, it returns a
// transient error, so that clients turn to another member.
func (r *replica) readState(fn func(*state.State) error) (err error) {
	if err := r.checkHealthy(); err != nil {
		return err
	}
	st := r.fsm.current.Load().State
	if !st.OnDisk() {
		return fn(st)
	}
	var unreadable error
	func() {
		defer kv.Recover(&unreadable)
		err = fn(st)
	}()

	// Even if fn could read everything, a command may have hit a read error meanwhile and stopped halfway, and fn may
	// have seen that state. The store fails before the command releases the state's lock, the replica only later.
	replicaErr := r.Err()
	storeErr := r.fsm.tables.store.Err()
	if fault := cmp.Or(unreadable, replicaErr, storeErr); fault != nil {
		return wire.Busy("metadata service failed: %v", fault)
	}
	return err
}

// Map returns this node's latest cluster map. It is never nil, but is empty until the first node
// has joined. The map is shared and must not be modified.
func (r *replica) Map() *placement.Map { return r.fsm.clusterMap.Load() }

// WaitMap blocks until the cluster map's epoch exceeds after, and returns that map. It returns an
// error if ctx ends or the service stops first.
func (r *replica) WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error) {
	for {
		changed := r.fsm.mapChanged.next()
		if m := r.Map(); m.Epoch > after {
			return m, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-r.stopped:
			return nil, errClosed
		}
	}
}

// fail records a fatal error, which stops the service. It does not block, so Raft's goroutines may
// call it.
func (r *replica) fail(err error) {
	if !r.fault.CompareAndSwap(nil, &err) {
		return
	}
	close(r.failed)
	r.log.Error("metadata service failed; stopping it on this node", zap.Error(err))
}

// Err returns the fatal error that stopped the service, such as a failed write or sync or an entry
// that could not be applied. It returns nil while the service is healthy.
func (r *replica) Err() error {
	if err := r.fault.Load(); err != nil {
		return *err
	}
	return nil
}

// Wait blocks until the service fails and returns the cause. It returns nil if ctx ends first.
func (r *replica) Wait(ctx context.Context) error {
	select {
	case <-r.failed:
		return fmt.Errorf("metadata service failed: %w", r.Err())
	case <-ctx.Done():
		return nil
	}
}

// checkHealthy returns a transient error if the service has failed, since its state can no longer
// be trusted.
func (r *replica) checkHealthy() error {
	if err := r.Err(); err != nil {
		return wire.Busy("metadata service failed: %v", err)
	}
	return nil
}

func (r *replica) requestRestart(reason string) error {
	err := fmt.Errorf("%s: %w", reason, ErrRestart)
	r.fail(err)
	return err
}
