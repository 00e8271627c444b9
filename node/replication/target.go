// Package replication implements chain replication of chunks (van Renesse and Schneider, 2004). As
// in CRAQ (Terrace and Freedman, 2009), any serving member handles reads of clean chunks.
//
// The problem is to keep replicas equal although a mutation can stop halfway down a chain, its messages can arrive
// late, and the head can be replaced at any time. The invariants are:
//
//   - Every serving member holds every acknowledged mutation, so any of them can take over.
//   - Replicas of a chunk with the same complete version have the same contents. Versions include the chain's epoch,
//     so two heads never assign the same one, and a member applies a mutation only to its base version.
//   - A chunk is dirty from a mutation until all members are known to have it. It is reconciled before it is read,
//     so that a failover does not take back what a reader has seen.
//   - A request's ID is stored with its data, so a retry is applied once, on whichever head it arrives.
//   - A request from before the chain's last change is rejected, and a replicated read needs the node's lease.
//   - A leaving member receives all mutations until its lease has ended, or it has a map in which it does not serve.
//
// Package node/chunkserver has one [Target] per storage directory, passes chunk RPCs to it and
// drives its background work. A Target calls its local [chunkstore.Store] and, over RPC, the other
// members of each chain. A write takes these steps:
//
//	target.go    Write checks that this target is the head
//	pipeline.go  replicateWrite locks the chunk (lock.go), or joins the writes that hold the lock
//	dedup.go     checkDuplicate acknowledges a retry without applying it again
//	chain.go     applyAndReplicate writes locally and forwards to the members' Replicate
//	refusal.go   confirmRefusal undoes a write for which a member has no room (headroom.go)
//	repair.go    repairReplica sends a full copy to any member with the wrong version
//	commit.go    commit marks the chunk clean and notifies the members
//
// Recovery is in reconcile.go (interrupted mutations), resync.go (new and returning members), leave.go (leaving
// members) and scrub.go (corruption). Resync (compare.go) and the removal of strays (strays.go) work from an index by
// placement group (catalog.go). DESIGN.md describes the protocol and its safety argument.
package replication

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// mapWaitTimeout is how long a request waits for this node to receive the sender's cluster map. It is a node's lease: a
// node that keeps lagging is denied a new one, and the sender should look elsewhere.
const mapWaitTimeout = timing.NodeLease

// Limits on the concurrent replicated writes and full chunk copies of a target. The first is enough to fill the store's
// ring. The second bounds the copy buffers at 256 MiB.
const (
	maxWrites = 256
	maxCopies = 64
)

// clusterMap is the part of the metadata service that a target needs.
type clusterMap interface {
	Map() *placement.Map
	WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error)
}

// Config holds the dependencies of a [Target].
type Config struct {
	ID      placement.TargetID
	Store   chunkstore.Store
	Disk    chunkstore.Store // Store without its cache, for scrub and repair
	Cluster clusterMap
	Peers   *rpc.Client
	// LookupFiles describes inodes, in the given order. The answers must be at least as recent as the
	// cluster map that Cluster had when the call began, and a missing inode is described as of the call.
	LookupFiles func(ctx context.Context, inos []posix.Ino) ([]File, error)
	// LayoutsFile is where the target saves the layouts of its files. Instance identifies the storage
	// directory, so that the file is ignored after a wipe.
	FS          vfs.FS
	LayoutsFile string
	Instance    uint64
	// HasLease reports whether the node's lease is valid. It must return false before the cluster
	// can fail over to other members.
	HasLease func() bool
	// Headroom returns the bytes that Store is sure to accept under [chunkstore.WithReserve].
	Headroom func() int64
	// OnDirty, if set, is called when a chunk becomes dirty, to invalidate the locations cached by
	// short-circuit readers. It must not block.
	OnDirty func(chunkmeta.ID)
	// Limit throttles resync traffic, in bytes per second.
	Limit      *rate.Limiter
	Log        *zap.Logger
	Registerer prometheus.Registerer
}

