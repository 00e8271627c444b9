package metacache

import "github.com/benchfs/benchfs/internal/model/command"

// LookupMode is like [Cache.Lookup] for an existing inode, but needs only CapAuth. Its size, block count, times and
// versions may therefore lack other clients' writes, and get no TTL.
func (c *Cache) LookupMode(at command.At) (_ Inode, ttl TTLs, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	ino := at.Dir
	if at.Path != "" {
		dir := c.find(at.Dir, now)
		e, known := dir.findEntry(at.Path)
		if !known || !e.named || c.isEntryChanging(at.Dir, at.Path) {
			return Inode{}, TTLs{}, false
		}
		ino = e.ino
		ttl.Name = c.lendEntry(dir, e, now)
	}
	n := c.findMode(ino, now)
	if n == nil {
		return Inode{}, TTLs{}, false
	}
	return n.Inode, ttl, true
}
