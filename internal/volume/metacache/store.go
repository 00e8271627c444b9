package metacache

import (
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Ticket marks the start of a request whose response is to be stored.
type Ticket struct {
	clock uint64
	start time.Duration
}

// Begin must be called before a request is sent, and before waiting for the pending mutations that it
// has to observe.
func (c *Cache) Begin() Ticket {
	c.mu.Lock()
	defer c.mu.Unlock()
	return Ticket{c.clock, c.now()}
}

// isCurrent reports whether nothing has changed or revoked ino since t. Responses and revocations travel
// separately. If an overtaken response were stored, it would stay stale for good, since its revocation has been
// acknowledged.
func (c *Cache) isCurrent(t Ticket, ino, scope posix.Ino) bool {
	return c.isModeCurrent(t, ino, scope) && *c.revokedAt.of(ino) <= t.clock
}

// isModeCurrent is like isCurrent, but may ignore other sessions' changes of a directory's entries.
func (c *Cache) isModeCurrent(t Ticket, ino, scope posix.Ino) bool {
	return max(c.resetAt, *c.changedAt.of(ino), *c.droppedAt.of(scope)) <= t.clock
}

// accepts reports whether a response from the leader of the given term may be stored. Only the current leader will
// revoke what it has granted, and during a suspension a command of ours may still change anything unannounced.
func (c *Cache) accepts(term uint64) bool { return term == c.term && c.suspended == 0 }

// mayStore reports whether a response may be stored, as far as one of its inodes is concerned.
func (c *Cache) mayStore(t Ticket, term uint64, ino, scope posix.Ino) bool {
	return c.accepts(term) && c.isCurrent(t, ino, scope)
}

// ensureNode returns the node for an inode that the leader has just granted. A node that has been revoked is
// replaced by an empty one, so that its old contents do not become valid again.
func (c *Cache) ensureNode(ino, scope posix.Ino) *node {
	n := c.peek(ino)
	if n == nil {
		// Only a directory is its own scope.
		n = c.add(ino, ino == scope)
	}
	n.scope = scope
	n.granted = c.clock
	return n
}

// putInode stores as much of an inode as caps covers, and returns its node. Without CapAuth it stores nothing and
// returns nil.
func (c *Cache) putInode(t Ticket, in Inode, caps wire.Caps) *node {
	if !caps.Has(wire.CapAuth) {
		return nil
	}
	n := c.ensureNode(in.Attr.Ino, in.Attr.Scope())

	// A listing does not carry the targets of symbolic links. They never change, so a known one is kept.
	if in.Link == "" {
		in.Link = n.Link
	}

	// PutXattr accepts a response only if the mode has been valid since before its request. Advancing modeAt
	// without a gap would reject good responses.
	if !n.hasMode {
		n.modeAt = c.now()
	}
	c.newestVersion = max(c.newestVersion, in.Attr.Version)
	n.Inode = in
	n.hasAttr = caps.Has(wire.CapRead)
	n.hasMode = true
	n.lagUntil = 0

	// The leader withholds CapRead on a directory that others are changing. Its times and size are then used for a
	// limited time, which counts from before the request.
	n.contended = n.dir != nil && !n.hasAttr
	if n.contended {
		n.lagUntil = t.start + c.lag
	}
	return n
}

// lookupResult is the part of a response to a lookup that may be stored.
type lookupResult struct {
	at command.At
	in Inode

	hasEntry bool
	caps     wire.Caps
}

// checkLookup decides which parts of a response may be stored. The name and the inode are revoked separately, so
// each is checked by itself.
func (c *Cache) checkLookup(t Ticket, at command.At, r *wire.LookupReply) lookupResult {
	l := lookupResult{at: at, in: Inode{r.Attr, r.Layout, r.Link}}
	l.hasEntry = at.Path != "" && r.Caps.Has(wire.CapName) && c.mayStore(t, r.Term, at.Dir, at.Dir)
	ino := r.Attr.Ino

	// In a contended directory, some name is revoked during almost every request. Attributes that may lag anyway
	// are stored despite that, or they never would be.
	lags := r.Attr.Mode.IsDir() && !r.Caps.Has(wire.CapRead)
	if c.mayStore(t, r.Term, ino, r.Attr.Scope()) || lags && c.accepts(r.Term) && c.isModeCurrent(t, ino, ino) {
		l.caps = r.Caps
	}
	return l
}

func (c *Cache) putLookup(t Ticket, l *lookupResult) (ttl TTLs) {
	now := c.now()
	a := &l.in.Attr
	if l.hasEntry {
		dir := c.ensureNode(l.at.Dir, l.at.Dir)
		e := entry{a.Ino, a.Mode.Type(), a.Ino != 0}
		c.setEntry(dir.dir, l.at.Path, e)

		// An absent name gets no TTL, because the kernel usually looks it up in order to create it.
		if e.named && !c.isEntryChanging(l.at.Dir, l.at.Path) {
			ttl.Name = c.lend(dir, now)
		}
	}
	n := c.putInode(t, l.in, l.caps)
	if l.hasEntry {
		n.setAbove(l.at.Dir)
	}
	ttl.Attr, _ = c.lendAttr(n, now)
	return ttl
}

// PutLookup stores the response to a lookup of an inode or a single name.
func (c *Cache) PutLookup(t Ticket, at command.At, r *wire.LookupReply) TTLs {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evictIfFull()
	return c.putLookup(t, new(c.checkLookup(t, at, r)))
}

// PutMutation discards what a command of this session may have changed, since the leader revokes nothing for that.
// It then stores what the reply grants.
func (c *Cache) PutMutation(t Ticket, cmd command.Command, r *wire.MutateReply) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// The reply is checked first and stored last. The invalidations in between advance the clock, and would make
	// the reply look overtaken by its own command.
	var granted []lookupResult
	if affected := wire.ListAffected(cmd); len(affected) == len(r.Lookups) {
		for i, at := range affected {
			granted = append(granted, c.checkLookup(t, at, &r.Lookups[i]))
		}
	}
	for _, at := range command.Paths(cmd) {
		c.invalidate(at.Dir, at.Path)
	}
	for _, ino := range [...]posix.Ino{r.Attr.Ino, r.Affected[0], r.Affected[1]} {
		if ino != 0 {
			c.invalidate(ino, "")
		}
	}
	c.evictIfFull()
	for i := range granted {
		c.putLookup(t, &granted[i])
	}
}

