package state

import (
	"cmp"
	"math"
	"math/bits"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// lockKey is the key of all lock indexes. since is 0 for a held lock.
type lockKey = courtesyLock

func newLockTable[T any](less func(a, b T) bool, key func(T) (lockKey, bool), more ...func(a, b lockKey) bool,
) indexedTree[T, lockKey] {
	t := indexedTree[T, lockKey]{BTreeG: newTree(less)}
	for _, order := range append([]func(a, b lockKey) bool{bySession: ownerLess, byRange: rangeLess}, more...) {
		t.indexes = append(t.indexes, secondaryIndex[T, lockKey]{newTree(order), key})
	}
	return t
}

func newHeldLockTable() indexedTree[lock, lockKey] {
	return newLockTable(lockLess, func(l lock) (lockKey, bool) { return lockKey{lock: l}, true })
}

func newCourtesyLockTable() indexedTree[courtesyLock, lockKey] {
	return newLockTable(courtesyLess, func(l courtesyLock) (lockKey, bool) { return l, true },
		func(a, b lockKey) bool { return a.since < b.since || a.since == b.since && ownerLess(a, b) })
}

func ownerLess(a, b lockKey) bool {
	if a.session != b.session {
		return a.session < b.session
	}
	return cmp.Or(cmp.Compare(a.Ino, b.Ino), compareOwners(&a.lock, &b.lock), compareBools(a.Flock, b.Flock),
		cmp.Compare(a.Start, b.Start)) < 0
}

func rangeLess(a, b lockKey) bool {
	return cmp.Or(cmp.Compare(a.Ino, b.Ino), compareBools(a.Flock, b.Flock), cmp.Compare(a.Type, b.Type),
		cmp.Compare(a.lengthClass(), b.lengthClass()),
		cmp.Compare(a.Start, b.Start), cmp.Compare(a.session, b.session), compareOwners(&a.lock, &b.lock)) < 0
}

// lengthClass is the least c for which l has at most 2^c bytes.
func (l *lock) lengthClass() int { return bits.Len64(uint64(l.End - l.Start)) }

const lengthClasses = 64

// scanCandidates visits a superset of the locks that conflict with want. A lock of at most 2^c bytes can
// overlap want only if it starts less than 2^c bytes before it, so each length class needs one short
// scan. If visit returns false, the rest of that scan, whose locks start no earlier, is skipped.
func scanCandidates[T any](t indexedTree[T, lockKey], want *lock, visit func(lock) bool) {
	for _, kind := range []uint8{command.ReadLock, command.WriteLock} {
		// Read locks do not conflict with each other, so a reader need not visit those of all the other ranks.
		if kind != command.WriteLock && want.Type != command.WriteLock {
			continue
		}
		for class := 0; class < lengthClasses; {
			start := max(max(want.Start, 0)-int64(uint64(1)<<class-1), 0)

			// The key's end only has to put it into this length class. An overflow is harmless, because lengthClass
			// subtracts the start again.
			end := start + int64(uint64(1)<<class>>1)
			from := lock{Ino: want.Ino, Flock: want.Flock, Type: kind, Start: start, End: end}
			next := lengthClasses
			t.indexes[byRange].Ascend(lockKey{lock: from}, func(l lockKey) bool {
				// As on Linux, flock(2) locks and record locks do not interact.
				if l.Ino != want.Ino || l.Flock != want.Flock || l.Type != kind {
					return false
				}

				// If the scan has run into a later class, those in between are empty and are skipped.
				next = max(l.lengthClass(), class+1)
				return l.lengthClass() == class && l.Start <= want.End && visit(l.lock)
			})
			class = next
		}
	}
}

// listConflicts returns the locks of t that conflict with want.
func listConflicts[T any](t indexedTree[T, lockKey], want *lock) (found []lock) {
	scanCandidates(t, want, func(l lock) bool {
		if l.conflicts(want) {
			found = append(found, l)
		}
		return true
	})
	return found
}

// findConflict returns the held lock with the lowest start that conflicts with want.
func (t *tables) findConflict(want *lock) (first lock, found bool) {
	scanCandidates(t.locks, want, func(l lock) bool {
		conflicts := l.conflicts(want)
		if conflicts && (!found || lockLess(l, first)) {
			first = l
			found = true
		}
		return !conflicts
	})
	return first, found
}

// listOwnLocks returns the locks of t that have the file and owner of o, and touch or overlap its range.
func listOwnLocks[T any](t indexedTree[T, lockKey], o lock) (found []lock) {
	from := lockKey{lock: o}
	from.Start = 0
	t.indexes[bySession].Ascend(from, func(l lockKey) bool {
		more := l.Ino == o.Ino && l.sameOwner(&o) && l.Start-1 <= o.End
		if more && l.End >= o.Start-1 {
			found = append(found, l.lock)
		}
		return more
	})
	return found
}

// wholeFile returns a lock of l's owner that covers every byte of ino.
func (l *lock) wholeFile(ino posix.Ino) lock {
	return lock{l.session, command.Lock{Ino: ino, Owner: l.Owner, Flock: l.Flock, End: math.MaxInt64}, l.delegation}
}
