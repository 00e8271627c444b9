package metacache

import (
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// refusalPause is how long nothing is reserved in a directory after the leader has refused all of a request. It is
// a judgment of how long other mounts take to drop the listing; until then each attempt is a wasted round trip.
const refusalPause = 10 * time.Millisecond

// idleShareTime is how long an unused share is kept. It is a judgment, and shorter than for an exclusive
// delegation, because others are known to use the directory and cannot cache its listing meanwhile.
const idleShareTime = time.Second

// share is what a shared delegation adds; see docs/decisions/0042-reserve-names.md.
type share struct {
	reserved map[string]entry // the reserved names and their current entries; see [Cache.Seal]
	creating bool             // the last change has added a name, and nothing has been reserved since
	pausedTo time.Duration    // no reservation is requested before this time; see refusalPause
}

// findShare returns nil unless the session has a shared delegation of dir.
func (c *Cache) findShare(dir posix.Ino) *share {
	if d := c.delegations[dir]; d != nil {
		return d.share
	}
	return nil
}

// isExclusive reports whether the session has an exclusive delegation of dir.
func (c *Cache) isExclusive(dir posix.Ino) bool {
	d := c.delegations[dir]
	return d != nil && d.share == nil
}

func (c *Cache) findReserved(at command.At) (_ entry, reserved bool) {
	if s := c.findShare(at.Dir); s != nil {
		e, ok := s.reserved[at.Path]
		return e, ok
	}
	return entry{}, false
}

// HasShare reports whether the session has a shared delegation of dir.
func (c *Cache) HasShare(dir posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.findShare(dir) != nil
}

// WantsShare counts a change of dir without a delegation, and reports whether a share is likely to be used.
func (c *Cache) WantsShare(dir posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(dir, c.now())

	// Extended attributes may include a default ACL, under which no create can be predicted.
	if n == nil || n.dir == nil || n.Attr.HasXattrs || c.delegations[dir] != nil {
		return false
	}

	// A share costs a commit, which a single change does not repay. More are likely if this one has followed
	// another, or if other clients are busy in the directory.
	again := n.dir.unshared != 0 && c.now()-n.dir.unshared < idleShareTime
	n.dir.unshared = c.now()
	return (again || n.contended) && len(c.delegations) < MaxDelegations
}

// AddShare is like [Cache.AddDelegation] for a shared one.
func (c *Cache) AddShare(t Ticket, res *command.Result) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	a := &res.Attr
	n := c.findMode(a.Ino, c.now())
	if n == nil || !c.isUnrecalled(t, a.Ino) || c.delegations[a.Ino] != nil {
		return false
	}

	// Predictions check permissions against the cached mode. If the reply has another, a chmod has preceded the
	// share and its revocation is still under way.
	if old := &n.Attr; old.Mode != a.Mode || old.UID != a.UID || old.GID != a.GID || a.HasXattrs {
		return false
	}
	s := &share{reserved: map[string]entry{}}
	c.delegations[a.Ino] = &delegation{layout: res.Layout, lastUsed: c.now(), share: s}
	return true
}

// PlanReservation returns a request for a name and those that are likely to follow, or nil if none should be sent.
// reserved says that the name is reserved already.
//
// cmd is the intended change, or nil for a lookup. A lookup reserves only absent names. To reserve an existing one,
// it would wait for other mounts to drop the name while the kernel has its directory locked, and they may be
// waiting for us in the same way.
func (c *Cache) PlanReservation(at command.At, cmd command.Command) (_ *wire.ReserveRequest, reserved bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.findShare(at.Dir)
	_, reserved = c.findReserved(at)

	// Only a single, valid name can be reserved. Anything else takes the ordinary path, which also yields its
	// error.
	if s == nil || reserved || c.now() < s.pausedTo || !at.IsName() || len(at.Path) > posix.NameMax {
		return nil, reserved
	}

	// The kernel looks a name up before it creates it, so reserving then saves the create its own RPC. But a program
	// may also be polling for another rank's file, whose create would have to recall our share. So a lookup reserves
	// only directly after a create, and only once.
	if cmd == nil && !s.creating {
		return nil, false
	}
	s.creating = false

	req := &wire.ReserveRequest{Dir: at.Dir}
	dir := c.peek(at.Dir)
	req.Names = append([]string{at.Path}, c.series.guess(at, wire.MaxReservedNames-1)...)

	// If the directory's lagging attributes are half expired, fetch them along, which saves a path walk its lookup.
	req.StatDir = c.lag > 0 && dir.isContended() && dir.lagUntil-c.now() < c.lag/2

	// A request reserves either existing or absent names, so that a wrong guess for a create does not take another
	// rank's file out of its cache.
	switch m := cmd.(type) {
	case *command.Unlink:
		req.Existing = true
	case *command.Rename:
		e, known := dir.findEntry(at.Path) // the kernel has just looked it up
		req.Existing = at == m.Old || known && e.ino != 0
	}
	return req, false
}

