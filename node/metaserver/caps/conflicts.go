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
	// A directory is contended after maxStrikes changes that have revoked CapRead, until none comes for quietTime. With
	// more strikes, more creates wait for every mount that has listed the directory; with fewer, an occasional change
	// costs all mounts their listing.
	maxStrikes = 4
	quietTime  = 500 * time.Millisecond

	// maxExclHolders is the most sessions that may cache a directory for it still to be delegated. It keeps one mount
	// from emptying the caches of a whole large job.
	maxExclHolders = 256

	fileCaps = wire.CapName | wire.CapAttrs
)

// directory is what the table knows of a directory besides its holdings.
type directory struct {
	covers uint64 // at least the highest holding.covers on the directory

	strikes    int       // see maxStrikes
	lastWriter uint64    // session that made the most recent change
	changed    time.Time // time of the most recent change
	before     time.Time // time of the last change by another session than lastWriter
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
	awaited map[*Revocation]bool // waits as a set
	earlier []*entryChange       // earlier commands whose revocations have been added to waits
}

// Observe revokes the capabilities that conflict with a command. It must be called in log order, before the command's
// result is delivered. The command's own session gets no revocation.
func (t *Table) Observe(h *command.Header, touched []state.Modification, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := change{Table: t, author: h.Session, now: now}

	// Implied rights become holdings first, since the next step looks only at holdings. It is a pass of its own
	// because a command lists the removal of a name before the change of its inode, and the former must already
	// find those who cache the inode.
	for i := range touched {
		t.version = touched[i].Version
		c.recordImplied(&touched[i])
	}

	for i := range touched {
		switch m := &touched[i]; {
		case m.Returned, m.Unfenced: // nothing that a session may cache has changed
		case m.Reported:
			// Recalls wait for write reports, so those must not wait for other mounts. The revocations are not filed.
			unawaited := change{Table: t, author: h.Session, now: now}
			unawaited.revokeAttrs(m)
		case m.Name != "":
			c.revokeEntry(m)
		default:
			c.revokeAttrs(m)
		}
	}

	// Reservations end last. A command can change a name several times, as for a temporary file, and revokeEntry
	// must find the reservation each time.
	for i := range touched {
		// Shared is set only when a share has ended, which frees all names that were reserved under it.
		if m := &touched[i]; m.Shared {
			t.reserved.releaseShare(m.Holder, m.Ino)
		} else if m.Name != "" {
			t.reserved.release(dentry{m.Ino, m.Name})
		}
	}
	removal := c.findRemoval(touched)
	if len(c.waits) == 0 && removal == nil {
		return
	}

	// This runs in the state machine's goroutine and must not block, so the revocations are only filed for others
	// to wait on. They are filed by name and inode for later requests (see awaitEarlier), and by request
	// ID for this command's handler and any retry of it.
	e := &entryChange{names: map[dentry]bool{}, waits: c.waits, removal: removal}
	inos := map[posix.Ino]bool{}
	for _, m := range touched {
		if m.Name != "" || m.Auth {
			// The name is part of the command's path, which the copy avoids keeping in memory.
			e.names[dentry{m.Ino, strings.Clone(m.Name)}] = true
			inos[m.Ino] = true
		}
	}
	for ino := range inos {
		t.entries[ino] = append(t.entries[ino], e)
	}
	id := changeID{h.Session, h.Seq}
	if h.Session != 0 && len(c.waits) > 0 { // the leader's own commands do not wait
		t.waits[id] = append(t.waits[id], c.waits...)
	}
}

// entryChange is a command's change of entries and inodes, which some sessions may not have seen yet.
type entryChange struct {
	names map[dentry]bool // an empty name stands for the inode's mode, owner, links and extended attributes
	waits []*Revocation   // what the command waits for; pruneEntries drops those that have ended

	removal *removal // nil unless a mount has removed or renamed names
}

// removal stands for the dentries that a mount's kernel keeps until the system call that removes them has completed.
// Other processes there can use them meanwhile, so the change must not be shown elsewhere yet. Few changes are looked
// at that soon, so the mount is asked for a confirmation only when one is.
type removal struct {
	author        uint64
	expiry        time.Time                 // when the dentries have timed out anyway
	dir           posix.Ino                 // that of the command's last removal
	confirmations map[posix.Ino]*Revocation // by directory
}

func (c *change) findRemoval(touched []state.Modification) *removal {
	if o := c.holders[c.author]; o == nil || !o.hasLease(c.now) {
		return nil
	}
	for i := range slices.Backward(touched) {
		if m := &touched[i]; m.Name != "" && m.Child != 0 {
			return &removal{author: c.author, expiry: c.now.Add(wire.DentryLifetime), dir: m.Ino}
		}
	}
	return nil
}

