package zones

import (
	"slices"
	"time"
)

// Others is the name under which the metrics show the sum of the peers, or clients, that have no
// series of their own.
const Others = "others"

const (
	// keepNamed is how long a zone keeps its own series after it last qualified for them.
	keepNamed = 5 * time.Minute
	// maxNamedPeers bounds the peers of a group with their own series. Otherwise a cluster would have
	// a series for every pair of nodes.
	maxNamedPeers = 2
	// fewClients is the number of clients up to which all have their own series.
	fewClients = 4
)

// rollup turns a group that has a zone per host into a number of series that does not grow with the
// cluster. It adds each increment of a zone to exactly one total, so that sums stay right and no
// total decreases when another zone is evicted.
type rollup struct {
	last   time.Time        // of the previous update
	seen   map[*Zone]counts // at the previous update
	named  map[*Zone]*subtotal
	others *subtotal // nil until it is needed
}

// subtotal is the traffic that is exported under one name.
type subtotal struct {
	counts         counts
	created, until time.Time
}

// counts is a [Counters.Snapshot].
type counts []uint64

func (c counts) requestTime() time.Duration { return time.Duration(c[NumClasses]) }

// add adds o to c, which may be nil.
func (c counts) add(o counts) counts {
	if c == nil {
		return slices.Clone(o)
	}
	for i := range o {
		c[i] += o[i]
	}
	return c
}

// since returns the increase from old, which may be nil, to c. A decrease is a reset.
func (c counts) since(old counts) counts {
	delta := slices.Clone(c)
	for i := range old {
		if c[i] < old[i] {
			return slices.Clone(c)
		}
		delta[i] -= old[i]
	}
	return delta
}

// interval is what happened between two updates of a rollup.
type interval struct {
	elapsed    time.Duration
	own, total counts // of one zone and of all
}

// isBusyClient reports whether a client does more than send heartbeats, keep-alives and metrics.
func (v interval) isBusyClient() bool {
	seconds := uint64(max(v.elapsed, 2*time.Second) / time.Second)
	return RequestsOf(v.own) >= 20*seconds || BytesOf(v.own) >= 256<<10*seconds
}

// isSlowPeer reports whether requests spent a tenth of the interval waiting for a peer, whose mean
// latency is at least 10 ms and four times that of the other peers.
func (v interval) isSlowPeer() bool {
	requests, waited := RequestsOf(v.own), v.own.requestTime()
	mean := waited / time.Duration(max(requests, 1))
	usual := (v.total.requestTime() - waited) / time.Duration(max(RequestsOf(v.total)-requests, 1))
	return waited >= max(v.elapsed, 2*time.Second)/10 && mean >= max(10*time.Millisecond, 4*usual)
}

// update accounts for the traffic since the previous update. A zone for which qualifies returns true
// gets its own total, unless limit zones already have one.
func (r *rollup) update(zones []*Zone, limit int, qualifies func(*Zone, interval) bool) {
	now, previous, named := time.Now(), r.seen, map[*Zone]*subtotal{}
	v, deltas := interval{elapsed: now.Sub(r.last)}, make([]counts, len(zones))
	r.last, r.seen = now, make(map[*Zone]counts, len(zones))
	for i, z := range zones {
		r.seen[z] = z.sinceStart().Snapshot()
		deltas[i] = r.seen[z].since(previous[z])
		v.total = v.total.add(deltas[i])
		if t := r.named[z]; t != nil && now.Before(t.until) {
			named[z] = t
		}
	}
	r.named = named
	created := now.Add(-time.Millisecond) // before the push, which then sends an initial zero
	for i, z := range zones {
		if v.own = deltas[i]; (named[z] != nil || len(named) < limit) && qualifies(z, v) {
			if named[z] == nil {
				named[z] = &subtotal{created: created}
			}
			named[z].until = now.Add(keepNamed)
		}
		t := named[z]
		if t == nil {
			if r.others == nil {
				r.others = &subtotal{created: created}
			}
			t = r.others
		}
		t.counts = t.counts.add(deltas[i])
	}
}

// each calls fn for every total.
func (r *rollup) each(fn func(name string, created time.Time, c *Counters)) {
	visit := func(name string, t *subtotal) {
		c := &Counters{}
		c.Merge(t.counts)
		fn(name, t.created, c)
	}
	for z, t := range r.named {
		visit(z.name, t)
	}
	if r.others != nil {
		visit(Others, r.others)
	}
}
