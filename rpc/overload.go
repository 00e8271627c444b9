package rpc

import (
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/benchfs/benchfs/transport"
)

const (
	// toleratedStalls is how many peers may stall without counting as overload. So many frozen nodes are an ordinary
	// fault, and their return should be noticed at once.
	toleratedStalls = 2
	// maxOverloadDelay is how late a client may notice that an overload has ended.
	maxOverloadDelay = 6 * dialTimeout
	// stallMemory outlasts the longest delay and the dial that follows it.
	stallMemory = maxOverloadDelay + 2*dialTimeout
)

// overloadDetector spaces out the dials of a client whose peers are too slow to complete their handshakes.
//
// A handshake that times out has cost both sides CPU time, and has achieved nothing. If each node of a cluster kept one
// under way to each of its peers, these alone would keep the cluster overloaded. So the delay grows with the number of
// such peers, and a client has only a few futile handshakes under way. The zero value is ready for use.
type overloadDetector struct {
	mu      sync.Mutex
	stalled map[string]time.Time // by address, when the latest dial has stalled
}

// recordDial takes the result of a dial, and returns the least delay before the next dial to that address. The
// delay is in proportion to the time that the dial took, so a server that refuses promptly is soon asked again.
func (d *overloadDetector) recordDial(now time.Time, addr string, took time.Duration, err error) time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()

	// A dial to a host that is dead or cut off costs nothing, and a delay would prolong the outage.
	if !errors.Is(err, transport.ErrSlowHandshake) && !errors.Is(err, transport.ErrBusy) {
		delete(d.stalled, addr)
		return 0
	}

	if d.stalled == nil {
		d.stalled = map[string]time.Time{}
	}
	maps.DeleteFunc(d.stalled, func(_ string, at time.Time) bool { return now.Sub(at) > stallMemory })
	d.stalled[addr] = now
	excess := max(len(d.stalled)-toleratedStalls, 0)
	return min(time.Duration(excess)*took, maxOverloadDelay)
}
