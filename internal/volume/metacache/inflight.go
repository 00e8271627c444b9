package metacache

import (
	"slices"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// inFlight is a name or an inode that a synchronous command of this session may have changed by now.
type inFlight struct {
	at      command.At
	kind    command.Kind
	inode   bool // the command also changes the inode that at leads to
	updated bool // the cached entry has been set since, and no longer tells which inode that is
}

// BeginMutation must precede a synchronous command, and end must follow [Cache.PutMutation]. In between, the cache does
// not serve what cmd may change. The leader sends us no revocation for it, and may show the change to others before we
// have the reply.
func (c *Cache) BeginMutation(cmd command.Command) (end func()) {
	changesInode := true
	switch cmd.(type) {
	case *command.Create, *command.Mkdir, *command.Symlink, *command.Link:
		changesInode = false
	case *command.Unlink, *command.Rename, *command.Replace, *command.SetAttr, *command.SetXattr, *command.RemoveXattr:
	default:
		return func() {}
	}
	var own []*inFlight
	for i, at := range command.Paths(cmd) {
		isLinked := cmd.Kind() == command.KindLink && i == 0
		own = append(own, &inFlight{at: at, kind: cmd.Kind(), inode: changesInode || isLinked})
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.inFlight = append(c.inFlight, own...)
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.inFlight = slices.DeleteFunc(c.inFlight, func(f *inFlight) bool { return slices.Contains(own, f) })
	}
}

// isEntryChanging reports whether a command in flight may change an entry of dir, or any if name is empty.
func (c *Cache) isEntryChanging(dir posix.Ino, name string) bool {
	return slices.ContainsFunc(c.inFlight, func(f *inFlight) bool {
		return f.at.Dir == dir && f.at.Path != "" && (name == "" || f.at.Path == name)
	})
}

// isInodeChanging reports whether a command in flight may change n, other than through n's own entries.
func (c *Cache) isInodeChanging(n *node) bool {
	return slices.ContainsFunc(c.inFlight, func(f *inFlight) bool {
		if !f.inode {
			return false
		}
		if f.at.Path == "" {
			return f.at.Dir == n.Attr.Ino
		}

		// Another client may change the name just before our command. But then nobody sees the effect of either until
		// we have dropped this entry.
		if e, known := c.peek(f.at.Dir).findEntry(f.at.Path); known && !f.updated {
			return e.ino == n.Attr.Ino
		}

		// The name may lead to any file of that directory, and to any that has had links in several directories.
		if n.dir == nil {
			return n.scope == f.at.Dir || n.scope == 0
		}

		// It may also lead to any directory. But only an empty one can be removed, so other paths stay cached.
		removes := f.kind == command.KindUnlink || f.kind == command.KindRename
		return n.scope != f.at.Dir && !(removes && n.hasAttr && n.Attr.Size > 0)
	})
}

// markUpdated must be called when an entry of d is set, or with an empty name when a listing may have set any.
func (c *Cache) markUpdated(d *directory, name string) {
	for _, f := range c.inFlight {
		if name == "" || f.at.Path == name {
			n := c.nodes[f.at.Dir]
			f.updated = f.updated || n != nil && n.dir == d
		}
	}
}
