package chunkserver

import (
	"errors"
	"math/bits"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// target is one storage directory of this node. Targets fail independently.
type target struct {
	*replication.Target // nil until the node has joined, or if the target did not open
	path                string
	instance            uint64 // random ID from the marker
	log                 *zap.Logger
	invalidateLocations func()                       // see [Storage.invalidateLocations]
	fault               atomic.Pointer[string]       // why the target is offline; set until restart
	hung                atomic.Bool                  // offline until the disk responds; see watchdog
	space               atomic.Pointer[extent.Space] // as of refreshSpace
	device              uint64                       // see wire.TargetUsage.Device
	sharers             atomic.Int64                 // targets of the cluster on the same file system; 0 if unknown
	flushed             atomic.Uint64                // see wire.TargetUsage.Flushed
	lastID              atomic.Uint32                // result of findID
	corrupt             bool                         // the disk is readable but the index is corrupt
	activated           placement.Epoch              // of the map with which this process began to serve it

	store    chunkstore.Store // nil if the target did not open
	cache    *cache.Store     // wrapped by store
	disk     *extent.Store    // wrapped by cache
	blobs    *blobcache.Cache // of attached sources, in the space that store does not need
	metrics  prometheus.Registerer
	scrubber scrubber

	// These are not shared among targets, so that a call that is stuck on one disk blocks no other.
	calls        rpc.CallSet
	fences       fenceTable
	lockedWrites lockedWrites
	emptying     rpc.KeyLocks[chunkmeta.ID] // see emptyIfOld
	shadows      *shadowTable

	lending        sync.RWMutex // read-locked while credit is granted; precedes creditMu
	creditMu       sync.Mutex   // guards credits; never held during I/O
	credits        creditTable
	refusedCredits prometheus.Counter
}

// findID returns the ID under which m lists this target of the given node. Each heartbeat asks, so it
// searches all targets only if the ID has changed.
func (t *target) findID(m *placement.Map, node placement.NodeID) (placement.TargetID, bool) {
	entry, ok := m.Target(placement.TargetID(t.lastID.Load()))
	if ok && entry.Node == node && entry.Instance == t.instance {
		return entry.ID, true
	}
	id, ok := cluster.FindTarget(m, node, t.instance)
	t.lastID.Store(uint32(id))
	return id, ok
}

// fail takes the target offline. The next heartbeat reports the fault to the leader.
func (t *target) fail(err error) {
	text := err.Error()
	if t.fault.CompareAndSwap(nil, &text) {
		t.invalidateLocations()
		t.log.Error("target failed; offline until the node restarts", zap.Error(err))
	}
}

// findFault returns why the target is offline, or "".
func (t *target) findFault() string {
	if text := t.fault.Load(); text != nil {
		return *text
	}
	if t.hung.Load() {
		return cluster.HungDisk
	}
	return ""
}

func (t *target) refreshSpace() {
	space := t.disk.Space()

	// The cache of attached data gives its space back on demand, so that counts as free.
	space.Spare += t.blobs.Bytes()
	t.space.Store(&space)
}

// checkMounted refreshes the free space, and fails the target if its disk was unmounted or replaced.
func (t *target) checkMounted(fsys vfs.FS) {
	t.refreshSpace()

	var m marker
	switch err := readJSON(fsys, markerFile(t.path), &m); {
	case errors.Is(err, syscall.EMFILE), errors.Is(err, syscall.ENFILE), errors.Is(err, syscall.ENOMEM):
		// A shortage in the process or the kernel says nothing about the disk. A failure lasts until the node
		// restarts, so one burst of connections would take all its data offline. The next round checks again.
	case err != nil:
		t.fail(err)
	case m.Instance != t.instance:
		t.fail(errChunksMissing)
	}
}

// chunkError converts a storage error to its wire status.
func chunkError(err error) error {
	switch {
	case errors.Is(err, chunkstore.ErrCorrupt):
		return wire.IOError("%v", err)
	case errors.Is(err, chunkstore.ErrFailed):
		return wire.Busy("%v", err)
	}
	return err
}

// changeError is chunkError for mutations. A local I/O error fails the target and is returned as
// transient, so that the client retries on the remaining replicas after failover.
func (t *target) changeError(err error) error {
	failed := errors.Is(err, chunkstore.ErrFailed) || errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EROFS)

	// A Status may be the failure of another member, and says nothing about our disk.
	if _, remote := errors.AsType[*wire.Status](err); remote || !failed {
		return chunkError(err)
	}
	t.fail(err)
	return wire.Busy("%v", err)
}

// failBeforeReply drops the response to a mutation that all replicas have applied.
var failBeforeReply = failpoint.New("chunk.change.before-reply")

// mutationReply builds the response to a client's mutation.
func (t *target) mutationReply(err error) (*wire.MutationReply, error) {
	if err == nil && failBeforeReply.Pass() != nil {
		return nil, wire.Busy("response dropped by failpoint")
	}
	if old, ok := errors.AsType[*replication.ExpiredRequestError](err); ok {
		return &wire.MutationReply{SeqFloor: old.Floor}, nil
	}
	return &wire.MutationReply{}, t.changeError(err)
}

func (t *target) usage(id placement.TargetID) wire.TargetUsage {
	u := wire.TargetUsage{Target: id, Flushed: t.flushed.Load(), Fault: t.findFault()}
	if t.store != nil {
		s := t.measureSpace()
		u.Bytes = s.Capacity
		u.Used = s.Used
		u.Chunks = s.Chunks
		u.Device = t.device
		disk := t.space.Load()
		u.Allocated = disk.Allocated
		u.Spare = disk.Spare
	}
	if t.Target != nil {
		p := t.Progress()
		u.SyncDone = p.Done
		u.SyncTotal = p.Total
		u.SyncLeft = int64(p.Left.Seconds())
	}
	return u
}

// describe returns the cluster map entry of an open target.
func (t *target) describe(domain string, weightPercent int) placement.Directory {
	bytes := t.store.Usage().Capacity
	return placement.Directory{
		Instance: t.instance, Path: t.path, Domain: domain, Weight: weight(bytes, weightPercent), Bytes: bytes,
	}
}

// weight returns a target's placement weight, rounded to four significant bits so that disks of
// similar size are equal.
func weight(bytes int64, percent int) uint32 {
	w := uint64(bytes>>20) * uint64(percent) / 100 >> 6 // in units of 64 MiB, to fit 32 bits
	if drop := bits.Len64(w) - 4; drop > 0 {
		w = (w + 1<<(drop-1)) >> drop << drop
	}
	return uint32(max(min(w, 1<<31), 1))
}
