package caps

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// A directory is contended after maxStrikes changes that have revoked CapRead, until none comes for quietTime.
	maxStrikes = 4
	quietTime  = 500 * time.Millisecond
	// maxExclHolders is how many sessions' caches a delegation is worth.
	maxExclHolders = 256

	fileCaps = wire.CapName | wire.CapAttrs
)

// directory is what the table knows of a directory besides its holdings.
type directory struct {
	covers uint64 // not below that of any holding

	strikes    int       // see maxStrikes
	lastWriter uint64    // session that made the most recent change
	changed    time.Time // when it did
	before     time.Time // last change by any other session
}

func (n *inode) directory() *directory {
	if n.dir == nil {
		n.dir = &directory{}
	}
	return n.dir
}

func (d *directory) recordChange(session uint64, now time.Time) {
	if now.Sub(d.changed) >= quietTime {
		d.strikes = 0
	}
	if d.lastWriter != session {
		d.lastWriter = session
		d.before = d.changed
	}
	d.changed = now
}

// isBusyFor reports whether another session has just changed the directory. d may be nil.
func (d *directory) isBusyFor(session uint64, now time.Time) bool {
	if d != nil && d.lastWriter == session {
		return now.Sub(d.before) < quietTime
	}
	return d != nil && now.Sub(d.changed) < quietTime
}

func (d *directory) refusesRead(session uint64, now time.Time) bool {
	return d.isBusyFor(session, now) && d.strikes >= maxStrikes
}

// changeID is the request ID of a command.
type changeID struct{ session, seq uint64 }

// change collects the revocations that one command causes.
type change struct {
	*Table
	author  uint64
	now     time.Time
	waits   []*Revocation
	awaited map[*Revocation]bool // those in waits
	earlier []*entryChange       // whose revocations are in waits
}

// Observe revokes the capabilities that conflict with a command. It must be called in log order, before the command's
// result is delivered. The command's own session gets no revocation.
func (t *Table) Observe(h *command.Header, touched []state.Modification, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := change{Table: t, author: h.Session, now: now}
	for i := range touched { // first, because the removal of a name precedes the modification of its inode
		t.version = touched[i].Version
		c.recordImplied(&touched[i])
	}
	for i := range touched {
		switch m := &touched[i]; {
		case m.Returned, m.Unfenced:
		case m.Name != "":
			c.revokeEntry(m)
		default:
			c.revokeAttrs(m)
		}
	}
	for i := range touched { // last, because a command can change a name several times
		if m := &touched[i]; m.Shared {
			t.reserved.releaseShare(m.Holder, m.Ino)
		} else if m.Name != "" {
			t.reserved.release(dentry{m.Ino, m.Name})
		}
	}
	if len(c.waits) == 0 {
		return
	}
	e := &entryChange{names: map[dentry]bool{}, waits: c.waits}
	dirs := map[posix.Ino]bool{}
	for _, m := range touched {
		if m.Name != "" {
			e.names[dentry{m.Ino, strings.Clone(m.Name)}] = true
			dirs[m.Ino] = true
		}
	}
	for dir := range dirs {
		t.entries[dir] = append(t.entries[dir], e)
	}
	id := (changeID{h.Session, h.Seq})
	if h.Session != 0 { // the leader's own commands do not wait
		t.waits[id] = append(t.waits[id], c.waits...)
	}
}

// entryChange is a command's change of entries, which some sessions may not have seen yet.
type entryChange struct {
	names map[dentry]bool
	waits []*Revocation // that it has caused, without some that have ended
}

// awaitEarlier waits for the earlier changes of an entry of dir, or of all if name is empty. A session that has missed
// one may hold nothing that conflicts with the next.
func (c *change) awaitEarlier(dir posix.Ino, name string) {
	for _, e := range c.pruneEntries(dir, c.now) {
		if name != "" && !e.names[dentry{dir, name}] || slices.Contains(c.earlier, e) {
			continue
		}
		c.earlier = append(c.earlier, e)
		for _, r := range e.waits {
			if r.session != c.author {
				c.await(r)
			}
		}
	}
}

