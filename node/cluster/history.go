package cluster

import (
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/model/placement"
)

// maxDeltas is the number of changes of the map from which a node or client can catch up incrementally.
const maxDeltas = 32

// mapHistory links the cluster maps that this node has sent to others.
type mapHistory struct {
	mu     sync.Mutex
	latest *placement.Map
	deltas []placement.Delta // lead to latest
	whole  placement.Delta   // from the empty map; computed on demand
}

// since returns the deltas from epoch base to m or a later map. That is the whole map if base is not in
// the history or the deltas would be longer.
func (h *mapHistory) since(base placement.Epoch, m *placement.Map) []placement.Delta {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.latest == nil:
		h.latest = m
	case m.Epoch > h.latest.Epoch:
		kept := h.deltas[max(len(h.deltas)+1-maxDeltas, 0):]
		h.deltas = append(slices.Clip(kept), placement.Diff(h.latest, m))
		h.latest = m
		h.trim()
	}
	if base >= h.latest.Epoch {
		return nil
	}
	if i := slices.IndexFunc(h.deltas, func(d placement.Delta) bool { return d.Base == base }); i >= 0 {
		return h.deltas[i:]
	}
	if h.whole.Epoch != h.latest.Epoch {
		h.whole = placement.Diff(&placement.Map{}, h.latest)
	}
	return []placement.Delta{h.whole}
}

// trim drops old deltas until they are no longer than the last whole map that was needed.
func (h *mapHistory) trim() {
	size := 0
	for i, d := range slices.Backward(h.deltas) {
		size += d.Size()
		if size > h.whole.Size() && i < len(h.deltas)-1 {
			h.deltas = h.deltas[i+1:]
			return
		}
	}
}
