package attachfs

import (
	"path"
	"strings"

	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// KeepRecords makes the layer keep its nodes in records, and adds those that an earlier process has left there. The
// kernel caches them for good, and an ID does not tell the path. It must precede the other methods.
func (f *FS) KeepRecords(records *memstore.Table) {
	t := &f.nodes
	t.records = records
	for _, r := range records.List() {
		id, n := decodeNode(r)

		// Of two records, the higher count is the safe one: it can only keep the node for too long.
		if other := t.nodes[id]; other != nil {
			n.lookups = max(n.lookups, other.lookups)
		}
		t.set(id, n)
	}
}

func (t *table) saveLocked(id uint64, n *treeNode) {
	if t.records != nil {
		t.records.Replace(&n.record, n.path+"\x00"+n.Version, id, n.lookups, n.parent, uint64(n.root),
			uint64(n.uid), uint64(n.gid), uint64(n.Mode), uint64(n.Size), uint64(n.Mtime))
	}
}

func decodeNode(r memstore.Record) (id uint64, n *treeNode) {
	v := r.Numbers
	n = &treeNode{record: r.Ref, lookups: v[1], parent: v[2], root: posix.Ino(v[3])}
	n.uid = uint32(v[4])
	n.gid = uint32(v[5])
	n.Mode = posix.Mode(v[6])
	n.Size = int64(v[7])
	n.Mtime = posix.Time(v[8])
	n.path, n.Version, _ = strings.Cut(r.Text, "\x00")
	n.Name = path.Base(n.path)
	return v[0], n
}
