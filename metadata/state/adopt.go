package state

import (
	"slices"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// A dump is older than what it replaces. Chunks may have outlived it that carry numbers given since then, so these are left out.
const (
	inoGap    = 1 << 40
	epochGap  = 1 << 20
	changeGap = 1 << 40
	targetGap = 1 << 10
)

// Deleted reports whether an inode has existed and is gone for good. Of numbers from before the last gap that is not known: another dump may have them.
func (s *State) Deleted(ino posix.Ino) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.inodes.get(ino) == nil && !s.unborn(ino) && s.nextIno-ino < inoGap/2
}

// Holders has the targets on which chunks were found, by pool and placement group. The first one's copies are the ones to go on with.
type Holders [placement.MaxReplicas][placement.Groups][]placement.TargetID

// Absent returns the targets on which s, which comes from a dump, may have data, and whose directories do not answer in the cluster of now.
func (s *State) Absent(now *placement.Map) []placement.Target {
	if len(s.Replicas()) == 0 {
		return nil
	}
	then := s.Map()
	return slices.DeleteFunc(slices.Clone(then.Targets), func(t placement.Target) bool {
		return !then.Uses(t.ID) || slices.ContainsFunc(now.Targets, func(o placement.Target) bool { return o.Instance == t.Instance && o.State.Answers() })
	})
}

// Adopt makes s, which comes from a dump, the metadata of the cluster whose state is now. The nodes are those of now, and the chains
// begin with the targets that have the data. All sessions end: what they were writing is settled by the chunks.
func (s *State) Adopt(now *State, held *Holders) {
	now.mu.RLock()
	was, cluster := now.tables, *now.cluster
	now.mu.RUnlock()

	absent := s.Absent(&cluster)
	end := &command.SessionEnd{}
	for _, x := range s.Sessions() {
		end.Sessions = append(end.Sessions, x.ID)
	}
	s.Apply(was.index, &command.Entry{Cmd: end})

	s.mu.Lock()
	defer s.mu.Unlock()
	s.change = max(s.change, was.change)
	s.def, s.nextTarget = was.def, was.nextTarget
	s.nextIno = max(s.nextIno, was.nextIno) + inoGap
	old := s.cluster
	for i := range cluster.Pools {
		cluster.Pools[i] = slices.Clone(cluster.Pools[i])
		for g := range cluster.Pools[i] {
			c := &cluster.Pools[i][g]
			if ids := held[i][g]; len(ids) > 0 {
				*c = placement.Chain{Serving: ids[:1], Goal: ids[:min(len(ids), i+1)]}
			}
			if len(old.Pools[i]) > g {
				c.Lost = old.Pools[i][g].Lost
				here := func(id placement.TargetID) bool {
					return !slices.ContainsFunc(absent, func(t placement.Target) bool { return t.ID == id })
				}
				if !slices.ContainsFunc(old.Pools[i][g].Serving, here) { // what others have may be a part
					c.Lost = s.nextIno - 1
				}
			}
		}
	}
	s.cluster = &placement.Map{Epoch: max(old.Epoch, cluster.Epoch) + epochGap}
	cluster.Plan()
	(&change{State: s}).publish(&cluster)
}

// Outlive makes s go on where newer states of the same cluster are lost. What these may have numbered is left out, and changes of
// chunks that were begun under them are refused.
func (s *State) Outlive() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nextIno += inoGap
	s.change += changeGap
	s.nextTarget += targetGap
	next := *s.cluster
	next.Epoch += epochGap
	for i := range next.Pools {
		next.Pools[i] = slices.Clone(next.Pools[i])
		for g := range next.Pools[i] {
			next.Pools[i][g].Epoch = next.Epoch
		}
	}
	s.cluster = &next
}