// Target serves the chunks of one storage directory. Redirects and retryable failures are returned
// as *wire.Status.
type Target struct {
	cfg      Config
	progress *progressTracker
	locks    chunkLocks
	corrupt  sync.Map // set of the chunkmeta.IDs that have failed verification and await repair

	changed           changeSet
	tracked           chunkstore.Store // cfg.Store, which adds to changed
	catalog           *catalog         // nil until first used
	catalogLock       *semaphore.Weighted
	settled           placement.Epoch // of the last map in which [Target.Resync] had no work
	swept             placement.Epoch // of the last complete [Target.RemoveStrays]
	recheck           atomic.Bool     // see [Target.RecheckFiles]
	compared, lookups prometheus.Counter

	pipelines pipelineTable
	appends   appendGroups
	changes   chunkSignals // of replicas, for pipelined writes that arrive out of order

	barrier  mutationBarrier
	skipped  atomic.Pointer[chunkmeta.History] // see [Target.Skip]; written under mu
	headroom headroomTable
	// Parked handlers are not limited by the RPC workers, so these limit their disk writes and copy
	// buffers.
	writes, copies *semaphore.Weighted
	pushes         *semaphore.Weighted // see [Target.DrainPushes]

	mu sync.Mutex
	// dirty maps chunks to a version that may not have reached all members.
	dirty map[chunkmeta.ID]uint64
	// prevDirty is a copy of dirty as of the last [Target.RequestReconcile].
	prevDirty map[chunkmeta.ID]uint64
	// notices holds the unsent commit notices, by member, and sending holds those that are in flight.
	notices, sending map[placement.TargetID]map[chunkmeta.ID]uint64
	// wake is signalled when notices has an entry.
	wake chan struct{}
	// inFlight is the set of client requests being processed.
	inFlight map[chunkmeta.RequestID]struct{}
	// tickets identifies the full copy that each chunk is receiving, if any.
	tickets map[chunkmeta.ID]uint64
	// removals holds the latest version at which a chunk of each slot was removed.
	removals map[slotID]uint64
}

// New returns a Target. The caller must run [Target.Run], or the other members cannot serve reads
// of newly written data.
func New(cfg Config) *Target {
	if cfg.OnDirty == nil {
		cfg.OnDirty = func(chunkmeta.ID) {}
	}

	// catalogLock is a semaphore, so that a wait for it can be canceled. wake has room for one signal, so that a
	// notice queued during a send is not missed. The catalog is built on first use, since it walks all chunks.
	t := &Target{
		cfg:      cfg,
		writes:   semaphore.NewWeighted(maxWrites),
		copies:   semaphore.NewWeighted(maxCopies),
		pushes:   semaphore.NewWeighted(allPushes),
		progress: newProgressTracker(cfg.Registerer),
		dirty:    map[chunkmeta.ID]uint64{},
		notices:  map[placement.TargetID]map[chunkmeta.ID]uint64{},
		wake:     make(chan struct{}, 1),
		tickets:  map[chunkmeta.ID]uint64{},
		removals: map[slotID]uint64{},
		inFlight: map[chunkmeta.RequestID]struct{}{},

		pipelines: pipelineTable{byChunk: map[chunkmeta.ID]*pipeline{}},
		changes:   chunkSignals{byChunk: map[chunkmeta.ID]chan struct{}{}},

		catalogLock: semaphore.NewWeighted(1),
		compared: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "benchfs_replica_compared_entries_total",
			Help: "Range digests and chunk versions exchanged with resyncing targets.",
		}),
		lookups: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "benchfs_replica_file_lookups_total",
			Help: "Files looked up in the metadata for resync, repair and the removal of strays.",
		}),
	}

	// Callers of Store bypass replication, but the catalog must still learn of their changes.
	t.tracked = trackedStore{cfg.Store, &t.changed}
	cfg.Registerer.MustRegister(t.compared, t.lookups)
	return t
}

