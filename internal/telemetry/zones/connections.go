package zones

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
)

// events is how many of the last events are remembered.
const events = 4096

// Connections are those that a node has accepted, and what became of the last ones.
type Connections struct {
	log *zap.Logger // may be nil

	mu    sync.Mutex
	last  uint64 // event
	ids   atomic.Uint64
	open  map[uint64]*Connection
	ring  []Event // the oldest at next
	next  int
	watch map[chan Event]struct{}
}

// Connection is open.
type Connection struct {
	set     *Set
	id      uint64
	route   string
	peer    string
	who     atomic.Pointer[string] // of the certificate, if it has one
	since   time.Time
	in, out atomic.Uint64
	server  *Zone
	client  *Zone
	carries sync.Once
	bulk    *Zone // nil until it has carried file data
}

// Server zones without a listener. Their connections are among those of rpc, so sums leave them out.
const (
	Bulk = "bulk" // file data
	Fuse = "fuse" // mounts
)

func (z *Zone) listens() bool { return z.name != Bulk && z.name != Fuse }

// Enter counts a connection, until Leave is called.
func (z *Zone) Enter() {
	z.conns.Add(1)
	z.accepted.Add(1)
}

// Leave notes that a connection has ended.
func (z *Zone) Leave() { z.conns.Add(-1) }

// CarryBulk has the connection count for [Bulk] too, from the first call on.
func (c *Connection) CarryBulk() {
	c.carries.Do(func() {
		c.bulk = c.set.Zone(Servers, Bulk)
		c.bulk.Enter()
	})
}

// ConnectionKey is the key by which a context gives the *Connection of its request.
type ConnectionKey struct{}

// ClientOf returns the name of the client's zone for which the request with ctx is served.
func ClientOf(ctx context.Context) string {
	if c, ok := ctx.Value(ConnectionKey{}).(*Connection); ok {
		return c.client.name
	}
	return ""
}

// Event tells of a connection that was opened, closed or refused.
type Event struct {
	Seq    uint64  `json:"seq"`
	Time   string  `json:"time"`
	Kind   string  `json:"type"` // open, close, refused
	ID     uint64  `json:"id,omitempty"`
	Route  string  `json:"route"`
	Peer   string  `json:"peer"`
	Who    string  `json:"certificate,omitempty"`
	Secs   float64 `json:"duration_secs,omitempty"`
	In     uint64  `json:"in_bytes,omitempty"`
	Out    uint64  `json:"out_bytes,omitempty"`
	Reason string  `json:"reason,omitempty"`
}

func (c *Connections) tell(e Event) {
	if c.log != nil {
		c.log.Debug("connection "+e.Kind, zap.Uint64("id", e.ID), zap.String("route", e.Route), zap.String("peer", e.Peer), zap.String("certificate", e.Who),
			zap.Float64("elapsed", e.Secs), zap.Uint64("in", e.In), zap.Uint64("out", e.Out), zap.String("reason", e.Reason))
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last++
	e.Seq, e.Time = c.last, time.Now().UTC().Format(time.RFC3339Nano)
	if len(c.ring) < events {
		c.ring = append(c.ring, e)
	} else {
		c.ring[c.next] = e
		c.next = (c.next + 1) % events
	}
	for w := range c.watch {
		select {
		case w <- e:
		default: // who reads too slowly is let go
			delete(c.watch, w)
			close(w)
		}
	}
}

// Subscribe returns a channel of all events from now on, until stop is called. It is closed when its reader falls behind.
func (s *Set) Subscribe() (events <-chan Event, stop func()) {
	c, w := &s.conns, make(chan Event, 256)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.watch == nil {
		c.watch = map[chan Event]struct{}{}
	}
	c.watch[w] = struct{}{}
	return w, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if _, ok := c.watch[w]; ok {
			delete(c.watch, w)
			close(w)
		}
	}
}

// Connect notes a connection that a server has accepted. route names the server; who is the certificate's name.
func (s *Set) Connect(route, peer, who string) *Connection {
	c := &Connection{set: s, route: route, peer: peer, since: time.Now(), server: s.Zone(Servers, route)}
	c.Identify(who)
	c.server.Enter()
	s.conns.mu.Lock()
	c.id = s.conns.ids.Add(1)
	if s.conns.open == nil {
		s.conns.open = map[uint64]*Connection{}
	}
	s.conns.open[c.id] = c
	s.conns.mu.Unlock()
	s.conns.tell(Event{Kind: "open", ID: c.id, Route: route, Peer: peer, Who: who})
	return c
}

// Identify notes the name in the peer's certificate, before the first request is counted.
func (c *Connection) Identify(who string) {
	c.who.Store(&who)
	c.client = c.set.Zone(Filters+"@client", cmp.Or(who, host(c.peer)))
}

// Admit is Connect, or Refuse and nil while the route has as many connections as most.
func (s *Set) Admit(route, peer string, most int) *Connection {
	if s.Zone(Servers, route).conns.Load() >= int64(most) {
		s.Refuse(route, peer, "too many connections")
		return nil
	}
	return s.Connect(route, peer, "")
}

// Log has every event logged, at the level debug: a busy node has thousands. It is to be called before there are any.
func (s *Set) Log(to *zap.Logger) { s.conns.log = to }

// Refuse notes a peer that was turned away.
func (s *Set) Refuse(route, peer, reason string) {
	s.Zone(Servers, route).refused.Add(1)
	s.conns.tell(Event{Kind: "refused", Route: route, Peer: peer, Reason: reason})
}

// Done counts a request that came by the connection for a route.
func (c *Connection) Done(route *Zone, r Request) {
	c.in.Add(uint64(max(r.In, 0)))
	c.out.Add(uint64(max(r.Out, 0)))
	route.Done(r)
	c.client.Done(r)
}

// Close notes that the connection has ended.
func (c *Connection) Close(reason string) {
	c.server.Leave()
	c.carries.Do(func() {}) // an answer that is late counts no connection
	if c.bulk != nil {
		c.bulk.Leave()
	}
	l := &c.set.conns
	l.mu.Lock()
	delete(l.open, c.id)
	l.mu.Unlock()
	l.tell(Event{
		Kind: "close", ID: c.id, Route: c.route, Peer: c.peer, Who: *c.who.Load(), Secs: time.Since(c.since).Seconds(),
		In: c.in.Load(), Out: c.out.Load(), Reason: reason,
	})
}

// Events returns the last events behind a number, the oldest first, and what is open now.
func (c *Connections) list(after uint64) (events []Event, open []*Connection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.ring {
		if e := c.ring[(c.next+i)%len(c.ring)]; e.Seq > after {
			events = append(events, e)
		}
	}
	for _, o := range c.open {
		open = append(open, o)
	}
	slices.SortFunc(open, func(a, b *Connection) int { return cmp.Compare(a.id, b.id) })
	return events, open
}
