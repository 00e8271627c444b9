package names

import "github.com/benchfs/benchfs/internal/base/memstore"

// KeepRecords makes a new table keep its nodes in records, for the process that may replace this one. It adds and
// returns the nodes that an earlier process has left there.
func (t *Table) KeepRecords(records *memstore.Table) (inherited []*Node) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.records = records
	for _, r := range records.List() {
		n := &Node{ID: r.Numbers[0], IsDir: r.Numbers[1] != 0, dentry: Dentry{r.Numbers[2], r.Text}, record: r.Ref}
		if t.byID[n.ID] != nil { // the process has died during a rename
			records.Delete(r.Ref)
			continue
		}
		t.byID[n.ID] = n
		inherited = append(inherited, n)
	}

	// A directory's record can follow those of its entries.
	for _, n := range inherited {
		t.link(n, n.dentry)
	}
	return inherited
}

func (t *Table) saveName(n *Node, d Dentry) {
	isDir := uint64(0)
	if n.IsDir {
		isDir = 1
	}
	t.records.Replace(&n.record, d.Name, n.ID, isDir, d.Dir)
}
