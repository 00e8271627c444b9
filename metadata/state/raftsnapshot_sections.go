package state

import (
	"bytes"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// section encodes and decodes one table of a Raft snapshot.
type section interface {
	write(*tables, *blockWriter)
	read(*tables, *codec.Coder) // decodes one record
}

// sections lists the sections in file order. A block's kind is its section's index plus one.
var sections = []section{
	globalsSection{},
	inodeSection{},
	tableSection[dentry]{func(t *tables) *table[dentry] { return t.dentries }, codeDentry},
	tableSection[symlink]{func(t *tables) *table[symlink] { return t.symlinks }, codeSymlink},
	tableSection[xattr]{func(t *tables) *table[xattr] { return t.xattrs }, codeXattr},
	newTreeSection(func(t *tables) *btree.BTreeG[session] { return t.sessions }, codeSession),
	newTreeSection(func(t *tables) *btree.BTreeG[cachedResult] { return t.results }, codeCachedResult),
	newTreeSection(func(t *tables) *btree.BTreeG[writer] { return t.writers.BTreeG }, codeWriter),
	newTreeSection(func(t *tables) *btree.BTreeG[fence] { return t.fences }, codeFence),
	newTreeSection(func(t *tables) *btree.BTreeG[lock] { return t.locks.BTreeG }, codeLock),
	directorySection{},
	newTreeSection(func(t *tables) *btree.BTreeG[Delegation] { return t.delegations.BTreeG }, codeDelegation),
	newTreeSection(func(t *tables) *btree.BTreeG[inoRange] { return t.inoRanges.BTreeG }, codeInoRange),
	newTreeSection(func(t *tables) *btree.BTreeG[loss] { return t.losses }, codeLoss),
	newTreeSection(func(t *tables) *btree.BTreeG[ManifestChunk] { return t.manifest }, codeManifestChunk),
	newTreeSection(func(t *tables) *btree.BTreeG[loss] { return t.unlisted }, codeLoss),
	newTreeSection(func(t *tables) *btree.BTreeG[unsynced] { return t.unsynced }, codeUnsynced),
	newTreeSection(func(t *tables) *btree.BTreeG[courtesyLock] { return t.courtesy.BTreeG }, codeCourtesyLock),
	newTreeSection(func(t *tables) *btree.BTreeG[revocation] { return t.revocations }, codeRevocation),
	treeSection[command.RevokeCertificate]{
		func(t *tables) *btree.BTreeG[command.RevokeCertificate] { return t.revokedCerts },
		func(c *codec.Coder, r *command.RevokeCertificate) { r.Code(c) },
	},
	newTreeSection(func(t *tables) *btree.BTreeG[tree] { return t.trees }, codeTree),
	newTreeSection(func(t *tables) *btree.BTreeG[userQuota] { return t.userQuotas }, codeUserQuota),
	newTreeSection(func(t *tables) *btree.BTreeG[snapshot] { return t.snapshots }, codeSnapshot),
	newTreeSection(func(t *tables) *btree.BTreeG[hold] { return t.snapshotHeld }, codeHold),
	newTreeSection(func(t *tables) *btree.BTreeG[dirtyMarker] { return t.dirtyMarkers }, codeDirtyMarker),
	trackingSection{},
	tableSection[stub]{func(t *tables) *table[stub] { return t.stubs }, codeStub},
	newTreeSection(func(t *tables) *btree.BTreeG[fetch] { return t.fetches }, codeFetch),
	newTreeSection(func(t *tables) *btree.BTreeG[sourceLock] { return t.sourceLocks }, codeSourceLock),
}

// globalsSection holds the counters, the default layout and the cluster map.
type globalsSection struct{}

func (globalsSection) write(t *tables, b *blockWriter) {
	codeGlobals(b.c, t)
	b.endRecord()
}

func (globalsSection) read(t *tables, c *codec.Coder) {
	t.cluster = &placement.Map{}
	codeGlobals(c, t)
}

func codeGlobals(c *codec.Coder, t *tables) {
	codec.Uint(c, &t.index)
	codec.Uint(c, &t.version)
	codec.Uint(c, &t.nextIno)
	codec.Uint(c, &t.nextTarget)
	t.defaultLayout.Code(c)
	t.cluster.Code(c)
}

// directorySection holds each target's placement.Directory, which the map's own encoding omits.
type directorySection struct{}

func (directorySection) write(t *tables, b *blockWriter) {
	for _, target := range t.cluster.Targets {
		if target.Instance != 0 {
			codec.Uint(b.c, &target.ID)
			target.Directory.Code(b.c)
			b.endRecord()
		}
	}
}

func (directorySection) read(t *tables, c *codec.Coder) {
	var id placement.TargetID
	var d placement.Directory
	codec.Uint(c, &id)
	d.Code(c)
	i, ok := t.cluster.TargetIndex(id)
	if !ok {
		c.Fail("directory of unknown target %d", id)
		return
	}
	t.cluster.Targets[i].Directory = d
}

type inodeSection struct{}

func (inodeSection) write(t *tables, b *blockWriter) {
	t.inodes.scan(func(n *inode) bool {
		codeInode(b.c, n)
		return b.endRecord()
	})
}

func (inodeSection) read(t *tables, c *codec.Coder) {
	var n inode
	codeInode(c, &n)
	if c.Err() != nil {
		return
	}
	if n.Ino <= t.inodes.last || n.Ino >= t.nextIno {
		c.Fail("inode %d is out of order", n.Ino)
		return
	}
	if n.Ino >= inoLimit {
		c.Fail("inode %d belongs to another namespace group", n.Ino)
		return
	}
	*t.inodes.add(n.Ino) = n
}

func codeInode(c *codec.Coder, n *inode) {
	n.Attr.Code(c)
	layout := n.layout()
	layout.Code(c)
	codec.Uint(c, &n.flags)
	if c.Decoding() {
		n.setLayout(layout)
		if n.layout() != layout {
			c.Fail("inode %d has an invalid layout", n.Ino)
		}
	}
	codec.Uint(c, &n.chunks)
}

// treeSection holds the entries of a B-tree in key order.
type treeSection[T any] struct {
	tree func(*tables) *btree.BTreeG[T]
	code func(*codec.Coder, *T)
}

func newTreeSection[T any](tree func(*tables) *btree.BTreeG[T], code func(*codec.Coder, *T)) section {
	return treeSection[T]{tree, code}
}

func (s treeSection[T]) write(t *tables, b *blockWriter) {
	s.tree(t).Scan(func(v T) bool {
		s.code(b.c, &v)
		return b.endRecord()
	})
}

func (s treeSection[T]) read(t *tables, c *codec.Coder) {
	var v T
	s.code(c, &v)
	if c.Err() != nil {
		return
	}
	tree := s.tree(t)
	if last, ok := tree.Max(); ok && !tree.Less(last, v) {
		c.Fail("%T is out of order", v)
		return
	}
	tree.Load(v)
}

func codeTree(c *codec.Coder, x *tree) {
	codec.Uint(c, &x.dir)
	x.limit.Code(c)
	x.used.Code(c)
	codec.Uint(c, &x.countID)
}

func codeUserQuota(c *codec.Coder, q *userQuota) {
	codec.Uint(c, &q.uid)
	q.limit.Code(c)
}

func codeRevocation(c *codec.Coder, r *revocation) {
	codec.Uint(c, &r.ino)
	codec.Uint(c, &r.session)
	codec.Uint(c, &r.since)
}

func codeDentry(c *codec.Coder, d *dentry) {
	codec.Uint(c, &d.dir)
	c.String(&d.name)
	codec.Uint(c, &d.inoAndType)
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
		x.value = bytes.Clone(x.value) // do not alias the block buffer
	}
}

