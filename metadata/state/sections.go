package state

import (
	"bytes"
	"slices"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/metadata/command"
)

// section is one table's part of a snapshot.
type section interface {
	write(*tables, *blockWriter)
	read(*tables, *codec.Coder) // one record
}

// sections are in the order in which they are written; a block's kind is the place in this list, from 1.
var sections = []section{
	headSection{},
	inodeSection{},
	treeSection[dentry]{func(t *tables) *btree.BTreeG[dentry] { return t.dentries }, codeDentry},
	treeSection[symlink]{func(t *tables) *btree.BTreeG[symlink] { return t.links }, codeSymlink},
	treeSection[xattr]{func(t *tables) *btree.BTreeG[xattr] { return t.xattrs }, codeXattr},
	treeSection[session]{func(t *tables) *btree.BTreeG[session] { return t.sessions }, codeSession},
	treeSection[outcome]{func(t *tables) *btree.BTreeG[outcome] { return t.outcomes }, codeOutcome},
	treeSection[writer]{func(t *tables) *btree.BTreeG[writer] { return t.writers }, codeWriter},
	treeSection[trim]{func(t *tables) *btree.BTreeG[trim] { return t.trims }, codeTrim},
	treeSection[lock]{func(t *tables) *btree.BTreeG[lock] { return t.locks }, codeLock},
	directorySection{},
	treeSection[Claim]{func(t *tables) *btree.BTreeG[Claim] { return t.claims }, codeClaim},
	treeSection[given]{func(t *tables) *btree.BTreeG[given] { return t.given }, codeGiven},
}

// headSection has what exists once.
type headSection struct{}

func (headSection) write(t *tables, b *blockWriter) {
	codeHead(b.c, t)
	b.wrote()
}

func (headSection) read(t *tables, c *codec.Coder) {
	t.cluster = &placement.Map{}
	codeHead(c, t)
}

func codeHead(c *codec.Coder, t *tables) {
	codec.Uint(c, &t.index)
	codec.Uint(c, &t.change)
	codec.Uint(c, &t.nextIno)
	codec.Uint(c, &t.nextTarget)
	t.def.Code(c)
	t.cluster.Code(c)
}

// directorySection has what nodes say of the directories that are targets of the cluster map.
type directorySection struct{}

func (directorySection) write(t *tables, b *blockWriter) {
	for _, target := range t.cluster.Targets {
		if target.Instance != 0 {
			codec.Uint(b.c, &target.ID)
			target.Directory.Code(b.c)
			b.wrote()
		}
	}
}

func (directorySection) read(t *tables, c *codec.Coder) {
	var id placement.TargetID
	var d placement.Directory
	codec.Uint(c, &id)
	d.Code(c)
	i := slices.IndexFunc(t.cluster.Targets, func(t placement.Target) bool { return t.ID == id })
	if i < 0 {
		c.Fail("directory of target %d, which does not exist", id)
		return
	}
	t.cluster.Targets[i].Directory = d
}

type inodeSection struct{}

func (inodeSection) write(t *tables, b *blockWriter) {
	t.inodes.all(func(n *inode) bool {
		codeInode(b.c, n)
		return b.wrote()
	})
}

func (inodeSection) read(t *tables, c *codec.Coder) {
	var n inode
	if codeInode(c, &n); c.Err() != nil {
		return
	}
	if n.Ino <= t.inodes.last || n.Ino >= t.nextIno {
		c.Fail("inode %d is out of order", n.Ino)
		return
	}
	*t.inodes.add(n.Ino) = n
}

func codeInode(c *codec.Coder, n *inode) {
	n.Attr.Code(c)
	codec.Uint(c, &n.chunkBytes)
	codec.Uint(c, &n.replicas)
	codec.Uint(c, &n.flags)
}

// treeSection has the entries of a tree in order.
type treeSection[T any] struct {
	tree func(*tables) *btree.BTreeG[T]
	code func(*codec.Coder, *T)
}

func (s treeSection[T]) write(t *tables, b *blockWriter) {
	s.tree(t).Scan(func(v T) bool {
		s.code(b.c, &v)
		return b.wrote()
	})
}

func (s treeSection[T]) read(t *tables, c *codec.Coder) {
	var v T
	if s.code(c, &v); c.Err() != nil {
		return
	}
	tree := s.tree(t)
	if last, ok := tree.Max(); ok && !tree.Less(last, v) {
		c.Fail("%T is out of order", v)
		return
	}
	tree.Load(v)
}

func codeDentry(c *codec.Coder, d *dentry) {
	codec.Uint(c, &d.dir)
	c.String(&d.name)
	codec.Uint(c, &d.to)
}

func codeSymlink(c *codec.Coder, l *symlink) {
	codec.Uint(c, &l.ino)
	c.String(&l.target)
}

func codeXattr(c *codec.Coder, x *xattr) {
	codec.Uint(c, &x.ino)
	c.String(&x.name)
	c.Blob(&x.value)
	if c.Decoding() {
		x.value = bytes.Clone(x.value) // not to keep the block
	}
}

func codeSession(c *codec.Coder, s *session) {
	codec.Uint(c, &s.id)
	c.String(&s.client)
	codec.Uint(c, &s.acked)
}

func codeOutcome(c *codec.Coder, o *outcome) {
	codec.Uint(c, &o.session)
	codec.Uint(c, &o.seq)
	if c.Decoding() {
		o.result = new(command.Result)
	}
	o.result.Code(c)
}

func codeWriter(c *codec.Coder, w *writer) {
	codec.Uint(c, &w.ino)
	codec.Uint(c, &w.session)
	codec.Uint(c, &w.handles)
	c.Bool(&w.plain)
	codec.Uint(c, &w.cut)
	codec.Uint(c, &w.dated)
}

func codeTrim(c *codec.Coder, t *trim) {
	codec.Uint(c, &t.ino)
	codec.Int(c, &t.size)
}

func codeClaim(c *codec.Coder, x *Claim) {
	codec.Uint(c, &x.Dir)
	codec.Uint(c, &x.Session)
}

func codeGiven(c *codec.Coder, x *given) {
	codec.Uint(c, &x.first)
	codec.Uint(c, &x.session)
}

func codeLock(c *codec.Coder, l *lock) {
	codec.Uint(c, &l.session)
	l.Lock.Code(c)
}
