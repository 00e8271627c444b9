package metacache

import (
	"hash/maphash"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/demand"
	"github.com/benchfs/benchfs/rpc/wire"
)

// refusalPause is how long nothing is reserved in a directory after the leader has refused a request. It estimates how
// long other mounts take to drop the listing; until then each attempt is a wasted round trip.
const refusalPause = 10 * time.Millisecond

// idleShareTime is how long shares are kept while none is used. It is shorter than for an exclusive delegation, because
// others are known to use the directory and cannot cache its listing meanwhile.
const idleShareTime = time.Second

// maxUnused is how many reservations a share may collect that no change follows. With 512 mounts, that is half of what
// the leader keeps.
const maxUnused = 512

// recallPolicy says how many changes of a directory are synchronous after a name in it was recalled. If others are
// waiting for each change, as in a barrier, a reservation only adds a recall to the commit.
var recallPolicy = demand.Policy{Streak: 8, MaxStreak: 256}

// share is what a shared delegation adds; see docs/decisions/0042-reserve-names.md. Without shares, the benchmark's
// row job.remove_hashed takes 3.2 times as long, and job.small_create 1.9 times.
type share struct {
	reserved map[string]entry // the reserved names and their current entries; see [Cache.Seal]
	pausedTo time.Duration    // no reservation is requested before this time; see refusalPause
	recalls  *demand.Tracker  // nil until a name is recalled
}

func (s *share) recordChange() {
	if s.recalls != nil {
		s.recalls.RecordUse(time.Now())
	}
}

// leadsInto reports whether r evicts the inode of a reserved name. A rename would then cache the new name without
// CapName.
func (s *share) leadsInto(r *wire.Revocation) bool {
	for _, e := range s.reserved {
		if r.Evicts(e.ino) {
			return true
		}
	}
	return false
}

// isSpent reports whether a share should be returned before an exclusive delegation would. Use of any share keeps them
// all, since a program that spreads its files over many directories seldom comes back to each.
func (c *Cache) isSpent(d *delegation, now time.Duration) bool {
	unused := len(d.share.reserved) - len(c.unsealed.names)
	return now-max(d.lastUsed, c.shareUsedAt) > idleShareTime || unused > maxUnused
}

// lookupCredit says how many more lookups may reserve a name that is absent, or one that exists. The kernel looks a
// name up before it changes it, so reserving then saves the change its own RPC. But FUSE does not say what a lookup is
// for, and a needless reservation costs the name's next user a recall. So each change pays for a few lookups.
type lookupCredit struct{ absent, existing int }

const (
	creditPerChange = 2                   // a program may test one name before it changes another
	maxLookupCredit = 8 * creditPerChange // the eight ranks of a host may all do so at once
)

func (l *lookupCredit) earn(existed bool) {
	if existed {
		l.existing = min(l.existing+creditPerChange, maxLookupCredit)
	} else {
		l.absent = min(l.absent+creditPerChange, maxLookupCredit)
	}
}

func (l *lookupCredit) spend() (absent, existing bool) {
	old := *l
	*l = lookupCredit{max(old.absent-1, 0), max(old.existing-1, 0)}
	return old.absent > 0, old.existing > 0
}

// byName is like byInode for names.
type byName [4096]uint64

var nameSeed = maphash.MakeSeed()