func (t *Table) pruneEntries(dir posix.Ino, now time.Time) []*entryChange {
	left := slices.DeleteFunc(t.entries[dir], func(e *entryChange) bool {
		for len(e.waits) > 0 && haveEnded(e.waits[:1], now) {
			e.waits = e.waits[1:]
		}
		return len(e.waits) == 0
	})
	if len(left) > 0 {
		t.entries[dir] = left
	} else {
		delete(t.entries, dir)
	}
	return left
}

func haveEnded(all []*Revocation, now time.Time) bool {
	return !slices.ContainsFunc(all, func(r *Revocation) bool { return now.Before(r.deadline) && !r.IsDone() })
}

// recordImplied gives a holding of their own to the sessions that have cached an inode under a cover or a delegation,
// if that no longer applies.
func (c *change) recordImplied(m *state.Modification) {
	if m.Shared {
		return
	}
	if m.Returned {
		o := c.findHolder(m.Holder, c.now)
		c.add(o, m.Ino, wire.CapCache)
		c.cover(o, m.Ino, m.Version)
		return
	}
	if m.Holder != 0 && (m.Holder != c.author || m.Moved) {
		c.add(c.findHolder(m.Holder, c.now), m.Ino, fileCaps)
	}
	if o := c.holders[c.author]; o != nil && o.isMount() && m.Holder == 0 {
		switch {
		case m.Name != "": // its kernel keeps the timeouts of what a rename moves here
			c.add(o, m.Ino, wire.CapChildren)
		case m.Previous == 0: // it may have been predicted under a delegation that was revoked
			c.add(o, m.Ino, fileCaps)
		}
	}
	dir := c.inodes[m.Parent]
	if dir == nil || dir.dir == nil || m.Previous == 0 || m.Previous > dir.dir.covers {
		return
	}
	for _, h := range dir.holdings {
		if h.covers >= m.Previous && h.session != m.Holder && !c.isVoid(h) {
			c.add(c.holders[h.session], m.Ino, fileCaps)
		}
	}
}

// isVoid reports whether the session will drop all that it has cached under h before it uses its cache again.
func (c *change) isVoid(h *holding) bool {
	if c.resets == 0 {
		return false
	}
	o := c.holders[h.session]
	return h.findTaken(o.reset) == wire.CapCache && !o.hasLease(c.now)
}

// isEnding reports whether an outstanding revocation takes caps from h.
func (h *holding) isEnding(caps wire.Caps) bool { return h.findTaken(h.pending).Has(caps) }

// affects reports whether another session than the author holds any of caps through h.
func (c *change) affects(h *holding, caps wire.Caps) bool {
	return h.caps&caps != 0 && h.session != c.author && !c.isVoid(h)
}

// revokeAttrs handles a change of an inode's attributes.
func (c *change) revokeAttrs(m *state.Modification) {
	n := c.inodes[m.Ino]
	take := wire.CapRead
	if m.Auth {
		take = wire.CapAttrs
	}
	if n == nil || n.readers == 0 && !m.Auth {
		return
	}
	conflict := take
	if m.Dir { // the listing remains valid
		take = wire.CapAuth
	}
	for _, h := range n.holdings {
		if !c.affects(h, conflict) {
			continue
		}
		// A directory's pending revocation may have to wait for the kernel's timeouts.
		if !h.isEnding(take) || h.pending.Take.Has(wire.CapChildren) {
			c.revoke(h.session, wire.Revocation{Ino: m.Ino, Take: take}, c.now)
		}
		c.await(h.pending)
	}
}

// revokeName sends entry to the sessions that cache it as a name of child, and returns those.
func (c *change) revokeName(entry wire.Revocation, child posix.Ino) (told map[uint64]bool) {
	c.awaitEarlier(entry.Ino, entry.Name)
	if n := c.inodes[child]; n != nil {
		told = map[uint64]bool{}
		for _, h := range n.holdings {
			if c.affects(h, wire.CapName) {
				told[h.session] = true
				c.await(c.revoke(h.session, entry, c.now))
			}
		}
	}
	return told
}

