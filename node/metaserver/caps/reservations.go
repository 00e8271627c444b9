package caps

import (
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// maxReservedPerShare is four times the operations that a mount queues, since a mount also reserves names that
	// it only expects to use.
	maxReservedPerShare = 1 << 14
	maxReserved         = 1 << 19 // a judgment of the leader's memory: about 80 MB, at 150 bytes each
)

type dentry struct {
	dir  posix.Ino
	name string
}

// reservations are the names that the holders of shares may change without asking; see
// docs/decisions/0042-reserve-names.md. One ends with the first command that changes its name, or with its share.
type reservations struct {
	owners    map[dentry]uint64
	byOwner   map[uint64]map[posix.Ino]map[string]bool // true once no other session caches the name
	changing  map[dentry]int                           // commands between BeginChange and their commit
	inherited map[posix.Ino][]uint64                   // shares of earlier terms, which may have any name
}

func newReservations() reservations {
	return reservations{
		owners: map[dentry]uint64{}, byOwner: map[uint64]map[posix.Ino]map[string]bool{},
		changing: map[dentry]int{},
	}
}

func (r *reservations) release(d dentry) {
	delete(r.byOwner[r.owners[d]][d.dir], d.name)
	delete(r.owners, d)
}

func (r *reservations) releaseShare(session uint64, dir posix.Ino) {
	for name := range r.byOwner[session][dir] {
		delete(r.owners, dentry{dir, name})
	}
	delete(r.byOwner[session], dir)
	if i := slices.Index(r.inherited[dir], session); i >= 0 {
		r.inherited[dir] = slices.Delete(r.inherited[dir], i, i+1)
	}
}

func (r *reservations) releaseSession(session uint64) {
	for dir := range r.byOwner[session] {
		r.releaseShare(session, dir)
	}
	delete(r.byOwner, session)
}

// InheritShares tells a new table which sessions have shares of which directories. It retains the map.
func (t *Table) InheritShares(shares map[posix.Ino][]uint64) { t.reserved.inherited = shares }

// FindReserver returns the session for which this table has reserved a name, or 0.
func (t *Table) FindReserver(at command.At) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.reserved.owners[dentry{at.Dir, at.Path}]
}

// ListReservers returns the sessions for which any leader may have reserved a name. Their shares may have ended.
func (t *Table) ListReservers(at command.At) []uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := slices.Clone(t.reserved.inherited[at.Dir])
	if owner, ok := t.reserved.owners[dentry{at.Dir, at.Path}]; ok {
		all = append(all, owner)
	}
	return all
}

// BeginChange keeps names from being reserved. The caller must call end once its command can no longer be applied.
func (t *Table) BeginChange(names []command.At) (end func()) {
	count := func(delta int) {
		t.mu.Lock()
		defer t.mu.Unlock()
		for _, at := range names {
			d := dentry{at.Dir, at.Path}
			t.reserved.changing[d] += delta
			if t.reserved.changing[d] == 0 {
				delete(t.reserved.changing, d)
			}
		}
	}
	count(1)
	return func() { count(-1) }
}

// ClearListing revokes other sessions' CapRead on a directory of which session has a share. It reports whether that is
// complete, as it must be before [Table.Reserve].
func (t *Table) ClearListing(session uint64, dir posix.Ino, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := change{Table: t, author: session, now: now}
	for n, i := t.inodes[dir], 0; n != nil && n.readers > 0 && i < len(n.holdings); i++ {
		if h := n.holdings[i]; c.affects(h, wire.CapRead) {
			// As in revokeAttrs, a pending revocation is shared, unless it takes CapChildren and may thus take much
			// longer.
			if !h.isEnding(wire.CapRead) || h.pending.Take.Has(wire.CapChildren) {
				t.revoke(h.session, wire.Revocation{Ino: dir, Take: wire.CapRead, Dir: true}, now)
			}
			c.await(h.pending)
		}
	}
	return len(c.waits) == 0 && !now.Before(t.graceEnd)
}

// Reserve reserves a name, unless it is reserved already or about to change. The caller must then look it up, and call
// either [Table.ClearName] or [Table.Unreserve].
func (t *Table) Reserve(session uint64, at command.At) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := &t.reserved
	d := dentry{at.Dir, at.Path}

	// The session will predict results from what the name leads to now. That would be wrong if a command on the
	// name is in flight, or if it is reserved already, even by this session, whose queued change would also end the
	// new reservation. The session must be in the table, or End would not release its reservations.
	if r.owners[d] != 0 || r.changing[d] > 0 || t.holders[session] == nil ||
		len(r.owners) >= maxReserved || len(r.byOwner[session][d.dir]) >= maxReservedPerShare {
		return false
	}
	if r.byOwner[session] == nil {
		r.byOwner[session] = map[posix.Ino]map[string]bool{}
	}
	if r.byOwner[session][d.dir] == nil {
		r.byOwner[session][d.dir] = map[string]bool{}
	}
	r.owners[d] = session
	r.byOwner[session][d.dir][d.name] = false
	return true
}

// Unreserve undoes [Table.Reserve].
func (t *Table) Unreserve(session uint64, at command.At) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d := (dentry{at.Dir, at.Path}); t.reserved.owners[d] == session {
		t.reserved.release(d)
	}
}

// ClearName revokes what other sessions cache of a reserved name, which leads to child or, if that is 0, to nothing. It
// returns the revocations that must complete before session uses the reservation.
func (t *Table) ClearName(session uint64, at command.At, child posix.Ino, now time.Time) []*Revocation {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := change{Table: t, author: session, now: now}
	entry := wire.Revocation{Ino: at.Dir, Name: at.Path}
	told := c.revokeName(entry, child)

	// No command has touched the file, so recordImplied has not turned the covers into holdings. Any session with a
	// cover may cache the name.
	if n := t.inodes[at.Dir]; n != nil && child != 0 {
		for _, h := range n.holdings {
			if h.covers > 0 && !told[h.session] && c.affects(h, wire.CapChildren) {
				c.await(t.revoke(h.session, entry, now))
			}
		}
	}
	return c.waits
}

// MarkCleared records that the revocations of [Table.ClearName] have completed.
func (t *Table) MarkCleared(session uint64, at command.At) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.reserved.owners[dentry{at.Dir, at.Path}] == session {
		t.reserved.byOwner[session][at.Dir][at.Path] = true
	}
}