func (r *removal) isPending(now time.Time) bool { return r != nil && now.Before(r.expiry) }

// awaitRemoval waits until the author's kernel has applied r, which may be nil. ino and name are as for awaitEarlier.
func (c *change) awaitRemoval(r *removal, ino posix.Ino, name string) {
	// The author's own lookups are ordered by its kernel, and may hold the lock that the confirmation needs.
	if !r.isPending(c.now) || r.author == c.author || c.holders[r.author] == nil {
		return
	}
	if name == "" {
		ino = r.dir
	}
	if r.confirmations == nil {
		r.confirmations = map[posix.Ino]*Revocation{}
	}
	if r.confirmations[ino] == nil {
		request := wire.Revocation{Ino: ino, Name: wire.OwnRemovals}
		r.confirmations[ino] = c.holders[r.author].push(request, c.now, r.expiry)
	}
	c.await(r.confirmations[ino])
}

// AllNames stands for a directory and all its entries. No entry has this name.
const AllNames = "/"

// awaitEarlier waits for the earlier changes of an entry of ino or, if name is empty, of that inode itself.
//
// Suppose a mount caches that f is inode 5. A first command removes f, and while its revocation is under way, a
// second creates f again. The mount holds nothing on the new inode, so the second would be acknowledged at once,
// although the mount still resolves f to 5.
func (c *change) awaitEarlier(ino posix.Ino, name string) {
	for _, e := range c.pruneEntries(ino, c.now) {
		if name != AllNames && !e.names[dentry{ino, name}] || slices.Contains(c.earlier, e) {
			continue
		}
		c.earlier = append(c.earlier, e)
		c.awaitRemoval(e.removal, ino, name)

		// The author's own revocations count too. It may still cache the other name of a rename.
		for _, r := range e.waits {
			c.await(r)
		}
	}
}