// revokeEntry handles a change of a directory's entry.
func (c *change) revokeEntry(m *state.Modification) {
	entry := wire.Revocation{Ino: m.Ino, Name: m.Name}
	child := m.Child
	// A second revocation would wait for a directory lock of another kernel, under which a lookup may be waiting for
	// this very commit.
	if c.reserved.byOwner[c.author][m.Ino][m.Name] {
		child = 0
	}
	told := c.revokeName(entry, child)
	n := c.inodes[m.Ino]
	if n == nil {
		return
	}
	d := n.directory()
	struck := false
	d.recordChange(c.author, c.now)
	for i := 0; n.readers > 0 && i < len(n.holdings); i++ {
		h := n.holdings[i]
		if !c.affects(h, wire.CapRead) || h.isEnding(wire.CapRead) && !c.holders[h.session].hasLease(c.now) {
			continue
		}
		struck = true
		if !told[h.session] {
			c.await(c.revoke(h.session, entry, c.now))
		}
		if d.strikes >= maxStrikes-1 && !h.isEnding(wire.CapRead) {
			c.revoke(h.session, wire.Revocation{Ino: m.Ino, Take: wire.CapRead, Dir: true}, c.now)
		}
	}
	if struck {
		d.strikes++
	}
}

func (c *change) await(r *Revocation) {
	if c.now.Before(r.deadline) && !r.IsDone() && !c.awaited[r] {
		if c.awaited == nil {
			c.awaited = map[*Revocation]bool{}
		}
		c.waits = append(c.waits, r)
		c.awaited[r] = true
	}
}

// Outstanding returns the revocations that must complete before the command with the given request ID is acknowledged.
// A retry of the command gets the same, until [Table.Finish] is called.
func (t *Table) Outstanding(session, seq uint64) []*Revocation {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.waits[changeID{session, seq}]
}

// Finish drops the record of a command whose revocations have completed.
func (t *Table) Finish(session, seq uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.waits, changeID{session, seq})
}

// OutstandingAt is like [Table.Outstanding] for a command that has found an entry and not changed it. Others must not
// continue to see it as it was before.
func (t *Table) OutstandingAt(session uint64, at command.At, now time.Time) []*Revocation {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := change{Table: t, author: session, now: now}
	if at.Path != "" {
		c.awaitEarlier(at.Dir, at.Path)
	}
	return c.waits
}

func (t *Table) pruneWaits(now time.Time) {
	maps.DeleteFunc(t.waits, func(_ changeID, all []*Revocation) bool { return haveEnded(all, now) })
	for dir := range t.entries {
		t.pruneEntries(dir, now)
	}
}

// ClearDirectory revokes what other sessions cache of dir and its files, so that it can be delegated to session. It
// returns the revocations that must be acknowledged first, which include those that session has yet to receive, or
// false if a delegation would not pay off.
func (t *Table) ClearDirectory(session uint64, dir posix.Ino, now time.Time) (waits []*Revocation, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	own := t.holders[session]
	n := t.inodes[dir]
	if n == nil {
		n = &inode{}
	}
	if own == nil || !own.hasLease(now) || now.Before(t.graceEnd) || n.dir.isBusyFor(session, now) ||
		len(n.holdings) > maxExclHolders {
		return nil, false
	}
	c := change{Table: t, author: session, now: now}
	for _, r := range own.queue {
		if r.Seq > own.received && r.ConcernsCache() {
			c.waits = append(c.waits, r)
		}
	}
	c.awaitEarlier(dir, "") // a file that has just been moved here is still cached under its former directory
	const take = wire.CapAttrs | wire.CapChildren
	for _, h := range n.holdings {
		if !c.affects(h, take) {
			continue
		}
		if !h.isEnding(take) {
			t.revoke(h.session, wire.Revocation{Ino: dir, Take: take}, now)
		}
		c.await(h.pending)
	}
	return c.waits, true
}