// ID returns the target's ID.
func (t *Target) ID() placement.TargetID { return t.cfg.ID }

// Store returns the local store. Access to it bypasses replication.
func (t *Target) Store() chunkstore.Store { return t.tracked }

// AwaitMap returns this node's cluster map once its epoch is at least e. It returns a retryable
// error if that takes more than two seconds.
func (t *Target) AwaitMap(ctx context.Context, e placement.Epoch) (*placement.Map, error) {
	m := t.cfg.Cluster.Map()
	if e <= m.Epoch {
		return m, nil
	}
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}
	wait, cancel := context.WithTimeout(ctx, mapWaitTimeout)
	defer cancel()
	m, err := t.cfg.Cluster.WaitMap(wait, e-1)
	if err != nil {
		return nil, wire.Busy("cluster map epoch %d not yet received", e)
	}
	return m, nil
}

// lookupChain returns the chunk's chain. It implements fencing: a request whose epoch predates the
// chain's last change is redirected.
func (t *Target) lookupChain(ctx context.Context, p *wire.ChunkAddr) (placement.Chain, error) {
	m, err := t.AwaitMap(ctx, p.Epoch)
	if err != nil {
		return placement.Chain{}, err
	}
	chain, ok := m.Locate(p.Layout, p.Chunk.Ino, p.Chunk.Index)
	if !ok || p.Epoch < chain.Epoch || p.Target != t.cfg.ID {
		return placement.Chain{}, newRedirect(m.Epoch, "the chunk's chain has changed")
	}
	return chain, nil
}

// lookupAsHead is lookupChain for a request that only the head may serve.
func (t *Target) lookupAsHead(ctx context.Context, at *wire.ChunkAddr) (placement.Chain, error) {
	chain, err := t.lookupChain(ctx, at)
	if err != nil || slices.Index(chain.Serving, t.cfg.ID) == 0 {
		return chain, err
	}
	return chain, newRedirect(t.cfg.Cluster.Map().Epoch, "this target is not the head of the chunk's chain")
}

// recheckEpoch repeats the fencing of [Target.lookupChain] once the chunk is locked. While a request
// waited for the lock, this target may have changed its role and applied mutations of a later epoch.
func (t *Target) recheckEpoch(at *wire.ChunkAddr, e placement.Epoch) error {
	m := t.cfg.Cluster.Map()
	if chain, ok := m.Locate(at.Layout, at.Chunk.Ino, at.Chunk.Index); ok && chain.Epoch > e {
		return newRedirect(m.Epoch, "the chunk's chain has changed")
	}
	return nil
}

// CheckEpoch returns a redirect if the chunk's chain has changed since the request was sent.
func (t *Target) CheckEpoch(at *wire.ChunkAddr) error { return t.recheckEpoch(at, at.Epoch) }

func newRedirect(e placement.Epoch, text string) *wire.Status {
	return &wire.Status{Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: e, Text: text}
}

// ReadAt fills p with committed data from byte offset off of the chunk. It returns io.EOF if the
// chunk ends within the range. A corrupt chunk is queued for repair. See [Target.WithCommitted] for
// other errors.
func (t *Target) ReadAt(ctx context.Context, at *wire.ChunkAddr, p []byte, off int64) (int, error) {
	return t.ReadAlloc(ctx, at, func() ([]byte, error) { return p, nil }, off)
}

// ReadAlloc is [Target.ReadAt] with a buffer from alloc. It calls alloc only once the chunk is
// readable, so a read that waits for another member holds no memory.
func (t *Target) ReadAlloc(
	ctx context.Context, at *wire.ChunkAddr, alloc func() ([]byte, error), off int64,
) (n int, err error) {
	err = t.WithCommitted(ctx, at, func() error {
		p, err := alloc()
		if err != nil {
			return err
		}
		n, err = t.cfg.Store.ReadAt(ctx, at.Chunk, p, off)
		if errors.Is(err, chunkstore.ErrCorrupt) {
			t.corrupt.Store(at.Chunk, nil)
		}
		return err
	})
	return n, err
}

