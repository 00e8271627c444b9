package replication

import (
	"sync"

	"github.com/benchfs/benchfs/internal/model/placement"
)

const (
	// maxShares caps the number of heads among which a member's headroom is divided. More than that rarely
	// have their whole share in flight to one member, whose reserve is also larger than what it reports.
	maxShares = 16
	// minCharge is the least headroom that a write takes, since each needs room in the journal too.
	minCharge = 64 << 10
)

// headroomTable tracks the space that the other members have reserved. A head may apply a write before they have
// accepted it only within its share of that space. In the zero value, no member has any.
type headroomTable struct {
	mu      sync.Mutex
	members map[placement.TargetID]headroom
	// exhaustions counts the reports of no room, so that an older response cannot override one.
	exhaustions uint64
}

type headroom struct{ reported, taken int64 } // bytes

// reservation is a mutation's claim on the headroom of the members after the head.
type reservation struct {
	members     []placement.TargetID
	bytes       int64  // on each; 0 if one has too little, and may thus refuse the mutation
	exhaustions uint64 // of the table at that time
}

// reserve takes room for n bytes on all members or on none. The caller must release the result either way.
func (h *headroomTable) reserve(m *placement.Map, members []placement.TargetID, n int) reservation {
	bytes := int64(max(n, minCharge))
	shares := int64(min(max(len(m.Targets)-1, 1), maxShares))
	h.mu.Lock()
	defer h.mu.Unlock()
	r := reservation{members: members, exhaustions: h.exhaustions}
	for _, id := range members {
		entry, _ := m.Target(id)
		if room := h.members[id]; entry.NearFull || room.taken+bytes > room.reported/shares {
			return r
		}
	}
	for _, id := range members {
		room := h.members[id]
		room.taken += bytes
		h.members[id] = room
	}
	r.bytes = bytes
	return r
}

// release ends a reservation. reported is the least headroom among its members, or 0 after an error.
func (h *headroomTable) release(r reservation, reported int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.members == nil {
		h.members = map[placement.TargetID]headroom{}
	}
	for _, id := range r.members {
		room := h.members[id]
		room.taken -= r.bytes

		// Responses can arrive out of order. A lower value is always safe to take, but a higher one only if no
		// report of exhaustion has come in since this write began.
		if reported < room.reported || r.exhaustions == h.exhaustions {
			room.reported = reported
		}
		h.members[id] = room
	}
	if reported == 0 {
		h.exhaustions++
	}
}
