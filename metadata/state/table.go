package state

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/kv"
)

// A key on disk is one of these prefixes, a big-endian inode number and a name. See docs/contributing/formats.md.
const (
	dentryPrefix   = 'd'
	hardLinkPrefix = 'h'
	inodePrefix    = 'i'
	stubPrefix     = 'r'
	symlinkPrefix  = 's'
	xattrPrefix    = 'x'

	keyHeadBytes = 9
)

func encodeKey(prefix byte, ino posix.Ino, name string) string {
	head := [keyHeadBytes]byte{prefix}
	binary.BigEndian.PutUint64(head[1:], uint64(ino))
	return string(head[:]) + name
}

func encodeUint(v uint64) string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], v)
	return string(b[:])
}

// decodeUint returns the number at the start of s, which must have at least 8 bytes.
func decodeUint(s string) uint64 { return binary.BigEndian.Uint64([]byte(s[:8])) }

// scanPrefix calls fn for all records with a prefix, until it returns false.
func scanPrefix(t *kv.Table, prefix byte, fn func(key, value string) bool) {
	t.Scan(string(rune(prefix)), string(rune(prefix+1)), fn)
}

// recordFormat is the encoding of a table's records on disk. Keys must sort like the records.
type recordFormat[T any] struct {
	prefix byte
	key    func(T) (ino posix.Ino, name string)
	value  func(T) string // not empty
	decode func(ino posix.Ino, name, value string) T
	// The fixed lengths of the name and value, or 0 if they vary.
	nameBytes, valueBytes int
}

var (
	dentryFormat = &recordFormat[dentry]{
		prefix: dentryPrefix, valueBytes: 8,
		key:    func(d dentry) (posix.Ino, string) { return d.dir, d.name },
		value:  func(d dentry) string { return encodeUint(d.inoAndType) },
		decode: func(dir posix.Ino, name, value string) dentry { return dentry{dir, name, decodeUint(value)} },
	}
	hardLinkFormat = &recordFormat[hardLink]{
		prefix: hardLinkPrefix, nameBytes: 8, valueBytes: 8,
		key:   func(l hardLink) (posix.Ino, string) { return l.ino, encodeUint(uint64(l.dir)) },
		value: func(l hardLink) string { return encodeUint(uint64(l.count)) },
		decode: func(ino posix.Ino, dir, count string) hardLink {
			return hardLink{ino, posix.Ino(decodeUint(dir)), uint32(decodeUint(count))}
		},
	}
	stubFormat = &recordFormat[stub]{
		prefix: stubPrefix,
		key:    func(s stub) (posix.Ino, string) { return s.ino, "" },
		value:  func(s stub) string { return s.packed },
		decode: func(ino posix.Ino, _, packed string) stub { return stub{ino, packed} },
	}
	symlinkFormat = &recordFormat[symlink]{
		prefix: symlinkPrefix,
		key:    func(l symlink) (posix.Ino, string) { return l.ino, "" },
		value:  func(l symlink) string { return l.target },
		decode: func(ino posix.Ino, _, target string) symlink { return symlink{ino, target} },
	}
	xattrFormat = &recordFormat[xattr]{
		prefix: xattrPrefix,
		key:    func(x xattr) (posix.Ino, string) { return x.ino, x.name },
		value:  func(x xattr) string { return "=" + string(x.value) }, // an empty value would mean a deletion
		decode: func(ino posix.Ino, name, value string) xattr { return xattr{ino, name, []byte(value[1:])} },
	}
)

// table holds records that belong to inodes and grow with the namespace, either in memory or on disk.
// Its methods are those of a B-tree.
type table[T any] struct {
	tree   *btree.BTreeG[T] // nil if on disk
	disk   *kv.Table
	format *recordFormat[T]
}

func newTable[T any](less func(a, b T) bool, format *recordFormat[T]) *table[T] {
	return &table[T]{tree: newTree(less), format: format}
}

func (t *table[T]) encodeKey(v T) string {
	ino, name := t.format.key(v)
	return encodeKey(t.format.prefix, ino, name)
}

