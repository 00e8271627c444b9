package volume

import (
	"maps"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/posix"
)

// readOpens counts a session's read-only handles per inode and queues updates for the leader. The
// leader keeps a set rather than counts: the opening lookup adds an inode, and the session renewal
// after the last close removes it.
type readOpens struct {
	mu         sync.Mutex
	count      map[posix.Ino]int
	opened     map[posix.Ino]struct{} // opens not yet reported
	closed     map[posix.Ino]struct{} // last closes not yet reported
	renewalSeq uint64                 // incremented when a renewal starts and ends, so odd during one
}

func newReadOpens() readOpens {
	return readOpens{count: map[posix.Ino]int{}, opened: map[posix.Ino]struct{}{}, closed: map[posix.Ino]struct{}{}}
}

// beginOpen must be called before a lookup that opens an inode. Pass its result to add.
func (h *readOpens) beginOpen() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.renewalSeq
}

// add records a handle opened by a lookup. A renewal that overlapped the lookup may have carried an
// earlier close of the same inode and undone the open, so in that case the open is reported again.
func (h *readOpens) add(ino posix.Ino, start uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]++
	delete(h.closed, ino)
	if start%2 == 1 || start != h.renewalSeq {
		h.opened[ino] = struct{}{}
	}
}

// remove records that a handle was closed.
func (h *readOpens) remove(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.count[ino]--; h.count[ino] > 0 {
		return
	}
	delete(h.count, ino)
	delete(h.opened, ino)
	h.closed[ino] = struct{}{}
}

// pending reports whether there are updates to send.
func (h *readOpens) pending() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.opened)+len(h.closed) > 0
}

// resendAll makes the next renewal report every open inode.
func (h *readOpens) resendAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for ino := range h.count {
		h.opened[ino] = struct{}{}
	}
}

// beginRenewal returns the updates to send. It must be paired with endRenewal.
func (h *readOpens) beginRenewal() (opened, closed []posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++
	opened, closed = slices.Collect(maps.Keys(h.opened)), slices.Collect(maps.Keys(h.closed))
	clear(h.opened)
	clear(h.closed)
	return opened, closed
}

// endRenewal completes a renewal. If it failed, the updates that still apply are queued again.
func (h *readOpens) endRenewal(opened, closed []posix.Ino, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++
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
