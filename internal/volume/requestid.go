package volume

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
)

// tickets numbers the changes of chunks that this client asks for.
type tickets struct {
	client uint64

	mu    sync.Mutex
	last  uint64
	ahead uint64   // nanoseconds that other clients' clocks are ahead of this one's, as far as it matters
	open  []uint64 // numbers whose changes are under way, ascending
}

func newTickets() *tickets { return &tickets{client: rand.Uint64() | 1} }

// take returns the ticket for a new change, with a number greater than newer. The caller gives it back when nobody waits for the
// change any more. The number behind it is the caller's too.
func (t *tickets) take(newer uint64) chunkstore.Ticket {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := uint64(time.Now().UnixNano())
	if newer > now+t.ahead {
		t.ahead = newer - now
	}
	t.last = max(t.last+2, now+t.ahead+1)
	t.open = append(t.open, t.last)
	return chunkstore.Ticket{Client: t.client, Number: t.last, Done: t.open[0]}
}

func (t *tickets) giveBack(used chunkstore.Ticket) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i, ok := slices.BinarySearch(t.open, used.Number); ok {
		t.open = slices.Delete(t.open, i, i+1)
	}
}
