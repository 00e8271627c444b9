package chunkstore

import (
	"slices"

	"github.com/benchfs/benchfs/internal/codec"
)

// Ticket names a change that a client asks for, so that it acts once however often it is sent. Numbers are the client's clock in
// nanoseconds and never fall, so those of several clients are in order, more or less; nothing but speed depends on how well.
type Ticket struct {
	Client uint64 // 0 for changes that no client asks for
	Number uint64
	Done   uint64 // the client waits for none of its changes with smaller numbers any more
}

// Code implements [codec.Message].
func (t *Ticket) Code(c *codec.Coder) {
	codec.Uint(c, &t.Client)
	codec.Uint(c, &t.Number)
	open := t.Number - t.Done // is small
	codec.Uint(c, &open)
	if c.Decoding() { // several may encode one at a time
		t.Done = t.Number - open
	}
}

// Stamp is what a change leaves with its chunk besides data.
type Stamp struct {
	Version uint64
	Past    *Past // is added to what the chunk remembers, unless it is [Past.Whole]; nil for nothing
}

// Code implements [codec.Message].
func (s *Stamp) Code(c *codec.Coder) {
	codec.Uint(c, &s.Version)
	past := s.Past != nil
	if c.Bool(&past); !past {
		return
	}
	if c.Decoding() {
		s.Past = &Past{}
	}
	s.Past.Code(c)
}

// At returns the stamp of a change that is not a client's.
func At(version uint64) Stamp { return Stamp{Version: version} }

// pastTickets is how many changes a chunk remembers. Of a client it has to remember only those whose answers the client may
// still wait for, and the last one.
const pastTickets = 256

// Past is what a chunk remembers of the changes that clients have asked for. It is never changed itself. A nil one remembers
// nothing, because there was nothing.
type Past struct {
	Tickets []Ticket // in the order in which they were carried out
	Floor   uint64   // changes with numbers up to this one may have been forgotten
	whole   bool     // it replaces what a chunk remembers
}

// Code implements [codec.Message]. One that is whole begins with a ticket of nobody.
func (p *Past) Code(c *codec.Coder) {
	codec.Uint(c, &p.Floor)
	if !c.Decoding() && p.whole {
		marked := slices.Concat([]Ticket{{}}, p.Tickets)
		codec.Messages(c, &marked)
		return
	}
	codec.Messages(c, &p.Tickets)
	if c.Decoding() {
		if p.whole = len(p.Tickets) > 0 && p.Tickets[0] == (Ticket{}); p.whole {
			p.Tickets = p.Tickets[1:]
		}
	}
	if len(p.Tickets) > pastTickets {
		c.Fail("%d changes remembered", len(p.Tickets))
	}
}

// Memory is what a chunk knows of a change.
type Memory uint8

// The kinds of Memory.
const (
	Fresh     Memory = iota // it was never carried out
	Applied                 // it was
	Forgotten               // it is so old that nobody knows
)

// Find tells what is known of a change.
func (p *Past) Find(t Ticket) Memory {
	if p == nil || t.Client == 0 {
		return Fresh
	}
	m := Fresh
	if t.Number <= p.Floor {
		m = Forgotten
	}
	for _, old := range p.Tickets {
		switch {
		case old.Client != t.Client:
		case old.Number == t.Number:
			return Applied
		case t.Number < old.Done:
			m = Forgotten
		}
	}
	return m
}

// Whole returns p for a [Stamp] after which a chunk remembers that and nothing else.
func (p *Past) Whole() *Past {
	if p == nil {
		return &Past{whole: true}
	}
	return &Past{Tickets: p.Tickets, Floor: p.Floor, whole: true}
}

// Becoming returns p for a copy that is being overwritten by one which remembers other: of the changes that only one of them has, nobody
// knows whether they are there.
func (p *Past) Becoming(other *Past) *Past {
	p, other = p.Whole(), other.Whole()
	both := &Past{Floor: max(p.Floor, other.Floor), whole: true}
	for _, t := range p.Tickets {
		if other.settles(t) {
			both.Tickets = append(both.Tickets, t)
		} else {
			both.Floor = max(both.Floor, t.Number)
		}
	}
	for _, t := range other.Tickets {
		if !p.settles(t) {
			both.Floor = max(both.Floor, t.Number)
		}
	}
	return both
}

// With returns p after the changes of next.
func (p *Past) With(next *Past) *Past {
	switch {
	case next != nil && next.whole:
		return &Past{Tickets: next.Tickets, Floor: next.Floor}
	case p == nil:
		return next
	case next == nil:
		return p
	}
	all := &Past{Floor: max(p.Floor, next.Floor), Tickets: make([]Ticket, 0, len(p.Tickets)+len(next.Tickets))}
	for _, t := range p.Tickets {
		if !next.settles(t) {
			all.Tickets = append(all.Tickets, t)
		}
	}
	all.Tickets = append(all.Tickets, next.Tickets...)
	for len(all.Tickets) > pastTickets {
		all.Floor = max(all.Floor, all.Tickets[0].Number)
		all.Tickets = all.Tickets[1:]
	}
	return all
}

// settles reports whether p has t, or says that nobody waits for it any more.
func (p *Past) settles(t Ticket) bool {
	return slices.ContainsFunc(p.Tickets, func(n Ticket) bool { return n.Client == t.Client && (t.Number < n.Done || t.Number == n.Number) })
}

// Since returns p without the changes whose numbers are less than start, so that chunks at rest take little memory.
func (p *Past) Since(start uint64) *Past {
	if p == nil || !slices.ContainsFunc(p.Tickets, func(t Ticket) bool { return t.Number < start }) {
		return p
	}
	young := &Past{Floor: p.Floor}
	for _, t := range p.Tickets {
		if t.Number < start {
			young.Floor = max(young.Floor, t.Number)
		} else {
			young.Tickets = append(young.Tickets, t)
		}
	}
	return young
}