func codeSession(c *codec.Coder, s *session) {
	codec.Uint(c, &s.id)
	c.String(&s.client)
	codec.Uint(c, &s.host)
	c.String(&s.owner)
	codec.Uint(c, &s.acked)
	codec.Uint(c, &s.revokedAt)
	codec.Slice(c, &s.lateWrites, codec.Uint)
	c.Bool(&s.mount)
}

func codeCachedResult(c *codec.Coder, o *cachedResult) {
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
	w.grant.Code(c)
	codec.Uint(c, &w.reserved)
	codec.Uint(c, &w.mtimeVersion)
	codec.Int(c, &w.mtimeAsOf)
	codec.Uint(c, &w.lost.id)
	w.lost.groups.Code(c)
	codec.Int(c, &w.lost.end)
}

func codeUnsynced(c *codec.Coder, u *unsynced) {
	codec.Uint(c, &u.ino)
	codec.Uint(c, &u.version)
	u.Overwrite.Code(c)
}

func codeFence(c *codec.Coder, t *fence) {
	codec.Uint(c, &t.ino)
	codec.Int(c, &t.off)
	codec.Int(c, &t.end)
	t.verify.Code(c)
	c.Bool(&t.recover)
	codec.Int(c, &t.mtimeAsOf)
	codec.Slice(c, &t.writers, codec.Uint[uint64])
	codec.Uint(c, &t.emptiedIn)
}

func codeDelegation(c *codec.Coder, x *Delegation) {
	codec.Uint(c, &x.Dir)
	codec.Uint(c, &x.Session)
	codec.Uint(c, &x.ID)
	c.Bits(&x.Revoked, &x.Shared)
}

func codeInoRange(c *codec.Coder, x *inoRange) {
	codec.Uint(c, &x.first)
	codec.Uint(c, &x.session)
	codec.Uint(c, &x.next)
}

func codeLock(c *codec.Coder, l *lock) {
	codec.Uint(c, &l.session)
	l.Lock.Code(c)
	c.Bool(&l.delegation)
}

func codeCourtesyLock(c *codec.Coder, l *courtesyLock) {
	codeLock(c, &l.lock)
	codec.Int(c, &l.since)
}