func (t *Table) pruneEntries(dir posix.Ino, now time.Time) []*entryChange {
	left := slices.DeleteFunc(t.entries[dir], func(e *entryChange) bool {
		for len(e.waits) > 0 && haveEnded(e.waits[:1], now) {
			e.waits = e.waits[1:]
		}
		return len(e.waits) == 0 && !e.removal.isPending(now)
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

// recordImplied gives a holding of their own to the sessions that have cached an inode under a cover or a
// delegation, if that no longer applies. The ordinary rules then revoke it, now or at a later change.
func (c *change) recordImplied(m *state.Modification) {
	// A share implies nothing: what is cached under it has holdings already.
	if m.Shared {
		return
	}

	// A mount keeps what it has cached under a delegation, so that it need not fetch the files that it has just
	// created. One cover records all of them.
	if m.Returned {
		o := c.findHolder(m.Holder, c.now)
		c.add(o, m.Ino, wire.CapCache)
		c.cover(o, m.Ino, m.Version)
		return
	}

	// The holder of a delegation caches its files without holdings. It needs one if another party, such as the
	// leader itself, changes a file, or if the file leaves the directory.
	if m.Holder != 0 && (m.Holder != c.author || m.Moved) {
		c.add(c.findHolder(m.Holder, c.now), m.Ino, fileCaps)
	}

	// Outside a delegation, the author may cache results of its command that were never granted to it.
	if o := c.holders[c.author]; o != nil && o.isMount() && m.Holder == 0 {
		switch {
		case m.Name != "":
			// Its kernel keeps the TTLs of what a rename moves here, so a later delegation must wait for this mount.
			c.add(o, m.Ino, wire.CapChildren)
		case m.Previous == 0:
			// It may have predicted this new inode under a delegation that has been taken by force since.
			c.add(o, m.Ino, fileCaps)
		}
	}

	// A cover extends only to files up to its version, so this change takes the file out of all covers. Each
	// session whose cover included it gets a holding, the author too, which would otherwise miss the next change.
	// Comparing with the newest cover first spares later changes of the file the scan of all holders.
	// A new inode, whose Previous is 0, was in no cover.
	dir := c.inodes[m.Parent]
	if dir == nil || dir.dir == nil || m.Previous == 0 || m.Previous > dir.dir.covers {
		return
	}
	for _, h := range dir.holdings {
		// The holder of the delegation was dealt with above.
		if h.covers >= m.Previous && h.session != m.Holder && !c.isVoid(h) {
			c.add(c.holders[h.session], m.Ino, fileCaps)
		}
	}
}

// isVoid reports whether the session will drop all that it has cached under h before it uses its cache again. That
// is so if it has no lease, and the next one will come with a revocation of everything.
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
	// A change of size or times leaves CapAuth alone, so that permission checks stay cached while a file is
	// written. The count of readers then saves a scan of the holdings, of which a shared output file has one per
	// mount.
	n := c.inodes[m.Ino]
	take := wire.CapRead
	if m.Auth {
		take = wire.CapAttrs
		c.awaitEarlier(m.Ino, "")
	}
	if n == nil || n.readers == 0 && !m.Auth {
		return
	}

	// Any revocation makes a mount drop the attributes. On a directory, CapRead also stands for the listing, which
	// is still right. So its holders are notified but keep that bit.
	conflict := take
	if m.Dir {
		take = wire.CapAuth
	}

	for _, h := range n.holdings {
		if !c.affects(h, conflict) {
			continue
		}

		// If an earlier change is already taking these bits, its revocation serves for both, but this command must
		// wait for it too. One that takes CapChildren is not shared, because the mount acknowledges it only after
		// the kernel's dentries have expired, whereas one inode is invalidated at once.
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
	// Two groups can know the entry: those who have looked the name up hold CapName on its inode, and those who
	// have listed the directory, or found the name absent, hold CapRead on the directory.
	entry := wire.Revocation{Ino: m.Ino, Name: m.Name}
	child := m.Child

	// If the author has reserved the name, the first group dropped it then. Revoking it again could deadlock: the
	// other kernel needs its directory lock for that, and a lookup that holds the lock may be waiting for this very
	// commit.
	if r := c.reserved.names[dentry{m.Ino, m.Name}]; r.session == c.author && r.cleared {
		child = 0
	}
	told := c.revokeName(entry, child)

	// The removal of a directory shows that its entries are gone.
	c.awaitEarlier(m.Child, AllNames)

	// The second group loses only this entry and keeps the rest of the listing.
	n := c.inodes[m.Ino]
	if n == nil {
		return
	}
	d := n.directory()
	struck := false

	// A change under an exclusive delegation is no sign of contention. Before another session can get the directory,
	// the holder must return it, and if the holder then continues, those changes count. Otherwise a tree that one host
	// has just finished would be refused to the next.
	if m.Holder == 0 || m.Holder != c.author {
		d.recordChange(c.author, c.now)
	}
	for i := 0; n.readers > 0 && i < len(n.holdings); i++ {
		h := n.holdings[i]
		if !c.affects(h, wire.CapRead) {
			continue
		}

		// An idle mount that will drop the whole listing before its next lease needs no message for each name.
		if h.isEnding(wire.CapRead) && !c.holders[h.session].hasLease(c.now) {
			continue
		}
		struck = true
		if !told[h.session] {
			c.await(c.revoke(h.session, entry, c.now))
		}

		// If the directory keeps changing, each create would wait for all these mounts. So take CapRead away; Grant
		// refuses it until the directory is quiet. The command does not wait for that, since the entry's own
		// revocation is all that it needs.
		// This change is counted only after the loop, once for all mounts; hence the -1.
		if d.strikes >= maxStrikes-1 && !h.isEnding(wire.CapRead) {
			c.revoke(h.session, wire.Revocation{Ino: m.Ino, Take: wire.CapRead}, c.now)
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

// OutstandingAt returns the revocations that must complete before a reply shows the current state of the given
// entries. An empty Path stands for the inode itself, without its size and times. See also [AllNames].
func (t *Table) OutstandingAt(session uint64, now time.Time, shown ...command.At) []*Revocation {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.entries) == 0 {
		return nil
	}
	c := change{Table: t, author: session, now: now}
	for _, at := range shown {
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

	// Without a lease the requester could not use the delegation. During the grace period, mounts may cache the
	// directory under an earlier leader's grants, which we cannot revoke.
	if own == nil || !own.hasLease(now) || now.Before(t.graceEnd) {
		return nil, false
	}

	// The delegation would be recalled at once, or cost too many mounts their caches.
	if n.dir.isBusyFor(session, now) || len(n.holdings) > maxExclHolders {
		return nil, false
	}

	// The requester will predict results from its cache. If it has yet to hear that a name was created, it would
	// acknowledge a create that must fail.
	c := change{Table: t, author: session, now: now}
	for _, r := range own.queue {
		if r.Seq > own.received && r.ConcernsCache() {
			c.waits = append(c.waits, r)
		}
	}

	// A file that has just been moved here is still cached under its former directory, where the revocations below
	// do not reach it.
	c.awaitEarlier(dir, AllNames)

	// The holder will change things without telling us first, so no other session may cache any. CapName stays,
	// since the directory's own name belongs to its parent.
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
