package chunkmeta

import (
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// RequestID identifies a client's mutation, which makes retries idempotent. Number is taken from
// the client's clock in nanoseconds and never decreases, so the numbers of different clients are
// roughly ordered. Clock skew affects performance but not correctness.
type RequestID struct {
	Client        uint64 // 0 for internal mutations, which are not deduplicated
	Number        uint64
	OldestPending uint64 // the client will not retry requests with lower numbers
	AppendedAt    int64  // in a History: the chunk offset that the head has chosen for an append
}

// Code implements [codec.Message].
func (id *RequestID) Code(c *codec.Coder) {
	codec.Uint(c, &id.Client)
	codec.Uint(c, &id.Number)
	delta := id.Number - id.OldestPending // encodes as a short varint
	codec.Uint(c, &delta)
	codec.Int(c, &id.AppendedAt)
	if c.Decoding() { // encoding must not write: it may run concurrently
		id.OldestPending = id.Number - delta
	}
}

// Stamp is the metadata that a mutation stores atomically with its data.
type Stamp struct {
	Version uint64
	History *History   // merged into the chunk's history (see [History.Merge]); may be nil
	Mtime   posix.Time // the chunk's new mtime, or 0 for the store's current time
}

// Code implements [codec.Message].
func (s *Stamp) Code(c *codec.Coder) {
	codec.Uint(c, &s.Version)
	codec.Int(c, &s.Mtime)
	hasHistory := s.History != nil
	c.Bool(&hasHistory)
	if !hasHistory {
		return
	}
	if c.Decoding() {
		s.History = &History{}
	}
	s.History.Code(c)
}

// AtVersion returns a Stamp that sets the version and records no client request.
func AtVersion(version uint64) Stamp { return Stamp{Version: version} }

// maxHistory limits the request IDs stored per chunk. For each client, only the latest request and those that may still
// be retried are needed. Each ID costs memory, and if more requests than this overtake a retry, its outcome is unknown.
const maxHistory = 256

// History records the client requests recently applied to a chunk, to detect duplicates, and the
// extent of all client writes, for size recovery. It is immutable. A nil History is valid and means
// that no request has been applied.
type History struct {
	Requests []RequestID // in the order applied
	Floor    uint64      // requests numbered up to Floor may have been evicted
	Written  Written

	// Generation is the file's highest generation at any client write, or 0. It tells the data that a file has got
	// after it was emptied from the data that it had before.
	Generation uint64

	replace bool // Merge replaces the existing history instead of adding to it
}

// Code implements [codec.Message]. A replacement is marked by a leading zero RequestID.
func (h *History) Code(c *codec.Coder) {
	codec.Uint(c, &h.Floor)
	h.Written.Code(c)
	codec.Uint(c, &h.Generation)
	if !c.Decoding() && h.replace {
		marked := slices.Concat([]RequestID{{}}, h.Requests)
		codec.Messages(c, &marked)
		return
	}
	codec.Messages(c, &h.Requests)
	if c.Decoding() {
		h.replace = len(h.Requests) > 0 && h.Requests[0] == (RequestID{})
		if h.replace {
			h.Requests = h.Requests[1:]
		}
	}
	if len(h.Requests) > maxHistory {
		c.Fail("request history too long: %d entries", len(h.Requests))
	}
}

// RequestState is the result of looking up a request in a [History].
type RequestState uint8

// Request states.
const (
	NotApplied RequestState = iota // never applied
	Applied                        // already applied
	Expired                        // too old for the history; may or may not have been applied
)

// Lookup returns the state of a request.
func (h *History) Lookup(id RequestID) RequestState {
	if h == nil || id.Client == 0 {
		return NotApplied
	}
	state := NotApplied
	if id.Number <= h.Floor {
		state = Expired
	}
	for _, old := range h.Requests {
		switch {
		case old.Client != id.Client:
		case old.Number == id.Number:
			return Applied
		// The client has said that it will not retry this request, so Merge may have dropped its ID. This is a
		// delayed duplicate.
		case id.Number < old.OldestPending:
			state = Expired
		}
	}
	return state
}

// FindAppend returns the chunk offset at which the append with the given ID was applied.
func (h *History) FindAppend(id RequestID) (off int64, found bool) {
	for i := 0; h != nil && i < len(h.Requests); i++ {
		if old := &h.Requests[i]; old.Client == id.Client && old.Number == id.Number {
			return old.AppendedAt, true
		}
	}
	return 0, false
}

// AsReplacement returns a copy of h that, in a [Stamp], replaces the chunk's history instead of
// being added to it.
func (h *History) AsReplacement() *History {
	if h == nil {
		return &History{replace: true}
	}
	return &History{Requests: h.Requests, Floor: h.Floor, Written: h.Written, Generation: h.Generation, replace: true}
}

// Intersect returns the history for a replica with history h while it is being overwritten by a
// replica with history other. A request applied to only one of the two may or may not be reflected
// in the data, so it becomes [Expired].
func (h *History) Intersect(other *History) *History {
	h = h.AsReplacement()
	other = other.AsReplacement()
	both := &History{Floor: max(h.Floor, other.Floor), Written: h.Written, Generation: h.Generation, replace: true}
	for _, id := range h.Requests {
		if other.covers(id) {
			both.Requests = append(both.Requests, id)
		} else {
			both.Floor = max(both.Floor, id.Number)
		}
	}
	for _, id := range other.Requests {
		if !h.covers(id) {
			both.Floor = max(both.Floor, id.Number)
		}
	}
	return both
}

// Merge returns h extended by the requests in next, or only those if next is a replacement. The
// oldest entries are evicted when the history is full.
func (h *History) Merge(next *History) *History {
	switch {
	case next != nil && next.replace:
		return &History{Requests: next.Requests, Floor: next.Floor, Written: next.Written, Generation: next.Generation}
	case h == nil:
		return next
	case next == nil:
		return h
	}
	all := &History{Floor: max(h.Floor, next.Floor), Requests: make([]RequestID, 0, len(h.Requests)+len(next.Requests))}
	all.Written = h.Written.Merge(next.Written)

	// A restore of an old dump takes a file back to an earlier generation. If a write then lowered the chunk's, its
	// data would pass for data from before O_TRUNC once a newer dump is restored, and be discarded.
	all.Generation = max(next.Generation, h.Generation)
	for _, id := range h.Requests {
		if !next.covers(id) {
			all.Requests = append(all.Requests, id)
		}
	}
	all.Requests = append(all.Requests, next.Requests...)

	// The floor keeps the retry of an evicted request from being taken for a new one, and applied twice.
	for len(all.Requests) > maxHistory {
		all.Floor = max(all.Floor, all.Requests[0].Number)
		all.Requests = all.Requests[1:]
	}
	return all
}

// Truncate returns the history of a chunk that is now length bytes long.
func (h *History) Truncate(length int64) *History {
	if h == nil || !h.Written.exceeds(length) {
		return h
	}
	return &History{Requests: h.Requests, Floor: h.Floor, Written: h.Written.truncate(length), Generation: h.Generation}
}

// covers reports whether h contains the request or shows that it will not be retried.
func (h *History) covers(id RequestID) bool {
	return slices.ContainsFunc(h.Requests, func(n RequestID) bool {
		return n.Client == id.Client && (id.Number < n.OldestPending || id.Number == n.Number)
	})
}

// PruneBefore returns h without the requests numbered below start, to save memory on idle chunks.
func (h *History) PruneBefore(start uint64) *History {
	if h == nil || !slices.ContainsFunc(h.Requests, func(id RequestID) bool { return id.Number < start }) {
		return h
	}
	recent := &History{Floor: h.Floor, Written: h.Written, Generation: h.Generation}
	for _, id := range h.Requests {
		if id.Number < start {
			recent.Floor = max(recent.Floor, id.Number)
		} else {
			recent.Requests = append(recent.Requests, id)
		}
	}
	return recent
}
