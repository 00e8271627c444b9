package state

import (
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// hasExactIndexes reports whether rebuilding the indexes of t would leave them unchanged.
func hasExactIndexes[T any, K comparable](t indexedTree[T, K]) bool {
	rebuilt := t.Copy()
	rebuilt.rebuildIndexes()
	return slices.EqualFunc(t.indexes, rebuilt.indexes, func(a, b secondaryIndex[T, K]) bool {
		return slices.Equal(a.Items(), b.Items())
	})
}

// The lock indexes find what a scan of all locks finds.
func TestLockIndexes(t *testing.T) {
	offset := rapid.OneOf(rapid.Int64Range(0, 40), rapid.Int64Range(0, math.MaxInt64),
		rapid.Int64Range(math.MaxInt64-2, math.MaxInt64))
	anyLock := rapid.Custom(func(t *rapid.T) lock {
		a, b := offset.Draw(t, "a"), offset.Draw(t, "b")
		return lock{rapid.Uint64Range(1, 3).Draw(t, "session"), command.Lock{
			Ino: posix.Ino(rapid.IntRange(2, 3).Draw(t, "ino")), Flock: rapid.Bool().Draw(t, "flock"),
			Owner: rapid.Uint64Range(0, 1).Draw(t, "owner"),
			Type:  rapid.Uint8Range(command.ReadLock, command.WriteLock).Draw(t, "type"), Start: min(a, b),
			End: max(a, b),
		}, rapid.Bool().Draw(t, "delegation")}
	})
	rapid.Check(t, func(t *rapid.T) {
		s := New(testLayout)
		for _, want := range rapid.SliceOfN(anyLock, 30, 60).Draw(t, "locks") {
			conflicts := slices.DeleteFunc(s.data().locks.Items(), func(l lock) bool {
				return l.Ino != want.Ino || !l.conflicts(&want)
			})
			got := listConflicts(s.data().locks, &want)
			if len(got) != len(conflicts) || slices.ContainsFunc(conflicts, func(l lock) bool {
				return !slices.Contains(got, l)
			}) {
				t.Fatalf("conflicts of %v = %v, want %v", want, got, conflicts)
			}
			if first, found := s.data().findConflict(&want); found != (len(got) > 0) || found && first != conflicts[0] {
				t.Fatalf("first conflict of %v = %v, want the first of %v", want, first, conflicts)
			}
			own := slices.DeleteFunc(s.data().locks.Items(), func(l lock) bool {
				return l.Ino != want.Ino || !l.sameOwner(&want) || l.Start-1 > want.End || l.End < want.Start-1
			})
			if got := listOwnLocks(s.data().locks, want); !slices.Equal(got, own) {
				t.Fatalf("own locks around %v = %v, want %v", want, got, own)
			}
			s.data().locks.Set(want)
		}
	})
}

// A lock request does not examine the compatible locks of other sessions.
func TestLockRequestExaminesFewLocks(t *testing.T) {
	s := New(testLayout)
	for i := range int64(1000) {
		s.data().locks.Set(lock{
			session: uint64(i + 1),
			Ino:     2, Type: command.ReadLock, Start: 1 << 40, End: math.MaxInt64,
		})
		s.data().locks.Set(lock{
			session: uint64(i + 1),
			Ino:     2, Type: command.WriteLock, Start: i * 100, End: i*100 + 99,
		})
	}
	for _, want := range []command.Lock{
		{Type: command.ReadLock, Start: 1 << 40, End: math.MaxInt64},
		{Type: command.WriteLock, Start: 50_000, End: 50_099},
	} {
		examined := 0
		want.Ino = 2
		scanCandidates(s.data().locks, &lock{session: 1, Lock: want}, func(lock) bool {
			examined++
			return true
		})
		if examined > 3 {
			t.Errorf("%+v examines %d locks", want, examined)
		}
	}
}
