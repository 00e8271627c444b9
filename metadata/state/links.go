package state

import (
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// hardLink counts the entries of a directory that refer to a file whose Attr.Parent is 0. With that field
// and "..", these records lead from any linked inode to the root. They are derived from the dentries.
type hardLink struct {
	ino, dir posix.Ino
	count    uint32
}

func hardLinkLess(a, b hardLink) bool { return a.ino < b.ino || a.ino == b.ino && a.dir < b.dir }

func (t *tables) addHardLink(ino, dir posix.Ino) {
	l, _ := t.hardLinks.Get(hardLink{ino: ino, dir: dir})
	t.hardLinks.Set(hardLink{ino, dir, l.count + 1})
}

// leaveParent must precede a change after which the links of n are no longer all in n.Parent. It moves the given number
// of links, which are in that directory now, to the table of hard links.
func (c *applier) leaveParent(n *inode, links uint32) {
	if n.Parent == 0 {
		return
	}

	// Sessions may cache the file as part of its directory's listing or delegation. The modification is recorded before
	// Parent changes, because the leader finds those sessions through the old directory.
	c.bumpVersion(n).Moved = true
	if links > 0 {
		c.hardLinks.Set(hardLink{n.Ino, n.Parent, links})
	}
	n.Parent = 0
}

// removeHardLink accounts for the removal of d, which need not be a hard link.
func (t *tables) removeHardLink(d dentry) {
	if l, ok := t.hardLinks.Delete(hardLink{ino: d.ino(), dir: d.dir}); ok && l.count > 1 {
		l.count--
		t.hardLinks.Set(l)
	}
}

func (t *tables) rebuildHardLinks() {
	t.hardLinks.Clear()
	for d := range t.dentries.Scan {
		if n := t.inodes.get(d.ino()); n != nil && n.Parent == 0 && !n.Mode.IsDir() {
			t.addHardLink(n.Ino, d.dir)
		}
	}
}

// scanParents calls fn for each directory that has an entry for n, until fn returns false.
func (t *tables) scanParents(n *inode, fn func(dir posix.Ino) bool) {
	switch {
	case n.Mode.IsDir():
		fn(t.parent(n.Ino))
	case n.Parent != 0:
		fn(n.Parent)
	default:
		t.hardLinks.Ascend(hardLink{ino: n.Ino}, func(l hardLink) bool { return l.ino == n.Ino && fn(l.dir) })
	}
}

// A quota counts a file once, but each of its links takes memory on every replica. So where a quota on files applies,
// the further links of an owner's files are limited too. The base allows one file as many links as ext4 does. A smaller
// allowance per inode would refuse backups that link their generations, and a larger one would weaken the quota.
const (
	ownerBaseLinks     = 65000
	ownerLinksPerInode = 32
)

// accountLinks adds the links of a file beyond its first to its owner's count (sign 1), or subtracts them (sign -1).
func (t *namespaceTables) accountLinks(n *inode, sign int64) {
	if n.Nlink > 1 && !n.Mode.IsDir() {
		t.chargeLinks(n.UID, sign*int64(n.Nlink-1))
	}
}

func (t *namespaceTables) chargeLinks(uid uint32, links int64) {
	t.extraLinks[uid] += links
	if t.extraLinks[uid] == 0 {
		delete(t.extraLinks, uid)
	}
}

func (t *namespaceTables) setNlink(n *inode, links uint32) {
	t.accountLinks(n, -1)
	n.Nlink = links
	t.accountLinks(n, 1)
}

// fitsLink reports whether the caller may give n another name within trees.
func (c *applier) fitsLink(n *inode, trees []posix.Ino) bool {
	// As in checkCreate, a quota does not refuse what a mount has acknowledged before the quota was set.
	if c.op != nil || n.Nlink == 0 || c.extraLinks[n.UID] < ownerBaseLinks+ownerLinksPerInode*c.usage[n.UID].Files {
		return true
	}

	// The caller's quota decides, and not the owner's. Otherwise a user could link a file of root's without end.
	limitsFiles := func(dir posix.Ino) bool {
		x, _ := c.trees.Get(tree{dir: dir})
		return x.limit.Files > 0
	}
	return c.findUserLimit(c.Cred.UID).Files == 0 && !slices.ContainsFunc(trees, limitsFiles)
}
