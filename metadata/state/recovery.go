package state

import (
	"slices"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A state restored from a dump or by a forced quorum may be older than the chunks on the targets. Counters are advanced
// by these gaps so that values issued in the lost history are not reused. Each far exceeds what a cluster issues
// between a dump and its restore, and the inode counter still has room for 255 of them.
const (
	inoGap     = 1 << 40
	epochGap   = 1 << 20
	versionGap = 1 << 40
	targetGap  = 1 << 10
)

// isDeleted reports whether inode ino is known to be permanently deleted. It returns false for
// numbers issued before the last gap, because another dump may still contain them.
func (t *tables) isDeleted(ino posix.Ino) bool {
	// No record says where the gaps are. But a number from before one is at least inoGap below the counter, and a
	// cluster issues far fewer than half as many numbers in between.
	return t.inodes.get(ino) == nil && !t.mayBePendingCreate(ino) && t.nextIno-ino < inoGap/2
}

// Holders lists the targets on which chunks were found, by pool and placement group. The first
// target of each list is authoritative. A pool's length is a valid group count, or zero.
type Holders [placement.MaxReplicas][][]placement.TargetID

// MissingTargets returns the targets that may hold data of s, a state loaded from a dump, but are
// not online in the current cluster map. Targets are matched by instance ID.
func (s *State) MissingTargets(current *placement.Map) []placement.Target {
	if len(s.ReplicationFactors()) == 0 {
		return nil
	}
	dumped := s.Map()
	return slices.DeleteFunc(slices.Clone(dumped.Targets), func(t placement.Target) bool {
		isPresent := func(o placement.Target) bool { return o.Instance == t.Instance && o.State.Online() }
		return !dumped.UsesTarget(t.ID) || slices.ContainsFunc(current.Targets, isPresent)
	})
}

// HighWater holds the highest values that occur in the chunks on the targets.
type HighWater struct {
	Ino        posix.Ino
	Generation uint64
	Epoch      placement.Epoch
}

// RaiseCounters raises the counters of s, a state loaded from a dump, to at least the values in found. It must precede
// [State.AdoptCluster], which then adds the gaps. Those alone do not suffice if an earlier restore has taken place
// since the dump, because that has issued the values beyond the same gaps.
func (s *State) RaiseCounters(found HighWater) {
	t := writeLock(s)
	defer s.mu.Unlock()
	version, _ := command.ParseToken(found.Generation)
	t.version = max(t.version, version)
	t.nextIno = max(t.nextIno, found.Ino)
	cluster := *t.cluster
	cluster.Epoch = max(cluster.Epoch, found.Epoch)
	t.cluster = &cluster
}

// AdoptCluster prepares s, a state loaded from a dump, to replace current. It takes the nodes and
// targets from current and rebuilds each chain from the targets that hold its data. All sessions
// are ended, so the sizes of their open files will be reconciled from the chunks.
func (s *State) AdoptCluster(current *State, holders *Holders) {
	live := *readLock(current)
	cluster := *live.cluster
	revoked := live.revokedCerts.Items()
	current.mu.RUnlock()

	// The dump's clients are gone, or have moved on. The ordinary command ends their sessions, so that their files
	// are fenced as after any expiry.
	end := &command.SessionEnd{}
	for _, x := range s.Sessions() {
		end.Sessions = append(end.Sessions, x.ID)
	}
	s.Apply(live.index, &command.Entry{Cmd: end})

	t := writeLock(s)
	defer s.mu.Unlock()
	t.courtesy.Clear() // the dump does not show who has held these locks since

	// Generations are versions, and chunks remember in which they were written, even if that was after the dump.
	t.version = max(t.version, live.version) + versionGap
	for _, r := range revoked { // an old dump must not make a certificate valid again
		t.revokedCerts.Set(r)
	}

	// These belong to the running cluster and not to the files. Its targets are kept, so their counter is too.
	t.defaultLayout = live.defaultLayout
	t.nextTarget = live.nextTarget

	// The targets may hold chunks of files that were created after the dump. A new file with such a number would
	// inherit their data.
	t.nextIno = max(t.nextIno, live.nextIno) + inoGap

	// The chunks are where they were found, whatever either map says. Only the authoritative holder serves, because
	// the others may differ; they resync from it.
	old := t.cluster
	for i, found := range holders {
		// Pool i has i+1 replicas, which limits the goal. It may have more groups than were searched; each then
		// takes the holders of the group from which it was split. A group without chunks keeps its chain.
		cluster.SplitPool(i, len(found))
		cluster.Pools[i] = slices.Clone(cluster.Pools[i])
		for g := 0; g < len(cluster.Pools[i]) && len(found) > 0; g++ {
			if ids := found[placement.Slot(g).Group(len(found))]; len(ids) > 0 {
				cluster.Pools[i][g] = placement.Chain{Serving: ids[:1], Goal: ids[:min(len(ids), i+1)]}
			}
		}
	}

	// The manifest describes the chunks at the time of the dump, and only VerifyManifest needs it.
	t.manifest.Clear()
	t.unlisted.Clear()

	// A predecessor without chains makes publishMap give every chain the new epoch, which is above any that has
	// been issued. So the targets reject all requests from before the restore, and drop what they have cached about
	// files.
	t.cluster = &placement.Map{Epoch: max(old.Epoch, cluster.Epoch) + epochGap}
	cluster.LayoutEpoch = t.cluster.Epoch + 1

	// The holders may be too few or unevenly loaded, so the goals are planned again.
	plan := cluster.PlanRebalance(placement.PlanOptions{Effort: placement.Equalize, Empty: t.findEmptyPools()})
	_ = cluster.InstallPlan(&plan) // cannot be stale
	(&applier{State: s, tables: t}).publishMap(&cluster)
}

// FenceLostHistory prepares s for use after a forced quorum, when newer states may have been lost.
// It skips the IDs and versions that those states may have issued, and raises every chain's epoch
// so that targets reject chunk writes begun under them.
func (s *State) FenceLostHistory() {
	t := writeLock(s)
	defer s.mu.Unlock()
	t.nextIno += inoGap
	t.version += versionGap
	t.nextTarget += targetGap
	next := *t.cluster
	next.Epoch += epochGap
	next.LayoutEpoch = next.Epoch
	for i := range next.Pools {
		next.Pools[i] = slices.Clone(next.Pools[i])
		for g := range next.Pools[i] {
			next.Pools[i][g].Epoch = next.Epoch
		}
	}
	t.cluster = &next

	// The lost history may have released the files of a snapshot, and then overwritten or collected them.
	c := &applier{State: s, tables: t, Header: &command.Header{}}
	for _, x := range t.snapshots.Items() {
		c.breakSnapshot(x.id, "the metadata was recovered by a forced quorum")
	}

	// It may also have discarded what a fetch had written.
	c.abortFetches(func(fetch) bool { return true })
}
