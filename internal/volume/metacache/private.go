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

// EndPrivacy makes [Cache.IsPrivate] return false for ino from now on.
func (c *Cache) EndPrivacy(ino posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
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