// WithCommitted calls fn while the local replica is safe to expose to readers. It returns a
// redirect if another member must serve the read, and a retryable error if the node's lease has
// expired.
func (t *Target) WithCommitted(ctx context.Context, at *wire.ChunkAddr, fn func() error) error {
	chain, err := t.lookupChain(ctx, at)
	if err != nil {
		return err
	}

	// A syncing member is in the chain, but may lack acknowledged data.
	position := slices.Index(chain.Serving, t.cfg.ID)
	if position < 0 {
		return newRedirect(t.cfg.Cluster.Map().Epoch, "this target does not serve the chunk")
	}
	if len(chain.Serving) == 1 && len(chain.Syncing) == 0 {
		// A chain with one member cannot fail over or have replicas that differ, so the read needs neither the
		// lease nor the lock. A syncing member rules this out, because it may have begun to serve in a map that we
		// lack.
		return fn()
	}

	// Without a lease we may have been failed over, and the others may have accepted writes that we lack.
	if !t.cfg.HasLease() {
		return wire.Busy("node lease expired: no contact with the metadata leader")
	}
	unlock, err := t.lockClean(ctx, at, chain, position == 0)
	if err != nil {
		return err
	}
	defer unlock()
	return fn()
}

// lockClean locks the chunk for reading once it is clean, and returns the unlock function. The head
// reconciles a dirty chunk; other members redirect the reader to the head.
func (t *Target) lockClean(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, head bool) (func(), error) {
	for {
		unlock, err := t.locks.lockShared(ctx, at.Chunk)
		if err != nil {
			return nil, err
		}
		clean, err := t.isClean(at, chain.Epoch)
		if clean {
			return unlock, nil
		}
		unlock()
		if err != nil {
			return nil, err
		}
		if !head {
			return nil, newRedirect(chain.Epoch, "chunk has an uncommitted write; read from the chain head")
		}
		err = t.reconcileIfDirty(ctx, at, chain)
		// A full member keeps its stale replica, but the head's remains readable; see [Target.applyEverywhere].
		if errors.Is(err, syscall.ENOSPC) {
			return t.lockUnderEpoch(ctx, at, chain.Epoch)
		}
		if err != nil {
			return nil, err
		}
	}
}

// lockUnderEpoch locks the chunk for reading, unless its chain of epoch e has been replaced. The lock's previous
// holder may then have applied a mutation that the new chain has rejected.
func (t *Target) lockUnderEpoch(ctx context.Context, at *wire.ChunkAddr, e placement.Epoch) (func(), error) {
	unlock, err := t.locks.lockShared(ctx, at.Chunk)
	if err != nil {
		return nil, err
	}
	if err := t.recheckEpoch(at, e); err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}

// reconcileIfDirty makes all members match the head's replica after an incomplete mutation.
func (t *Target) reconcileIfDirty(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain) error {
	endMutation := t.barrier.begin()
	defer endMutation()
	unlock, err := t.locks.lockExclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	return t.reconcileIfDirtyLocked(ctx, at, chain)
}

func (t *Target) reconcileIfDirtyLocked(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain) error {
	if clean, err := t.isClean(at, chain.Epoch); clean || err != nil {
		return err
	}

	// Replicate a no-op that only bumps the version. Members that are not at the previous version
	// receive a full copy.
	info, err := t.cfg.Store.Stat(ctx, at.Chunk)
	noop := mutation{kind: wire.ChangeTruncate, n: info.Length}
	if errors.Is(err, chunkstore.ErrNotFound) {
		noop.kind = wire.ChangeRemove
	} else if err != nil {
		return err
	}
	return t.applyAndReplicate(ctx, at, chain, info.Version, noop)
}

