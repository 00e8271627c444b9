package volume

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// FUSE splits a write(2) into requests of 256 pages and does not mark the last one. After a request
// of about that size, a mount therefore defers recalls until a shorter append arrives.
const (
	minSplitBytes  = 1<<20 - 16<<10  // allows for partial pages in unaligned buffers
	splitHeadroom  = 64 << 20        // a delegation cannot be extended while it is being recalled
	maxRecallDelay = 2 * time.Second // well below the time after which the leader revokes it
)

// splitAppend is an append whose remaining parts may still arrive.
type splitAppend struct {
	done     chan struct{}
	recalled uint64 // ID of the grant to return when it ends
}

// appendRoomLocked returns how far past EOF the delegation must reach for an append of n bytes.
func (w *writer) appendRoomLocked(n int64) int64 {
	if w.split == nil && w.mayContinue(n) {
		return n + splitHeadroom
	}
	return n
}

func (w *writer) mayContinue(n int64) bool { return n >= minSplitBytes && w.s.v.usage.mount.Load() }

// trackSplitLocked records the start of an append of n bytes.
func (w *writer) trackSplitLocked(n int64) {
	if !w.mayContinue(n) {
		w.endSplitLocked()
	} else if w.split == nil {
		w.split = &splitAppend{done: make(chan struct{})}
	}
}

func (w *writer) endSplitLocked() {
	if w.split != nil {
		w.returned = max(w.returned, w.split.recalled)
		close(w.split.done)
		w.split = nil
	}
}

// stopMutations keeps new mutations from using the grants up to id. If patient is set, it first
// lets a split append finish.
func (w *writer) stopMutations(id uint64, patient bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	split := w.split
	if split != nil && patient {
		split.recalled = max(split.recalled, id)
		w.mu.Unlock()
		select {
		case <-split.done:
		case <-time.After(maxRecallDelay):
		}
		w.mu.Lock()
	}
	if w.returned = max(w.returned, id); w.split == split {
		w.endSplitLocked()
	}
}

// EndAppend declares that no write(2) to ino is in progress, so that recalls need not be deferred.
func (v *Volume) EndAppend(ino posix.Ino) {
	if s := v.session.current.Load(); s != nil {
		if w, _ := s.writers.find(ino, 0); w != nil {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.endSplitLocked()
		}
	}
}

// OnAppend sets the function that receives the new size of a file when another mount has appended
// to it. It must be called before [Volume.EnableLeases].
func (v *Volume) OnAppend(fn func(ino posix.Ino, size int64)) { v.leases.onAppend = fn }

// announceTimeout bounds an announcement, on which only other mounts' file offsets depend.
const announceTimeout = 5 * time.Second

// AppendAndAnnounce is like Append with the flags of [Handle.WriteWithFlags]. It also announces the
// new size to other mounts that have the file open for writing.
func (h *Handle) AppendAndAnnounce(ctx context.Context, flag int, p []byte) (off int64, n int, err error) {
	off, n, err = h.append(ctx, flag, p)
	if b := h.binding.Load(); err == nil && n > 0 && b.w.mayHavePeers.Swap(false) {
		ctx, cancel := context.WithTimeout(ctx, announceTimeout)
		defer cancel()
		req := &wire.AnnounceSizeRequest{Session: b.s.id, Ino: h.attr.Ino, Size: off + int64(n)}
		if r, err := CallLeader(ctx, h.v, wire.AnnounceSize, req); err == nil && r.HasPeers {
			b.w.mayHavePeers.Store(true)
		}
	}
	return off, n, err
}
