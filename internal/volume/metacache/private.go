package metacache

import "github.com/benchfs/benchfs/internal/model/posix"

// A file is private while no other client can have opened it: the session has created the file under an exclusive
// delegation, and still has that delegation. Any lookup by another client would have recalled it.

func (c *Cache) isPrivate(n *node) bool {
	return n != nil && n.dir == nil && c.isExclusive(n.scope) && n.privateUnder == c.delegations[n.scope]
}

// IsPrivate reports whether ino is a file that no other client can have opened or locked.
func (c *Cache) IsPrivate(ino posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isPrivate(c.findMode(ino, c.now()))
}

// WasRemovedPrivate reports whether ino was private until the session removed its last link, as programs do with a lock
// file before they unlock it. It may return false for a removal that is not recent.
func (c *Cache) WasRemovedPrivate(ino posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return *c.findRemovalSlot(ino) == ino
}

func (c *Cache) findRemovalSlot(ino posix.Ino) *posix.Ino {
	return &c.removedPrivate[ino%posix.Ino(len(c.removedPrivate))]
}

// EndPrivacy makes [Cache.IsPrivate] and [Cache.WasRemovedPrivate] return false for ino from now on.
func (c *Cache) EndPrivacy(ino posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*c.findRemovalSlot(ino) = 0
	if n := c.nodes[ino]; n != nil {
		n.privateUnder = nil
	}
}

// IsHeld reports whether ino is cached, and an exclusive delegation covers it.
func (c *Cache) IsHeld(ino posix.Ino) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.peek(ino)
	return n != nil && c.isExclusive(n.scope)
}

// NewestVersion returns a metadata version that the leader has reached: the highest of any inode that was stored.
func (c *Cache) NewestVersion() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.newestVersion
}
