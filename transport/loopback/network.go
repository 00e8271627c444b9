// Package loopback is an in-process transport for tests. It injects delays, partitions and
// connection resets, reproducibly from a seed.
package loopback

import (
	"math/rand/v2"
	"sync"
	"time"
)

// Config controls fault injection. The zero value injects no faults.
type Config struct {
	Seed               uint64
	MinDelay, MaxDelay time.Duration // uniform per-frame delay; order is preserved
	Drop               float64       // probability of dropping a frame and closing its connection
}

// Network connects any number of in-process nodes.
type Network struct {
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
	var conns []*conn
	for e := range n.conns {
		if e.out.dir.from == name {
			conns = append(conns, e)
		}
	}
	var listeners []*Listener
	for _, l := range n.listeners {
		if l.node == name {
			listeners = append(listeners, l)
		}
	}
	n.mu.Unlock()
	for _, l := range listeners {
		l.Close()
	}
	for _, e := range conns {
		e.Close()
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
	if delay = n.cfg.MinDelay; n.cfg.MaxDelay > delay {
		delay += time.Duration(n.rng.Int64N(int64(n.cfg.MaxDelay - delay)))
	}
	return delay, false
}
