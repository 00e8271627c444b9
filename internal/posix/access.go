package posix

import (
	"slices"
	"syscall"
)

// Rights, as access(2) counts them.
const (
	R Mode = 4
	W Mode = 2
	X Mode = 1
)

// InGroup reports whether gid is c's group or one of its supplementary groups.
func (c *Cred) InGroup(gid uint32) bool { return c.GID == gid || slices.Contains(c.Groups, gid) }

// Owns reports whether c may change what only an inode's owner may.
func (c *Cred) Owns(a *Attr) bool { return c.UID == 0 || c.UID == a.UID }

// May reports whether c has the rights want on an inode. acl is the inode's access ACL, nil when it has none beyond its
// mode. Root lacks only the right to execute a file that nobody may execute.
func (c *Cred) May(a *Attr, acl ACL, want Mode) bool {
	if c.UID == 0 {
		return want&X == 0 || a.Mode.IsDir() || a.Mode&0o111 != 0
	}
	m := a.Mode
	switch {
	case c.UID == a.UID:
		m >>= 6
	case acl != nil && m&0o070 != 0: // as Linux does: with an empty mask the mode's other bits decide
		return acl.may(c, a, want)
	case c.InGroup(a.GID):
		m >>= 3
	}
	return want&^m&7 == 0
}

// Sticky reports whether a directory's sticky bit keeps c from removing or renaming the entry of victim in it.
func (c *Cred) Sticky(dir, victim *Attr) bool {
	return dir.Mode&syscall.S_ISVTX != 0 && c.UID != 0 && c.UID != victim.UID && c.UID != dir.UID
}