// Mutate applies a mutation as the head of the chunk's chain and returns when all members have
// applied it. A write stores body at off, a punch zeroes n bytes at off, and a truncate sets the
// length to n. body is not retained.
//
// Mutate is idempotent if reqID identifies a client. It returns an [ExpiredRequestError] if reqID
// is too old to check, and a redirect if this target is not the head.
func (t *Target) Mutate(
	ctx context.Context, at *wire.ChunkAddr, reqID chunkmeta.RequestID, kind wire.Change, off, n int64, body []byte,
) error {
	mut := mutation{request: reqID, kind: kind, off: off, n: n, body: body}
	mut.skippable = kind == wire.ChangePunch || kind == wire.ChangeTruncate && reqID.Client != 0
	return t.mutate(ctx, at, mut)
}

// Write is [Target.Mutate] for a client's write of body. The caller must have checked its token.
// synced is false, despite r.Sync, for a duplicate or if a member had to be repaired.
func (t *Target) Write(ctx context.Context, r *wire.WriteChunkRequest, body []byte) (synced bool, err error) {
	mut := mutation{
		request: r.RequestID, kind: wire.ChangeWrite, off: r.Off, extents: r.Extents, body: body, sync: r.Sync,
		token: r.Token, outOfOrder: r.OutOfOrder, skippable: r.Copied, onApplied: func() { synced = r.Sync },
		mtime: r.Mtime,
	}
	err = t.mutate(ctx, &r.ChunkAddr, mut)
	return synced && err == nil, err
}

func (t *Target) mutate(ctx context.Context, at *wire.ChunkAddr, mut mutation) error {
	// Register before reading the map. A resync can then wait for all mutations that do not know its new member.
	endMutation := t.barrier.begin()
	defer endMutation()
	chain, err := t.lookupAsHead(ctx, at)
	if err != nil {
		return err
	}

	// A retry can arrive while the first attempt is still running. Neither would find itself in the history, and
	// where they share the chunk lock, both would be applied. A mutation without a client has no ID, and is not
	// deduplicated.
	if reqID := mut.request; reqID.Client != 0 {
		if !t.beginRequest(reqID) {
			return wire.Busy("request is already in progress")
		}
		defer t.endRequest(reqID)
		mut.history = &chunkmeta.History{Requests: []chunkmeta.RequestID{reqID}}
		if mut.kind == wire.ChangeWrite {
			// If the writer dies before it reports, the file's size is recovered from this record.
			mut.history.Written = mut.describeWrite()
			mut.history.Generation = mut.token
		}
	}

	// The exclusive lock at the end is always correct. These cases are cheaper where they apply.
	switch {
	case len(chain.Serving) == 1 && len(chain.Syncing) == 0:
		return t.applyUnreplicated(ctx, at, chain, mut)
	case mut.isAppend():
		if handled, err := t.appendInGroup(ctx, at, chain, mut); handled {
			return err
		}
	// A syncing member often needs a repair, which a pipeline does not allow.
	case mut.kind == wire.ChangeWrite && len(chain.Syncing) == 0:
		return t.replicateWrite(ctx, at, chain, mut)
	}
	unlock, err := t.locks.lockExclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	return t.replicateLocked(ctx, at, chain, mut)
}

// replicateLocked applies a mutation on all members, unless it is a duplicate. The chunk must be locked.
func (t *Target) replicateLocked(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, mut mutation) error {
	err := t.replicateOnce(ctx, at, chain, &mut)
	if mut.isRefusable() && isRefusal(err) {
		return t.confirmRefusal(ctx, at, chain, &mut, err)
	}
	return err
}

func (t *Target) replicateOnce(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, mut *mutation) error {
	// The first write of a pipeline has checked the epoch and reconciled the chunk, which has been locked ever since.
	// For the following writes, the chunk is dirty only because of the writes in progress.
	if !mut.pipelined.isFollower() {
		if err := mut.ignoreFull(t.reconcileIfDirtyLocked(ctx, at, chain)); err != nil {
			return err
		}
	}

	// Reconciling comes first: our history may list a request that the other members have not received, and we
	// would acknowledge its retry with only one replica.
	prev, done, err := t.checkDuplicate(ctx, at.Chunk, mut.request, mut.skippable)
	if err != nil || done {
		return err
	}
	if err := t.placeAppend(ctx, at, mut); err != nil {
		return err
	}
	return mut.ignoreFull(t.applyAndReplicate(ctx, at, chain, prev, *mut))
}

