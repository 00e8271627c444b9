package caps

import (
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// maxQueued is the number of unacknowledged revocations at which a session loses its whole cache. Once its
	// lease has ended, it then needs no further ones (see isVoid), which bounds the memory for a mount that does
	// not respond.
	maxQueued = 8 * wire.MaxRevocations

	// slack is added to a lease, for delayed responses and clock drift.
	slack = timing.LeaseSlack
)

// Table holds the capabilities that were granted in one term. It is safe for concurrent use.
type Table struct {
	lease    time.Duration // how long a renewal lets a mount use its cache; 0 disables caching
	limit    int           // of holdings; opens and the changes of covered files can exceed it
	graceEnd time.Time     // when the leases of earlier terms have ended
	firstSeq uint64        // revocations are numbered from here, above those of all earlier terms

	replacing sync.Map // set of posix.Ino; not under mu, because a listing consults it for each entry

	mu       sync.Mutex
	leased   bool   // some session has had a lease
	version  uint64 // of the last command whose revocations are queued
	holders  map[uint64]*holder
	inodes   map[posix.Ino]*inode // those that have holdings
	holdings int                  // in all inodes
	resets   int                  // holders that have yet to acknowledge the revocation of everything
	evicted  int                  // holdings, since the last call of TakeUsage
	refused  int                  // grants for which there was no room, likewise
	reserved reservations
	waits    map[changeID][]*Revocation
	entries  map[posix.Ino][]*entryChange // by directory or changed inode
}

// inode has the holdings on one inode. The counts let most changes ignore the holdings of many sessions.
type inode struct {
	holdings []*holding
	readers  int32      // holdings with CapRead
	pins     int32      // holdings for which isPinned is true
	dir      *directory // nil until it is needed
}

// holding is the capability of one session on one inode.
type holding struct {
	session  uint64
	caps     wire.Caps
	writable bool  // with CapOpen: see [wire.KeepAliveRequest].Writable
	index    int32 // in inode.holdings

	// granted holds, for each of cacheBits, the session's holder.seq when the bit was last granted. Only a
	// revocation with a higher number takes the bit, so that a late acknowledgment cannot erase a newer grant.
	granted [4]uint64
	openSeq uint64      // the client's number of its latest open
	covers  uint64      // of a directory: the session may cache its files that have at most this version
	pending *Revocation // the latest revocation that takes bits, until it is acknowledged
}

var cacheBits = [4]wire.Caps{wire.CapName, wire.CapAuth, wire.CapRead, wire.CapChildren}

func (h *holding) grant(caps wire.Caps, seq uint64) {
	h.caps |= caps
	for i, bit := range cacheBits {
		if caps.Has(bit) {
			h.granted[i] = seq
		}
	}
}

// findTaken returns the bits that r takes and that have not been granted again since. r may be nil.
func (h *holding) findTaken(r *Revocation) (taken wire.Caps) {
	for i, bit := range cacheBits {
		if r != nil && r.Take.Has(bit) && h.granted[i] < r.Seq {
			taken |= bit
		}
	}
	return taken
}

// isPinned reports whether the session has the inode open, or may have opened it without telling yet.
func (h *holding) isPinned() bool { return h.caps.Has(wire.CapOpen) || h.pending != nil }

// New returns the table for a term that starts at the given metadata version. inherited means that mounts may
// have leases from earlier terms. limit is the number of holdings at which it grants no more.
func New(term, version uint64, limit int, lease time.Duration, inherited bool, now time.Time) *Table {
	// The term goes into the high bits of the revocations' numbers. A number that a client still has from an
	// earlier leader then neither acknowledges nor skips one of ours.
	t := &Table{
		limit: limit, lease: lease, graceEnd: now, version: version, firstSeq: term << 40,
		holders: map[uint64]*holder{}, inodes: map[posix.Ino]*inode{}, waits: map[changeID][]*Revocation{},
		entries: map[posix.Ino][]*entryChange{}, reserved: newReservations(),
	}
	if inherited {
		t.graceEnd = now.Add(lease + slack)
	}
	return t
}

// Lease returns for how long a renewal lets a mount use its cache. If it is 0, nothing is granted.
func (t *Table) Lease() time.Duration { return t.lease }

// GraceEnd returns when no mount uses the capabilities of earlier terms any more.
func (t *Table) GraceEnd() time.Time { return t.graceEnd }

