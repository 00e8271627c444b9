package state

import (
	"math/bits"
	"slices"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
)

// inode is what the state keeps of each inode. Without pointers, and in 96 bytes: there are many.
type inode struct {
	posix.Attr
	chunkBytes uint32 // layout of a file, or of the files made in a directory (0 = the cluster's)
	replicas   uint8
	flags      uint8
}

// Flags of an inode.
const (
	hasData      = 1 << iota // chunks may exist
	hasRest                  // what was written last has to be asked from the targets
	hasDate                  // mtime was set by utimensat after that
	hasXattr                 // there are extended attributes
	hasACL                   // an access ACL among them
	hasACLForNew             // a default ACL among them
	mayLink                  // it has no name yet, and may get one
)

// pool returns the place in the cluster map of the chains that hold a regular file.
func (n *inode) pool() int { return max(int(n.replicas), 1) - 1 }

func (n *inode) layout() placement.Layout {
	return placement.Layout{ChunkBytes: n.chunkBytes, Replicas: n.replicas}
}

func (n *inode) setLayout(l placement.Layout) { n.chunkBytes, n.replicas = l.ChunkBytes, l.Replicas }

// pageBits gives pages of 64 inodes: as many as a bitmap of one word describes.
const pageBits = 6

// page holds the inodes whose numbers differ only in the low bits, without gaps.
type page struct {
	age  uint64 // the table's when the page was made: an older page belongs to a snapshot too
	used uint64 // bit i = inode number i of the page exists
	list []inode
}

// at returns where inode number ino is, or would be, in the list.
func (p *page) at(ino posix.Ino) (i int, ok bool) {
	bit := uint64(1) << (ino & (1<<pageBits - 1))
	return bits.OnesCount64(p.used & (bit - 1)), p.used&bit != 0
}

type pageRef struct {
	key  uint64 // inode number without the low bits
	page *page
}

// table finds inodes by number. Numbers are given in ascending order, which would leave the nodes of a plain B-tree half
// empty; so the tree holds pages.
type table struct {
	pages *btree.BTreeG[pageRef]
	age   uint64
	count int
	last  posix.Ino // greatest number so far
}

func newTable() table {
	return table{pages: newTree(func(a, b pageRef) bool { return a.key < b.key })}
}

// get returns the inode to read, or nil. It is valid until the next change of the table.
func (t *table) get(ino posix.Ino) *inode {
	ref, ok := t.pages.Get(pageRef{key: uint64(ino) >> pageBits})
	if !ok {
		return nil
	}
	i, ok := ref.page.at(ino)
	if !ok {
		return nil
	}
	return &ref.page.list[i]
}

// edit returns the inode to change, or nil. It is valid until an inode is added or removed, or the table is copied.
func (t *table) edit(ino posix.Ino) *inode {
	ref, ok := t.pages.Get(pageRef{key: uint64(ino) >> pageBits})
	if !ok {
		return nil
	}
	i, ok := ref.page.at(ino)
	if !ok {
		return nil
	}
	return &t.own(ref).list[i]
}

// own returns a page that no snapshot shares. It has room for every inode that may still be added to it.
func (t *table) own(ref pageRef) *page {
	if ref.page.age == t.age {
		return ref.page
	}
	p := &page{age: t.age, used: ref.page.used, list: make([]inode, len(ref.page.list), cap(ref.page.list))}
	copy(p.list, ref.page.list)
	t.pages.Set(pageRef{ref.key, p})
	return p
}

// add makes room for inode ino, which must not exist, and returns it empty.
func (t *table) add(ino posix.Ino) *inode {
	key := uint64(ino) >> pageBits
	ref, ok := t.pages.Get(pageRef{key: key})
	if !ok {
		if last, ok := t.pages.Max(); ok && last.key < key {
			t.shrink(last)
		}
		ref = pageRef{key, &page{age: t.age, list: make([]inode, 0, 1<<pageBits)}}
		t.pages.Set(ref)
	}
	p := t.own(ref)
	i, _ := p.at(ino)
	p.used |= 1 << (ino & (1<<pageBits - 1))
	p.list = slices.Insert(p.list, i, inode{Attr: posix.Attr{Ino: ino}})
	t.count++
	t.last = max(t.last, ino)
	return &p.list[i]
}

// remove forgets inode ino, which must exist.
func (t *table) remove(ino posix.Ino) {
	ref, _ := t.pages.Get(pageRef{key: uint64(ino) >> pageBits})
	p := t.own(ref)
	i, _ := p.at(ino)
	p.used &^= 1 << (ino & (1<<pageBits - 1))
	p.list = append(p.list[:i], p.list[i+1:]...)
	t.count--
	if last, _ := t.pages.Max(); ref.key != last.key { // to the last one more will be added
		t.shrink(pageRef{ref.key, p})
	}
}

// shrink gives back memory that a page to which nothing will be added does not need.
func (t *table) shrink(ref pageRef) {
	p := ref.page
	switch n := len(p.list); {
	case n == 0:
		t.pages.Delete(ref)
	case 2*n <= cap(p.list):
		p = t.own(ref)
		p.list = append(make([]inode, 0, n), p.list...)
	}
}

// copy returns the table as it is now; either may change without the other.
func (t *table) copy() table {
	c := *t
	c.pages = t.pages.Copy()
	t.age++
	return c
}

// all calls fn for each inode in order.
func (t *table) all(fn func(*inode) bool) {
	t.pages.Scan(func(ref pageRef) bool {
		for i := range ref.page.list {
			if !fn(&ref.page.list[i]) {
				return false
			}
		}
		return true
	})
}