// applyUnreplicated applies a mutation in a single-member chain. The version still increases, so that older replicas
// are recognized as stale.
func (t *Target) applyUnreplicated(ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, mut mutation) error {
	// The store isolates concurrent mutations, so they can share the lock. They cannot do without it: reconciling
	// and marking for repair read the chunk's length and then truncate to it, which would cut off a write in between.
	// Looking at the chain there would not help, since it can shrink to one member at any moment. An append depends
	// on the length too, and so locks exclusively.
	unlock, err := t.locks.acquire(ctx, at.Chunk, mut.isAppend())
	if err != nil {
		return err
	}
	defer unlock()

	// A member may have joined during the wait, and received a mutation that failed here. We would then give the
	// same version to different contents.
	if err := t.recheckEpoch(at, chain.Epoch); err != nil {
		return err
	}
	prev, done, err := t.checkDuplicate(ctx, at.Chunk, mut.request, mut.skippable)
	if err != nil || done {
		return err
	}
	if err := t.placeAppend(ctx, at, &mut); err != nil {
		return err
	}
	stamp := chunkmeta.Stamp{Version: nextVersion(prev, chain.Epoch) + mut.extraVersions(), History: mut.history}
	if err = t.applyLocally(ctx, &mut, at, stamp); err == nil && mut.onApplied != nil {
		mut.onApplied()
	}
	return err
}

// applyLocally applies mut to the local replica.
func (t *Target) applyLocally(ctx context.Context, mut *mutation, at *wire.ChunkAddr, stamp chunkmeta.Stamp) error {
	defer t.changed.add(at.Chunk, change{at.Layout, mut.copied})
	return mut.apply(ctx, t.cfg.Store, at.Chunk, stamp)
}

func (t *Target) storedVersion(ctx context.Context, id chunkmeta.ID) (uint64, error) {
	info, err := t.cfg.Store.Stat(ctx, id)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return 0, err
	}
	return info.Version, nil
}

// nextVersion returns the version after prev. It embeds the chain's epoch, so two heads never
// assign the same version.
func nextVersion(prev uint64, e placement.Epoch) uint64 { return max(prev+1, uint64(e)<<epochShift) }

// epochShift leaves the low bits of a version for counting the mutations within an epoch.
const epochShift = 32

// EpochOf returns the epoch of the chain that has assigned a chunk version.
func EpochOf(version uint64) placement.Epoch { return placement.Epoch(version >> epochShift) }

// latestVersion returns the stored version, or that of a later mutation that failed locally but may
// have reached other members.
func (t *Target) latestVersion(id chunkmeta.ID, stored uint64) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(stored, t.dirty[id])
}

// isClean reports whether all members of the chunk's chain of epoch e hold the local replica's version. It returns
// a redirect if that chain has been replaced. The chunk must be locked.
func (t *Target) isClean(at *wire.ChunkAddr, e placement.Epoch) (bool, error) {
	dirty := t.isDirty(at.Chunk)

	// A target that has left the chain forgets its dirty marks; see RequestReconcile. A request that was waiting for
	// the lock would then take a failed write for a committed one, and expose it or acknowledge its retry. The map
	// is read after the mark, so it is at least as new as the map under which the mark was dropped.
	if err := t.recheckEpoch(at, e); err != nil {
		return false, err
	}
	return !dirty, nil
}

func (t *Target) isDirty(id chunkmeta.ID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, ok := t.dirty[id]
	return ok
}

func (t *Target) markDirty(id chunkmeta.ID, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.dirty[id] = version
	t.cfg.OnDirty(id) // even if the mutation fails here, other members may apply it
}

