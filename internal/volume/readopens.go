package volume

import (
	"maps"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/posix"
)

// holds counts the handles for reading that a session has on each inode, and collects what the leader does not know of
// them yet. The leader keeps a set, not a count: it learns of an inode's first handle with the lookup that opens it, and of
// the last one's end with the next renewal of the lease.
type holds struct {
	mu     sync.Mutex
	count  map[posix.Ino]int
	opened map[posix.Ino]struct{} // to be told
	closed map[posix.Ino]struct{} // to be told
	calls  uint64                 // renewals with closed inodes, counted when they begin and when they end
}

func newHolds() holds {
	return holds{count: map[posix.Ino]int{}, opened: map[posix.Ino]struct{}{}, closed: map[posix.Ino]struct{}{}}
}

// begin is called before a lookup that opens an inode; its result goes to add.
func (h *holds) begin() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.calls
}

// add counts a handle that a lookup has opened. When the leader may have heard meanwhile that the inode's former handle is
// gone, and taken that for the new one, it is told again.
func (h *holds) add(ino posix.Ino, begun uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]++
	delete(h.closed, ino)
	if begun%2 == 1 || begun != h.calls {
		h.opened[ino] = struct{}{}
	}
}

// drop counts a handle less.
func (h *holds) drop(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.count[ino]--; h.count[ino] > 0 {
		return
	}
	delete(h.count, ino)
	delete(h.opened, ino)
	h.closed[ino] = struct{}{}
}

// pending reports whether there is something to tell.
func (h *holds) pending() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.opened)+len(h.closed) > 0
}

// repeat makes the next call tell everything that is open.
func (h *holds) repeat() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for ino := range h.count {
		h.opened[ino] = struct{}{}
	}
}

// take returns what the next call has to tell; told must follow.
func (h *holds) take() (opened, closed []posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls++
	opened, closed = slices.Collect(maps.Keys(h.opened)), slices.Collect(maps.Keys(h.closed))
	clear(h.opened)
	clear(h.closed)
	return opened, closed
}

// told ends what take began. What did not reach the leader, and still holds, is told again.
func (h *holds) told(opened, closed []posix.Ino, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls++
	if ok {
		return
	}
	for _, ino := range opened {
		if h.count[ino] > 0 {
			h.opened[ino] = struct{}{}
		}
	}
	for _, ino := range closed {
		if h.count[ino] == 0 {
			h.closed[ino] = struct{}{}
		}
	}
}