// PutPage stores the response to a listing.
func (c *Cache) PutPage(t Ticket, req *wire.ReadDirRequest, r *wire.ReadDirReply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evictIfFull()

	// Each inode is checked by itself, so that one changed file does not waste the whole page.
	for i := range r.Attrs {
		if a := &r.Attrs[i]; c.mayStore(t, r.Term, a.Ino, a.Scope()) {
			c.putInode(t, Inode{Attr: *a, Layout: r.Layouts[i]}, r.Caps[i]).setAbove(req.Dir)
		}
	}

	// The application gets this page whether or not we store it, and may stat each name. If the page has overtaken
	// a revocation or the news of another term, the cache could still claim that such a name is absent or leads
	// elsewhere. Discarding is always safe, so it precedes the check below.
	dir := c.peek(req.Dir)
	for _, e := range r.Entries {
		if old, known := dir.findEntry(e.Name); known && old.ino != e.Ino {
			c.setEntry(dir.dir, e.Name, unknownEntry)
		}
	}

	// Likewise, lagging times must not be older than a listing that the application has seen.
	if dir.isContended() {
		dir.lagUntil = 0
	}

	// Without any capability on the directory, the leader has granted nothing for its entries, or has withdrawn it.
	if r.DirCaps == 0 || !c.mayStore(t, r.Term, req.Dir, req.Dir) {
		return
	}

	// A name is stored only if its change will be revoked: through CapName on its inode, from now or earlier, or
	// through CapRead on the directory. Only the latter covers new names, so only then does the page prove that
	// others are absent.
	d := c.ensureNode(req.Dir, req.Dir).dir
	for i, e := range r.Entries {
		old := d.entries[e.Name]
		named := i < len(r.Caps) && r.Caps[i].Has(wire.CapName) || old.named && old.ino == e.Ino
		if named || r.DirCaps.Has(wire.CapRead) {
			c.setEntry(d, e.Name, entry{e.Ino, e.Type, named})
		}
	}

	// The lookups so far have paid for this listing, and must not count toward the next; see CountMiss.
	d.misses = 0
	if r.DirCaps.Has(wire.CapRead) {
		c.extendListing(d, req, r)
	}
}

