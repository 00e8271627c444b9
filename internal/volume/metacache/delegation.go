package metacache

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// MaxDelegations bounds the directories that are delegated at a time. Each is replicated state, and unpacking a tree
// takes one per new directory. It is twice the number of operations that a mount queues.
const MaxDelegations = 8192

type delegation struct {
	layout   placement.Layout // of new files
	share    *share           // nil if it is exclusive
	lastUsed time.Duration    // time of the last mutation
	removal  *removal         // nil until a subdirectory is removed
}

// AddDelegation records the result of a [command.Delegate]. It returns false if the delegation cannot
// be used, because a recall or another change has overtaken it.
func (c *Cache) AddDelegation(t Ticket, res *command.Result) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	dir := res.Attr.Ino

	// If we have it already, the cache may hold predictions that the reply's attributes lack.
	if c.isExclusive(dir) {
		return true
	}

	// Unlike a capability, a delegation is committed through Raft and outlives its leader, so the term is not
	// checked.
	if !c.isCurrent(t, dir, dir) || !c.isUnrecalled(t, dir) {
		return false
	}

	// No other client can change the directory now, so its attributes are exact even if it was contended.
	c.delegations[dir] = &delegation{layout: res.Layout, lastUsed: now}
	n := c.peek(dir)
	if n == nil {
		n = c.add(dir, true)
	}

	// PutXattr accepts a response only if the mode has been valid since before its request, so modeAt advances only
	// after a gap.
	if !n.hasMode {
		n.modeAt = now
	}
	c.newestVersion = max(c.newestVersion, res.Attr.Version)
	n.Attr = res.Attr
	n.hasAttr = true
	n.hasMode = true
	n.contended = false

	// An empty directory needs no listing.
	if n.Attr.Size == 0 && !n.Attr.IsAttachedReadOnly() {
		c.markUpdated(n.dir, "")
		n.dir.complete = true
	}
	return true
}

// isUnrecalled reports whether neither a recall nor a change by this session has overtaken a request about dir.
func (c *Cache) isUnrecalled(t Ticket, dir posix.Ino) bool {
	return c.isModeCurrent(t, dir, dir) && *c.returnedAt.of(dir) <= t.clock
}

// EndDelegation stops using the delegation of dir, or one that is being granted. What it has covered stays cached.
func (c *Cache) EndDelegation(dir posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.endDelegation(dir)
}

func (c *Cache) endDelegation(dir posix.Ino) {
	*c.returnedAt.of(dir) = c.tick()

	// The end of a share voids only the reservations that are under way. Other responses about the directory may
	// still be stored.
	if c.findShare(dir) == nil {
		*c.changedAt.of(dir) = c.clock
	}
	delete(c.delegations, dir)
}

// EndIdleDelegations ends the delegations that have seen no mutation for the given time, and returns
// their directories.
func (c *Cache) EndIdleDelegations(idle time.Duration) (ended []posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	for dir, d := range c.delegations {
		if now-d.lastUsed > idle || d.share != nil && c.isSpent(d, now) {
			c.endDelegation(dir)
			ended = append(ended, dir)
		}
	}
	return ended
}

// MayAddDelegation reports whether there is room for a delegation of dir, and no sign that others are changing it.
func (c *Cache) MayAddDelegation(dir posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.delegations) < MaxDelegations && !c.peek(dir).isContended()
}

// Delegations returns the number of delegated directories.
func (c *Cache) Delegations() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.delegations)
}
