package locks

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// kernelTimeout limits the wait for the I/O that may hold back a release in the kernel. With much less, a busy host
// would report a closed file as locked. With more, a nonblocking request would hang with the reads of a dead node.
const kernelTimeout = 5 * time.Second

// Barrier returns once [Table.Release] has been called for each file of ino whose last close has returned. Unless
// mayAwaitIO is set, it skips the files whose release waits for reads or writes.
type Barrier func(ctx context.Context, ino posix.Ino, mayAwaitIO bool) error

// SetBarrier must precede the first call of [Table.CloseDescriptor].
func (t *Table) SetBarrier(b Barrier) { t.barrier = b }

// CloseDescriptor releases the record locks of a process that closes a descriptor of h.
func (t *Table) CloseDescriptor(ctx context.Context, h File, owner uint64) error {
	err := t.Set(ctx, h, ownerID{id: owner}.unlockAll(h.Ino()))

	// The kernel does not say whether this was the last descriptor. Even if it was, a mapping can keep the file open
	// for any length of time, so the mark does not expire.
	t.forOwners(h.Ino(), func(_ ownerID, o *lockOwner) {
		if o.handle == h {
			o.mayBeClosed = true
		}
	})
	return err
}

// Release starts to release the locks of the owners that last locked through h.
func (t *Table) Release(h File) {
	t.forOwners(h.Ino(), func(id ownerID, o *lockOwner) {
		if o.handle == h {
			t.submitLocked(h, id.unlockAll(h.Ino()))
		}
	})
}

// awaitReleases returns once the locks on ino that the programs have given up before the call are released.
// mayAwaitIO is passed to the [Barrier].
func (t *Table) awaitReleases(ctx context.Context, ino posix.Ino, mayAwaitIO bool) error {
	var inDoubt []*lockOwner
	t.forOwners(ino, func(_ ownerID, o *lockOwner) {
		if o.mayBeClosed {
			inDoubt = append(inDoubt, o)
		}
	})
	if len(inDoubt) > 0 {
		t.awaitKernel(ctx, ino, inDoubt, mayAwaitIO)
	}

	// An unlock that has been submitted is sure to complete, so it is awaited even if the leader is slow.
	var unlocks []*lockRequest
	t.forOwners(ino, func(_ ownerID, o *lockOwner) {
		if o.isUnlocking() {
			unlocks = append(unlocks, o.last)
		}
	})
	for _, r := range unlocks {
		if err := t.await(ctx, r); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// awaitKernel waits until the kernel has reported which of the owners' files are closed. If that fails, their locks
// remain, which is safe.
func (t *Table) awaitKernel(ctx context.Context, ino posix.Ino, owners []*lockOwner, mayAwaitIO bool) {
	ctx, cancel := context.WithTimeout(ctx, kernelTimeout)
	defer cancel()

	// While the kernel's queue stays full, the barrier cannot prove that no release is left in it. That no longer
	// matters once all of them have arrived.
	go func() {
		defer cancel()
		for _, o := range owners {
			select {
			case <-o.gone:
			case <-ctx.Done():
			}
		}
	}()

	if err := t.barrier(ctx, ino, mayAwaitIO); err != nil && ctx.Err() != context.Canceled {
		t.env.Cluster.Log.Warn("cannot tell whether a locked file has been closed; treating its lock as held",
			zap.Uint64("ino", uint64(ino)), zap.Error(err))
	}
}
