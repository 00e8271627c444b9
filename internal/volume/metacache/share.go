package metacache

import (
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// refusalPause is how long nothing is reserved in a directory after the leader has refused all of a request.
const refusalPause = 10 * time.Millisecond

// idleShareTime is how long an unused share is kept, which keeps others from caching the listing.
const idleShareTime = time.Second

// share is what a shared delegation adds; see docs/decisions/0042-reserve-names.md.
type share struct {
	reserved map[string]entry // with what they lead to; each is good for one change
	creating bool             // the last change was a create, and nothing has been reserved since
	pausedTo time.Duration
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
	if n == nil || n.dir == nil || n.Attr.HasXattrs || c.delegations[dir] != nil {
		return false
	}
	again := n.dir.unshared != 0 && c.now()-n.dir.unshared < idleShareTime
	n.dir.unshared = c.now()
	return again && len(c.delegations) < MaxDelegations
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
	if old := &n.Attr; old.Mode != a.Mode || old.UID != a.UID || old.GID != a.GID || a.HasXattrs {
		return false // its revocation is still under way
	}
	s := &share{reserved: map[string]entry{}}
	c.delegations[a.Ino] = &delegation{layout: res.Layout, lastUsed: c.now(), share: s}
	return true
}

// PlanReservation returns a request for a name and those that are likely to follow, or nil if none should be sent. kind
// is that of the intended change. It is 0 for a lookup, which reserves only absent names: for others it would wait,
// with its directory locked, for another mount that may be doing the same.
func (c *Cache) PlanReservation(at command.At, kind command.Kind) *wire.ReserveRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.findShare(at.Dir)
	_, reserved := c.findReserved(at)
	if s == nil || reserved || c.now() < s.pausedTo || !at.IsName() || len(at.Path) > posix.NameMax {
		return nil
	}
	if kind == 0 && !s.creating {
		return nil
	}
	s.creating = false
	names := append([]string{at.Path}, c.series.guess(at, wire.MaxReservedNames-1)...)
	dir := c.peek(at.Dir)
	expiring := c.lag > 0 && dir.isContended() && dir.lagUntil-c.now() < c.lag/2 // the next path walk would need an RPC
	return &wire.ReserveRequest{Dir: at.Dir, Names: names, Existing: kind == command.KindUnlink, StatDir: expiring}
}

// PutReservations stores the reply to a request, which is nil after a refusal. It reports whether the first name is
// reserved.
func (c *Cache) PutReservations(t Ticket, req *wire.ReserveRequest, r *wire.ReserveReply) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.findShare(req.Dir)
	if s == nil || !c.isUnrecalled(t, req.Dir) {
		return false
	}
	if r == nil {
		s.pausedTo = c.now() + refusalPause
		return false
	}
	c.makeRoom()
	for i := range r.Lookups {
		l := &r.Lookups[i]
		if !l.Caps.Has(wire.CapExcl) || !c.accepts(l.Term) {
			continue
		}
		s.reserved[req.Names[i]] = entry{ino: l.Attr.Ino, kind: l.Attr.Mode.Type()}
		if c.isCurrent(t, l.Attr.Ino, l.Attr.Scope()) {
			c.putInode(t, Inode{l.Attr, l.Layout, l.Link}, l.Caps)
		}
	}
	_, ok := s.reserved[req.Names[0]]
	return ok
}

// FindReservable returns the name that a reservation would let cmd change.
func FindReservable(cmd command.Command) (_ command.At, ok bool) {
	switch m := cmd.(type) {
	case *command.Create:
		return m.At, m.Mode&setidBits == 0
	case *command.Unlink:
		return m.At, !m.Dir
	}
	return command.At{}, false
}

// claim prepares to apply the operation under a reservation, if it has one.
func (p *prediction) claim() {
	at, ok := FindReservable(p.op.Cmd)
	e, reserved := p.findReserved(at)
	if !ok || !reserved {
		return
	}
	// A share does not keep others from changing the owner of a file, on which a sticky directory would depend.
	dir := p.findMode(at.Dir, p.now)
	if dir != nil && (e.ino == 0 || dir.Attr.Mode&syscall.S_ISVTX == 0 || p.op.Cred.Owns(&dir.Attr)) {
		p.Reserved = at
	}
}

// consume ends the reservation of an operation that has been applied.
func (p *prediction) consume() {
	at, s := p.Reserved, p.findShare(p.Reserved.Dir)
	delete(s.reserved, at.Path)
	p.series.record(at)
	if s.creating = p.op.Cmd.Kind() == command.KindCreate; !s.creating { // nobody will say if the name reappears
		p.setEntry(p.nodes[at.Dir].dir, at.Path, unknownEntry)
	}
}