// mutation is a write, punch, truncate or removal of a chunk.
type mutation struct {
	kind    wire.Change
	off, n  int64
	extents []chunkmeta.Extent // see [wire.WriteChunkRequest]
	body    []byte
	request chunkmeta.RequestID // zero unless it is a client's
	history *chunkmeta.History  // records request

	pipelined  *pipelinedWrite // set for a replicated write on the head
	token      uint64          // fencing token of a client's write
	mtime      posix.Time      // see [chunkmeta.Stamp]
	outOfOrder bool            // see [chunkmeta.Written]
	skippable  bool            // see [Target.Skip]
	sync       bool            // flush the store afterwards
	copied     bool            // a step of a full copy
	onPlaced   func(off int64) // set for an append; see [Target.Append]
	onApplied  func()          // if not nil, called if every member has applied this very mutation
}

// extraVersions returns the versions that m takes besides its own. Each extent of a scattered write
// has one, so that replicas that fail between two extents do not share a version with others.
func (m *mutation) extraVersions() uint64 { return uint64(max(len(m.extents), 1) - 1) }

// describeWrite returns what size recovery may conclude from m. Of a scattered write that is in order, only the end
// of the last extent matters. If it is out of order, recovery stops at the first hole, so the first extent
// suffices.
func (m *mutation) describeWrite() chunkmeta.Written {
	e := chunkmeta.Extent{Off: m.off, Len: int64(len(m.body))}
	if n := len(m.extents); n > 0 && m.outOfOrder {
		e = m.extents[0]
	} else if n > 0 {
		e = m.extents[n-1]
	}
	return chunkmeta.NewWritten(e.Off, e.Len, m.outOfOrder)
}

// write stores m's body. Only the last extent carries the request ID, so a retry repeats all of them.
func (m *mutation) write(ctx context.Context, s chunkstore.Store, id chunkmeta.ID, stamp chunkmeta.Stamp) error {
	stamp.Mtime = m.mtime
	body := m.body
	off := m.off

	// Each extent carries the generation. A concurrent request would otherwise take the earlier extents for data from
	// before an open with O_TRUNC, and discard them.
	var partialHistory *chunkmeta.History
	if len(m.extents) > 1 && stamp.History != nil && !m.copied {
		partialHistory = &chunkmeta.History{Generation: stamp.History.Generation}
	}
	for i, e := range m.extents {
		if e.Len < 0 || e.Len > int64(len(body)) {
			return syscall.EINVAL
		}
		off = e.Off
		if i == len(m.extents)-1 {
			break
		}
		partial := chunkmeta.AtVersion(stamp.Version - m.extraVersions() + uint64(i))
		partial.History = partialHistory
		if err := s.WriteAt(ctx, id, partial, body[:e.Len], off); err != nil {
			return err
		}
		body = body[e.Len:]
	}
	if err := s.WriteAt(ctx, id, stamp, body, off); err != nil || !m.sync {
		return err
	}
	return s.Sync(ctx)
}

// ignoreFull returns err, except that a truncation succeeds although a full member lacks some of the chunk's data.
// Every append that such a member refuses is followed by a truncation, and the file would be blocked for as long as
// that fails.
func (m *mutation) ignoreFull(err error) error {
	if m.kind == wire.ChangeTruncate && errors.Is(err, errMemberFull) {
		return nil
	}
	return err
}

func (m *mutation) apply(ctx context.Context, s chunkstore.Store, id chunkmeta.ID, stamp chunkmeta.Stamp) error {
	switch m.kind {
	case wire.ChangeWrite:
		return m.write(ctx, s, id, stamp)
	case wire.ChangePunch:
		return s.Punch(ctx, id, stamp, m.off, m.n)
	case wire.ChangeTruncate:
		return s.Truncate(ctx, id, stamp, m.n)
	default:
		return s.Remove(ctx, id)
	}
}
