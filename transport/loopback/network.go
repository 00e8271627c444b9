// Package loopback is an in-process transport for tests. It injects delays, duplicates, partitions
// and connection resets, reproducibly from a seed.
package loopback

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// Config controls fault injection. The zero value injects no faults.
type Config struct {
	Seed               uint64
	MinDelay, MaxDelay time.Duration // uniform per-frame delay; order is preserved
	Drop               float64       // probability of dropping a frame and closing its connection

	// Stall is the probability that a frame is late. It holds up its connection, so that frames on
	// other connections overtake it.
	Stall float64
	// Duplicate is the probability that a dialer's frame arrives again, late and on a connection of
	// its own, like a request whose retry has overtaken it. Streams are not affected.
	Duplicate float64
	MaxLate   time.Duration // limits the uniform delay of stalled and duplicated frames
}

// Network connects any number of in-process nodes.
type Network struct {
	// mu guards all fields. A pipe takes it while holding its own mutex, so no pipe may be locked under it.
	mu        sync.Mutex
	cfg       Config
	rng       *rand.Rand
	cuts      map[direction]bool
	listeners map[string]*Listener
	conns     map[*conn]bool // open connections
	ports     int
	changed   chan struct{} // closed and replaced when partitions or backlogs change
}

// direction is a one-way link between two nodes.
type direction struct{ from, to string }

// New returns an empty network.
func New(cfg Config) *Network {
	return &Network{
		cfg: cfg, rng: rand.New(rand.NewPCG(cfg.Seed, 0)), cuts: map[direction]bool{},
		listeners: map[string]*Listener{}, conns: map[*conn]bool{}, changed: make(chan struct{}),
	}
}

// Node returns the transport of the named node. It can listen on any unused address. Port 0 selects
// a free port.
func (n *Network) Node(name string) *Transport { return &Transport{net: n, name: name} }

// Configure changes the faults applied to subsequent frames. cfg.Seed is ignored.
func (n *Network) Configure(cfg Config) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cfg = cfg
}

// Cut creates a one-way partition: traffic from one node to the other is delayed until Heal.
// Neither side is notified.
func (n *Network) Cut(from, to string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cuts[direction{from, to}] = true
	n.notifyWaiters()
}

// Isolate partitions a node from all others in both directions.
func (n *Network) Isolate(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cuts[direction{from: name}] = true
	n.cuts[direction{to: name}] = true
	n.notifyWaiters()
}

// Heal removes all partitions and delivers the delayed traffic.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	n.notifyWaiters()
}

// Kill simulates a process crash by closing all of a node's listeners and connections.
func (n *Network) Kill(name string) {
	n.mu.Lock()

	// Work on copies, because each Close takes mu.
	listeners := maps.Clone(n.listeners)
	conns := maps.Clone(n.conns)
	n.mu.Unlock()
	for _, l := range listeners {
		if l.node == name {
			l.Close()
		}
	}
	for e := range conns {
		if e.out.dir.from == name {
			e.Close()
		}
	}
}

// notifyWaiters wakes the goroutines waiting for a network change. n.mu must be held.
func (n *Network) notifyWaiters() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// partitioned reports whether d is blocked. The channel is closed when that may have changed.
func (n *Network) partitioned(d direction) (bool, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.partitionedLocked(d), n.changed
}

// partitionedLocked reports whether d is blocked. n.mu must be held.
func (n *Network) partitionedLocked(d direction) bool {
	return d.from != d.to && (n.cuts[d] || n.cuts[direction{from: d.from}] || n.cuts[direction{to: d.to}])
}

// pickFault randomly chooses a frame's delay and whether to drop it.
func (n *Network) pickFault() (delay time.Duration, lost bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cfg.Drop > 0 && n.rng.Float64() < n.cfg.Drop {
		return 0, true
	}
	delay = n.cfg.MinDelay
	if n.cfg.MaxDelay > delay {
		delay += time.Duration(n.rng.Int64N(int64(n.cfg.MaxDelay - delay)))
	}
	if late, ok := n.pickLateness(n.cfg.Stall); ok {
		delay += late
	}
	return delay, false
}

// pickLateness returns a random delay with probability p. n.mu must be held.
func (n *Network) pickLateness(p float64) (time.Duration, bool) {
	if p == 0 || n.rng.Float64() >= p {
		return 0, false
	}
	return time.Duration(n.rng.Int64N(int64(n.cfg.MaxLate) + 1)), true
}

// duplicateLinger is how long the connection of a duplicate stays open after it is due. A server
// would cancel the request if the connection closed at once.
const duplicateLinger = time.Second

// maybeDuplicate applies [Config.Duplicate] to a frame sent on e.
func (n *Network) maybeDuplicate(e *conn, k packet) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.listeners[e.addr]
	if !e.dialed || l == nil || !n.conns[e] {
		return
	}
	late, ok := n.pickLateness(n.cfg.Duplicate)
	if !ok {
		return
	}

	// Fill the pipe directly: put would take mu again, and no other goroutine knows the pipe yet.
	local, remote := n.newConnPair(e.out.dir.from, l.node, e.addr)
	k.due = time.Now().Add(late)
	k.head = slices.Clone(k.head)
	local.out.queue = []packet{k}
	local.out.bytes = len(k.head) + len(k.body)
	l.frames.conns = append(l.frames.conns, remote)
	n.notifyWaiters()
	time.AfterFunc(late+duplicateLinger, func() { local.Close() })
}
