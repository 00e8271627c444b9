package volume

import (
	"maps"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// readOpens counts a session's read-only handles per inode and queues updates for the leader. The
// leader keeps a set rather than counts: the opening lookup adds an inode, and the session renewal
// after the last close removes it. Opens are numbered, so that a close cannot undo a later open.
type readOpens struct {
	mu         sync.Mutex
	count      map[posix.Ino]int      // open handles
	opened     map[posix.Ino]struct{} // opens not yet reported
	reporting  []posix.Ino            // opens that the renewal in progress reports
	closed     map[posix.Ino]uint64   // last closes not yet reported, with lastSeq at the time
	lastSeq    uint64                 // last number given to an open or a renewal
	opening    []uint64               // sequence numbers of the opens in flight, ascending
	renewalSeq uint64                 // incremented when a renewal starts and ends, so odd during one
}

func newReadOpens() readOpens {
	return readOpens{count: map[posix.Ino]int{}, opened: map[posix.Ino]struct{}{}, closed: map[posix.Ino]uint64{}}
}

// readOpen identifies an open in flight.
type readOpen struct{ seq, renewalSeq uint64 }

// beginOpen must be called before a lookup that opens an inode, and endOpen after it and add.
func (h *readOpens) beginOpen() readOpen {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastSeq++
	h.opening = append(h.opening, h.lastSeq)
	return readOpen{h.lastSeq, h.renewalSeq}
}

func (h *readOpens) endOpen(open readOpen) {
	h.mu.Lock()
	defer h.mu.Unlock()
	i, _ := slices.BinarySearch(h.opening, open.seq)
	h.opening = slices.Delete(h.opening, i, i+1)
}

// add records a handle opened by a lookup. A renewal that overlapped the lookup may have reached a
// new leader, so in that case the open is reported again.
func (h *readOpens) add(ino posix.Ino, open readOpen) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]++
	delete(h.closed, ino)
	if open.renewalSeq%2 == 1 || open.renewalSeq != h.renewalSeq {
		h.opened[ino] = struct{}{}
	}
}

// addLocal records a handle that was opened without an RPC. The next renewal reports it.
func (h *readOpens) addLocal(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.count[ino]++; h.count[ino] == 1 {
		h.opened[ino] = struct{}{}
	}
	delete(h.closed, ino)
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
	h.closed[ino] = h.lastSeq
}

// has reports whether ino has a handle.
func (h *readOpens) has(ino posix.Ino) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.count[ino] > 0
}

// hasUnreported reports whether the leader may not know that ino is open, or any inode if that is 0.
func (h *readOpens) hasUnreported(ino posix.Ino) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ino == 0 {
		return len(h.opened)+len(h.reporting) > 0
	}
	_, found := h.opened[ino]
	return found || h.count[ino] > 0 && slices.Contains(h.reporting, ino)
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

// beginRenewal returns the updates to send, which account for all opens numbered below seq. It must
// be paired with endRenewal.
func (h *readOpens) beginRenewal() (opened, closed []posix.Ino, seq uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++
	h.lastSeq++
	if seq = h.lastSeq; len(h.opening) > 0 {
		seq = h.opening[0]
	}
	for ino, at := range h.closed {
		if at < seq {
			closed = append(closed, ino)
			delete(h.closed, ino)
		}
	}
	opened = slices.Collect(maps.Keys(h.opened))
	clear(h.opened)
	h.reporting = opened
	return opened, closed, seq
}

// endRenewal completes a renewal. If it failed, the updates that still apply are queued again.
func (h *readOpens) endRenewal(opened, closed []posix.Ino, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++
	if h.reporting = nil; ok {
		return
	}
	for _, ino := range opened {
		if h.count[ino] > 0 {
			h.opened[ino] = struct{}{}
		}
	}
	for _, ino := range closed {
		if h.count[ino] == 0 {
			h.closed[ino] = h.lastSeq
		}
	}
}