// PutReservations stores the reply to a request, which is nil after a refusal. It reports whether the first name is
// reserved.
func (c *Cache) PutReservations(t Ticket, req *wire.ReserveRequest, r *wire.ReserveReply) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	// If the share was returned while the reply was under way, the reservations have ended with it, even if we have
	// a new share by now.
	s := c.findShare(req.Dir)
	if s == nil || !c.isUnrecalled(t, req.Dir) {
		return false
	}
	if r == nil {
		s.pausedTo = c.now() + refusalPause
		return false
	}

	// CapExcl marks the names that were reserved. A reservation lives only in the memory of the leader that made
	// it, so one of another term is worthless.
	c.evictIfFull()
	for i := range r.Lookups {
		l := &r.Lookups[i]
		if !l.Caps.Has(wire.CapExcl) || !c.accepts(l.Term) {
			continue
		}
		s.reserved[req.Names[i]] = entry{l.Attr.Ino, l.Attr.Mode.Type(), l.Caps.Has(wire.CapName)}

		// The name is ours, but others can still change the file. Its attributes are stored only if no revocation
		// has overtaken them.
		if c.isCurrent(t, l.Attr.Ino, l.Attr.Scope()) {
			c.putInode(t, Inode{l.Attr, l.Layout, l.Link}, l.Caps)
		}
	}

	// The caller needs only the first name. The others are guesses, and are kept even if that one was refused.
	_, ok := s.reserved[req.Names[0]]
	return ok
}

// ListReservable returns the names, all of one directory, whose reservations would let the cache apply cmd.
func ListReservable(cmd command.Command) []command.At {
	ok := false
	switch m := cmd.(type) {
	case *command.Create:
		ok = m.Mode&setidBits == 0
	case *command.Mkdir, *command.Symlink:
		ok = true
	case *command.Unlink:
		ok = !m.Dir
	case *command.Rename:
		ok = m.Old.Dir == m.New.Dir
	}
	if !ok {
		return nil
	}
	return command.Paths(cmd)
}

// unsealed is what the operations since the last [Cache.Seal] have done under shares.
type unsealed struct {
	names   []command.At
	created map[posix.Ino]bool // no other session can know these inodes
}

// Seal ends the reservations that have been used, as the leader will when it commits their changes. The operations
// between two calls must be sent in one command, and not before the second call.
func (c *Cache) Seal() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, at := range c.unsealed.names {
		if s := c.findShare(at.Dir); s != nil {
			delete(s.reserved, at.Path)
		}
	}
	c.unsealed.names = nil
	clear(c.unsealed.created)
}

// claim prepares to apply the operation under a share, if that permits it.
func (p *prediction) claim() {
	// A share covers names and not inodes, so others may change or cache any committed file. Attributes can be
	// predicted only for a file whose create will be in the same command, which no other client can have seen.
	if m, ok := p.op.Cmd.(*command.SetAttr); ok {
		if n := p.nodes[m.At.Dir]; n != nil && p.unsealed.created[m.At.Dir] && p.findShare(n.scope) != nil {
			p.Shared = n.scope
		}
		return
	}

	// Every name must be reserved. If not, p.Shared stays 0, and the prediction needs an exclusive delegation.
	names := ListReservable(p.op.Cmd)
	for _, at := range names {
		e, reserved := p.findReserved(at)
		dir := p.findMode(at.Dir, p.now)
		switch {
		case !reserved || dir == nil:
			return
		case e.ino == 0: // an absent name needs nothing more
		case !e.named && len(names) > 1:
			// A rename would cache the new name without CapName on the file, so its removal would not be revoked.
			return
		case dir.Attr.Mode&syscall.S_ISVTX != 0 && !p.op.Cred.Owns(&dir.Attr) && !p.unsealed.created[e.ino]:
			// In a sticky directory the permission depends on the file's owner, which others can change before the
			// commit.
			return
		}
	}
	if names != nil {
		p.Shared = names[0].Dir
		p.Reserved = names
	}
}

// recordShared updates the share after an operation has been applied under it. The names stay reserved, with their
// new entries, until the next Seal.
func (p *prediction) recordShared() {
	s := p.findShare(p.Shared)
	dir := p.nodes[p.Shared]
	for _, at := range p.Reserved {
		e, _ := dir.findEntry(at.Path)
		s.reserved[at.Path] = e
		p.unsealed.names = append(p.unsealed.names, at)
		p.series.record(at)
		s.creating = e.ino != 0

		// Without CapRead on the directory, no revocation comes if a removed name reappears after its reservation.
		if !s.creating {
			p.setEntry(dir.dir, at.Path, unknownEntry)
		} else if e.ino == p.op.Ino {
			p.unsealed.created[e.ino] = true
		}
	}

	// Queries wait for the commit of what is in Touched, and every path walk queries the directory. Its times can
	// be overlaid instead, but not the link count, which a mkdir changes.
	if p.op.Cmd.Kind() != command.KindMkdir {
		p.Touched = slices.DeleteFunc(p.Touched, func(ino posix.Ino) bool { return ino == p.Shared })
	}
}
