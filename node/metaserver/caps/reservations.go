package caps

import (
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// maxReservedPerShare is four times the operations that a mount queues, since its lookups also reserve names
	// that it does not change.
	maxReservedPerShare = 1 << 14
	maxReserved         = 1 << 19 // limits the leader's memory to about 80 MB, at 150 bytes each
)

type dentry struct {
	dir  posix.Ino
	name string
}

// reservation lets the holder of a share change a name without asking; see docs/decisions/0042-reserve-names.md. It
// ends with the first command that changes the name, with the acknowledgment of its recall, or with the share.
type reservation struct {
	session uint64
	cleared bool // no other session caches the name
	recall  *Revocation
	file    posix.Ino // to which the name led when it was reserved, or 0
}

type reservations struct {
	names     map[dentry]reservation
	byFile    map[posix.Ino]dentry                     // the keys of names, by reservation.file
	byOwner   map[uint64]map[posix.Ino]map[string]bool // the keys of names
	changing  map[dentry]int                           // commands between BeginChange and their commit
	inherited map[posix.Ino][]uint64                   // shares of earlier terms, which may have any name
	sweeps    map[posix.Ino]*sweep
	swept     int // names in all sweeps
}

func newReservations() reservations {
	return reservations{
		names: map[dentry]reservation{}, byOwner: map[uint64]map[posix.Ino]map[string]bool{},
		changing: map[dentry]int{}, sweeps: map[posix.Ino]*sweep{}, byFile: map[posix.Ino]dentry{},
	}
}

// isInUse reports whether a name is reserved or about to change.
func (r *reservations) isInUse(d dentry) bool { return r.names[d].session != 0 || r.changing[d] > 0 }

func (r *reservations) release(d dentry) {
	delete(r.byOwner[r.names[d].session][d.dir], d.name)
	delete(r.byFile, r.names[d].file)
	delete(r.names, d)
	r.unsweep(d)
}

// completeRecall ends the reservation that recall was for. Its commit may have done so already, and a later one of the
// same name must stay, since the holder is using it.
func (r *reservations) completeRecall(recall *Revocation) {
	if d := (dentry{recall.Ino, recall.Name}); r.names[d].recall == recall {
		r.release(d)
	}
}

func (r *reservations) releaseShare(session uint64, dir posix.Ino) {
	for name := range r.byOwner[session][dir] {
		delete(r.byFile, r.names[dentry{dir, name}].file)
		delete(r.names, dentry{dir, name})
	}
	delete(r.byOwner[session], dir)
	if i := slices.Index(r.inherited[dir], session); i >= 0 {
		r.inherited[dir] = slices.Delete(r.inherited[dir], i, i+1)
	}
	if s := r.sweeps[dir]; s != nil && s.owner == session {
		r.endSweep(dir)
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
	return t.reserved.names[dentry{at.Dir, at.Path}].session
}

// FindReservedName returns the name of a file, if that name is reserved.
func (t *Table) FindReservedName(file posix.Ino) (_ command.At, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d, ok := t.reserved.byFile[file]
	return command.At{Dir: d.dir, Path: d.name}, ok
}

// ConfirmName must follow each grant by a lookup of a name or an inode. It returns false if the grant is void, because
// another session has reserved that name, or the inode's.
func (t *Table) ConfirmName(session uint64, at command.At) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := dentry{at.Dir, at.Path}
	t.reserved.unsweep(d)
	if at.Path == "" {
		d = t.reserved.byFile[at.Dir]
	}
	owner := t.reserved.names[d].session
	return owner == 0 || owner == session
}

// ListInherited returns the sessions for which an earlier leader may have reserved any name in dir. Their shares may
// have ended.
func (t *Table) ListInherited(dir posix.Ino) []uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.reserved.inherited[dir])
}

// RecallName asks a session to commit its changes of a name and to give up the reservation, unless that is in progress.
// It returns nil if the session has no such reservation.
func (t *Table) RecallName(session uint64, at command.At, now time.Time) *Revocation {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := dentry{at.Dir, at.Path}
	r := t.reserved.names[d]
	if r.session != session {
		return nil
	}
	if r.recall == nil {
		what := wire.Revocation{Ino: at.Dir, Name: at.Path, Take: wire.CapExcl}
		r.recall = t.holders[session].push(what, now, now.Add(t.lease+maxReturnTime))
		t.reserved.names[d] = r
	}
	return r.recall
}