// edit applies change to the holding of o on ino, which it creates and deletes as necessary.
func (t *Table) edit(o *holder, ino posix.Ino, change func(*holding)) {
	n := t.inodes[ino]
	h := o.held[ino]
	if n == nil {
		n = &inode{}
		t.inodes[ino] = n
	}
	if h == nil {
		h = &holding{session: o.session, index: int32(len(n.holdings))}
		n.holdings = append(n.holdings, h)
		o.held[ino] = h
		t.holdings++
	}

	// All changes of holdings pass through here, so the inode's counts stay right whatever change does.
	n.count(h, -1)
	change(h)
	n.count(h, 1)

	// A holding without bits stays while its revocation is pending, because the session may have opens to report.
	if h.caps != 0 || h.pending != nil {
		return
	}

	// An inode can have thousands of holdings, in no order. Moving the last into the gap removes one in constant
	// time.
	last := len(n.holdings) - 1
	n.holdings[last].index = h.index
	n.holdings[h.index] = n.holdings[last]
	n.holdings[last] = nil
	n.holdings = n.holdings[:last]
	delete(o.held, ino)
	t.holdings--
	if last == 0 {
		delete(t.inodes, ino)
	}
}

func (n *inode) count(h *holding, delta int32) {
	if h.caps.Has(wire.CapRead) {
		n.readers += delta
	}
	if h.isPinned() {
		n.pins += delta
	}
}

func clearHolding(h *holding) {
	h.caps = 0
	h.pending = nil
}

// add grants caps regardless of limits and contention.
func (t *Table) add(o *holder, ino posix.Ino, caps wire.Caps) {
	t.edit(o, ino, func(h *holding) { h.grant(caps, o.seq) })
}

// HasLease reports whether a session may be using its cache.
func (t *Table) HasLease(session uint64, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.holders[session]
	return o != nil && o.hasLease(now)
}

// Grant records that a session may cache ino, and returns the part of want that it gets. The caller must then read the
// inode again, and pass on nothing if it has changed: only later changes cause a revocation.
func (t *Table) Grant(session uint64, ino posix.Ino, want wire.Caps, now time.Time) wire.Caps {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.holders[session]
	if o == nil || !o.hasLease(now) {
		return 0
	}
	if t.isFull(o) && o.held[ino] == nil {
		t.refused++
		return 0
	}
	if n := t.inodes[ino]; n != nil && n.dir.refusesRead(session, now) {
		want &^= wire.CapRead
	}
	t.add(o, ino, want)
	return want
}

func (t *Table) isFull(o *holder) bool {
	return t.holdings >= t.limit || len(o.held) >= maxSessionHoldings
}

// Cover extends a session's CapChildren on dir to CapName and CapAttrs on each file whose links are all there, for as
// long as the file has at most the given version. It returns false if the session lacks CapChildren.
func (t *Table) Cover(session uint64, dir posix.Ino, version uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.holders[session]
	if o == nil || o.held[dir] == nil || !o.held[dir].caps.Has(wire.CapChildren) {
		return false
	}
	t.cover(o, dir, version)
	return true
}

func (t *Table) cover(o *holder, dir posix.Ino, version uint64) {
	h := o.held[dir]
	d := t.inodes[dir].directory()
	h.covers = max(h.covers, version)
	d.covers = max(d.covers, version)
	h.grant(wire.CapChildren, o.seq)
}

// DropInodes drops the capabilities on inodes that have been purged.
func (t *Table) DropInodes(inos []posix.Ino) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, ino := range inos {
		for t.inodes[ino] != nil {
			t.edit(t.holders[t.inodes[ino].holdings[0].session], ino, clearHolding)
		}
	}
}

// End drops all that belongs to a session, which must no longer use its cache.
func (t *Table) End(session uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.holders[session]
	if o == nil {
		return
	}
	for ino := range o.held {
		t.edit(o, ino, clearHolding)
	}
	for _, r := range o.queue {
		close(r.done)
	}
	if o.reset != nil {
		t.resets--
	}
	t.reserved.releaseSession(session)
	delete(t.holders, session)
}

// Maintain enforces the table's limits, and should be called about once a second. It returns the sessions that are
// neither connected nor under a lease. The caller must [Table.End] those that have expired.
func (t *Table) Maintain(now time.Time) (absent []uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pruneWaits(now)
	t.startEvictions(now)
	for session, o := range t.holders {
		if o.waiting == 0 && !o.hasLease(now) {
			absent = append(absent, session)
		}
	}
	return absent
}