// extendListing records that the names which a page has left out do not exist.
func (c *Cache) extendListing(d *directory, req *wire.ReadDirRequest, r *wire.ReadDirReply) {
	c.markUpdated(d, "")
	last := req.After
	if n := len(r.Entries); n > 0 {
		last = r.Entries[n-1].Name
	}

	// PutPage has stored all names of the page, so one in its range that is still unknown has been removed.
	if d.unknown > 0 {
		for name, e := range d.entries {
			if e == unknownEntry && name > req.After && (r.End || name <= last) {
				c.setEntry(d, name, entry{})
			}
		}
	}
	d.parent = r.Parent

	// The listed range must have no gap, so a page extends it only if it starts within it.
	if d.isListed(req.After) {
		d.listedTo = max(d.listedTo, last)
		d.complete = d.complete || r.End
	}

	// Sorting gives each node its index, by which RecordRead recognizes a scan. It is repeated even if no name has
	// changed, because the pages may have brought new nodes. A page without attributes brings none. Waiting for the
	// last page of a fully known listing keeps it to one sort.
	if r.End && d.complete && d.unknown == 0 && len(r.Attrs) > 0 {
		d.sorted = nil
		c.sortEntries(d)
	}
}

// Limits of the extended attributes cached per inode. They are meant for the ACLs and security labels that the kernel
// keeps asking for, and bound what a user's attributes add to the cache.
const (
	maxXattrs     = 8
	maxXattrBytes = 512
)

// PutXattr stores the value of an extended attribute of a cached inode. nil means that it is not set.
// The cache retains value.
func (c *Cache) PutXattr(t Ticket, ino posix.Ino, name string, value []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(ino, c.now())

	// The reply grants nothing by itself. The value is covered only if we have held CapAuth since before the
	// request; otherwise it may have changed in between without a revocation.
	if n == nil || n.modeAt > t.start || !c.isCurrent(t, ino, n.scope) || len(n.xattrs) >= maxXattrs ||
		len(value) > maxXattrBytes {
		return
	}
	if n.xattrs == nil {
		n.xattrs = map[string][]byte{}
	}
	n.xattrs[name] = value
}

// Xattr returns the mode and owner of an inode and the read-only value of one of its extended attributes,
// which is nil if it is not set.
func (c *Cache) Xattr(ino posix.Ino, name string) (_ posix.Attr, value []byte, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(ino, c.now())
	if n == nil {
		return posix.Attr{}, nil, false
	}
	value, ok = n.findXattr(name)
	return n.Attr, value, ok
}

// ListXattrs returns the sorted names of all extended attributes of an inode, or false if they are not known.
func (c *Cache) ListXattrs(ino posix.Ino) (names []string, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(ino, c.now())
	if n == nil || !n.hasAllXattrs() {
		return nil, false
	}
	for name, value := range n.xattrs {
		if value != nil {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names, true
}

// findXattr returns the value of an extended attribute, which is nil if the attribute is not set.
func (n *node) findXattr(name string) (value []byte, known bool) {
	value, known = n.xattrs[name]
	return value, known || n.hasAllXattrs()
}

func (n *node) hasAllXattrs() bool { return n.allXattrs || !n.Attr.HasXattrs }
