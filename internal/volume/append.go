package volume

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

// maxRecallDelay is how long a recall waits for the remaining parts of an append. It is well below the
// time after which the leader revokes the delegation.
const maxRecallDelay = 2 * time.Second

// splitAppend is an append whose remaining parts may still arrive.
type splitAppend struct {
	done     chan struct{} // closed when it ends
	recalled uint64        // ID of the grant to return when it ends
}

// appendRoomLocked returns how far past EOF the delegation must reach for an append of n bytes.
func (w *writer) appendRoomLocked(n int64) int64 {
	if w.split == nil {
		return n + w.appendRest
	}
	return n
}

// finishPart follows the append that has set appendRest.
func (w *writer) finishPart() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.appendRest == 0 {
		w.endSplitLocked()
	}
	w.appendRest = 0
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
		_ = wait.Within(context.Background(), split.done, maxRecallDelay)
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

// AppendWithFlags is like Append with the flags of [Handle.WriteWithFlags]. If FUSE may have split the call, rest bounds
// the bytes that follow p; the file then stays exclusive until a part without a rest. Calls for one file must not overlap.
func (h *Handle) AppendWithFlags(ctx context.Context, flag int, p []byte, rest int64) (int64, int, error) {
	w := h.binding.Load().w
	w.mu.Lock()
	w.appendRest = rest
	w.mu.Unlock()
	defer w.finishPart()
	return h.append(ctx, flag, p, rest == 0)
}

// A client keeps sharing a file's end until it has made minAlone appends, and contestTime has passed, without another
// one's. Only an exclusive delegation lets it buffer.
const (
	minAlone    = 16
	contestTime = time.Second
)

// mayShareLocked reports whether an append of n bytes should use an append-only delegation.
func (w *writer) mayShareLocked(n int64) bool {
	chunk, usable := int64(w.layout.ChunkBytes), w.grant.ID > w.returned
	switch {
	case n > min(chunk-w.eofLocked()%chunk, chunkio.MaxPiece), w.split != nil, usable && w.grant.Exclusive:
		return false
	case usable && w.grant.AppendOnly:
		return w.alone < minAlone || time.Since(w.contested) < contestTime
	}
	return true // the leader grants an exclusive one if the file has no other writer
}

// append writes p at the end of the file and returns its offset.
func (m *mutation) append(ctx context.Context, p []byte) (int64, error) {
	if !m.grant.AppendOnly {
		return m.eof, m.WriteAtEOF(ctx, p, m.eof)
	}
	off, err := m.AppendAtHead(ctx, p, m.eof)
	if err != nil {
		return 0, err
	}
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	if m.w.alone++; off != m.eof {
		m.w.contested, m.w.alone = time.Now(), 0
	}
	return off, nil
}
