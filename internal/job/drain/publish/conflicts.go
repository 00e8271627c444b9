package publish

import (
	"path"
	"slices"
	"strings"
	"sync"
)

// conflictList collects the conflicts of a transaction. Every file can be one, so no method scans the whole list to
// change it. The zero value is ready, and it is safe for concurrent use.
type conflictList struct {
	mu       sync.Mutex
	entries  []Conflict
	isListed map[Conflict]bool
	below    map[string][]int // by directory, the entries that have been saved in it, at any depth
}

// add ignores a conflict that is listed already, since a step that is repeated finds its conflict again.
func (l *conflictList) add(c Conflict) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.isListed == nil {
		l.isListed = map[Conflict]bool{}
		l.below = map[string][]int{}
	}
	if l.isListed[c] {
		return
	}

	for dir := path.Dir(c.SavedAs); dir != "."; dir = path.Dir(dir) {
		l.below[dir] = append(l.below[dir], len(l.entries))
	}
	l.isListed[c] = true
	l.entries = append(l.entries, c)
}

// moveDir updates the conflicts that have been saved below a directory, which now has a conflict name of its own.
func (l *conflictList) moveDir(from, to string) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, i := range l.below[from] {
		c := &l.entries[i]
		rest, isBelow := strings.CutPrefix(c.SavedAs, from+"/")
		if !isBelow { // it has left with another directory
			continue
		}

		delete(l.isListed, *c)
		c.SavedAs = to + "/" + rest
		l.isListed[*c] = true
	}
}

// list returns a copy of the conflicts, in the order in which they were found.
func (l *conflictList) list() []Conflict {
	l.mu.Lock()
	defer l.mu.Unlock()

	return slices.Clone(l.entries)
}