func (t *byName) of(at command.At) *uint64 {
	return &t[(maphash.String(nameSeed, at.Path)+uint64(at.Dir))%uint64(len(t))]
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

// MayAddShare reports whether there is room for a share of dir, and one could be used.
func (c *Cache) MayAddShare(dir posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(dir, c.now())

	// Extended attributes may include ACLs. AddShare could not tell whether the cached ones are current.
	usable := n != nil && n.dir != nil && !n.Attr.HasXattrs
	return usable && c.delegations[dir] == nil && len(c.delegations) < MaxDelegations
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

// PlanReservation returns a request for a name that cmd is about to change, or nil if none should be sent.
func (c *Cache) PlanReservation(at command.At, cmd command.Command) *wire.ReserveRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	req := c.planRequest(at)
	if req == nil {
		if s := c.findShare(at.Dir); s != nil {
			s.recordChange()
		}
		return nil
	}

	// A command that is going to fail must not take another rank's file out of its cache.
	switch m := cmd.(type) {
	case *command.Unlink:
		req.Existing = true
	case *command.Rename:
		req.Existing = true
		req.Absent = at == m.New
	default:
		req.Absent = true
	}
	req.Wait = req.Existing
	return req
}

// PlanLookup returns a request to send in place of a lookup, or nil. It does not wait for other mounts to drop the
// name. The kernel has the directory locked, and they may be waiting for us in the same way.
func (c *Cache) PlanLookup(at command.At, cred *posix.Cred) *wire.ReserveRequest {
	c.mu.Lock()
	defer c.mu.Unlock()

	// If the others have left, the change should find its name unreserved, and ask for the whole directory. The leader
	// checks no permission for a reservation. Of a known name, only the attributes are wanted.
	dir := c.findMode(at.Dir, c.now())
	_, known := dir.findEntry(at.Path)
	if !dir.isContended() || !cred.SurelyHasAccess(&dir.Attr, posix.X) || known {
		return nil
	}
	req := c.planRequest(at)
	if req == nil || c.credit == (lookupCredit{}) {
		return nil
	}
	req.Absent, req.Existing = c.credit.spend()
	return req
}

// planRequest returns the common part of a request, or nil.
func (c *Cache) planRequest(at command.At) *wire.ReserveRequest {
	// Only a single, valid name can be reserved. Anything else takes the ordinary path, which also yields its error.
	s := c.findShare(at.Dir)
	if _, reserved := c.findReserved(at); s == nil || reserved || !at.IsName() || len(at.Path) > posix.NameMax {
		return nil
	}
	if c.now() < s.pausedTo || s.recalls != nil && !s.recalls.IsWorthwhile(time.Now()) {
		return nil
	}

	// If the directory's lagging attributes are half expired, fetch them along, which saves a path walk its lookup.
	dir := c.peek(at.Dir)
	return &wire.ReserveRequest{At: at, StatDir: c.lag > 0 && dir.isContended() && dir.lagUntil-c.now() < c.lag/2}
}

// PauseReservations follows the refusal of a request in dir.
func (c *Cache) PauseReservations(dir posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.findShare(dir); s != nil {
		s.pausedTo = c.now() + refusalPause
	}
}

// PutReservation stores the entry in the reply to a request, whether or not its name was reserved.
func (c *Cache) PutReservation(t Ticket, at command.At, r *wire.LookupReply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evictIfFull()
	if !r.Caps.Has(wire.CapExcl) {
		c.putLookup(t, new(c.checkLookup(t, at, r)))
		return
	}

	// While the reply was under way, the reservation may have ended: by a recall, by a command of ours, or with the
	// share, even if we have a new one by now. It lives only in the memory of the leader that made it, so one of
	// another term is worthless too.
	s := c.findShare(at.Dir)
	endedAt := max(*c.releasedAt.of(at), *c.returnedAt.of(at.Dir), *c.droppedAt.of(at.Dir), c.resetAt)
	if s == nil || endedAt > t.clock || !c.accepts(r.Term) {
		return
	}
	s.reserved[strings.Clone(at.Path)] = entry{r.Attr.Ino, r.Attr.Mode.Type(), r.Caps.Has(wire.CapName)}

	// The name is ours, but others can still change the file. Its attributes are stored only if no revocation has
	// overtaken them.
	if c.isCurrent(t, r.Attr.Ino, r.Attr.Scope()) {
		c.putInode(t, Inode{r.Attr, r.Layout, r.Link}, r.Caps)
	}
}

// RecallName stops using the reservation of a name that another session needs, or one that is being granted.
func (c *Cache) RecallName(at command.At) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.release(at)
	if s := c.findShare(at.Dir); s != nil {
		if s.recalls == nil {
			s.recalls = new(demand.New(&recallPolicy))
		}
		s.recalls.RecordConflict(time.Now())
	}
}