// BeginChange keeps names from being reserved. The caller must call end once its command can no longer be applied. An
// empty path stands for the name of that inode.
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
				t.revoke(h.session, wire.Revocation{Ino: dir, Take: wire.CapRead}, now)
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
	if r.isInUse(d) || t.holders[session] == nil ||
		len(r.names) >= maxReserved || len(r.byOwner[session][d.dir]) >= maxReservedPerShare {
		return false
	}
	if r.byOwner[session] == nil {
		r.byOwner[session] = map[posix.Ino]map[string]bool{}
	}
	if r.byOwner[session][d.dir] == nil {
		r.byOwner[session][d.dir] = map[string]bool{}
	}
	r.names[d] = reservation{session: session}
	r.byOwner[session][d.dir][d.name] = true
	return true
}

// Unreserve undoes [Table.Reserve].
func (t *Table) Unreserve(session uint64, at command.At) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d := (dentry{at.Dir, at.Path}); t.reserved.names[d].session == session {
		t.reserved.release(d)
	}
}

// ClearName revokes what other sessions cache of a reserved name, which leads to child or, if that is zero, to nothing.
// It returns the revocations that must complete before session uses the reservation. If there would be any and mayWait
// is not set, it revokes nothing and returns false. So it does for a file with hard links, since its other names would
// show an outdated link count.
func (t *Table) ClearName(
	session uint64, at command.At, child *posix.Attr, mayWait bool, now time.Time,
) (waits []*Revocation, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := dentry{at.Dir, at.Path}
	r := t.reserved.names[d]
	_, isTaken := t.reserved.byFile[child.Ino]
	mayHaveLinks := child.Nlink > 1 || t.reserved.changing[dentry{dir: child.Ino}] > 0
	if isTaken || mayHaveLinks || r.session != session {
		return nil, false
	}

	c := change{Table: t, author: session, now: now}
	c.awaitEarlier(at.Dir, at.Path)
	var caching []uint64
	if child.Ino != 0 && !c.awaitSwept(at, child.Ino) {
		caching = c.listCaching(at.Dir, child)
	}

	// A mount can have fetched the attributes through a descriptor, even after a sweep.
	if n := t.inodes[child.Ino]; n != nil {
		for _, h := range n.holdings {
			if c.affects(h, wire.CapAttrs) && !slices.Contains(caching, h.session) {
				caching = append(caching, h.session)
			}
		}
	}
	hasLease := func(other uint64) bool { return t.holders[other].hasLease(now) }
	if !mayWait && (len(c.waits) > 0 || slices.ContainsFunc(caching, hasLease)) {
		return nil, false
	}

	for _, other := range caching {
		c.revokeFile(other, d, child.Ino)
	}
	if child.Ino != 0 {
		r.file = child.Ino
		t.reserved.names[d] = r
		t.reserved.byFile[child.Ino] = d
	}
	return c.waits, true
}

// revokeFile revokes a name ahead of its removal. The attributes go too, since a program that has just locked a file
// may check its link count to learn whether the previous holder has removed it.
func (c *change) revokeFile(session uint64, name dentry, file posix.Ino) {
	c.await(c.revoke(session, wire.Revocation{Ino: name.dir, Name: name.name}, c.now))
	c.await(c.revoke(session, wire.Revocation{Ino: file, Take: wire.CapAttrs}, c.now))
}

// listCaching returns the sessions, other than the author, that may cache the name of child in dir.
func (c *change) listCaching(dir posix.Ino, child *posix.Attr) (sessions []uint64) {
	if n := c.inodes[child.Ino]; n != nil {
		for _, h := range n.holdings {
			if c.affects(h, wire.CapName) {
				sessions = append(sessions, h.session)
			}
		}
	}

	// A change takes the file out of all covers, and recordImplied gives their sessions holdings instead. But the
	// caller may have read a change that has yet to be observed, and then any cover may still stand for the file.
	observed := child.Version <= c.version
	if n := c.inodes[dir]; n != nil {
		for _, h := range n.holdings {
			covered := h.covers >= child.Version || h.covers > 0 && !observed
			if covered && c.affects(h, wire.CapChildren) {
				sessions = append(sessions, h.session)
			}
		}
	}
	slices.Sort(sessions)
	return slices.Compact(sessions)
}

// MarkCleared records that the revocations of [Table.ClearName] have completed.
func (t *Table) MarkCleared(session uint64, at command.At) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := dentry{at.Dir, at.Path}
	if r := t.reserved.names[d]; r.session == session {
		r.cleared = true
		t.reserved.names[d] = r
	}
}
