package chunkstore

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/codec"
)

func one(client, number, done uint64) *Past {
	return &Past{Tickets: []Ticket{{client, number, done}}}
}

func TestPast(t *testing.T) {
	var p *Past
	for _, next := range []*Past{one(1, 20, 10), one(2, 5, 5), one(1, 15, 10), nil, one(1, 40, 20)} {
		p = p.With(next)
	}
	for _, tt := range []struct {
		name           string
		client, number uint64
		want           Memory
	}{
		{"the last change", 1, 40, Applied},
		{"one whose answer may be missing", 1, 20, Applied},
		{"one that came late", 1, 30, Fresh},
		{"one that the client has an answer to", 1, 15, Forgotten},
		{"another client's", 2, 5, Applied},
		{"another client's next", 2, 6, Fresh},
		{"a new client's", 3, 1, Fresh},
		{"no client's", 0, 1, Fresh},
	} {
		if got := p.Find(Ticket{Client: tt.client, Number: tt.number, Done: tt.number}); got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
	if q := p.Since(20); q.Find(Ticket{Client: 2, Number: 5}) != Forgotten || q.Find(Ticket{Client: 1, Number: 20}) != Applied {
		t.Errorf("without the oldest: %+v", q)
	}
	var q Past
	if err := codec.Decode(codec.Append(nil, p), &q); err != nil || !slices.Equal(q.Tickets, p.Tickets) || q.Floor != p.Floor {
		t.Errorf("decoded %+v, %v, want %+v", q, err, p)
	}
}

// TestPastIsBounded lets more clients change a chunk than it can remember: whatever it does not know, it must not take for new.
func TestPastIsBounded(t *testing.T) {
	seed := rand.Uint64()
	r := rand.New(rand.NewPCG(seed, 0))
	var p *Past
	var all []Ticket
	for i := range uint64(3 * pastTickets) {
		n := 1000 + i + r.Uint64N(50)
		all = append(all, Ticket{Client: 1 + i, Number: n, Done: n})
		p = p.With(&Past{Tickets: all[i:]})
	}
	known := 0
	for _, x := range all {
		switch p.Find(x) {
		case Fresh:
			t.Fatalf("%+v counts as new; seed %d", x, seed)
		case Applied:
			known++
		}
	}
	if known != pastTickets {
		t.Errorf("%d changes are known, want %d", known, pastTickets)
	}
}