func (c *Cache) release(at command.At) {
	if s := c.findShare(at.Dir); s != nil {
		delete(s.reserved, at.Path)
		*c.releasedAt.of(at) = c.tick()
	}
}

// ListReservable returns the names whose reservations would let the cache apply cmd.
func ListReservable(cmd command.Command) []command.At {
	ok := false
	switch m := cmd.(type) {
	case *command.Create, *command.Mkdir, *command.Symlink:
		ok = true
	case *command.Rename:
		ok = m.Flags&^command.RenameNoReplace == 0
	case *command.Unlink:
		ok = !m.Dir
	}
	if !ok {
		return nil
	}
	return command.Paths(cmd)
}

// unsealed is what the operations since the last [Cache.Seal] have done under shares.
type unsealed struct {
	names   map[command.At]bool
	created map[posix.Ino]bool // no other session can know these inodes
}

// Seal ends the reservations that have been used, as the leader will when it commits their changes. The operations
// between two calls must be sent in one command, and not before the second call.
func (c *Cache) Seal() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for at := range c.unsealed.names {
		if s := c.findShare(at.Dir); s != nil {
			delete(s.reserved, at.Path)
		}
	}
	clear(c.unsealed.names)
	clear(c.unsealed.created)
}

// claim prepares to apply the operation under shares, as far as those permit it.
func (t *transaction) claim() {
	// A share covers names and not inodes, so others may change or cache any committed file. Attributes can be
	// predicted only for a file whose create will be in the same command, which no other client can have seen.
	switch t.op.Cmd.(type) {
	case *command.SetAttr, *command.SetXattr, *command.RemoveXattr:
		ino := command.Paths(t.op.Cmd)[0].Dir
		if n := t.nodes[ino]; n != nil && t.unsealed.created[ino] && t.findShare(n.scope) != nil {
			t.shared = []posix.Ino{n.scope}
		}
		return
	}

	// A name that is left out needs an exclusive delegation of its directory.
	names := ListReservable(t.op.Cmd)
	for _, at := range names {
		e, reserved := t.findReserved(at)
		dir := t.findMode(at.Dir, t.now)
		switch {
		case !reserved || dir == nil:
			continue
		case e.ino == 0: // an absent name needs nothing more
		case !e.named && len(names) > 1:
			// A rename would cache the new name without CapName on the file, so its removal would not be revoked.
			continue
		case dir.Attr.Mode&syscall.S_ISVTX != 0 && !t.op.Cred.Owns(&dir.Attr) && !t.unsealed.created[e.ino]:
			// In a sticky directory the permission depends on the file's owner, which others can change before the
			// commit.
			continue
		}
		t.shared = append(t.shared, at.Dir)
		t.Reserved = append(t.Reserved, at)
	}
}

// recordShared updates the shares after an operation has been applied under them. The names stay reserved, with their
// new entries, until the next Seal.
func (t *transaction) recordShared() {
	t.shareUsedAt = t.now
	for _, at := range t.Reserved {
		s := t.findShare(at.Dir)
		dir := t.nodes[at.Dir]
		if !t.unsealed.names[at] {
			t.credit.earn(s.reserved[at.Path].ino != 0)
		}
		s.recordChange()

		e, _ := dir.findEntry(at.Path)
		s.reserved[at.Path] = e
		t.unsealed.names[at] = true

		// Without CapRead on the directory, no revocation comes if a removed name reappears after its reservation.
		if e.ino == 0 {
			t.setEntry(dir.dir, at.Path, unknownEntry)
		} else if e.ino == t.op.Ino {
			t.unsealed.created[e.ino] = true
		}
	}

	// Queries wait for the commit of what is in Touched, and every path walk queries the directory. Its times can
	// be overlaid instead, but not the link count, which a mkdir changes.
	if t.op.Cmd.Kind() != command.KindMkdir {
		t.Touched = slices.DeleteFunc(t.Touched, func(ino posix.Ino) bool { return slices.Contains(t.shared, ino) })
	}
}
