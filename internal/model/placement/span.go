package placement

import (
	"iter"
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Span is the byte range [Off, End) of a file. It limits an operation on the file to the chains
// that store that range.
type Span struct {
	Ino      posix.Ino
	Layout   Layout
	Off, End int64
}

// Chains yields each placement group that s touches, once, with its chain. The numbers are those of m.
func (m *Map) Chains(s Span) iter.Seq2[int, *Chain] {
	return func(yield func(int, *Chain) bool) {
		if s.Off >= s.End || !s.Layout.Valid() || len(m.Pools[s.Layout.Replicas-1]) == 0 {
			return
		}
		pool := m.Pools[s.Layout.Replicas-1]
		chunk := uint64(s.Layout.ChunkBytes)
		for g := range s.Layout.Groups(s.Ino, uint64(s.Off)/chunk, uint64(s.End-1)/chunk, len(pool)) {
			if !yield(g, &pool[g]) {
				return
			}
		}
	}
}

// Available reports whether every chain of s has an online replica.
func (m *Map) Available(s Span) bool {
	for _, c := range m.Chains(s) {
		if m.OnlineReplicas(c) == 0 {
			return false
		}
	}
	return true
}

// ChangedSince reports whether a chain of s has changed after epoch e.
func (m *Map) ChangedSince(s Span, e Epoch) bool {
	for _, c := range m.Chains(s) {
		if c.Epoch > e {
			return true
		}
	}
	return false
}

// LostSince returns the groups of s that may have lost unsynced data after epoch e.
func (m *Map) LostSince(s Span, e Epoch) (lost GroupSet) {
	for g, c := range m.Chains(s) {
		if c.LossEpoch > e {
			lost.Add(g, m.CountGroups(s.Layout.Replicas))
		}
	}
	return lost
}

// Heads returns the heads of the chains of s, each with the groups of s that it heads.
func (m *Map) Heads(s Span) map[TargetID]GroupSet {
	heads := map[TargetID]GroupSet{}
	for g, c := range m.Chains(s) {
		if len(c.Serving) > 0 {
			set := heads[c.Serving[0]]
			set.Add(g, m.CountGroups(s.Layout.Replicas))
			heads[c.Serving[0]] = set
		}
	}
	return heads
}

// Members returns the serving and syncing members of the chains of s, sorted.
func (m *Map) Members(s Span) (ids []TargetID) {
	for _, c := range m.Chains(s) {
		ids = append(append(ids, c.Serving...), c.Syncing...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}