func (t *table[T]) decode(key, value string) T {
	f := t.format
	n := len(key) - keyHeadBytes
	if n < 0 || f.nameBytes != 0 && n != f.nameBytes || f.valueBytes != 0 && len(value) != f.valueBytes {
		t.disk.Abort(fmt.Errorf("record %q: %w", key, codec.ErrMalformed))
	}
	return f.decode(posix.Ino(decodeUint(key[1:])), key[keyHeadBytes:], value)
}

func (t *table[T]) read(key string) (v T, ok bool) {
	if value := t.disk.Get(key); value != "" {
		return t.decode(key, value), true
	}
	return v, false
}

func (t *table[T]) Get(key T) (T, bool) {
	if t.disk == nil {
		return t.tree.Get(key)
	}
	return t.read(t.encodeKey(key))
}

func (t *table[T]) Set(v T) (old T, replaced bool) {
	if t.disk == nil {
		return t.tree.Set(v)
	}
	key := t.encodeKey(v)
	old, replaced = t.read(key)
	t.disk.Set(key, t.format.value(v))
	return old, replaced
}

func (t *table[T]) Delete(v T) (old T, found bool) {
	if t.disk == nil {
		return t.tree.Delete(v)
	}
	key := t.encodeKey(v)
	old, found = t.read(key)
	if found {
		t.disk.Set(key, "")
	}
	return old, found
}

// Ascend calls fn for the records from pivot on, until it returns false. fn must stop at the first record of
// another inode. On disk, fn never gets that record, because reaching it could mean skipping any number of deleted
// ones.
func (t *table[T]) Ascend(pivot T, fn func(T) bool) {
	if t.disk == nil {
		t.tree.Ascend(pivot, fn)
		return
	}
	ino, _ := t.format.key(pivot)
	if from, to := t.encodeKey(pivot), encodeKey(t.format.prefix, ino+1, ""); from < to { // ino may overflow
		t.disk.Scan(from, to, func(key, value string) bool { return fn(t.decode(key, value)) })
	}
}

func (t *table[T]) Scan(fn func(T) bool) {
	if t.disk == nil {
		t.tree.Scan(fn)
		return
	}
	scanPrefix(t.disk, t.format.prefix, func(key, value string) bool { return fn(t.decode(key, value)) })
}

// ScanFrom is like Ascend, but continues with the records of later inodes.
func (t *table[T]) ScanFrom(pivot T, fn func(T) bool) {
	if t.disk == nil {
		t.tree.Ascend(pivot, fn)
		return
	}
	end := string(rune(t.format.prefix + 1))
	t.disk.Scan(t.encodeKey(pivot), end, func(key, value string) bool { return fn(t.decode(key, value)) })
}

func (t *table[T]) Items() []T { return slices.Collect(t.Scan) }

func (t *table[T]) Clear() {
	for _, v := range t.Items() {
		t.Delete(v)
	}
}

func (t *table[T]) Copy() *table[T] {
	if t.disk == nil {
		return &table[T]{tree: t.tree.Copy(), format: t.format}
	}
	return &table[T]{disk: t.disk.Clone(), format: t.format}
}

// export yields the records as they are stored on disk.
func (t *table[T]) export(yield func(key, value string) bool) {
	t.Scan(func(v T) bool { return yield(t.encodeKey(v), t.format.value(v)) })
}

func (t *table[T]) attach(disk *kv.Table) {
	t.tree = nil
	t.disk = disk
}

func (t *table[T]) prefix() byte { return t.format.prefix }

func (t *table[T]) changes() *kv.Table { return t.disk }

// tableSection holds the records of a table in key order.
type tableSection[T any] struct {
	table func(*tables) *table[T]
	code  func(*codec.Coder, *T)
}

func (s tableSection[T]) write(t *tables, b *blockWriter) {
	s.table(t).Scan(func(v T) bool {
		s.code(b.c, &v)
		return b.endRecord()
	})
}

func (s tableSection[T]) read(t *tables, c *codec.Coder) {
	treeSection[T]{func(t *tables) *btree.BTreeG[T] { return s.table(t).tree }, s.code}.read(t, c)
}

func (tableSection[T]) mayBeOnDisk() {}
